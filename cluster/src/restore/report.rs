//! The progress and the result of an online restore.

use crate::ownership::{OwnershipFault, RangeVersion};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index};
use serde::{Deserialize, Serialize};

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
    /// The other groups that were left alone, sorted. They do not serve: their replicas are superseded, stopped or
    /// without their state. Start or [recover](crate::Cluster::recover) them, or delete them and repeat the restore.
    #[serde(default)]
    pub unavailable: Vec<GroupId>,
    /// The groups that were left out because they were deleted, sorted. Name them to bring them back.
    #[serde(default)]
    pub deleted: Vec<GroupId>,
    /// The first 100 spans that still have no owner, in the key spaces of the restored ranges, or of the whole backup if no
    /// groups were named. A retired range may yet take one back, so compare them with
    /// [`Cluster::ranges`](crate::Cluster::ranges).
    #[serde(default)]
    pub gaps: Vec<OwnershipFault>,
    /// The first 100 retired ranges that may serve again after this restore, with the rows that they had when they merged.
    /// If another backup has later rows of their keys, restore those first.
    #[serde(default)]
    pub returning: Vec<GroupId>,
    /// In the [check of a rollback](crate::restore::OnlineRestoreOptions::check_rollback): the named groups that exist,
    /// and all other ranges that have keys of their exports. They must be deleted before the restore, in this order.
    #[serde(default)]
    pub to_delete: Vec<ReplacedGroup>,
    /// Whether the backup is of another timeline: it precedes a restore of this cluster, or was taken from a copy of it.
    #[serde(default)]
    pub other_timeline: bool,
}

/// A group whose writes since the backup a rollback gives up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplacedGroup {
    /// The group.
    pub group: GroupId,
    /// If it is a range, the version that was checked. Pass it to [`Cluster::delete_range`](crate::Cluster::delete_range).
    pub version: Option<RangeVersion>,
}

impl OnlineRestoreReport {
    /// Whether no group is [unavailable](Self::unavailable), no [gap](Self::gaps) remains, and each group has its voters.
    /// The controller adds those that are lacking once there are more hosts.
    pub fn is_complete(&self) -> bool {
        self.unavailable.is_empty()
            && self.gaps.is_empty()
            && self.groups.iter().all(|group| group.voters.len() >= group.voters_wanted)
    }
}

/// A group that is back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RestoredGroup {
    /// The group.
    pub group: GroupId,
    /// Which call imported it.
    pub outcome: RestoreOutcome,
    /// Its new epoch.
    pub epoch: GroupEpoch,
    /// The last index that its export covers.
    pub index: Index,
    /// Whether its export had no read barrier, and so may lack writes from before the backup.
    pub stale: bool,
    /// The hosts of its voters, sorted.
    pub voters: Vec<HostId>,
    /// The number of voters that it should have: the policy's, or else its former one.
    pub voters_wanted: usize,
    /// Whether its export has a range descriptor. Of other groups, only the splits are checked, and not the keys.
    #[serde(default)]
    pub is_range: bool,
}

/// Which call imported a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RestoreOutcome {
    /// This one.
    Restored,
    /// An earlier one, from the same backup. The group keeps the writes that it has taken since.
    Resumed,
}

/// How far an online restore is in its current phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OnlineRestoreProgress {
    /// The phase.
    pub phase: OnlineRestorePhase,
    /// The groups that it has finished.
    pub done: usize,
    /// The groups that it has in all.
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
    /// The groups are imported, and get their voters.
    Restore,
}
