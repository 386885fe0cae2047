//! The progress and the result of an online restore.

use crate::ownership::OwnershipFault;
use longboat_raft::{GroupEpoch, GroupId, HostId, Index};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// What [`Cluster::restore`](crate::Cluster::restore) did, or would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[must_use = "groups may be unavailable, or keys without an owner; check `is_complete`"]
pub struct OnlineRestoreReport {
    /// Whether nothing was changed.
    pub dry_run: bool,
    /// The groups, sorted.
    pub groups: Vec<RestoredGroup>,
    /// The number of the backup's groups that were left alone because they exist. Zero if the groups were named.
    pub existing: usize,
    /// The other groups that were left alone, sorted. These groups exist but are not serving requests, because their
    /// replicas are superseded, are stopped or lack their state. Start or [recover](crate::Cluster::recover) these
    /// groups, or delete them and repeat the restore.
    #[serde(default)]
    pub unavailable: Vec<GroupId>,
    /// The groups that were left out because they were deleted, sorted. Name them to bring them back.
    #[serde(default)]
    pub deleted: Vec<GroupId>,
    /// The first 100 spans that still have no owner. The list covers the key spaces of the restored ranges, or of the
    /// whole backup if no groups were named. A listed span may get an owner after the call returns: if the restore has
    /// undone a merge, the range that the merge retired serves its old keys again. Call
    /// [`Cluster::ranges`](crate::Cluster::ranges) to see which gaps remain.
    #[serde(default)]
    pub gaps: Vec<OwnershipFault>,
    /// The first 100 retired ranges that may serve again because this restore undoes their merge. Each would serve the
    /// rows that it had at the time of the merge. If another backup has later rows for their keys, restore those rows
    /// first.
    #[serde(default)]
    pub returning: Vec<GroupId>,
    /// In a [rollback](crate::restore::OnlineRestoreOptions::rollback): the named groups that existed, and every other
    /// range that owned some of the keys being restored. Those other ranges are deleted.
    #[serde(default)]
    pub replaced: Vec<ReplacedGroup>,
    /// Whether the backup was taken before an earlier restore of this cluster, or was taken from a copy of this
    /// cluster.
    #[serde(default)]
    pub other_timeline: bool,
    /// Whether the backup's manifest says that all its groups were captured at [the same
    /// moment](crate::backup::BackupManifest::consistent).
    #[serde(default)]
    pub consistent: bool,
    /// Whether the cluster also has groups that this restore leaves alone. The restored and the untouched groups then
    /// reflect different times. So data that has moved between the two sets may be missing, or may be in both sets.
    #[serde(default)]
    pub leaves_others: bool,
}

/// A group that a rollback replaces. The group loses its writes since the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplacedGroup {
    /// The group.
    pub group: GroupId,
    /// The latest copy of the group's old state. Each of the group's hosts has a copy. `None` in a dry run, or if the
    /// group had no state.
    pub kept: Option<KeptState>,
}

/// A copy of a group's state from before a rollback. The copy stays in a host's data directory until you delete it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeptState {
    /// The host.
    pub host: HostId,
    /// The directory of an export, to which you can roll the group back again.
    pub export: Option<PathBuf>,
    /// The last index that the export covers, or zero.
    pub index: Index,
    /// The file with the commands that the replica's log had after `index`, if there were any. Each line is a JSON
    /// object with `index`, `term` and the `command` in hexadecimal. The commands may not have been committed.
    pub log: Option<PathBuf>,
}

impl OnlineRestoreReport {
    /// Whether no group is [unavailable](Self::unavailable), no [gap](Self::gaps) remains, and each group has its
    /// voters. The controller adds the missing voters once there are more hosts.
    pub fn is_complete(&self) -> bool {
        self.unavailable.is_empty()
            && self.gaps.is_empty()
            && self.groups.iter().all(|group| group.voters.len() >= group.voters_wanted)
    }
}

/// A group that was restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestoredGroup {
    /// The group.
    pub group: GroupId,
    /// Which call imported the group.
    pub outcome: RestoreOutcome,
    /// The group's new epoch.
    pub epoch: GroupEpoch,
    /// The last index that the group's export covers.
    pub index: Index,
    /// Whether the export had no read barrier, and so may lack writes from before the backup.
    pub stale: bool,
    /// The hosts of the group's voters, sorted.
    pub voters: Vec<HostId>,
    /// The hosts in `voters` whose member is a witness.
    #[serde(default)]
    pub witnesses: Vec<HostId>,
    /// The hosts on which the group's replica is stored but does not run, because no factory manages it. The
    /// application starts those replicas, as with `resume_all`.
    #[serde(default)]
    pub stored: Vec<HostId>,
    /// The number of voters that the group should have: the policy's number, or else the group's former number.
    pub voters_wanted: usize,
    /// Whether the export has a range descriptor. For a group without a descriptor, the restore detects overlaps with
    /// other groups only from the recorded splits, and cannot compare their keys.
    #[serde(default)]
    pub is_range: bool,
}

/// Which call imported a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RestoreOutcome {
    /// This call imported the group.
    Restored,
    /// An earlier call imported the group from the same backup. The group keeps the writes that it has taken since.
    Resumed,
}

/// The progress of an online restore in its current phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OnlineRestoreProgress {
    /// The phase.
    pub phase: OnlineRestorePhase,
    /// The number of groups that the phase has finished.
    pub done: usize,
    /// The total number of groups in the phase.
    pub total: usize,
}

/// What an online restore is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnlineRestorePhase {
    /// The backup's groups are compared with the cluster's.
    Check,
    /// Every byte of the exports is checked.
    Verify,
    /// The exports are sent to their hosts, and become replicas.
    Restore,
}
