//! The reference state machines of a simulation, one for each group. When a reference accepts a split, a reference for
//! the child is added.

use super::oracle::Oracle;
use super::{Checkable, Machines, QueryGenerator};
use longboat_engine::MachineFactory;
use longboat_raft::{GroupId, Index, ReplicaId};
use longboat_rsm::{DynMachine, MachineError, Split};
use std::any::TypeId;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The group that a run starts with.
pub(super) const FIRST_GROUP: GroupId = GroupId(1);

pub(super) struct References<S: Checkable> {
    groups: BTreeMap<GroupId, Oracle<S>>,
    /// Whether the split at an index of a group was accepted.
    splits: BTreeMap<(GroupId, Index), bool>,
    factory: Option<Arc<dyn MachineFactory>>,
    query: QueryGenerator<S>,
    seed: u64,
}

impl<S: Checkable> References<S> {
    /// Creates the first group's reference. The check that some command has changed the state ignores the first `setup`
    /// commands.
    pub(super) fn new(
        machines: Machines,
        query: QueryGenerator<S>,
        seed: u64,
        setup: u64,
    ) -> Result<Self, MachineError> {
        let (first, factory) = match machines {
            Machines::One(machine) => (machine, None),
            Machines::Factory(factory) => (build::<S>(&*factory, FIRST_GROUP, ReplicaId(1))?, Some(factory)),
        };
        let groups = BTreeMap::from([(FIRST_GROUP, Oracle::new(first, Arc::clone(&query), seed, setup)?)]);
        Ok(Self { groups, splits: BTreeMap::new(), factory, query, seed })
    }

    pub(super) fn of(&mut self, group: GroupId) -> &mut Oracle<S> {
        self.groups.get_mut(&group).expect("a child starts only after its split was checked")
    }

    /// Each group, with the last index that any of its replicas has been given.
    pub(super) fn applied(&self) -> BTreeMap<GroupId, Index> {
        self.groups.iter().map(|(group, oracle)| (*group, oracle.applied())).collect()
    }

    pub(super) fn command_count(&self) -> u64 {
        self.groups.values().map(Oracle::command_count).sum()
    }

    pub(super) fn has_effect(&self) -> bool {
        self.groups.values().any(Oracle::has_effect)
    }

    /// Applies a committed split the first time that a replica gets to it. Returns whether it was accepted.
    pub(super) fn split(&mut self, parent: GroupId, split: &Split) -> Result<bool, MachineError> {
        if let Some(is_accepted) = self.splits.get(&(parent, split.index())) {
            return Ok(*is_accepted);
        }
        let is_accepted = self.of(parent).accepts(split);
        if is_accepted {
            let factory = self.factory.clone().expect("only a run with a factory proposes splits");
            let build_child = || build::<S>(&*factory, split.child(), ReplicaId(1));
            let empty = Oracle::new(build_child()?, Arc::clone(&self.query), self.seed, 0)?;
            let child = self.of(parent).split(split, empty, build_child)?;
            self.groups.insert(split.child(), child);
        }
        self.splits.insert((parent, split.index()), is_accepted);
        Ok(is_accepted)
    }
}

/// Builds a state machine, which must be an `S`.
pub(super) fn build<S: Checkable>(
    factory: &dyn MachineFactory,
    group: GroupId,
    replica: ReplicaId,
) -> Result<Box<dyn DynMachine>, MachineError> {
    let built = factory.build(group, replica, false).map_err(MachineError::user)?;
    if built.machine_type != TypeId::of::<S>() {
        return Err(MachineError::user(format!("the factory does not build a {}", std::any::type_name::<S>())));
    }
    Ok(built.machine)
}
