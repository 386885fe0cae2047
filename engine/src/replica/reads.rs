//! Linearizable reads: they share a read index request, retry on timeout, and run once that index is applied.

use crate::replica::Replica;
use crate::replica::pending::Asked;
use crate::shared::mailbox::ApplyItem;
use crate::util::NEVER;
use longboat_raft::{Guard, Index, Time};

/// Heartbeats after which a read whose answer has not come asks again: the question or the answer was lost.
const READ_RETRY_HEARTBEATS: u64 = 2;
/// How often that may double.
const READ_BACKOFF_MAX: u32 = 5;

/// The part of the read path that outlives individual reads.
pub(super) struct ReadState {
    next_context: u64,
    /// When to retry the reads that have no read index.
    retry_at: Time,
}

impl ReadState {
    /// Contexts derive from the incarnation, so that a response to an earlier incarnation matches no request.
    pub(super) fn new(incarnation: u64) -> Self {
        Self { next_context: incarnation | 1, retry_at: NEVER }
    }

    pub(super) fn retry_at(&self) -> Time {
        self.retry_at
    }
}

impl Replica {
    /// Asks for an index for somebody who is told by [`Replica::admin_read_ready`]. Returns the question's number.
    pub(crate) fn ask_for_index(&mut self, now: Time) -> u64 {
        let context = self.next_context();
        self.core.read_index(now, context);
        context
    }

    /// A number that no other question of this replica has, in this life or an earlier one.
    pub(crate) fn next_context(&mut self) -> u64 {
        let number = self.reads.next_context;
        self.reads.next_context = self.reads.next_context.wrapping_add(1);
        number
    }

    /// Asks the leader, or the own quorum, for an index for all reads that have none: one context for all.
    pub(crate) fn ask_reads(&mut self, now: Time) {
        for reads in std::mem::take(&mut self.waiting.unasked) {
            let context = self.ask_for_index(now);
            self.waiting.asked.push_back(Asked { context, since: now, chunk: reads });
        }
        self.reads.retry_at = NEVER;
    }

    /// How long reads that have asked wait before they ask again. An answer that comes later counts no more, so this doubles until
    /// they come in time.
    pub(crate) fn read_timeout_nanos(&self) -> u64 {
        (READ_RETRY_HEARTBEATS * self.heartbeat_nanos()) << self.waiting.read_backoff
    }

    /// Reads whose answer has not come for long ask again, under a new context: an answer to the old one counts no more.
    pub(crate) fn give_up_answers(&mut self, now: Time) {
        let timeout = self.read_timeout_nanos();
        while self.waiting.asked.front().is_some_and(|r| r.since.plus_nanos(timeout) <= now) {
            let asked = self.waiting.asked.pop_front().expect("the queue is not empty");
            self.core.give_up_read(asked.context);
            self.reads.retry_at = now;
            // One connection that was lost may have had many questions on it.
            let is_news = asked.since >= self.waiting.backed_off_at;
            if is_news {
                self.waiting.read_backoff = (self.waiting.read_backoff + 1).min(READ_BACKOFF_MAX);
                self.waiting.backed_off_at = now;
            }
            self.waiting.unasked.push(asked.chunk);
        }
    }

    pub(crate) fn read_ready(&mut self, now: Time, context: u64, index: Option<Index>) {
        let Some(at) = self.waiting.asked.iter().position(|r| r.context == context) else {
            return self.admin_read_ready(context, index);
        };
        let Asked { since, chunk: reads, .. } = self.waiting.asked.remove(at).expect("the position is valid");
        if now.nanos_since(since) < self.read_timeout_nanos() / 4 {
            self.waiting.read_backoff = self.waiting.read_backoff.saturating_sub(1);
        }
        match index {
            Some(index) => self.waiting.confirmed.push((index, reads)),
            None => {
                self.waiting.unasked.push(reads);
                self.reads.retry_at = self.reads.retry_at.min(now.plus_nanos(self.heartbeat_nanos()));
            }
        }
    }

    /// Reads whose index has been handed to apply go right behind it.
    pub(crate) fn hand_reads(&mut self, items: &mut Vec<ApplyItem>) {
        // Without state nothing has been applied, whatever was handed out before that was lost.
        let lost = self.core.guard() != Guard::None;
        if self.cold.installing.is_some() || lost {
            return;
        }
        let Some(waiting) = self.waiting.get_mut() else { return };
        let handed = self.core.handed();
        let reached = waiting.waits.reached(handed);
        let confirmed = waiting.confirmed.extract_if(.., |(index, _)| *index <= handed).map(|(_, chunk)| chunk);
        for chunk in reached.into_iter().chain(confirmed) {
            let count = chunk.reads.len() as u32;
            self.tracker.handed_reads(chunk.reads.results(), count, handed, chunk.deadlines);
            items.push(ApplyItem::Reads(chunk.reads));
        }
    }
}
