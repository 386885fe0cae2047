//! `Feeds`: the feeds that a watch follows. Each feed has its own waker, so an idle feed is neither polled nor
//! acknowledged.
//!
//! Invariant: a feed is awake unless its last poll was pending or final.

use super::feed::{Event, Feed};
use crate::client::Ranges;
use crate::model::machine::RangeMachine;
use crate::model::notes::Notes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

/// Feeds are numbered as they begin, so parents precede their children.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FeedId(u64);

pub(super) struct Feeds<M: RangeMachine> {
    all: BTreeMap<FeedId, (Feed<M>, Waker)>,
    newest: FeedId,
    awake: Arc<Notes<FeedId>>,
    last_polled: FeedId,
    /// The feeds that were polled since they last had nothing to acknowledge.
    polled: BTreeSet<FeedId>,
    ended: BTreeSet<FeedId>,
}

struct FeedWaker(FeedId, Arc<Notes<FeedId>>);

impl<M: RangeMachine> Feeds<M> {
    pub(super) fn new() -> Self {
        let (all, newest, awake, last_polled, polled, ended) = Default::default();
        Self { all, newest, awake, last_polled, polled, ended }
    }

    pub(super) fn push(&mut self, feed: Feed<M>) {
        self.newest.0 += 1;
        let waker = Waker::from(Arc::new(FeedWaker(self.newest, Arc::clone(&self.awake))));
        waker.wake_by_ref();
        self.all.insert(self.newest, (feed, waker));
    }

    pub(super) fn remove(&mut self, id: FeedId) {
        self.all.remove(&id);
        self.polled.remove(&id);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Feed<M>> {
        self.all.values().map(|(feed, _)| feed)
    }

    /// The feeds that have yielded more than they have acknowledged, parents first.
    pub(super) fn unacked(&mut self) -> impl Iterator<Item = &Feed<M>> {
        self.polled.retain(|id| self.all[id].0.unacked().is_some());
        self.polled.iter().map(|id| &self.all[id].0)
    }

    /// Polls the next feed that is awake, and returns that feed with its event, if any. Returns `None` once all feeds
    /// have ended.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, ranges: &Ranges<M>) -> Poll<Option<(FeedId, Poll<Event<M>>)>> {
        while self.ended.len() < self.all.len() {
            let id = std::task::ready!(self.awake.poll_after(cx, self.last_polled));
            self.last_polled = id;
            let Some((feed, waker)) = self.all.get_mut(&id) else { continue };
            let event = feed.poll(&mut Context::from_waker(waker), ranges);
            match event {
                Poll::Ready(Event::Ended) => drop(self.ended.insert(id)),
                Poll::Ready(_) => waker.wake_by_ref(),
                Poll::Pending => {}
            }
            self.polled.insert(id);
            return Poll::Ready(Some((id, event)));
        }
        Poll::Ready(None)
    }
}

impl<M: RangeMachine> Index<FeedId> for Feeds<M> {
    type Output = Feed<M>;

    fn index(&self, id: FeedId) -> &Feed<M> {
        &self.all[&id].0
    }
}

impl<M: RangeMachine> IndexMut<FeedId> for Feeds<M> {
    fn index_mut(&mut self, id: FeedId) -> &mut Feed<M> {
        &mut self.all.get_mut(&id).expect("the caller has not removed the feed").0
    }
}

impl Wake for FeedWaker {
    fn wake(self: Arc<Self>) {
        self.1.add(self.0);
    }
}
