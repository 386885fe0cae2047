//! Detects forwarded proposals that were lost in transit while the leader stayed the same.
//!
//! A forwarded run is sent once, and the only responses are its entries or a rejection. A replica whose proposals stay
//! pending therefore asks the leader to *close* them ([`Body::CloseForwards`]): to stop accepting all of them up to a
//! sequence number. The leader replies with its last index ([`Body::ForwardsClosed`]). A proposal that is still pending
//! once the replica has handed out that index was lost, and can never commit.
//!
//! Proof. Let C be a run sent in term T. Suppose that the leader of T closed C when its log ended at n.
//! - Only the leader of T can append C, because every receiver compares the run's term with its own
//!   ([`Core::on_forward`]). T has one leader, in one incarnation: its vote in T was durable before it led, so after a
//!   restart it can lead only in a later term.
//! - A leader removes no entries, so if it appended C before closing it, C ends at or before n. Afterwards the fence
//!   rejects C for as long as it leads in T.
//! - By log matching, if C commits it is within the first n committed entries. An origin that has handed out n has then
//!   seen C, possibly in pieces, and recognised it by origin and sequence numbers. A snapshot that covers n completes
//!   the pending proposals with an unknown outcome before anything else is handed out.
//!
//! What a `ForwardsClosed` reply states never becomes false, so replies can be late, repeated or reordered, and lost
//! requests are retried. A fenced run is dropped without a rejection, because it may be a late duplicate of a run in
//! the log.
//!
//! Invariants: a proposer's *fence*, the sequence number below which its proposals are closed, only increases, and
//! lasts until this replica stops leading in this term. The leader stores nothing for proposers that never ask to close
//! proposals. The caller tracks pending proposals and decides when to close them.

use super::output::ClosedForwards;
use super::{Core, Role};
use crate::ids::{ReplicaId, Term, Time};
use crate::lazy_box::Emptied;
use crate::log::run::{Origin, Run};
use crate::message::{Body, Forwards};
use crate::plant;
use crate::sometimes;

/// The most proposer incarnations that a leader keeps fences for, well above any group's size. Further proposers get no
/// reply in this term.
const FENCES_MAX: usize = 256;

/// The forwarded runs that a leader must no longer append.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Fences(Vec<(ReplicaId, Forwards)>);

impl Emptied for Fences {
    const EMPTY: &'static Self = &Self(Vec::new());

    fn is_emptied(&self) -> bool {
        self.0.is_empty()
    }
}

impl Fences {
    /// Raises the sequence numbers below which the proposer's forwarded proposals are dropped. Returns false if the
    /// proposer is new and the table of fences is full.
    fn raise(&mut self, from: ReplicaId, forwards: Forwards) -> bool {
        let fences = &mut self.0;
        match fences.iter().position(|(replica, fence)| (*replica, fence.start) == (from, forwards.start)) {
            Some(at) => {
                let fence = &mut fences[at].1;
                fence.commands = fence.commands.max(forwards.commands);
                fence.changes = fence.changes.max(forwards.changes);
            }
            None if fences.len() < FENCES_MAX => fences.push((from, forwards)),
            None => return false,
        }
        true
    }

    fn has(&self, origin: Origin, is_change: bool, sequence: u64) -> bool {
        let fence = self.0.iter().find(|(replica, fence)| (*replica, fence.start) == (origin.replica, origin.start));
        fence.is_some_and(|(_, fence)| sequence < if is_change { fence.changes } else { fence.commands })
    }
}

impl Core {
    /// Asks the leader to stop accepting these proposals, forwarded in this term. The reply arrives in
    /// [`crate::Output::closed`] unless a message is lost. Returns false if there is no leader to ask.
    pub fn close_forwards(&mut self, now: Time, forwards: Forwards) -> bool {
        self.wake(now);
        match self.leader {
            Some(to) if self.role != Role::Leader => {
                self.send_early(to, Term::ZERO, Body::CloseForwards { term: self.term, forwards });
                true
            }
            _ => false,
        }
    }

    /// Whether this forwarded run must be dropped, because its proposer has asked the leader to stop accepting it.
    pub(super) fn is_fenced_forward(&self, run: &Run) -> bool {
        if self.fences.is_emptied() || plant::is("closed-forward-appended") {
            return false;
        }
        // A run is forwarded and fenced as a whole, so it is enough to check the sequence number of its first entry.
        let first = run.entries().next();
        let fenced = first.is_some_and(|e| self.fences.has(run.origin(), run.has_config(), e.sequence));
        sometimes!(fenced, "forwarded-run-comes-after-it-was-closed");
        fenced
    }

    pub(super) fn on_close_forwards(&mut self, from: ReplicaId, term: Term, forwards: Forwards) {
        // A leader cannot know what the leader of another term appends.
        let own = term == self.term || plant::is("closed-by-another-terms-leader");
        if self.role != Role::Leader || !own || !self.fences.raise(from, forwards) {
            self.dropped += 1;
            return;
        }
        let end = if plant::is("closed-at-the-commit-index") { self.commit } else { self.log.last().index };
        self.send_early(from, Term::ZERO, Body::ForwardsClosed { term, forwards, end });
    }

    pub(super) fn on_forwards_closed(&mut self, closed: ClosedForwards) {
        self.outbox.cold.closed.push(closed);
    }
}
