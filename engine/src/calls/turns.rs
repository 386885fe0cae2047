//! Paces one peer's requests by the size of their replies, so that replies are produced no faster than the connection
//! can send them.
//!
//! A request spends a credit to begin, and no request begins while the connection's send queue is full. The size of a
//! reply is unknown until the reply is produced, so a peer starts with few credits. Each reply earns one credit back. A
//! small reply earns more credits if requests are waiting.
//!
//! A request may keep its credit for long, for example if its group has no quorum. So credits are added while requests
//! wait and no large reply is made. Slow requests then delay the other requests only briefly.
//!
//! An external client's request also needs room in the [memory that all clients' replies share](super::reply_memory).
//! Its reply is assumed to be as large as the recent replies.

use longboat_raft::Time;
use longboat_rsm::Completion;
use std::collections::VecDeque;
use std::sync::Arc;

/// The number of credits that a peer starts with after an idle period. That many replies of the maximum size fit in a
/// peer's backlog.
const FIRST_CREDITS: usize = 16;
const IDLE_NANOS: u64 = 1_000_000_000;
/// After a reply, the credits are capped at the number of replies of that size that fit in this many bytes.
const WINDOW_BYTES: usize = 32 << 20;
/// The most unused credits that a peer can accumulate. The replies to future requests may be far larger than the
/// replies that earned the credits.
const SAVED_CREDITS_MAX: usize = 256;
/// The number of credits that a reply earns is this size divided by the reply's size, clamped to `1..=GAIN_MAX`.
const GAIN_BYTES: usize = 256 << 10;
const GAIN_MAX: usize = 16;
/// How long requests wait without a large reply before credits are added. Each further wait adds twice as many credits.
const STALL_NANOS: u64 = 50_000_000;
const FIRST_STALL_CREDITS: usize = 4;
/// If requests wait this long without any reply, the running requests lose the memory reserved for their replies.
const LAPSE_NANOS: u64 = 250_000_000;
/// The expected size of a reply is the moving average of about this many replies.
const AVERAGED_REPLIES: usize = 8;

/// A class of requests that share credits. The replies of different classes tend to differ in size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Lookups.
    Read,
    /// Commands.
    Write,
    /// Pages of change streams.
    Stream,
}

impl Access {
    pub(super) const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Stream];
}

/// Tells a waiting request whether it may begin.
pub(super) type Turn = Arc<Completion<bool>>;

#[derive(Default)]
pub(super) struct Turns {
    credits: usize,
    /// Each request with the time at which it is refused.
    waiting: VecDeque<(Turn, Time)>,
    /// A lower bound on the time at which the next waiting request must be refused.
    refuse_at: Time,
    /// When the credits are reset, unless a request arrives before.
    idle_at: Time,
    /// When extra credits are granted to the waiting requests. A large reply before then restarts the timer.
    stalled_at: Option<Time>,
    stall_credits: usize,
    /// The expected size of a reply.
    reply_bytes: usize,
    /// The number of running requests that have memory reserved for their replies.
    begun: usize,
    /// When the running requests lose the memory reserved for their replies, unless a reply is produced before then.
    lapses_at: Option<Time>,
}

impl Turns {
    pub(super) fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// The expected size of the replies to the requests that have begun.
    pub(super) fn expected_bytes(&self) -> usize {
        self.begun * self.reply_bytes
    }

    /// Returns whether a new request may begin at once. `room` is the number of further replies that fit in memory.
    pub(super) fn take(&mut self, now: Time, room: usize) -> bool {
        if std::mem::replace(&mut self.idle_at, now.plus_nanos(IDLE_NANOS)) <= now && self.waiting.is_empty() {
            (self.credits, self.stall_credits) = (FIRST_CREDITS, FIRST_STALL_CREDITS);
            self.waiting.shrink_to_fit();
        }
        let may_begin = room > 0 && self.waiting.is_empty() && self.credits > 0;
        self.credits -= usize::from(may_begin);
        self.begun += usize::from(may_begin);
        may_begin
    }

    /// Queues a request that may not begin yet. The request is refused at `until`.
    pub(super) fn wait(&mut self, turn: Turn, until: Time) {
        if self.waiting.is_empty() {
            (self.stalled_at, self.lapses_at) = (None, None);
        }
        self.refuse_at = self.refuse_at.min(until);
        self.waiting.push_back((turn, until));
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Records the reply to a request that had its turn.
    pub(super) fn replied(&mut self, bytes: usize) {
        let gain = (GAIN_BYTES / bytes.max(1)).clamp(1, GAIN_MAX);
        self.credits += if self.credits < self.waiting.len() { gain } else { 1 };
        self.credits = self.credits.min(WINDOW_BYTES / bytes.max(1)).min(SAVED_CREDITS_MAX.max(self.waiting.len()));
        // A small reply does not restart the stall timer. It does not prove that the queue moves fast enough, since
        // most waiting requests may be for a stalled group.
        if gain < GAIN_MAX || self.waiting.is_empty() {
            (self.stalled_at, self.stall_credits) = (None, gain);
        }
        self.reply_bytes = (self.reply_bytes * (AVERAGED_REPLIES - 1) + bytes) / AVERAGED_REPLIES;
        (self.begun, self.lapses_at) = (self.begun.saturating_sub(1), None);
    }

    /// Dequeues the waiting requests that may begin now or must be refused now. Adds each to `decided`, with whether it
    /// may begin.
    pub(super) fn decide(&mut self, now: Time, room: usize, decided: &mut Vec<(Turn, bool)>) {
        if *self.lapses_at.get_or_insert(now.plus_nanos(LAPSE_NANOS)) <= now {
            (self.begun, self.lapses_at) = (0, None);
        }
        if room == 0 {
            self.stalled_at = None;
        } else {
            if *self.stalled_at.get_or_insert(now.plus_nanos(STALL_NANOS)) <= now {
                self.credits += self.stall_credits.min(self.waiting.len());
                (self.stalled_at, self.stall_credits) = (None, self.stall_credits.saturating_mul(2));
            }
            let count = self.credits.min(self.waiting.len()).min(room);
            self.credits -= count;
            self.begun += count;
            decided.extend(self.waiting.drain(..count).map(|(turn, _)| (turn, true)));
        }
        if self.refuse_at <= now {
            let (overdue, waiting): (VecDeque<_>, _) = self.waiting.drain(..).partition(|(_, until)| *until <= now);
            decided.extend(overdue.into_iter().map(|(turn, _)| (turn, false)));
            self.waiting = waiting;
            self.refuse_at = self.waiting.iter().map(|(_, until)| *until).fold(crate::util::NEVER, Time::min);
        }
    }
}
