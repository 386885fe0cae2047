//! `Inbox`: what a subscription has yet to yield.
//!
//! Invariants: the inbox has a bounded size, and the keys of every added notice remain within some queued notice until
//! the subscriber takes it.

use super::protocol::weight;
use crate::model::error::{Error, Result};
use crate::model::span::Span;
use parking_lot::Mutex;
use std::collections::{HashSet, VecDeque};
use std::task::{Context, Poll, Waker};

/// The [`weight`] above which the notices are joined into one.
const NOTICE_BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Inbox(Mutex<State>);

#[derive(Default)]
struct State {
    /// The notices, oldest first, so that a busy key delays no other key.
    notices: VecDeque<Span>,
    distinct: HashSet<Span>,
    bytes: usize,
    error: Option<Error>,
    is_established: bool,
    is_closed: bool,
    waker: Option<Waker>,
}

impl Inbox {
    pub(super) fn add(&self, notices: impl IntoIterator<Item = Span>) {
        self.change(|state| notices.into_iter().for_each(|span| state.add(span)));
    }

    /// Replaces an error that has not been taken.
    pub(super) fn fail(&self, error: Error) {
        self.change(|state| state.error = Some(error));
    }

    pub(super) fn establish(&self) {
        self.change(|state| state.is_established = true);
    }

    pub(super) fn close(&self) {
        self.change(|state| state.is_closed = true);
    }

    pub(super) fn poll_established(&self, cx: &Context<'_>) -> Poll<Result<()>> {
        self.poll(cx, |state| state.is_established.then_some(()))
    }

    pub(super) fn poll_notice(&self, cx: &Context<'_>) -> Poll<Result<Span>> {
        self.poll(cx, State::take)
    }

    fn poll<T>(&self, cx: &Context<'_>, take: impl FnOnce(&mut State) -> Option<T>) -> Poll<Result<T>> {
        let mut state = self.0.lock();
        if let Some(error) = state.is_closed.then(Error::closed).or_else(|| state.error.take()) {
            return Poll::Ready(Err(error));
        }
        let Some(taken) = take(&mut state) else {
            state.waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(Ok(taken))
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.0.lock();
        change(&mut state);
        let waker = state.waker.take();
        drop(state);
        waker.into_iter().for_each(Waker::wake);
    }
}

impl State {
    fn add(&mut self, mut span: Span) {
        if self.distinct.contains(&span) {
            return;
        }
        if self.bytes + weight(&span) > NOTICE_BYTES_MAX {
            span = std::iter::from_fn(|| self.take()).fold(span, |hull, other| hull.hull(&other));
        }
        self.bytes += weight(&span);
        self.distinct.insert(span.clone());
        self.notices.push_back(span);
    }

    fn take(&mut self) -> Option<Span> {
        let span = self.notices.pop_front()?;
        self.bytes -= weight(&span);
        self.distinct.remove(&span);
        Some(span)
    }
}
