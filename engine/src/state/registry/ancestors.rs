//! The IDs of the groups from which a host's replicas descend.
//!
//! A restore can erase the record of an ancestor's deletion. A new group with its ID would be taken for that ancestor,
//! from before the split. Ranges need no entry, since their descriptors say who owns a key.

use longboat_raft::GroupId;
use longboat_rsm::lineage::Lineage;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// IDs that no new group may take. They stay used after the descendants have left.
#[derive(Debug, Default)]
pub struct Ancestors {
    /// Only the IDs that a restore has recorded refuse a bootstrap. The other IDs may belong to live groups whose
    /// member here starts late.
    restored: Mutex<BTreeSet<GroupId>>,
    loaded: Mutex<BTreeSet<GroupId>>,
}

impl Ancestors {
    /// The IDs that a replica with this lineage keeps in use.
    pub fn of(lineage: &Lineage) -> impl Iterator<Item = GroupId> {
        lineage.ancestors().filter(|_| !lineage.prior_splits().is_empty()).map(|link| link.parent)
    }

    /// Adds the IDs that a restore has recorded. They count without a loaded descendant.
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
