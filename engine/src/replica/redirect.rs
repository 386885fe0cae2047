//! Preserves forwarded proposals across a change of leader, so that a leader transfer makes none of them fail.
//!
//! During a transfer the leader buffers the proposals that reach it, and appends them if the transfer fails. Otherwise
//! it refuses them as a follower. The proposer keeps a copy, and proposes the copy again once an entry of a later term
//! is committed without the proposals.
//!
//! While writes are throttled so that a voter can catch up, the leader also buffers forwarded proposals until the group
//! may append again, but not so long that their proposer suspects that they are lost.
//!
//! Invariants: a command is applied at most once, because only the leader of the term in which it was forwarded appends
//! it. A replica's proposals stay in order, because newer proposals wait until the proposals of earlier terms are
//! settled. A proposal is not proposed again if a newer proposal has overtaken it.

use crate::replica::Replica;
use crate::replica::proposals::forward_refusal_of;
use crate::state::flow::memory::{LogMemory, QueueCharge, UNCHARGED_BYTES_MAX};
use crate::util::NEVER;
use longboat_raft::{Body, Message, RefusedForward, RefusedReason, Term, Time};
use std::collections::VecDeque;

/// The most bytes of forwarded entries that a leader buffers. Beyond this size, or beyond the host's memory limit, the
/// leader refuses the entries as busy during a transfer, and otherwise appends them early.
const HELD_BYTES_MAX: usize = 16 << 20;

/// The forwarded proposals that a leader has buffered and not appended yet, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct HeldForwards {
    /// The buffered messages, each with its time of arrival and its size in bytes.
    messages: VecDeque<(Time, usize, Message)>,
    bytes: usize,
    charge: QueueCharge,
}

impl HeldForwards {
    pub(super) const fn new() -> Self {
        Self { messages: VecDeque::new(), bytes: 0, charge: QueueCharge::NONE }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    fn has_room(&self, memory: &LogMemory) -> bool {
        self.bytes <= UNCHARGED_BYTES_MAX || (self.bytes < HELD_BYTES_MAX && !memory.is_queue_full())
    }
}

/// The leader's side.
impl Replica {
    /// Whether all forwarded proposals must go through [`Replica::take_forward`].
    pub(crate) fn holds_forwards(&self) -> bool {
        self.core.transferee().is_some() || !self.cold.held_forwards.is_empty() || self.turn().is_some()
    }

    /// Buffers a forwarded proposal during a leader transfer or while writes are throttled, and otherwise passes it to
    /// the core.
    pub(crate) fn take_forward(&mut self, now: Time, message: Message) {
        if self.turn().is_none() || !self.has_room_for_forwards() {
            self.step_held_forwards(now, usize::MAX);
        }
        match &message.body {
            Body::Forward(run) if self.holds_forwards() && self.has_room_for_forwards() => {
                let (held, bytes) = (&mut self.cold.held_forwards, run.encoded_len());
                held.bytes += bytes;
                held.charge.raise(self.shared.host.budgets.memory(), held.bytes, 0);
                held.messages.push_back((now, bytes, message));
            }
            _ => self.step_forward(now, message),
        }
    }

    fn has_room_for_forwards(&self) -> bool {
        self.cold.held_forwards.has_room(self.shared.host.budgets.memory())
    }

    /// The time at which the oldest buffered proposal is appended despite throttling, so that its proposer does not ask
    /// whether it was lost.
    pub(super) fn forwards_overdue_at(&self) -> Time {
        let oldest = self.cold.held_forwards.messages.front().filter(|_| self.core.transferee().is_none());
        oldest.map_or(NEVER, |(since, ..)| since.plus_nanos(self.forward_timeout_nanos() / 2))
    }

    /// Passes as many buffered proposals to the core as write throttling now allows.
    pub(super) fn release_forwards(&mut self, now: Time) {
        if !self.cold.held_forwards.is_empty() {
            let bytes_max = self.turn().map_or(usize::MAX, |(at, bytes)| if at <= now { bytes } else { 0 });
            self.step_held_forwards(now, bytes_max);
        }
    }

    /// Passes about `bytes_max` bytes of buffered proposals, and all overdue proposals, to the core. Does nothing
    /// during a leader transfer.
    fn step_held_forwards(&mut self, now: Time, mut bytes_max: usize) {
        if self.cold.held_forwards.is_empty() || self.core.transferee().is_some() {
            return;
        }
        while (bytes_max > 0 || self.forwards_overdue_at() <= now)
            && let Some((_, bytes, message)) = self.cold.held_forwards.messages.pop_front()
        {
            self.cold.held_forwards.bytes -= bytes;
            bytes_max = bytes_max.saturating_sub(bytes);
            self.step_forward(now, message);
            self.has_new_input = true;
        }
        if self.cold.held_forwards.is_empty() {
            self.cold.held_forwards = HeldForwards::new();
        } else {
            self.flow.awaits_turn = true;
        }
    }

    fn step_forward(&mut self, now: Time, message: Message) {
        // Check for a refusal now instead of on arrival, because the outcome can change while a proposal is buffered.
        if let Body::Forward(run) = &message.body
            && (self.refuse_if_leaving(message.from, run)
                || ((run.has_config() || run.is_control()) && self.refuse_misplaced(message.from, run)))
        {
            return;
        }
        self.core.step(now, message).expect("a forwarded proposal reveals no violation");
    }
}

/// The proposer's side.
impl Replica {
    /// Handles the refusal of a forwarded run.
    pub(super) fn forward_refused(&mut self, refused: &RefusedForward) {
        // `NotLeader` means that the recipient is no longer the leader, so the proposal can wait for the leader of a
        // later term.
        let awaits_leader = refused.reason == RefusedReason::NotLeader;
        if self.admin_refused(refused, awaits_leader) {
            return;
        }
        if let Some(tracker) = self.tracker.get_mut()
            && !tracker.ignores_refusal(refused.first_sequence, awaits_leader)
        {
            tracker.refused(refused.first_sequence, &forward_refusal_of(refused.reason));
        }
    }

    /// Whether new proposals must wait for the proposals that were forwarded in an earlier term.
    pub(super) fn awaits_term(&self) -> bool {
        self.tracker.get().is_some_and(|tracker| tracker.has_forwarded_before(self.core.term()))
    }

    /// Requeues, ahead of newer proposals, the proposals that were forwarded before `term` and had not been committed
    /// when an entry of `term` was.
    pub(super) fn park_outlived(&mut self, term: Term) {
        if self.tracker.has_forwarded_before(term) {
            for mut chunk in self.tracker.take_outlived(term).into_iter().rev() {
                chunk.charge_waiting(self.shared.host.budgets.memory());
                self.waiting.parked.push_front(chunk);
            }
        }
    }
}
