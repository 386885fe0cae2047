//! The progress and the result of a recovery.

use crate::ownership::OwnershipFault;
use longboat_raft::{GroupEpoch, GroupId, HostId};
use serde::{Deserialize, Serialize};

/// What [`Cluster::recover`](crate::Cluster::recover) did, or would do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[must_use = "groups may be gone, or have lost writes; check the report"]
pub struct RecoveryReport {
    /// Whether nothing was changed.
    pub dry_run: bool,
    /// The hosts that were named as lost.
    pub lost: Vec<HostId>,
    /// The number of groups that kept their quorum, and are not in `groups`.
    pub healthy: usize,
    /// Whether a catalog listed the groups. If not, a group that was only on lost hosts may be missing from `groups`.
    pub used_catalog: bool,
    /// The catalog's own group, which may be among `groups`.
    pub catalog: Option<GroupId>,
    /// The groups that lost their quorum, sorted. Includes those that an earlier call for these hosts has recovered.
    pub groups: Vec<GroupRecovery>,
    /// The groups among `groups` that another call has recovered, and that have kept their quorum since, sorted. Their
    /// outcomes, hosts and epochs are those of that call. They stay in `groups`, because that call may have been
    /// interrupted before anybody saw its report.
    #[serde(default)]
    pub recovered_earlier: Vec<GroupId>,
    /// Whether `groups` may lack a group that was only on lost hosts. That can happen if no catalog answered, or if the
    /// catalog was rebuilt, was restored or may have lost writes.
    #[serde(default)]
    pub may_omit_groups: bool,
    /// The first 100 spans of keys that no range owns. The recovery looks for gaps only once every group in the report
    /// serves.
    #[serde(default)]
    pub gaps: Vec<OwnershipFault>,
    /// The first 100 spans that two ranges of the range store serve.
    #[serde(default)]
    pub overlaps: Vec<OwnershipFault>,
}

impl RecoveryReport {
    /// Whether every group in the report serves again, and no key lacks a range or has two ranges. A group may still
    /// have lost writes.
    pub fn is_complete(&self) -> bool {
        let serves = |outcome| matches!(outcome, RecoveryOutcome::Whole | RecoveryOutcome::MayHaveLostWrites);
        self.groups.iter().all(|group| serves(group.outcome)) && self.gaps.is_empty() && self.overlaps.is_empty()
    }
}

/// The progress of a recovery in its current phase. Phases repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryProgress {
    /// The phase.
    pub phase: RecoveryPhase,
    /// The number of hosts or groups that the phase has finished.
    pub done: usize,
    /// The total number of hosts or groups in the phase.
    pub total: usize,
}

/// What a recovery is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoveryPhase {
    /// The surviving hosts check that the lost hosts do not answer.
    Check,
    /// The logs of groups are compared.
    Inspect,
    /// Groups start their new epochs.
    Recover,
}

/// The fate of a group that lost its quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupRecovery {
    /// The group.
    pub group: GroupId,
    /// Whether the group serves again, and whether it has all its writes.
    pub outcome: RecoveryOutcome,
    /// The host of the replica from which the group continues.
    pub host: Option<HostId>,
    /// The group's new epoch.
    pub epoch: Option<GroupEpoch>,
    /// Why the group is gone or was not recovered, and the remedy.
    pub reason: Option<String>,
}

/// The outcome of a recovery for one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RecoveryOutcome {
    /// The group is *whole*: it has every acknowledged write.
    Whole,
    /// The group continues from the entire log of a surviving replica, but the lost hosts may have acknowledged later
    /// writes.
    MayHaveLostWrites,
    /// The group is *gone*: no surviving replica has its state.
    Gone,
    /// The group has a surviving replica, but does not serve.
    NotRecovered,
}

impl std::fmt::Display for RecoveryOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Whole => "whole",
            Self::MayHaveLostWrites => "may have lost writes",
            Self::Gone => "gone",
            Self::NotRecovered => "not recovered",
        })
    }
}
