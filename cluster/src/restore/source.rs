//! What the checks of a restore need to know of its backup.

use crate::backup::{BackupGroup, BackupManifest, ClusterManifest};
use longboat_engine::TimelineId;
use longboat_raft::{GroupEpoch, GroupId};
use longboat_rsm::lineage::{Lineage, SplitParent};
use std::collections::{BTreeMap, BTreeSet};

/// What the check of restored groups needs to know of their backup.
#[derive(Clone, Debug)]
pub struct SourceBackup {
    /// The groups that were restored from the backup.
    pub(crate) groups: BTreeSet<GroupId>,
    timeline: TimelineMark,
    /// The epochs of the exports that the backup proves to have existed side by side.
    pub(crate) epochs: BTreeMap<GroupId, GroupEpoch>,
    /// The nonces of the splits that created those groups and their ancestors, as far as they were read.
    pub(crate) nonces: BTreeMap<GroupId, u32>,
    /// The groups that a host's backup has left to the backups of other hosts.
    pub(crate) elsewhere: BTreeSet<GroupId>,
}

/// The number in a manifest that shows which timeline the backup is from, because it starts counting at that timeline's
/// ID.
#[derive(Clone, Copy, Debug)]
enum TimelineMark {
    /// The operation counter of a cluster's backup.
    Operations(u64),
    /// The ID of a host's backup. The ID is random in a cluster that was never restored.
    BackupId(u64),
}

impl SourceBackup {
    /// Describes the backup from which `groups` are restored. `lineage` may skip any export.
    pub fn new(
        manifest: &BackupManifest,
        groups: BTreeSet<GroupId>,
        lineage: impl Fn(&BackupGroup) -> Option<Lineage>,
    ) -> Self {
        let cluster = manifest.cluster.as_ref();
        let exports = manifest.groups.iter();
        let mut lineages =
            BTreeMap::from_iter(exports.clone().filter_map(|export| Some((export.group, lineage(export)?))));
        let mut epochs = BTreeMap::from_iter(exports.map(|export| (export.group, export.epoch)));
        if cluster.is_none() {
            for group in disowned(manifest, &lineages).into_keys() {
                epochs.remove(&group);
                lineages.remove(&group);
            }
        }
        let splits = lineages.iter().flat_map(|(group, lineage)| lineage.descent(*group));
        Self {
            groups,
            timeline: cluster.map_or(TimelineMark::BackupId(manifest.id), |it| TimelineMark::Operations(it.operations)),
            epochs,
            nonces: splits.map(|(split, child)| (child, split.nonce)).collect(),
            elsewhere: manifest.skipped.iter().filter(|it| it.cause.needs_other_host()).map(|it| it.group).collect(),
        }
    }

    /// Whether the backup was taken on this timeline.
    pub(crate) fn is_of(&self, timeline: TimelineId) -> bool {
        match self.timeline {
            TimelineMark::BackupId(_) if timeline == TimelineId::ZERO => true,
            TimelineMark::BackupId(mark) | TimelineMark::Operations(mark) => ClusterManifest::counts_on(mark, timeline),
        }
    }
}

/// The groups that descend from a different epoch of an ancestor than the epoch in `lineages`, each with that ancestor.
/// A host's backup can contain both the group and the ancestor.
pub fn disowned(manifest: &BackupManifest, lineages: &BTreeMap<GroupId, Lineage>) -> BTreeMap<GroupId, GroupId> {
    // Stale exports may merely lag behind a split.
    let stale = BTreeSet::from_iter(manifest.groups.iter().filter(|export| export.stale).map(|export| export.group));
    let is_undone = |&(link, child): &(SplitParent, GroupId)| {
        !stale.contains(&link.parent) && lineages.get(&link.parent).is_some_and(|parent| !parent.has_split(link, child))
    };
    lineages.iter().filter_map(|(&group, own)| Some((group, own.descent(group).find(is_undone)?.0.parent))).collect()
}
