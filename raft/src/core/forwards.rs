//! What has become of proposals that were forwarded: a follower learns of those that were lost on their way although their
//! leader goes on leading.
//!
//! A forwarded run is sent once, and nothing answers it but its entries, or a refusal. So a replica whose forwarded
//! proposals are open for long asks their leader to *close* them ([`Body::CloseForwards`]): to append none of those up to some
//! number any more. The leader answers where its log ends ([`Body::ForwardsClosed`]). Once the replica has handed out the log
//! through that place, what is still open of them was lost, and is in no log that counts.
//!
//! Why this is exact. Let C be a run that its origin sent in term T, and that the leader of T has closed with its log
//! ending at n.
//! - C is appended by the leader of T or by nobody: whoever else gets it, in whatever term, compares the run's term with
//!   its own ([`Core::on_forward`]). There is one leader of T, in one life: a replica that restarts leads again only after an
//!   election, in a later term, since its own vote in T was durable before it led.
//! - Such a leader removes no entry, so if it appended C before it closed it, C ends at or before n. After it, it refuses C
//!   for as long as it leads in T: the bar goes with the leadership and no earlier.
//! - So if C is committed at all, it is within the first n entries of every log that counts, by log matching. When the origin has
//!   handed out n, it was handed C, in whatever pieces, and knows it by origin and numbers. If C is open then, it is not there.
//!   A snapshot that covers n ends what is open as unknown, before anything else is handed out.
//!
//! It does not matter which of several questions is answered, how late, or how often: an answer is a statement about the leader's
//! log, and stays true. What is lost is asked for again. A barred run is dropped without a refusal: it may be a late duplicate of
//! one that is in the log.
//!
//! Invariants: a bar only moves up, and holds until this replica stops leading in this term. Who never asks costs nothing.
//! Must not know: who waits for what, and when a proposal is open for long.

use super::output::ClosedForwards;
use super::{Core, Role};
use crate::ids::{ReplicaId, Term, Time};
use crate::log::run::{Origin, Run};
use crate::message::{Body, Forwards};
use crate::plant;
use crate::sometimes;
use crate::spare::Emptied;

/// Proposers, each in one of its lives, whose forwarded proposals a leader closes. More than groups have members; who comes later
/// gets no answer in this term.
const FENCES_MAX: usize = 256;

/// Which forwarded runs a leader appends no more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Fences(Vec<(ReplicaId, Forwards)>);

impl Emptied for Fences {
    const EMPTY: &'static Self = &Self(Vec::new());

    fn is_emptied(&self) -> bool {
        self.0.is_empty()
    }
}

impl Fences {
    /// Bars these, too. False when there is no room for one more proposer.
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
    /// Asks the leader to append none of these, which were forwarded in this term, any more. The answer comes in
    /// [`crate::Output::closed`], unless it or the question is lost. False when there is no leader to ask.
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

    /// Whether this forwarded run is closed.
    pub(super) fn is_fenced_forward(&self, run: &Run) -> bool {
        if self.fences.is_emptied() || plant::is("closed-forward-appended") {
            return false;
        }
        // It was sent whole and is closed whole: by its first entry.
        let first = run.entries().next();
        let fenced = first.is_some_and(|e| self.fences.has(run.origin(), run.has_config(), e.sequence));
        sometimes!(fenced, "forwarded-run-comes-after-it-was-closed");
        fenced
    }

    pub(super) fn on_close_forwards(&mut self, from: ReplicaId, term: Term, forwards: Forwards) {
        // The leader of another term can't say what this one's has appended, nor what it will.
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
