//! Leader transfer (thesis section 3.10), on request or automatic.
//!
//! The leader checks the target (see `target_check`), rejects proposals, brings the target's log up to date and sends
//! the target `TimeoutNow`. After stepping down, the old leader waits to see the next leader before it reports the
//! outcome.
//!
//! Invariants: one transfer runs at a time; each requested transfer ends with one [`Event::TransferEnded`]; the choice
//! of a preferred leader affects no vote or timeout; transfers to that leader back off after each attempt.

use super::output::Event;
use super::progress::{Progress, ProgressState};
use super::target_check::TargetCheck;
use super::{Core, Role};
use crate::ids::{ReplicaId, Time};
use crate::lazy_box::Emptied;
use crate::message::{Body, TransferOutcome, TransferRefused};
use crate::plant;
use crate::sometimes;

/// The most entries by which the target of an automatic transfer may lag. Small, because proposals wait while the
/// target catches up.
const LAG_ENTRIES_MAX: u64 = 1024;
/// The backoff between automatic transfers grows to 2^n election timeouts.
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

/// Leader transfer state, other than the target.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TransferState {
    /// The check that precedes the transfer.
    pub(super) check: Option<TargetCheck>,
    /// The target was told to campaign.
    timeout_now_sent: bool,
    /// This replica received `TimeoutNow`, and waits until this time for a membership change to take effect.
    pub(super) deferred_until: Time,
    /// The transfer is automatic, not requested.
    by_preference: bool,
    /// The target of a transfer during which this replica stepped down. The transfer has succeeded if that target turns
    /// out to be the next leader.
    pub(super) awaited: Option<ReplicaId>,
    /// The earliest time for the next transfer to the preferred leader.
    not_before: Time,
    /// The number of consecutive transfers attempted to the preferred leader, each soon after the previous attempt.
    attempts: u32,
    /// When the last attempt began.
    last_attempt: Time,
    /// The last target chosen because this replica was unfit to lead.
    last_successor: ReplicaId,
}

impl Emptied for TransferState {
    const EMPTY: &'static Self = &Self {
        check: None,
        timeout_now_sent: false,
        deferred_until: Time::ZERO,
        by_preference: false,
        awaited: None,
        not_before: Time::ZERO,
        attempts: 0,
        last_attempt: Time::ZERO,
        last_successor: ReplicaId::ZERO,
    };

    fn is_emptied(&self) -> bool {
        self == Self::EMPTY
    }
}

impl Core {
    /// Transfers leadership to the voter `to` once its log is up to date, rejecting proposals meanwhile. Gives up after
    /// one election timeout. One [`Event::TransferEnded`] reports the outcome. Repeating the request for the same
    /// target joins the transfer in progress.
    ///
    /// # Errors
    /// If the transfer cannot start.
    pub fn transfer_leader(&mut self, now: Time, to: ReplicaId) -> Result<(), TransferRefused> {
        self.wake(now);
        if self.role != Role::Leader {
            return Err(TransferRefused::NotLeader);
        }
        if to == self.id {
            return Err(TransferRefused::AlreadyLeader);
        }
        if !self.membership.is_voter(to) {
            return Err(TransferRefused::NotAVoter(to));
        }
        if self.membership.is_witness(to) {
            return Err(TransferRefused::Witness(to));
        }
        match self.transferee {
            Some(target) if target == to => {
                self.transfer.by_preference = false;
                return Ok(());
            }
            // A requested transfer overrides an automatic one.
            Some(other) if !self.transfer.by_preference => return Err(TransferRefused::Busy(other)),
            _ => {}
        }
        match self.transfer.check.filter(|check| !check.is_automatic) {
            Some(check) if check.to != to => return Err(TransferRefused::Busy(check.to)),
            Some(_) => {}
            None => self.start_transfer(to, false),
        }
        Ok(())
    }

    /// Starts an automatic transfer to `to`, unless that replica is known not to be ready or the group is in the middle
    /// of a change. Returns whether the transfer started. The transfer has ended when [`Core::transfer_target`] is
    /// `None`.
    pub fn hand_over(&mut self, now: Time, to: ReplicaId) -> bool {
        self.set_time(now);
        // A quiesced leader has no recent responses that show that the target is alive. The check of the target's
        // applied index shows that instead.
        let starts = self.role == Role::Leader
            && to != self.id
            && self.transfer_target().is_none()
            && self.is_settled_leader()
            && !self.is_absent(to)
            && self.progress(to).is_some_and(|peer| self.is_up_to_date(peer));
        if starts {
            self.start_transfer(to, true);
        }
        starts
    }

