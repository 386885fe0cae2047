//! Follows the sharded store through the restore of its cluster, or of one group, from any earlier backup.

use super::{Key, Lengths, SplitOracle, State};
use longboat::BackupManifest;
use longboat_raft::{GroupId, Index};
use std::collections::{BTreeMap, BTreeSet};

/// The reference history as of a complete backup. Later restores and recoveries may replace the ends of its lists.
pub(crate) struct Checkpoint {
    /// The reference state when the backup finished. This state may have more writes than the backup.
    state: State,
    lengths: Lengths,
    exported: BTreeMap<GroupId, Index>,
}

impl Checkpoint {
    /// Whether the backup has keys in this group.
    pub(crate) fn has(&self, group: GroupId) -> bool {
        self.lengths.contains_key(&group)
    }

    fn predates(&self, group: GroupId, index: Index) -> bool {
        self.exported.get(&group).is_some_and(|exported| *exported < index)
    }
}

impl SplitOracle {
    /// Call this as soon as a backup with these `lengths` has finished.
    pub(crate) fn checkpoint(&self, manifest: &BackupManifest, lengths: Lengths) -> Checkpoint {
        let exported = manifest.groups.iter().map(|export| (export.group, export.index)).collect();
        Checkpoint { state: self.state.lock().clone(), lengths, exported }
    }

    /// Resets the Raft checks for a new cluster, and exempts the groups that the cluster restores from a backup.
    pub(crate) fn begin_anew(&self, restored: impl IntoIterator<Item = GroupId>) {
        self.oracle.begin_anew();
        restored.into_iter().for_each(|group| self.oracle.exempt(group));
    }

    /// Continues the reference history from a backup, whose groups a new cluster restores one after the other.
    pub(crate) fn begin_founding(&self, backup: &Checkpoint) {
        self.begin_anew(backup.exported.keys().copied());
        let mut state = self.state.lock();
        let undone = std::mem::replace(&mut *state, backup.state.clone());
        // Clients still have routes to groups that were created after the backup.
        for (child, index) in undone.children {
            state.children.entry(child).or_insert(index);
            state.parents.entry(child).or_insert(GroupId::ZERO);
        }
        state.era = undone.era;
        state.continue_from(&backup.lengths, |parent, _, index| backup.predates(parent, index));
        state.decisions.retain(|(parent, index), _| !backup.predates(*parent, *index));
        state.hashes.retain(|(group, index), _| !backup.predates(*group, *index));
        state.is_restoring = true;
    }

    /// The groups that now own the keys that `group` has in `backup`: the group itself and the descendants split off
    /// since. `None` if a recovery has since undone a split that the backup includes, so that the group's key range
    /// would no longer fit between its neighbours.
    pub(crate) fn heirs(&self, backup: &Checkpoint, group: GroupId) -> Option<BTreeSet<GroupId>> {
        let (keys, state) = (backup.lengths.get(&group)?, self.state.lock());
        let heirs = BTreeSet::from_iter(keys.keys().map(|key| state.keys[usize::from(*key)].owner));
        let has_other_keys =
            (0..).zip(&state.keys).any(|(id, key)| heirs.contains(&key.owner) && !keys.contains_key(&id));
        let mut links = backup.state.parents.iter().filter(|(child, parent)| **child == group || **parent == group);
        let fits = !has_other_keys
            && heirs.iter().all(|heir| state.ancestors(*heir).any(|ancestor| ancestor == group))
            && links.all(|(child, parent)| state.parents.get(child) == Some(parent));
        fits.then_some(heirs)
    }

    /// Resets the reference history of a group's keys to their state in `backup`. All replicas of the keys' [current
    /// owners](Self::heirs) must already be deleted.
    pub(crate) fn begin_restore(&self, backup: &Checkpoint, group: GroupId) {
        self.oracle.exempt(group);
        let state = &mut *self.state.lock();
        for (key, len) in &backup.lengths[&group] {
            let list = backup.state.keys[usize::from(*key)].list[..*len as usize].to_vec();
            let undone = std::mem::replace(&mut state.keys[usize::from(*key)], Key { owner: group, list, floor: *len });
            state.parents.entry(undone.owner).and_modify(|parent| {
                *parent = if *parent == group { GroupId::ZERO } else { *parent };
            });
        }
        state.serials = state.keys.iter().flat_map(|key| &key.list).map(|write| write.0).collect();
        state.deletions.remove(&group);
        state.decisions.retain(|(parent, _), _| *parent != group);
        state.hashes.retain(|(of, _), _| *of != group);
        (state.is_restoring, state.era) = (true, state.era + 1);
    }

    /// Records that the group's restore has succeeded.
    pub(crate) fn end_restore(&self) {
        let mut state = self.state.lock();
        (state.is_restoring, state.era) = (false, state.era + 1);
    }
}
