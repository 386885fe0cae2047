//! The commit indexes that are waiting to be sent to one host.
//!
//! Every append carries the commit index, so a group's next append makes a separate commit message unnecessary, and the
//! follower has one message less to handle. The delay grows with the number of waiting groups, because with more groups
//! each group's next append tends to come later.
//!
//! Invariant: a queued index is sent, or superseded by a message with an index at least as high, within the longest
//! delay.

use crate::util::NEVER;
use ahash::AHashMap;
use longboat_raft::{Body, GroupId, History, Index, Message, ReplicaId, Term, Time};
use std::collections::VecDeque;
use std::collections::hash_map::Entry;

/// The delay of a single queued commit index, the delay that each further index adds, and the maximum delay.
pub(super) const DELAY_NANOS_MIN: u64 = 2_000_000;
const DELAY_NANOS_PER_GROUP: u64 = 250_000;
pub(super) const DELAY_NANOS_MAX: u64 = 50_000_000;

/// A commit index on its way to a follower.
#[derive(Clone, Copy)]
pub(super) struct Commit {
    pub(super) group: GroupId,
    pub(super) history: History,
    route: (ReplicaId, ReplicaId, Term),
    pub(super) index: Index,
}

impl Commit {
    /// The commit index that `message` carries, if the message is an append or carries nothing else.
    pub(super) fn of(group: GroupId, history: History, message: &Message) -> Option<Self> {
        let (Body::Commit { commit } | Body::Append { commit, .. }) = message.body else { return None };
        Some(Self { group, history, route: (message.from, message.to, message.term), index: commit })
    }

    pub(super) fn message(&self) -> Message {
        let (from, to, term) = self.route;
        Message { from, to, term, body: Body::Commit { commit: self.index } }
    }

    pub(super) fn supersedes(&self, earlier: &Self) -> bool {
        (self.history, self.route) == (earlier.history, earlier.route) && self.index >= earlier.index
    }
}

/// At most one commit index per group, oldest first.
#[derive(Default)]
pub(super) struct CommitQueue {
    /// The commit indexes, each with the time at which it was queued. Removing an index leaves `None` in its place. The
    /// front item is never `None`.
    queue: VecDeque<(Time, Option<Commit>)>,
    /// Each group's index in `queue` plus `popped`, so that popping the front changes no stored position.
    positions: AHashMap<GroupId, usize>,
    popped: usize,
}

impl CommitQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Queues `commit`. If the group already has a queued commit index, replaces and returns that index.
    #[inline(always)]
    pub(super) fn insert(&mut self, commit: Commit) -> Option<Commit> {
        match self.positions.entry(commit.group) {
            Entry::Occupied(position) => self.queue[position.get() - self.popped].1.replace(commit),
            Entry::Vacant(position) => {
                position.insert(self.popped + self.queue.len());
                self.queue.push_back((NEVER, Some(commit)));
                None
            }
        }
    }

    #[inline(always)]
    pub(super) fn remove(&mut self, group: GroupId) -> Option<Commit> {
        let commit = self.queue[self.positions.remove(&group)? - self.popped].1.take();
        while self.queue.front().is_some_and(|(_, commit)| commit.is_none()) {
            self.queue.pop_front();
            self.popped += 1;
        }
        commit
    }

    /// Starts the delay of the commit indexes that were queued in this round.
    pub(super) fn end_round(&mut self, now: Time) {
        self.queue.iter_mut().rev().take_while(|(since, _)| *since == NEVER).for_each(|(since, _)| *since = now);
    }

    /// How long commit indexes are delayed at present, which is at most `nanos_max`.
    pub(super) fn delay_nanos(&self, nanos_max: u64) -> u64 {
        let further = self.positions.len().saturating_sub(1) as u64;
        (DELAY_NANOS_MIN + further * DELAY_NANOS_PER_GROUP).min(nanos_max)
    }

    /// When the oldest commit index will have waited for `nanos`.
    pub(super) fn due(&self, nanos: u64) -> Option<Time> {
        self.queue.front().map(|(since, _)| since.plus_nanos(nanos))
    }

    /// Takes the oldest commit index, if it has waited for `nanos`.
    pub(super) fn pop(&mut self, now: Time, nanos: u64) -> Option<Commit> {
        self.due(nanos).filter(|due| *due <= now)?;
        self.remove(self.queue.front()?.1?.group)
    }
}
