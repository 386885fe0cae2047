//! Detects and fails forwarded proposals that were lost.
//!
//! A proposal is forwarded once per term. If it is lost while the leader stays in office, no entry of a later term
//! reveals the loss. A proposal that the transport rejects fails immediately. For the other proposals, the replica asks
//! whether they are in the leader's log, once per election timeout after forwarding the oldest. The Raft crate's
//! `forwards` module explains why the answer is exact. Nothing is sent while proposals complete in time.
//!
//! Invariants: a proposal reported as lost is never applied. An answer is used only after the log through its end index
//! has been handed to apply.

use crate::replica::Replica;
use longboat_raft::{ClosedForwards, Forwards, RefusedForward, Role, Time, sometimes};
use longboat_rsm::RequestError;

impl Replica {
    /// How long a forwarded proposal may be pending before the leader is queried.
    pub(crate) fn forward_timeout_nanos(&self) -> u64 {
        self.core.shared_config().election_timeout_nanos
    }

    /// Queries the leader about overdue proposals.
    pub(crate) fn ask_about_forwards(&mut self, now: Time) {
        if self.tracker.deadline() > now && self.admin_deadline() > now {
            return;
        }
        let (term, again) = (self.core.term(), now.plus_nanos(self.forward_timeout_nanos()));
        let commands = self.tracker.get_mut().map_or(0, |tracker| tracker.due_forwards(now, term, again));
        let changes = self.admin_due_forwards(now, term, again);
        // If the leader has already answered in this term, do not ask again. That answer is used once the entries that
        // it covers have been handed to the apply worker.
        let answered = self.closed.as_ref().is_some_and(|closed| closed.term == term);
        let nothing = commands == 0 && changes == 0;
        if nothing || answered || self.core.role() == Role::Leader {
            return;
        }
        self.core.close_forwards(now, Forwards { start: self.origin.start, commands, changes });
    }

    /// Handles the leader's answer.
    pub(crate) fn forwards_closed(&mut self, closed: ClosedForwards) {
        if closed.forwards.start != self.origin.start {
            return;
        }
        // Keep an earlier answer from the same term, because it can be used sooner. Proposals that it does not cover
        // are queried again.
        if self.closed.as_ref().is_none_or(|earlier| earlier.term < closed.term) {
            self.closed = Some(Box::new(closed));
        }
    }

    /// Fails the lost proposals once the log that could contain them has been handed to apply.
    pub(crate) fn settle_closed(&mut self) {
        let handed = self.core.handed();
        let is_over = |c: &mut Box<ClosedForwards>| c.end <= handed;
        if let Some(ClosedForwards { term, forwards, .. }) = self.closed.take_if(is_over).map(|closed| *closed) {
            let lost = self.tracker.get_mut().is_some_and(|tracker| tracker.closed(term, forwards.commands));
            sometimes!(lost, "forwarded-chunk-lost");
            self.admin_closed(term, forwards.changes);
        }
    }

    /// Handles a forwarded run that never left this host.
    pub(crate) fn forward_not_sent(&mut self, refused: &RefusedForward) {
        if self.admin_refused(refused, false) {
            return;
        }
        if let Some(tracker) = self.tracker.get_mut() {
            tracker.refused(refused.first_sequence, &RequestError::Dropped);
        }
    }
}
