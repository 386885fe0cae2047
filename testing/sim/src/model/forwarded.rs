//! Tracks the commands that a model replica has forwarded, as the engine does.
//!
//! `check` verifies that a command reported as lost, in any incarnation, is never committed. The forwarding module of
//! `longboat-raft` explains why that holds.

use super::node::{Mark, command};
use longboat_raft::{ClosedForwards, Forwards, Index, RefusedForward, ReplicaId, Term};
use std::hash::{Hash, Hasher};

/// The commands that a replica has forwarded, identified by term and sequence number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Forwarded {
    open: Vec<(Term, u64)>,
    /// The leader's first response to a close request, in the newest term that has such a response.
    answer: Option<ClosedForwards>,
    /// The marks of the commands reported as lost. Only the checks use them, so they survive crashes.
    lost: Vec<u64>,
}

impl Forwarded {
    /// Records a command forwarded to the leader of `term`.
    pub(crate) fn sent(&mut self, term: Term, sequence: u64) {
        self.open.push((term, sequence));
    }

    /// The forwarded commands that the leader should be asked to close. `None` unless a command forwarded in `term` is
    /// still unresolved.
    pub(crate) fn to_close(&self, term: Term) -> Option<Forwards> {
        let last = self.open.iter().filter(|(of, _)| *of == term).map(|(_, sequence)| *sequence).max()?;
        Some(Forwards { start: 0, commands: last + 1, changes: 0 })
    }

    /// Records the leader's response to a close request.
    pub(crate) fn closed(&mut self, closed: ClosedForwards) {
        if self.answer.is_none_or(|earlier| earlier.term < closed.term) {
            self.answer = Some(closed);
        }
    }

    /// Reports a command as lost because the leader refused it.
    pub(crate) fn refused(&mut self, own: ReplicaId, refused: &RefusedForward) {
        self.lose(own, |_, sequence| sequence == refused.first_sequence);
    }

    /// Handles a snapshot install, after which the outcome of the open commands is unknown.
    pub(crate) fn skipped(&mut self) {
        self.open.clear();
    }

    /// Forgets the unresolved commands after a crash, since no client waits for them any more.
    pub(crate) fn forget(&mut self) {
        (self.open, self.answer) = (Vec::new(), None);
    }

    /// Resolves open commands once the log through `handed` has been handed out for applying: those in it succeeded,
    /// and others may now be known to be lost.
    pub(crate) fn handed(&mut self, own: ReplicaId, log: &[Mark], handed: Index) {
        let log = &log[..log.len().min(handed.0 as usize)];
        self.open.retain(|(_, sequence)| !log.iter().any(|mark| mark.what == command(*sequence, own)));
        // A forwarded command can be appended only by the leader of the term in which it was sent. So if it is still
        // missing once an entry of a later term has committed, it is lost.
        if let Some(newest) = log.last().map(|mark| mark.term) {
            self.lose(own, |term, _| term < newest);
        }
        if let Some(closed) = self.answer.take_if(|closed| closed.end <= handed) {
            self.lose(own, |term, sequence| term == closed.term && sequence < closed.forwards.commands);
        }
    }

    fn lose(&mut self, own: ReplicaId, is_lost: impl Fn(Term, u64) -> bool) {
        let lost = self.open.extract_if(.., |(term, sequence)| is_lost(*term, *sequence));
        self.lost.extend(lost.map(|(_, sequence)| command(sequence, own)));
    }

    /// Whether the command was reported as lost.
    pub(crate) fn is_lost(&self, mark: &Mark) -> bool {
        self.lost.contains(&mark.what)
    }
}

impl Hash for Forwarded {
    fn hash<H: Hasher>(&self, hash: &mut H) {
        (&self.open, &self.lost).hash(hash);
        self.answer.map(|closed| (closed.term, closed.forwards, closed.end)).hash(hash);
    }
}
