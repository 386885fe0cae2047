//! The calls in a queue of [`Retries`](super::Retries), indexed both by queue position and by deadline.
//!
//! Invariant: both indexes contain the same calls.

use longboat_engine::calls::nanos;
use longboat_raft::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Where a call joins the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// The call holds a resource that other calls may wait for, such as a session's sequence number. So it is released
    /// first, and is also used as a probe.
    Blocking,
    /// Behind the calls that began earlier.
    Ordinary,
}

/// The priority and the time limits of a queued call.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// Where the call joins the queue.
    pub rank: Rank,
    /// When the call began.
    pub began: Time,
    /// From this time on, a stalled queue may dismiss the call, so that its caller can try elsewhere.
    pub patience_end: Time,
    /// When the call leaves in any case.
    pub deadline: Time,
}

impl Ticket {
    /// An ordinary call that waits until its deadline.
    pub fn until(began: Time, deadline: Time) -> Self {
        Self { rank: Rank::Ordinary, began, patience_end: deadline, deadline }
    }
}

/// A call's position in the queue: its rank, its start time, and a number that breaks ties.
type Turn = (Rank, Time, u64);

const FIRST_ORDINARY: Turn = (Rank::Ordinary, Time::ZERO, 0);

pub(super) struct Waiters<T> {
    by_turn: BTreeMap<Turn, (Ticket, T)>,
    by_deadline: BTreeSet<(Time, Turn)>,
    last_number: u64,
}

impl<T> Default for Waiters<T> {
    fn default() -> Self {
        Self { by_turn: BTreeMap::new(), by_deadline: BTreeSet::new(), last_number: 0 }
    }
}

impl<T> Waiters<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.by_turn.is_empty()
    }

    pub(super) fn first_deadline(&self) -> Option<Time> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn add(&mut self, ticket: Ticket, waiter: T) {
        self.last_number += 1;
        let turn = (ticket.rank, ticket.began, self.last_number);
        self.by_turn.insert(turn, (ticket, waiter));
        self.by_deadline.insert((ticket.deadline, turn));
    }

    /// Dequeues the first call that still has the `needed` time left, or nearly all of its timeout.
    pub(super) fn take_oldest(&mut self, now: Time, needed: Duration) -> Option<T> {
        self.take_first_from((Rank::Blocking, Time::ZERO, 0), now, needed)
    }

    /// Like [`Waiters::take_oldest`], among the ordinary calls that began at `time` or later.
    pub(super) fn take_oldest_since(&mut self, time: Time, now: Time, needed: Duration) -> Option<T> {
        self.take_first_from((Rank::Ordinary, time, 0), now, needed)
    }

    fn take_first_from(&mut self, mut from: Turn, now: Time, needed: Duration) -> Option<T> {
        loop {
            let (&turn, (ticket, _)) = self.by_turn.range(from..).next()?;
            let needed = nanos(needed).min(ticket.deadline.nanos_since(ticket.began) / 8 * 7);
            match now.plus_nanos(needed).nanos_since(ticket.deadline) {
                0 => return self.take(turn),
                // Skip the calls that began too early to have enough time left. This assumes equal timeouts, which most
                // calls have.
                lacking => from = (ticket.rank, ticket.began.plus_nanos(lacking), 0),
            }
        }
    }

    pub(super) fn take_newest(&mut self) -> Option<T> {
        self.take(*self.by_turn.last_key_value()?.0)
    }

    pub(super) fn take_blocking(&mut self) -> Option<T> {
        self.take(*self.by_turn.range(..FIRST_ORDINARY).next()?.0)
    }

    pub(super) fn take_overdue(&mut self, now: Time) -> Option<T> {
        self.take(self.by_deadline.first().filter(|(deadline, _)| *deadline <= now)?.1)
    }

    /// Takes the calls that are past their `patience_end`, among the oldest `count` ordinary calls.
    pub(super) fn take_impatient(&mut self, now: Time, count: usize) -> Vec<T> {
        let oldest = self.by_turn.range(FIRST_ORDINARY..).take(count);
        self.take_all(oldest.filter(|(_, (ticket, _))| ticket.patience_end <= now).map(|(turn, _)| *turn).collect())
    }

    /// The ordinary calls that began before `time`.
    pub(super) fn take_earlier(&mut self, time: Time) -> Vec<T> {
        self.take_all(self.by_turn.range(FIRST_ORDINARY..(Rank::Ordinary, time, 0)).map(|(turn, _)| *turn).collect())
    }

    fn take_all(&mut self, turns: Vec<Turn>) -> Vec<T> {
        turns.into_iter().filter_map(|turn| self.take(turn)).collect()
    }

    fn take(&mut self, turn: Turn) -> Option<T> {
        let (ticket, waiter) = self.by_turn.remove(&turn)?;
        self.by_deadline.remove(&(ticket.deadline, turn));
        Some(waiter)
    }
}
