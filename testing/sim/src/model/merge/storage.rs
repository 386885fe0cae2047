//! The model of one host's store, whose replicas lag behind a merge and a later split at the old boundary.
//!
//! The target and the source share a prefix, as after a split. Only the source's key is modelled. Each replica applies
//! its log, or at any time is removed or gets a snapshot, as in a move.
//!
//! | Group | Its log |
//! | --- | --- |
//! | source | a write, Freeze |
//! | target | Commit, a write, the split |
//! | child | a write |
//!
//! Invariant: each replica has the row that its applied index implies.

use super::{Rule, Rules};
use crate::model::search::Model;

/// The number of key prefixes, which is more than the replicas use at once.
const PREFIXES: usize = 4;
/// The key's value when the source froze.
const FROZEN_VALUE: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Group {
    Source,
    Target,
    Child,
}

impl Group {
    const ALL: [Self; 3] = [Self::Source, Self::Target, Self::Child];

    /// The key's value after each number of entries, if the range has the key.
    fn history(self) -> &'static [Option<u8>] {
        match self {
            Self::Source => &[Some(1), Some(FROZEN_VALUE), Some(FROZEN_VALUE)],
            Self::Target => &[None, Some(FROZEN_VALUE), Some(3), None],
            Self::Child => &[Some(3), Some(4)],
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Replica {
    applied: usize,
    prefix: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    replicas: [Option<Replica>; 3],
    /// The key's row under each prefix.
    rows: [Option<u8>; PREFIXES],
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Apply(Group),
    Install(Group, usize),
    Remove(Group),
}

pub(super) struct Storage {
    rules: Rules,
    actions: Vec<Action>,
}

impl Storage {
    pub(super) fn new(rules: Rules) -> Self {
        let mut actions = Vec::new();
        for group in Group::ALL {
            actions.extend([Action::Apply(group), Action::Remove(group)]);
            actions.extend((0..group.history().len()).map(|applied| Action::Install(group, applied)));
        }
        Self { rules, actions }
    }

    fn apply(&self, state: &mut State, group: Group) -> Option<()> {
        let Replica { applied, mut prefix } = state.replicas[group as usize]?;
        match (group.history()[applied], *group.history().get(applied + 1)?) {
            // Commit.
            (None, carried) => {
                let local = state.replicas[Group::Source as usize].and_then(|source| state.rows[source.prefix]);
                if self.rules.has(Rule::CommitUsesNewPrefix) {
                    prefix = state.new_prefix();
                }
                state.rows[prefix] = if self.rules.has(Rule::CommitCarriesRows) { carried } else { local };
            }
            // The split.
            (_, None) => match &mut state.replicas[Group::Child as usize] {
                Some(_) => state.rows[prefix] = None,
                child => *child = Some(Replica { applied: 0, prefix }),
            },
            (_, value) => state.rows[prefix] = value,
        }
        state.replicas[group as usize] = Some(Replica { applied: applied + 1, prefix });
        Some(())
    }
}

impl State {
    /// An unclaimed prefix has no rows, so it stands for one that was never used.
    fn new_prefix(&self) -> usize {
        let is_free = |prefix: &usize| self.replicas.iter().flatten().all(|replica| replica.prefix != *prefix);
        (0..PREFIXES).find(is_free).expect("there are more prefixes than replicas")
    }

    fn remove(&mut self, group: Group) {
        if let Some(replica) = self.replicas[group as usize].take().filter(|it| group.history()[it.applied].is_some()) {
            self.rows[replica.prefix] = None;
        }
    }
}

impl Model for Storage {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        let first = Some(Replica { applied: 0, prefix: 0 });
        State { replicas: [first, first, None], rows: [Some(1), None, None, None] }
    }

    fn actions(&self) -> &[Action] {
        &self.actions
    }

    fn step(&self, state: &mut State, action: Action) -> Result<(), &'static str> {
        match action {
            Action::Apply(group) => {
                self.apply(state, group);
            }
            Action::Install(group, applied) => {
                let prefix = state.new_prefix();
                state.remove(group);
                state.rows[prefix] = group.history()[applied];
                state.replicas[group as usize] = Some(Replica { applied, prefix });
            }
            Action::Remove(group) => state.remove(group),
        }
        Ok(())
    }

    fn check(&self, state: &State) -> Result<(), &'static str> {
        for (group, replica) in Group::ALL.into_iter().zip(state.replicas) {
            let Some(Replica { applied, prefix }) = replica else { continue };
            if group.history()[applied].is_some_and(|value| state.rows[prefix] != Some(value)) {
                return Err("a replica has the wrong row");
            }
        }
        Ok(())
    }
}
