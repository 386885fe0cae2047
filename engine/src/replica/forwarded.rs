//! Detects and fails forwarded proposals that were lost.
//!
//! A proposal is forwarded once. If it is lost while the leader stays in office, no entry of a later term reveals that.
//! One that the transport rejects fails immediately. For the others, the replica asks whether they are in the leader's
//! log, once per election timeout after forwarding the oldest. The Raft crate's `forwards` module explains why the
//! answer is exact. Nothing is sent while proposals complete in time.
//!
//! Invariants: a proposal reported as lost is never applied. An answer is used only after the log through its end index
//! has been handed to apply.

use crate::replica::Replica;
use longboat_raft::{ClosedForwards, Forwards, RefusedForward, Role, Time, sometimes};
use longboat_rsm::RequestError;

impl Replica {
    /// How long what was forwarded may be open before its leader is asked.
    pub(crate) fn forward_timeout_nanos(&self) -> u64 {
        self.core.shared_config().election_timeout_nanos
    }

    /// Asks about what has been open for long.
    pub(crate) fn ask_about_forwards(&mut self, now: Time) {
        if self.tracker.deadline() > now && self.admin_deadline() > now {
            return;
        }
        let (term, again) = (self.core.term(), now.plus_nanos(self.forward_timeout_nanos()));
        let commands = self.tracker.get_mut().map_or(0, |tracker| tracker.due_forwards(now, term, again));
        let changes = self.admin_due_forwards(now, term, again);
        // What this term's leader has said already needs only to be handed out.
        let answered = self.closed.as_ref().is_some_and(|closed| closed.term == term);
        let nothing = commands == 0 && changes == 0;
        if nothing || answered || self.core.role() == Role::Leader {
            return;
        }
        self.core.close_forwards(now, Forwards { start: self.origin.start, commands, changes });
    }

    /// The leader has answered.
    pub(crate) fn forwards_closed(&mut self, closed: ClosedForwards) {
        if closed.forwards.start != self.origin.start {
            return;
        }
        // An earlier answer of this term ends at an earlier place, and what it does not cover is asked for again.
        if self.closed.as_ref().is_none_or(|earlier| earlier.term < closed.term) {
            self.closed = Some(Box::new(closed));
        }
    }

    /// Ends what was closed, once the log that could hold it was handed out.
    pub(crate) fn settle_closed(&mut self) {
        let handed = self.core.handed();
        let is_over = |c: &mut Box<ClosedForwards>| c.end <= handed;
        if let Some(ClosedForwards { term, forwards, .. }) = self.closed.take_if(is_over).map(|closed| *closed) {
            let lost = self.tracker.get_mut().is_some_and(|tracker| tracker.closed(term, forwards.commands));
            sometimes!(lost, "forwarded-chunk-lost");
            self.admin_closed(term, forwards.changes);
        }
    }

    /// A forwarded run did not leave this host.
    pub(crate) fn forward_not_sent(&mut self, refused: &RefusedForward) {
        if self.admin_refused(refused) {
            return;
        }
        if let Some(tracker) = self.tracker.get_mut() {
            tracker.refused(refused.first_sequence, &RequestError::Dropped);
        }
    }
}
