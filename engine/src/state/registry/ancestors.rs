//! The IDs of the groups from which a host's replicas descend.
//!
//! A restore can erase the record of an ancestor's deletion. A new group that reused the ancestor's ID would then be
//! mistaken for that ancestor as it was before the split. Ranges need no entry, since their descriptors say who owns a
//! key.

use longboat_raft::GroupId;
use longboat_rsm::lineage::Lineage;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The IDs that no new group may use. An ID stays here even after its group's descendants have left this host.
#[derive(Debug, Default)]
pub struct Ancestors {
    /// The IDs that a restore has recorded. Only these IDs make the bootstrap of a replica fail. The IDs in `loaded`
    /// may belong to live groups whose member on this host starts late.
    restored: Mutex<BTreeSet<GroupId>>,
    loaded: Mutex<BTreeSet<GroupId>>,
}

impl Ancestors {
    /// The IDs of the ancestors in this lineage, which no new group may use.
    pub fn of(lineage: &Lineage) -> impl Iterator<Item = GroupId> {
        lineage.ancestors().filter(|_| !lineage.prior_splits().is_empty()).map(|link| link.parent)
    }

    /// Adds the IDs that a restore has recorded. They are reserved even if no descendant is loaded on this host.
    pub fn add_restored(&self, groups: BTreeSet<GroupId>) {
        self.restored.lock().extend(groups);
    }

    pub(crate) fn note(&self, lineage: &Lineage) {
        self.loaded.lock().extend(Self::of(lineage));
    }

    pub(crate) fn is_restored(&self, group: GroupId) -> bool {
        self.restored.lock().contains(&group)
    }

    /// Whether a replica descends from a group with this ID.
    pub fn contains(&self, group: GroupId) -> bool {
        self.is_restored(group) || self.loaded.lock().contains(&group)
    }
}
