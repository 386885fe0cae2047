//! The IDs of the replicas that were removed from this host, which must never be reused. They are stored compactly,
//! because they accumulate: only the entries of merged groups are ever dropped.

use ahash::AHashMap;
use longboat_logdb::{Bootstrap, GroupState};
use longboat_raft::{GroupId, ReplicaId};
use std::collections::BTreeSet;

#[derive(Default)]
pub(super) struct Tombstones {
    last: AHashMap<GroupId, ReplicaId>,
    /// The other replicas of groups that were removed more than once.
    earlier: BTreeSet<(GroupId, ReplicaId)>,
    inserted: u64,
}

impl Tombstones {
    pub(super) fn insert(&mut self, group: GroupId, removed: &Bootstrap) {
        self.last.insert(group, removed.replica);
        self.earlier.extend(removed.gone.iter().filter(|id| **id != removed.replica).map(|id| (group, *id)));
        self.inserted += 1;
    }

    /// Removes the tombstone of a group that has a replica again.
    pub(super) fn remove(&mut self, group: GroupId) {
        self.last.remove(&group);
    }

    /// Drops all that is known of a group. Returns its last replica.
    pub(super) fn forget(&mut self, group: GroupId) -> Option<ReplicaId> {
        for id in self.state(group)?.bootstrap.gone {
            self.earlier.remove(&(group, id));
        }
        self.last.remove(&group)
    }

    /// In no particular order.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.last.keys().copied().collect()
    }

    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.last.contains_key(&group)
    }

    pub(super) fn inserted(&self) -> u64 {
        self.inserted
    }

    /// The tombstone as the log store would recover it.
    pub(super) fn state(&self, group: GroupId) -> Option<GroupState> {
        let replica = *self.last.get(&group)?;
        let earlier = self.earlier.range((group, ReplicaId::ZERO)..=(group, ReplicaId(u64::MAX)));
        let gone = earlier.map(|(_, id)| *id).chain([replica]).collect();
        let bootstrap = Bootstrap { replica, gone, ..Bootstrap::default() };
        Some(GroupState { group, bootstrap, removed: true, ..GroupState::default() })
    }
}
