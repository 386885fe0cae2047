//! The groups that belong in a backup, and the exports that it has of them.
//!
//! Invariant: a group is *known* only if an export names it as a child, or if it existed before the barrier of every
//! export. Either way its parent's export, if there is one, follows the split. Only known groups are exported.

use super::directory::{BackupDir, ExportName};
use super::{BackupGroup, BackupManifest};
use longboat_raft::{GroupId, HostId};
use longboat_rsm::lineage::SplitChild;
use longboat_rsm::snapshot::SnapshotError;
use std::collections::{BTreeMap, BTreeSet};

/// A verified export.
pub(super) struct Export {
    pub(super) entry: BackupGroup,
    /// The children that it names, until they are accounted for.
    pub(super) children: Vec<SplitChild>,
    pub(super) parent: Option<GroupId>,
    /// The hosts of its members.
    pub(super) hosts: Vec<HostId>,
}

impl Export {
    pub(super) fn read(dir: &BackupDir, name: ExportName) -> Result<Self, SnapshotError> {
        let ((entry, hosts), lineage) = (dir.describe(name)?, dir.lineage(name)?);
        Ok(Self {
            entry,
            children: lineage.children().to_vec(),
            parent: lineage.parent().map(|link| link.parent),
            hosts,
        })
    }
}

pub(super) struct Contents {
    known: BTreeSet<GroupId>,
    exports: BTreeMap<GroupId, Export>,
}

impl Contents {
    /// Keeps those exports of earlier attempts whose groups the manifest or a kept export knows.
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

    /// The known groups that have no export.
    pub(super) fn lacking(&self) -> impl Iterator<Item = GroupId> {
        self.known().filter(|group| !self.exports.contains_key(group))
    }

    /// Adds or replaces the export of a known group.
    pub(super) fn insert(&mut self, export: Export) {
        assert!(self.is_known(export.entry.group), "group {} was exported, but is not known", export.entry.group);
        self.exports.insert(export.entry.group, export);
    }

    /// Makes the children that new exports name known, unless they are gone. Returns those that were not known.
    pub(super) fn add_children(&mut self, is_gone: impl Fn(GroupId, SplitChild) -> bool) -> Vec<GroupId> {
        let mut added = Vec::new();
        for (parent, export) in &mut self.exports {
            let live = export.children.drain(..).filter(|split| !is_gone(*parent, *split));
            added.extend(live.map(|split| split.child).filter(|child| self.known.insert(*child)));
        }
        added
    }

    /// Accepts a survey's changes. Every export must be as of a barrier that began after that survey.
    pub(super) fn update(&mut self, added: &[GroupId], gone: &[GroupId]) {
        self.known.extend(added);
        self.known.retain(|group| gone.binary_search(group).is_err());
    }
}