    /// The target of the transfer that this replica began. Set from the start of the target check until the next leader
    /// is known.
    pub fn transfer_target(&self) -> Option<ReplicaId> {
        self.transferee.or(self.transfer.check.map(|check| check.to)).or(self.transfer.awaited)
    }

    /// Aborts the transfer in progress as if it had timed out, for example to choose another target.
    pub fn give_up_transfer(&mut self, now: Time) {
        self.wake(now);
        self.fail_target_check();
        self.transfer_times_out();
    }

    /// Sets the preferred leader.
    pub fn set_preferred(&mut self, replica: Option<ReplicaId>) {
        std::sync::Arc::make_mut(&mut self.config).preferred = replica;
        (self.transfer.not_before, self.transfer.attempts) = (self.now, 0);
        self.unquiesce();
    }

    pub(super) fn begin_transfer(&mut self, to: ReplicaId, by_preference: bool) {
        self.transferee = Some(to);
        (self.transfer.timeout_now_sent, self.transfer.by_preference) = (false, by_preference);
        // The transfer must finish within one election timeout from now.
        self.election_base = self.now;
        self.dirty = true;
        self.maybe_send_timeout_now();
    }

    /// The target of a transfer campaigns as soon as its log is complete.
    pub(super) fn maybe_send_timeout_now(&mut self) {
        if let Some(to) = self.transferee
            && let Some(at) = self.peer(to)
            && (self.peers[at].matched == self.log.last().index || plant::is("transfer-to-a-laggard"))
        {
            self.transfer.timeout_now_sent = true;
            self.give_up_lease();
            self.send_held(to, Body::TimeoutNow);
        }
    }

    /// Handles the timeout of a transfer while this replica still leads.
    pub(super) fn transfer_times_out(&mut self) {
        let Some(to) = self.transferee else {
            return;
        };
        let matched = self.peer(to).map_or(crate::Index::ZERO, |at| self.peers[at].matched);
        sometimes!("transfer-timed-out");
        self.end_transfer(match self.transfer.timeout_now_sent {
            true => TransferOutcome::TimedOut,
            false => TransferOutcome::TooFarBehind { matched, last: self.log.last().index },
        });
    }

    /// Ends a transfer whose target has reported that it has no capacity. A requested transfer ends only if the target
    /// was already told to campaign. Before then, a requested transfer waits for capacity.
    pub(super) fn transfer_declined(&mut self, from: ReplicaId) {
        if self.transferee == Some(from) && (self.transfer.by_preference || self.transfer.timeout_now_sent) {
            self.transfer_times_out();
        }
    }

    /// Ends the transfer in progress, if any.
    pub(super) fn end_transfer(&mut self, outcome: TransferOutcome) {
        if let Some(to) = self.transferee.take() {
            self.outbox.cold.events.push(Event::TransferEnded { to, outcome });
        }
    }

    /// Updates the transfer when this replica stops leading. `for_later_term` says whether the replica has seen a later
    /// term.
    pub(super) fn transfer_loses_its_leader(&mut self, for_later_term: bool) {
        if let Some(transfer) = self.transfer.get_mut().filter(|_| self.config.checks_transfer_target) {
            // A requested transfer ends in the same way during its target check as after the check.
            let requested = transfer.check.take().filter(|check| !check.is_automatic);
            self.transferee = self.transferee.or(requested.map(|check| check.to));
            // Resetting these fields to their defaults lets the replica free the transfer state when it quiesces.
            (transfer.timeout_now_sent, transfer.by_preference) = (false, false);
        }
        match self.transferee {
            // The target has probably deposed this replica. The outcome is known once the next leader is known.
            Some(to) if for_later_term => (self.transfer.awaited, self.transferee) = (Some(to), None),
            _ => self.end_transfer(TransferOutcome::LostLeadership),
        }
    }

    /// Reports the outcome after this replica has stepped down. Either another replica leads, or no leader was heard
    /// for an election timeout.
    pub(super) fn transfer_is_decided(&mut self, leader: Option<ReplicaId>) {
        if let Some(to) = self.transfer.get_mut().and_then(|transfer| transfer.awaited.take()) {
            let outcome = match leader {
                Some(leader) if leader == to => TransferOutcome::Done,
                Some(_) => TransferOutcome::LostLeadership,
                None => TransferOutcome::TimedOut,
            };
            self.outbox.cold.events.push(Event::TransferEnded { to, outcome });
        }
    }

