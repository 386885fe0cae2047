//! What a host can say about one of its replicas without asking another host.

use crate::catalog::{GroupRecord, GroupState, RECOVERED_VOTERS};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{HostShared, HostedReplica};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Why a replica does not belong to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StrayReason {
    /// A restore or a recovery has started a later epoch of the replica's group.
    Superseded,
    /// The replica's group was deleted, and no factory manages the replica.
    Deleted,
    /// The replica was removed from its group, and no factory manages the replica.
    Removed,
    /// The replica's group has the ID of another group, which the catalog recorded first. The replica keeps running,
    /// and is never removed.
    Clash,
    /// The replica is left over from an unfinished offline restore, on a host that runs release 0.1.4. This variant
    /// stands for both reasons that such a host reports for it.
    #[doc(hidden)]
    #[serde(other)]
    Unfinished,
}

impl fmt::Display for StrayReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Superseded => "superseded by a later epoch",
            Self::Deleted => "its group was deleted",
            Self::Removed => "removed from its group",
            Self::Clash => "another group has the same ID",
            Self::Unfinished => "its offline restore is unfinished",
        })
    }
}

/// Whether a recovery or a restore seems to have reduced the group's number of voters. This guess is used only while no
/// catalog knows the group.
pub(crate) fn seems_reduced(host: &HostShared, hosted: &HostedReplica) -> bool {
    let (members, voters) = (&hosted.membership, hosted.membership.voters.len());
    if voters == 0 || voters >= usize::from(RECOVERED_VOTERS) {
        return false;
    }
    // A recovery removes all members but one.
    let is_survivor = hosted.epoch > FIRST_EPOCH && voters <= members.removed.len();
    // The catalog may have no record of the split, and the parent may have regained its voters since.
    let has_regrown = |parent: HostedReplica| parent.epoch > FIRST_EPOCH && parent.membership.voters.len() > voters;
    let split = host.group(hosted.group).and_then(|shared| shared.lineage().parent());
    let unchanged = split.filter(|split| members.change_id <= split.index);
    is_survivor || unchanged.is_some_and(|split| host.hosted_replica(split.parent).is_some_and(has_regrown))
}

/// The catalog record that a replica reports for its group.
pub(crate) fn describe(host: &HostShared, hosted: &HostedReplica) -> GroupRecord {
    let members = &hosted.membership;
    let split = host.group(hosted.group).and_then(|shared| shared.lineage().parent());
    GroupRecord {
        parent: split.map(|split| split.parent),
        hosts: members.hosts.values().map(|member| member.host).collect(),
        change_id: members.change_id,
        voters: u8::try_from(members.voters.len()).unwrap_or(u8::MAX),
        is_regrowing: seems_reduced(host, hosted),
        ..GroupRecord::new(GroupState::Live, hosted.machine.clone(), hosted.history())
    }
}
