//! Holds back a change that removes or demotes a voter, until a voter that remains is known to have the state.
//!
//! The log is not enough: a replica acknowledges a snapshot that it may never be able to recover from. The query is
//! [`Body::Check`], which every release answers.

use longboat_raft::{Body, CheckAnswer, ConfigChange, Core, Index, Membership, Message, ReplicaId, Term, changer};
use std::collections::BTreeSet;

const FIRST_PAUSE_NANOS: u64 = 1_000_000;

/// The search for a remaining voter that has the state.
#[derive(Debug, Default)]
pub(super) struct SuccessorCheck {
    /// The commit index at the first query, which the voter must have applied.
    index: Option<Index>,
    asked: BTreeSet<ReplicaId>,
    pause_nanos: u64,
    is_found: bool,
    has_met_laggard: bool,
}

impl SuccessorCheck {
    /// Queries the remaining voters and returns the pause before the next call, unless the change can be proposed.
    pub(super) fn ask(
        &mut self,
        core: &Core,
        change: &ConfigChange,
        pause_nanos_max: u64,
        messages: &mut Vec<Message>,
    ) -> Option<u64> {
        self.asked = if self.is_found { BTreeSet::new() } else { candidates(core, change).unwrap_or_default() };
        if self.asked.is_empty() || (self.asked.contains(&core.id()) && core.has_state()) {
            return None;
        }
        let (from, index) = (core.id(), *self.index.get_or_insert(core.commit().max(Index(1))));
        let others = self.asked.iter().filter(|to| **to != from);
        messages.extend(others.map(|&to| Message { from, to, term: Term::ZERO, body: Body::Check { index } }));
        self.pause_nanos = (2 * self.pause_nanos).min(pause_nanos_max).max(FIRST_PAUSE_NANOS);
        Some(self.pause_nanos)
    }

    /// Returns whether this answer ends the search.
    pub(super) fn answered(&mut self, from: ReplicaId, index: Index, answer: CheckAnswer) -> bool {
        if self.is_found || self.index != Some(index) || !self.asked.contains(&from) {
            return false;
        }
        self.is_found = !matches!(answer, CheckAnswer::Behind(_));
        self.has_met_laggard = !self.is_found;
        self.is_found
    }

    /// Whether voters have answered, and none has the state.
    pub(super) fn has_failed(&self) -> bool {
        self.has_met_laggard
    }
}

/// The members that could lead after the change, if it takes away one that can lead now and is not refused anyway.
fn candidates(core: &Core, change: &ConfigChange) -> Option<BTreeSet<ReplicaId>> {
    let able = |members: &Membership| &members.voters - &members.witnesses;
    let before = core.membership();
    if !before.contains(core.id()) || before.is_witness(core.id()) || core.check_change(change).is_err() {
        return None;
    }
    let mut after = able(&changer::apply(before, change).ok()?);
    after.retain(|id| before.contains(*id));
    (!able(before).is_subset(&after)).then_some(after)
}
