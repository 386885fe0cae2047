//! The reasons why a placement operation fails.

use longboat_engine::calls::CallError;
use longboat_raft::{ChangeError, GroupEpoch, GroupId, HostId, Index, ReplicaId};
use serde::{Deserialize, Serialize};

/// The reason why a group was not created, changed, found or deleted.
///
/// A request that is refused at the outset changes nothing. After an error in mid-operation, repeat the call to resume.
// Hosts exchange these, so add variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PlacementError {
    /// An argument is invalid.
    #[error("invalid request: {0}")]
    Invalid(String),
    /// Every known host has answered that it has no replica of the group.
    #[error("group {0} has no replica on any known host")]
    UnknownGroup(GroupId),
    /// The group exists with other members or another state machine.
    #[error("group {group} already exists on host {host}, with other members or another state machine")]
    GroupExists {
        /// The group.
        group: GroupId,
        /// A host that has a replica of the group.
        host: HostId,
    },
    /// The group was deleted. A creation also returns this error if only removed replicas or descendants of the group
    /// remain.
    #[error("group {0} was deleted, and its ID cannot be reused")]
    GroupDeleted(GroupId),
    /// The calling host has no address for this host.
    #[error("host {0} is unknown: check the ID, or add it as a peer")]
    UnknownHost(HostId),
    /// There is no connection to the host.
    #[error("host {0} is unreachable")]
    Unreachable(HostId),
    /// The host runs a build that lacks these operations.
    #[error("host {0} runs an older build; upgrade it")]
    OlderBuild(HostId),
    /// The host has no factory for the group.
    #[error("host {host} has no factory {}", machine.as_ref().map_or("that adopts the group".to_owned(), |name| format!("named {name:?}")))]
    NoFactory {
        /// The host.
        host: HostId,
        /// The name of the factory that the host lacks, or `None` if the group was started without a factory.
        machine: Option<String>,
    },
    /// The host refuses new replicas.
    #[error("host {0} is being decommissioned and accepts no new replicas")]
    Decommissioning(HostId),
    /// The host has another replica or member of the group.
    #[error("host {host} already has replica {replica} of the group")]
    HostOccupied {
        /// The host.
        host: HostId,
        /// The replica that is in the way.
        replica: ReplicaId,
    },
    /// The host has a quarantined replica of the group.
    #[error("host {0} has a quarantined replica of the group; remove its data first, or use another host")]
    Quarantined(HostId),
    /// The member's data was removed from its host.
    #[error("the data of replica {replica} was removed from host {host}; repair or remove the replica")]
    Tombstone {
        /// The host.
        host: HostId,
        /// The member.
        replica: ReplicaId,
    },
    /// The host no longer has the store on which its member was placed.
    #[error("host {0} has lost the data directory that its member was placed on; repair the replica")]
    StoreChanged(HostId),
    /// The group has no such member.
    #[error("replica {0} is not a member of the group")]
    NotAMember(ReplicaId),
    /// The group has no member on the host.
    #[error("the group has no member on host {0}")]
    NoMemberOn(HostId),
    /// The group's membership is no longer the one that the request expected.
    #[error("the membership's change ID is {current}, not {expected}; read the membership again")]
    MembershipChanged {
        /// The change ID in the request.
        expected: Index,
        /// The group's change ID.
        current: Index,
    },
    /// Another new member has not caught up yet.
    #[error("replica {replica} on host {host} is still joining the group; wait for it, or remove it")]
    MoveInProgress {
        /// The new member.
        replica: ReplicaId,
        /// The new member's host.
        host: HostId,
    },
    /// Another request removed the new member.
    #[error("another request removed the new replica")]
    Cancelled,
    /// Too few of the remaining voters are running.
    #[error("the running voters would not be a quorum after the change")]
    WouldLoseQuorum,
    /// The group's leader refused the membership change.
    #[error("membership change refused: {0}")]
    Refused(#[serde(with = "change_error")] ChangeError),
    /// A host could not start or delete its replica.
    #[error("host {host} failed: {reason}")]
    Failed {
        /// The host.
        host: HostId,
        /// The cause, such as the error of a factory.
        reason: String,
    },
    /// The deletion has begun and cannot be undone, but these hosts may still have replicas that serve requests.
    #[error("the group is being deleted, but hosts {0:?} may still serve it; repeat the call when they are reachable")]
    Incomplete(Vec<HostId>),
    /// The host is starting or closing, or did not reply in time.
    #[error("host {0} is busy or did not reply; try again later")]
    Busy(HostId),
    /// The group has replicas, but no reachable leader with a quorum.
    #[error("group {0} has no reachable leader")]
    NoLeader(GroupId),
    /// The timeout elapsed, for this reason. The operation may have begun, and a move may still complete.
    #[error("timed out: {0}")]
    Timeout(String),
    /// The calling host has closed or failed.
    #[error("this host is closed")]
    Closed,
    /// The cluster's catalog, which decides creations and deletions, has no quorum. Nothing was changed.
    #[error("the cluster's catalog is unavailable: {0}; see `longboat cluster health`")]
    CatalogUnavailable(String),
    /// The request is for one epoch of the group, but a restore or a recovery has started another epoch.
    #[error("the group's leader is in epoch {found}, not {expected}; read the membership again")]
    EpochMismatch {
        /// The epoch that the request was planned for, or else the group's epoch when the request began.
        expected: GroupEpoch,
        /// The leader's epoch.
        found: GroupEpoch,
    },
}

impl PlacementError {
    /// The error of a call to `host` that got no reply.
    pub(crate) fn of_call(host: HostId, error: CallError) -> Self {
        match error {
            CallError::Unreachable | CallError::Disconnected => Self::Unreachable(host),
            CallError::NoService => Self::OlderBuild(host),
            CallError::Closed => Self::Closed,
            error if error.is_transient() => Self::Busy(host),
            error => Self::Failed { host, reason: error.to_string() },
        }
    }
}

mod change_error {
    use longboat_raft::ChangeError;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(error: &ChangeError, serializer: S) -> Result<S::Ok, S::Error> {
        error.to_parts().serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ChangeError, D::Error> {
        let (code, a, b) = Deserialize::deserialize(deserializer)?;
        ChangeError::from_parts(code, a, b).ok_or_else(|| serde::de::Error::custom("unknown membership change error"))
    }
}