    /// Delays the transfer to the preferred leader, so that a new leader, or a preferred replica that joins or
    /// restarts, has time to settle.
    pub(super) fn delay_preferred_transfer(&mut self) {
        // Without a preferred leader there is no transfer to delay. Setting a preferred leader later starts a new
        // delay.
        if self.config.preferred.is_some() {
            let settle = self.now.plus_nanos(self.config.election_timeout_nanos);
            self.transfer.not_before = self.transfer.not_before.max(settle);
        }
    }

    /// Whether the replica could lead at once.
    fn can_take_over(&self, to: ReplicaId) -> bool {
        self.progress(to).is_some_and(|peer| peer.is_responsive(self.config.check_quorum) && self.is_up_to_date(peer))
    }

    /// Whether the member is a voter with a state machine and nearly all of the log.
    fn is_up_to_date(&self, p: &Progress) -> bool {
        let near = p.state == ProgressState::Replicate && self.log.last().index.0 - p.matched.0 <= LAG_ENTRIES_MAX;
        near && !p.overloaded && !p.witness && !p.lacks_state() && self.membership.voters.contains(&p.id)
    }

    /// Whether this leader has committed in its term, and has no membership change in progress.
    pub(super) fn is_settled_leader(&self) -> bool {
        // A spilling leader, which reads its unapplied entries from disk, looks only for actual membership changes.
        // Otherwise a replica that was elected while spilling could not transfer leadership until it had replayed its
        // whole log.
        let is_changing = if self.spilling { self.has_pending_config() } else { self.has_pending_change() };
        !is_changing && !self.membership.is_joint() && self.log.term_at(self.commit) == Some(self.term)
    }

    /// Undoes the backoff of an automatic transfer whose target check failed. Such a check has disrupted nothing, so
    /// the next attempt follows after one election timeout.
    pub(super) fn cancel_transfer_backoff(&mut self) {
        let next = self.now.plus_nanos(self.config.election_timeout_nanos);
        self.transfer.attempts = self.transfer.attempts.saturating_sub(1);
        self.transfer.not_before = self.transfer.not_before.min(next);
    }

    /// Picks a transfer target while this replica is unfit to lead. Targets rotate, because other replicas may be unfit
    /// too.
    fn successor(&self) -> Option<ReplicaId> {
        let last = self.transfer.last_successor;
        let able = self.peers.iter().map(|p| p.id).filter(|id| *id != self.id && self.can_take_over(*id));
        able.min_by_key(|id| (*id <= last, *id))
    }

    /// Starts a transfer to the preferred replica, or to any voter if the local state machine is unavailable. The
    /// target must be ready, and the transfer must disrupt nothing. Called once per heartbeat.
    pub(super) fn maybe_transfer_automatically(&mut self) {
        let unfit = self.machine_is_unavailable();
        let to = if unfit { self.successor() } else { self.config.preferred.filter(|to| *to != self.id) };
        let Some(to) = to else { return };
        let idle = self.transfer_target().is_none() && self.now >= self.transfer.not_before && self.is_settled_leader();
        if !idle || !self.can_take_over(to) {
            return;
        }
        // Back off exponentially. Retrying faster does not help if the target loses its election, or if replicas prefer
        // different leaders.
        let timeout = self.config.election_timeout_nanos;
        let transfer = &mut self.transfer;
        if self.now.nanos_since(transfer.last_attempt) > timeout.saturating_mul(4 << BACKOFF_DOUBLINGS_MAX) {
            transfer.attempts = 0;
        }
        transfer.attempts = (transfer.attempts + 1).min(BACKOFF_DOUBLINGS_MAX);
        transfer.last_attempt = self.now;
        if unfit {
            transfer.last_successor = to;
        }
        transfer.not_before = self.now.plus_nanos(timeout.saturating_mul(1 << transfer.attempts));
        sometimes!(!unfit, "preferred-replica-takes-over");
        self.start_transfer(to, true);
    }
}

#[cfg(feature = "model")]
impl Core {
    /// See [`Core::hash_timeless`]. Omits the backoff of transfers to the preferred leader, because no model has a
    /// preferred leader.
    pub(super) fn hash_transfer<H: std::hash::Hasher>(&self, transfer: &TransferState, state: &mut H) {
        use std::hash::Hash as _;
        let TransferState { timeout_now_sent, deferred_until, by_preference, awaited, .. } = transfer;
        (timeout_now_sent, *deferred_until > Time::ZERO, by_preference, awaited).hash(state);
    }
}
