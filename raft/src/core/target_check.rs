//! Checks that the target of a leader transfer can serve at once, before the leader pauses proposals for the transfer.
//!
//! A complete log is not enough: a replica that is still applying its log would lead without answering anyone. The
//! leader therefore asks whether the target has applied what the leader had applied a few milliseconds earlier. The
//! query is [`Body::Check`], which every release of Longboat answers.
//!
//! Invariants: a target check runs only on a leader whose `transferee` is not set yet. A requested transfer that ends
//! during its check still ends with one [`Event::TransferEnded`].

use super::output::Event;
use super::{Core, Willingness};
use crate::ids::{Index, ReplicaId, Term, Time};
use crate::message::{Body, CheckAnswer, TransferOutcome};

/// The apply lag that is allowed after the first, second and later negative answers, in nanoseconds. Clients may wait
/// this long for the new leader.
const LAG_NANOS: [u64; 3] = [10_000_000, 20_000_000, 40_000_000];

/// A transfer whose target has not confirmed its applied index yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TargetCheck {
    pub(super) to: ReplicaId,
    pub(super) is_automatic: bool,
    /// The index that the target must have applied.
    index: Index,
    /// The number of times that the target has answered that it is behind, and the applied index in the last such
    /// answer.
    refusals: usize,
    applied: Option<Index>,
    ask_at: Time,
    until: Time,
}

impl Core {
    /// Handles a member's answer to [`Body::Check`]. `target` reflects the health of the member's host.
    pub fn target_answered(
        &mut self,
        now: Time,
        from: ReplicaId,
        index: Index,
        answer: CheckAnswer,
        target: Willingness,
    ) {
        self.set_time(now);
        self.learner_answered(from, index, answer);
        let Some(mut check) = self.transfer.check.filter(|check| (check.to, check.index) == (from, index)) else {
            return;
        };
        let is_needed =
            !check.is_automatic || self.machine_is_unavailable() || self.willingness == Willingness::Unwilling;
        let may_lead = target == Willingness::Willing || (target == Willingness::Reluctant && is_needed);
        if !may_lead || !self.membership.is_voter(from) {
            return self.fail_target_check();
        }
        match answer {
            CheckAnswer::Behind(_) if check.is_automatic && check.refusals == LAG_NANOS.len() => {
                self.fail_target_check();
            }
            CheckAnswer::Behind(applied) => {
                check.ask_at = self.now.plus_nanos(LAG_NANOS[check.refusals.min(LAG_NANOS.len() - 1)]);
                (check.index, check.applied, check.refusals) = (self.apply.applied, Some(applied), check.refusals + 1);
                self.transfer.check = Some(check);
            }
            _ if check.is_automatic && !self.is_settled_leader() => self.fail_target_check(),
            _ => {
                self.transfer.check = None;
                self.begin_transfer(from, check.is_automatic);
            }
        }
    }

    /// Starts a transfer, with a check of its target if so configured.
    pub(super) fn start_transfer(&mut self, to: ReplicaId, is_automatic: bool) {
        if !self.config.checks_transfer_target {
            return self.begin_transfer(to, is_automatic);
        }
        // A requested transfer replaces an automatic transfer that is in progress, so end that transfer first.
        self.transfer_times_out();
        self.unquiesce();
        // An automatic transfer waits only half an election timeout, because it can try other targets.
        let until = self.now.plus_nanos(self.config.election_timeout_nanos >> u32::from(is_automatic));
        let index = self.apply.applied;
        self.transfer.check =
            Some(TargetCheck { to, is_automatic, index, refusals: 0, applied: None, ask_at: self.now, until });
        self.advance_target_check();
    }

    /// The next deadline of the target check.
    pub(super) fn target_check_deadline(&self) -> Time {
        self.transfer.check.map_or(Time(u64::MAX), |check| check.ask_at.min(check.until))
    }

    /// Sends the query that is due, or gives up.
    pub(super) fn advance_target_check(&mut self) {
        let Some(check) = self.transfer.check else { return };
        if self.now >= check.until {
            self.fail_target_check();
        } else if self.now >= check.ask_at {
            let ask_at = self.now.plus_nanos(self.config.heartbeat_interval_nanos);
            self.transfer.check = Some(TargetCheck { ask_at, ..check });
            self.send_early(check.to, Term::ZERO, Body::Check { index: check.index });
        }
    }

    /// Ends the check, if any, without a transfer.
    pub(super) fn fail_target_check(&mut self) {
        let Some(check) = self.transfer.get_mut().and_then(|transfer| transfer.check.take()) else { return };
        if check.is_automatic {
            return self.cancel_transfer_backoff();
        }
        let (to, last) = (check.to, self.log.last().index);
        let matched = self.progress(to).map_or(Index::ZERO, |peer| peer.matched);
        let outcome = match check.applied.unwrap_or(matched) {
            _ if !self.membership.is_voter(to) => TransferOutcome::TargetGone,
            matched if matched < last => TransferOutcome::TooFarBehind { matched, last },
            _ => TransferOutcome::TimedOut,
        };
        self.outbox.cold.events.push(Event::TransferEnded { to, outcome });
    }
}
