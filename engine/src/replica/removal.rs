//! The proposals of a replica that leaves its group.
//!
//! A removed replica is sent no entry after its removal, so it could not learn the outcome of a proposal there. It takes
//! no proposal once it knows that it is leaving, and the leader refuses those that it has forwarded too late. After its
//! removal notice it keeps running, briefly, until the earlier ones have their results.

use crate::replica::Replica;
use crate::util::NEVER;
use longboat_raft::{Body, Index, Message, RefusedReason, ReplicaId, Run, Term, Time};

/// The longest that a removed replica waits for the results of its proposals.
const RESULTS_WAIT_NANOS: u64 = 500_000_000;

/// A replica's notice that it is removed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemovalNotice {
    change: Index,
    stop_at: Time,
}

impl RemovalNotice {
    pub(super) fn new(now: Time, change: Index) -> Self {
        Self { change, stop_at: now.plus_nanos(RESULTS_WAIT_NANOS) }
    }
}

impl Replica {
    /// The membership change that removed this replica, once it has learned of it.
    pub(crate) fn removed_by(&self) -> Option<Index> {
        self.cold.removed.map(|notice| notice.change)
    }

    /// When a removed replica stops at the latest.
    pub(super) fn removal_deadline(&self) -> Time {
        self.cold.removed.map_or(NEVER, |notice| notice.stop_at)
    }

    /// Whether a removed replica should keep running for its proposals. If so, it gets ready handling when they are applied.
    pub(crate) fn awaits_last_results(&mut self, now: Time) -> bool {
        self.shared.notify_when_applied(self.core.handed());
        self.take_applied();
        now < self.removal_deadline() && self.tracker.has_proposals()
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
        // After `NotLeader` the member would wait for a later term, of which it hears nothing.
        let (count, reason) = (run.count() as u32, RefusedReason::Busy);
        let body = Body::ForwardRefused { first_sequence: first.sequence, count, reason };
        self.send_admin_message(Message { from: self.config.replica, to: from, term: Term::ZERO, body });
        true
    }
}
