//! Fires the deadlines of a step worker's replicas.
//!
//! Timers must not amplify an overload. A round fires a bounded number of them. Timeouts ignore the time for which
//! messages have waited on this host. And timers that no election depends on, those of delegated groups, fire at a
//! bounded rate: when responses are late in 100,000 groups, probing them all would only make them later.
//!
//! Invariant: a replica with a deadline is in the wheel, or in a queue from which it will be rescheduled.

use crate::step::StepWorker;
use crate::step::table::PREFETCH_AHEAD;
use crate::util::{SlotRef, TimingWheel};
use longboat_raft::Time;
use std::collections::VecDeque;

/// The most expired deadlines handled in one round.
const EXPIRED_PER_ROUND: usize = 1024;
/// The interval between two rate-limited timers, in nanoseconds. Firing 8,000 a second takes a few percent of a core.
const PACE_NANOS: u64 = 125_000;
/// The unused time that the rate-limited timers may catch up on, in nanoseconds: a burst of 256.
const BURST_NANOS: u64 = 256 * PACE_NANOS;
/// The number of rate-limited timers that a worker handles per wake-up, so that they share frames.
const PACED_BATCH: u64 = 32;

pub(super) struct Timers {
    pub(super) wheel: TimingWheel,
    expired: Vec<u32>,
    /// Replicas that wait to probe for a lost message, and replicas that wait to quiesce, which is less urgent.
    probes: VecDeque<SlotRef>,
    idle: VecDeque<SlotRef>,
    /// The rate limiter's clock, which each rate-limited timer advances by `PACE_NANOS`.
    paced_until: Time,
}

impl Timers {
    pub(super) fn new(now: Time) -> Self {
        let (expired, probes, idle, paced_until) = Default::default();
        Self { wheel: TimingWheel::new(now), expired, probes, idle, paced_until }
    }

    /// When a round is needed next.
    pub(super) fn next(&self) -> Option<Time> {
        if !self.expired.is_empty() {
            return Some(Time::ZERO);
        }
        let has_paced = !(self.probes.is_empty() && self.idle.is_empty());
        let paced = has_paced.then(|| self.paced_until.plus_nanos(PACED_BATCH * PACE_NANOS));
        self.wheel.next().into_iter().chain(paced).min()
    }

    fn next_paced(&mut self, now: Time) -> Option<SlotRef> {
        let next = self.paced_until.max(Time(now.0.saturating_sub(BURST_NANOS))).plus_nanos(PACE_NANOS);
        let at = (next <= now).then(|| self.probes.pop_front().or_else(|| self.idle.pop_front()))??;
        self.paced_until = next;
        Some(at)
    }

    pub(super) fn shrink(&mut self) {
        self.wheel.shrink();
        self.expired.shrink_to_fit();
        self.probes.shrink_to_fit();
        self.idle.shrink_to_fit();
    }
}

impl StepWorker {
    pub(super) fn expire(&mut self, now: Time) {
        let mut expired = std::mem::take(&mut self.timers.expired);
        if expired.is_empty() {
            self.timers.wheel.expire(now, &mut expired);
        }
        let count = expired.len().min(EXPIRED_PER_ROUND);
        for slots in expired[..count].chunks(PREFETCH_AHEAD) {
            self.table.prefetch(slots.iter().copied());
            for &slot in slots {
                if self.table.get(slot).is_some() {
                    self.guarded(slot, |w| w.expire_one(now, slot));
                }
            }
        }
        expired.drain(..count);
        self.timers.expired = expired;
        while let Some(at) = self.timers.next_paced(now) {
            if let Some(replica) = self.table.replica_at(at) {
                replica.flow.set_timer_queued(None);
                self.guarded(at.slot, |w| w.fire(now, at.slot));
            }
        }
    }

    fn expire_one(&mut self, now: Time, slot: u32) {
        let replica = self.table.replica(slot);
        let requests = replica.requests_deadline();
        if requests <= now || replica.core.deadline() > now || !replica.core.timers_may_wait() {
            return self.fire(now, slot);
        }
        let is_idle = replica.core.is_resting();
        if replica.flow.set_timer_queued(Some(is_idle)) {
            let queue = if is_idle { &mut self.timers.idle } else { &mut self.timers.probes };
            queue.push_back(replica.at());
        }
        self.timers.wheel.schedule(slot, requests);
    }

    fn fire(&mut self, now: Time, slot: u32) {
        let (replica, backlog) = (self.table.replica(slot), self.inbound.backlog_nanos(now));
        let requests = replica.requests_deadline();
        if replica.core.deadline().min(requests) <= now {
            replica.advance(now, backlog);
            if requests <= now || replica.has_ready() {
                return self.table.activate(slot);
            }
        }
        // If the deadline is still in the past, the core has postponed its timeout because received messages are
        // waiting to be processed.
        let deadline = Some(replica.deadline()).filter(|&at| at > now);
        let postponed = now.plus_nanos(backlog.min(replica.heartbeat_nanos() / 2));
        self.timers.wheel.schedule(slot, deadline.unwrap_or(postponed));
    }
}
