//! The groups that belong in a backup, and the exports that it has of them.
//!
//! Invariant: a group is *known* only if an export names it as a child, or if it existed before the barrier of every
//! export. In both cases, any export of the group's parent was taken after the split that created the group. Only known
//! groups are exported. A stale export has no barrier, so it may predate the split of a known group.

use super::directory::{BackupDir, ExportName};
use super::{BackupGroup, BackupManifest};
use crate::ownership::{OwnershipFault, ownership_faults};
use longboat_engine::config::FIRST_EPOCH;
use longboat_raft::{GroupId, Membership};
use longboat_rsm::lineage::{Lineage, SplitChild, SplitParent};
use longboat_rsm::snapshot::{SnapshotError, SnapshotReader};
use longboat_rsm::{RangeDescriptor, RangeState};
use std::collections::{BTreeMap, BTreeSet};

/// A verified export.
pub(super) struct Export {
    pub(super) entry: BackupGroup,
    /// The children that the export names, until the backup has accounted for them.
    pub(super) children: Vec<SplitChild>,
    pub(super) lineage: Lineage,
    pub(super) members: Membership,
    descriptor: Option<RangeDescriptor>,
}

impl Export {
    pub(super) fn read(dir: &BackupDir, name: ExportName) -> Result<Self, SnapshotError> {
        Self::verify(dir.open_export(name)?, name)
    }

    /// Reads all of a newly opened export.
    pub(super) fn verify(mut reader: SnapshotReader, name: ExportName) -> Result<Self, SnapshotError> {
        let entry = name.entry(&reader)?;
        let (lineage, descriptor) = reader.lineage_and_descriptor()?;
        reader.drain()?;
        let members = reader.header().meta.membership.clone();
        Ok(Self { entry, children: lineage.children().to_vec(), lineage, members, descriptor })
    }

    pub(super) fn parent(&self) -> Option<GroupId> {
        self.lineage.parent().map(|link| link.parent)
    }

    /// The state of the group's range, if the group is a range.
    pub(super) fn state(&self) -> Option<RangeState> {
        self.descriptor.as_ref().map(|descriptor| descriptor.state)
    }
}

pub(super) struct Contents {
    known: BTreeSet<GroupId>,
    exports: BTreeMap<GroupId, Export>,
}

impl Contents {
    /// Keeps an export of an earlier attempt only if the manifest knows its group, or another kept export names that
    /// group as a child.
    pub(super) fn resume(manifest: &BackupManifest, mut found: BTreeMap<GroupId, Export>) -> Self {
        let mut contents = Self { known: manifest.known_groups(), exports: BTreeMap::new() };
        let mut queue = Vec::from_iter(contents.known.iter().copied());
        while let Some(group) = queue.pop() {
            let Some(export) = found.remove(&group) else { continue };
            queue.extend(export.children.iter().map(|split| split.child));
            contents.known.insert(group);
            contents.exports.insert(group, export);
        }
        contents
    }

    pub(super) fn is_known(&self, group: GroupId) -> bool {
        self.known.contains(&group)
    }

    pub(super) fn known(&self) -> impl Iterator<Item = GroupId> {
        self.known.iter().copied()
    }

