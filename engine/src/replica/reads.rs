//! Linearizable reads: they share a read index request, retry on timeout, and run once that index is applied.

use crate::replica::Replica;
use crate::replica::pending::Asked;
use crate::shared::ApplyItem;
use crate::util::NEVER;
use longboat_raft::{Guard, Index, Time};

/// The heartbeat intervals after which a read index request is presumed lost and retried.
const READ_RETRY_HEARTBEATS: u64 = 2;
/// The most times that this timeout doubles.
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
    /// Requests a read index for [`Replica::admin_read_ready`], and returns its context.
    pub(crate) fn ask_for_index(&mut self, now: Time) -> u64 {
        let context = self.next_context();
        self.core.read_index(now, context);
        context
    }

    /// A context that is unique across this replica's incarnations.
    pub(crate) fn next_context(&mut self) -> u64 {
        let number = self.reads.next_context;
        self.reads.next_context = self.reads.next_context.wrapping_add(1);
        number
    }

    /// Requests one read index for all reads that lack one.
    pub(crate) fn ask_reads(&mut self, now: Time) {
        for reads in std::mem::take(&mut self.waiting.unasked) {
            let context = self.ask_for_index(now);
            self.waiting.asked.push_back(Asked { context, since: now, chunk: reads });
        }
        self.reads.retry_at = NEVER;
    }

    /// The read index timeout. Late responses are ignored, so it doubles until they arrive in time.
    pub(crate) fn read_timeout_nanos(&self) -> u64 {
        (READ_RETRY_HEARTBEATS * self.heartbeat_nanos()) << self.waiting.read_backoff
    }

    /// Retries the timed-out reads under a new context, which invalidates the old one.
    pub(crate) fn give_up_answers(&mut self, now: Time) {
        let timeout = self.read_timeout_nanos();
        while self.waiting.asked.front().is_some_and(|r| r.since.plus_nanos(timeout) <= now) {
            let asked = self.waiting.asked.pop_front().expect("the queue is not empty");
            self.core.give_up_read(asked.context);
            self.reads.retry_at = now;
            // One lost connection may time out many requests.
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

    /// Queues the reads whose index has been handed to apply.
    pub(crate) fn hand_reads(&mut self, items: &mut Vec<ApplyItem>) {
        // With the state lost, entries handed to apply earlier do not count as applied.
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
