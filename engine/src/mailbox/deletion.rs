//! What a step worker reports when it stops the replica of a deleted group.

use longboat_raft::{Index, Membership, ReplicaId};
use serde::{Deserialize, Serialize};

/// A replica at the moment of its stop.
#[derive(Debug)]
pub struct StoppedForDeletion {
    /// The replica's last membership.
    pub state: LastState,
    /// The last index that the replica handed to its apply worker, and the last index in its log.
    pub progress: (Index, Index),
    /// Whether a split of the group was still in progress.
    pub is_splitting: bool,
}

/// What a deleted replica knew of its group's members. Hosts exchange it, so the order of its fields is fixed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LastState {
    /// The replica.
    pub replica: ReplicaId,
    /// The replica's effective membership.
    pub membership: Membership,
    /// The members that are fenced, because they may have lost entries that they had acknowledged.
    pub fenced: Vec<ReplicaId>,
    /// Whether the replica's log may hold a later membership change.
    pub may_change: bool,
}