    pub(super) fn entry(&self, group: GroupId) -> Option<BackupGroup> {
        self.exports.get(&group).map(|export| export.entry)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = BackupGroup> {
        self.exports.values().map(|export| export.entry)
    }

    pub(super) fn exports(&self) -> impl Iterator<Item = &Export> {
        self.exports.values()
    }

    /// The keys that are in no export, or in two exports.
    pub(super) fn ownership_faults(&self) -> Vec<OwnershipFault> {
        ownership_faults(self.exports.iter().filter_map(|(group, export)| Some((*group, export.descriptor.as_ref()?))))
    }

    /// The groups without descriptors that are exported beside a later epoch of an ancestor. The ancestor owns their
    /// keys again. Each group is paired with that ancestor.
    fn undone_splits(&self) -> impl Iterator<Item = (GroupId, GroupId)> {
        let is_undone = |&(link, child): &(SplitParent, GroupId)| {
            let parent = self.exports.get(&link.parent).filter(|it| it.descriptor.is_none() && link.nonce != 0);
            let may_lag = |entry: BackupGroup| entry.stale && entry.epoch == FIRST_EPOCH;
            parent.is_some_and(|parent| !may_lag(parent.entry) && !parent.lineage.has_split(link, child))
        };
        let exports = self.exports.iter();
        exports.filter_map(move |(&group, own)| Some((group, own.lineage.descent(group).find(is_undone)?.0.parent)))
    }

    /// Describes the exports without descriptors that may hold the same keys.
    pub(super) fn lineage_faults(&self) -> impl Iterator<Item = String> {
        let undone = self
            .undone_splits()
            .map(|(group, ancestor)| format!("group {ancestor} holds the keys of its descendant {group}"));
        let plain = self.exports().filter(|export| export.descriptor.is_none());
        let forks =
            crate::ownership::forks::among(plain.map(|export| (export.entry.group, &export.lineage))).into_iter();
        undone.chain(forks.map(|(ancestor, [one, other])| {
            format!("groups {one} and {other} descend from two histories of group {ancestor}")
        }))
    }

    /// The ranges that were exported in the middle of a merge or a check.
    pub(super) fn unsettled(&self) -> Vec<GroupId> {
        let is_settled =
            |export: &Export| matches!(export.state(), None | Some(RangeState::Serving | RangeState::Retired));
        self.exports().filter(|export| !is_settled(export)).map(|export| export.entry.group).collect()
    }

    /// Leaves out the ranges whose keys other ranges have taken over.
    pub(super) fn remove_retired(&mut self) {
        let is_retired = |export: &Export| export.state() == Some(RangeState::Retired);
        self.known.retain(|group| !self.exports.get(group).is_some_and(is_retired));
        self.exports.retain(|_, export| !is_retired(export));
    }

    /// Leaves out each range that has no export, if the other ranges hold its entire key space. An example is a retired
    /// range without a quorum. `factory` names the factory of a range that merges. Such a factory has one key space.
    pub(super) fn remove_covered(&mut self, factory: impl Fn(GroupId) -> Option<String>) {
        let faulty = BTreeSet::from_iter(self.ownership_faults().into_iter().map(|fault| fault.space));
        let mut is_covered = BTreeMap::new();
        for (group, export) in &self.exports {
            let Some((factory, range)) = factory(*group).zip(export.descriptor.as_ref()) else { continue };
            let is_sound = range.state == RangeState::Serving && !export.entry.stale && !faulty.contains(&range.space);
            *is_covered.entry(factory).or_insert(true) &= is_sound;
        }
        let is_needless = |group| factory(group).is_some_and(|factory| is_covered.get(&factory) == Some(&true));
        self.known.retain(|group| self.exports.contains_key(group) || !is_needless(*group));
    }

    /// The child ranges that were merged into other ranges. These children have no export, although each key is in some
    /// export.
    pub(super) fn merged(&self, merges: impl Fn(GroupId) -> bool) -> BTreeSet<GroupId> {
        if !self.ownership_faults().is_empty() || self.exports().any(|export| export.entry.stale) {
            return BTreeSet::new();
        }
        let parents = self.exports().filter(|export| export.state().is_some() && merges(export.entry.group));
        let children = parents.flat_map(|export| export.lineage.children()).map(|split| split.child);
        children.filter(|child| !self.is_known(*child)).collect()
    }

    /// The known groups that have no export.
    pub(super) fn lacking(&self) -> impl Iterator<Item = GroupId> {
        self.known().filter(|group| !self.exports.contains_key(group))
    }

    /// Adds or replaces the export of a known group.
    pub(super) fn insert(&mut self, export: Export) {
        assert!(self.is_known(export.entry.group), "group {} was exported, but is not known", export.entry.group);
        self.exports.insert(export.entry.group, export);
    }

    /// Adds to the known groups each child that a new export names, unless `is_gone` returns `true` for that child.
    pub(super) fn add_children(&mut self, is_gone: impl Fn(&Export, SplitChild) -> bool) {
        for export in self.exports.values_mut() {
            let live = std::mem::take(&mut export.children).into_iter().filter(|split| !is_gone(export, *split));
            self.known.extend(live.map(|split| split.child));
        }
    }

    /// Leaves out each group whose keys are also in the export of an ancestor, and returns the group with that
    /// ancestor. The overlap occurs if the ancestor's export is stale. It also occurs if an earlier attempt exported a
    /// group that no longer `exists`, and a recovery has since undone the split.
    pub(super) fn remove_overlapping(
        &mut self,
        recorded_parent: impl Fn(GroupId) -> Option<GroupId>,
        exists: impl Fn(GroupId) -> bool,
    ) -> Vec<(GroupId, GroupId)> {
        let predates = |parent: &Export, child| match self.exports.get(&child).and_then(|own| own.lineage.parent()) {
            Some(split) => parent.entry.index < split.index,
            None => parent.lineage.children().iter().all(|split| split.child != child),
        };
        let has_undone = |parent: &Export, child| {
            let lacks_split = parent.lineage.children().iter().all(|split| split.child != child);
            parent.entry.epoch > FIRST_EPOCH && parent.descriptor.is_none() && lacks_split
        };
        let holder = |mut child: GroupId| {
            let is_gone = !exists(child);
            // Imports can make the ancestors form a cycle.
            let mut seen = BTreeSet::new();
            while seen.insert(child) {
                let parent = self.exports.get(&child).and_then(Export::parent).or_else(|| recorded_parent(child))?;
                let holds =
                    |own: &Export| (own.entry.stale && predates(own, child)) || (is_gone && has_undone(own, child));
                if self.exports.get(&parent).is_some_and(holds) {
                    return Some(parent);
                }
                child = parent;
            }
            None
        };
        let has_stale = self.entries().any(|entry| entry.stale);
        let groups = self.exports.keys().copied().filter(|group| has_stale || !exists(*group));
        let removed = Vec::from_iter(groups.filter_map(|group| Some((group, holder(group)?))));
        for (group, _) in &removed {
            self.exports.remove(group);
            self.known.remove(group);
        }
        removed
    }

    /// Replaces the known groups by those of a new moment, and forgets all exports but the `reused`.
    pub(super) fn begin_moment(&mut self, known: BTreeSet<GroupId>, reused: &BTreeSet<GroupId>) {
        self.known = known;
        self.exports.retain(|group, _| reused.contains(group));
        for export in self.exports.values_mut() {
            export.children = export.lineage.children().to_vec();
        }
    }

    /// Adds the groups that a survey has found to the known groups, and removes the `gone` ones. Every export must
    /// cover a read barrier that began after that survey.
    pub(super) fn update(&mut self, added: &[GroupId], gone: &[GroupId]) {
        self.known.extend(added);
        self.known.retain(|group| gone.binary_search(group).is_err());
    }
}
