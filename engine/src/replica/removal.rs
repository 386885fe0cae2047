//! The proposals of a replica that leaves its group.
//!
//! A removed replica is sent none of the entries that follow its removal in the log, so it could not learn the outcome
//! of a proposal among them. It accepts no proposal once it knows that it is leaving, and the leader refuses the
//! proposals that the replica has forwarded too late. After its removal notice it keeps running until its earlier
//! proposals have their results.

use crate::replica::Replica;
use crate::util::NEVER;
use longboat_raft::{Body, Index, Message, RefusedReason, ReplicaId, Run, Term, Time};
use std::sync::atomic::Ordering;

/// How long a removed replica waits for the leader to commit or refuse its proposals.
const RESULTS_WAIT_NANOS: u64 = 500_000_000;
/// The longest time that a removed replica waits for a state machine that is behind.
const APPLY_WAIT_NANOS: u64 = 20_000_000_000;

/// A replica's notice that it is removed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemovalNotice {
    change: Index,
    stop_at: Time,
    /// The latest time to which a slow state machine may postpone `stop_at`.
    limit: Time,
}

impl RemovalNotice {
    pub(super) fn new(now: Time, change: Index) -> Self {
        Self { change, stop_at: now.plus_nanos(RESULTS_WAIT_NANOS), limit: now.plus_nanos(APPLY_WAIT_NANOS) }
    }
}

impl Replica {
    /// The membership change that removed this replica, once it has learned of it.
    pub(crate) fn removed_by(&self) -> Option<Index> {
        self.cold.removed.map(|notice| notice.change)
    }

    /// When a removed replica stops, unless its state machine is still behind.
    pub(super) fn removal_deadline(&self) -> Time {
        self.cold.removed.map_or(NEVER, |notice| notice.stop_at)
    }

    /// Whether a removed replica should keep running for its proposals. If so, its step worker is notified when the
    /// entries handed to the apply worker have been applied.
    pub(crate) fn awaits_last_results(&mut self, now: Time) -> bool {
        self.shared.notify_when_applied(self.core.handed());
        self.take_applied();
        if let Some(notice) = self.cold.removed.filter(|notice| notice.stop_at <= now)
            && self.core.applied_index() < self.core.commit()
        {
            let stop_at = now.plus_nanos(RESULTS_WAIT_NANOS).min(notice.limit);
            self.cold.removed = Some(RemovalNotice { stop_at, ..notice });
        }
        let awaits = now < self.removal_deadline() && self.tracker.has_proposals();
        self.shared.published.awaits_last_results.store(awaits, Ordering::Release);
        awaits
    }

    /// Whether this replica could not learn the outcome of a new proposal.
    pub(super) fn is_leaving(&self) -> bool {
        self.core.is_leaving(self.config.replica) || self.cold.removed.is_some()
    }

    /// Refuses the commands that a leaving member has forwarded. Returns whether it did.
    pub(super) fn refuse_if_leaving(&mut self, from: ReplicaId, run: &Run) -> bool {
        let Some(first) = run.entries().next().filter(|_| !run.has_config() && self.core.is_leaving(from)) else {
            return false;
        };
        // After `NotLeader` the member would wait for a later term, but a leaving member never hears of that term.
        let (count, reason) = (run.count() as u32, RefusedReason::Busy);
        let body = Body::ForwardRefused { first_sequence: first.sequence, count, reason };
        self.send_admin_message(Message { from: self.config.replica, to: from, term: Term::ZERO, body });
        true
    }
}
