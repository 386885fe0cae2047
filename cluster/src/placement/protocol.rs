//! The requests and replies of the placement service: a version byte, then postcard.
//!
//! The encoding depends on the order of variants and fields. Every request is idempotent.

use super::abandon::IfDisplaced;
use super::{Abandoned, Result};
use crate::error::PlacementError;
use crate::identity::ClusterRecord;
use crate::survey::PLACEMENT_VERSION;
use bytes::Bytes;
use longboat_engine::calls::Service;
use longboat_engine::mailbox::deletion::LastState;
use longboat_engine::state::registry::hosted::HostedReplica;
use longboat_engine::state::registry::placement_file::{DeletedGroup, Remains};
use longboat_raft::{GroupEpoch, GroupId, HostId, Membership, ReplicaId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A request. Its reply is a `Result` of the type named here.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Ask {
    /// Lists the host's replicas. The reply is a `ReplicaPage`.
    List { after: Option<GroupId> },
    /// An [`Inspection`](crate::survey::Inspection), for a new replica of this type of state machine.
    Inspect { group: GroupId, machine: Option<String> },
    /// Asks whether the host leads the group. The reply is a [`Role`].
    Lead { group: GroupId },
    /// Proposes an encoded membership change. The reply is `()`, once the change has taken effect.
    Change { group: GroupId, history: u64, change: Vec<u8> },
    /// Invites the host to start a member. The reply is `()`, once the host has the replica.
    Invite(Box<Invitation>),
    /// Deletes a replica whose removal is confirmed. The reply is a `bool`: whether data remains, because it is not
    /// managed.
    Discard { group: GroupId, history: u64, replica: ReplicaId },
    /// Reserves the variant number of a request that no supported release sends.
    Unused,
    /// Has the host check whether its replica was removed. The reply is `()`.
    Watch { group: GroupId },
    /// Deletes a group. The reply is a [`Receipt`].
    Notify(Box<Notice>),
    /// Waits briefly at a leader for the end of its membership change, and for this new member. The reply is a `bool`:
    /// whether the leader waited.
    Settle { group: GroupId, member: Option<ReplicaId> },
    /// Like [`Ask::Invite`], to an initial member of a group that begins with this command.
    Create(Box<Invitation>, Vec<u8>),
    /// Like [`Ask::Lead`], after a new group's replica has campaigned at once and had a moment to win.
    Elect { group: GroupId },
    /// The reply is an `Option<Vec<u8>>`: the command with which the group's log begins, unless it is compacted.
    FirstCommand { group: GroupId },
    /// Stops a fenced voter, and deletes it if the other voters have applied all committed entries. The reply is `()`.
    Abandon(Abandoned, IfDisplaced),
    /// The [`Remains`] of a deleted group.
    Remains { group: GroupId },
    /// The `Links` of a running replica, without its keys.
    Links { group: GroupId },
    /// Like [`Ask::Notify`], unless the host knows a different catalog of the cluster than the sender does.
    NotifyUnder(Box<Notice>, SenderCatalog),
}

/// Tells a host that a group is deleted. It never affects a replica of a later epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Notice {
    pub(super) group: GroupId,
    pub(super) deleted: DeletedGroup,
    pub(super) remains: Remains,
    /// Whether the notice also spares a replica of an earlier epoch, or of another origin.
    pub(super) exact: bool,
}

/// The catalog, if any, that the sender of a [`Notice`] had when it read the deletion.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SenderCatalog(pub(super) Option<ClusterRecord>);

impl SenderCatalog {
    /// Whether the receiver's catalog may have reused the number of the deleted epoch. A sender without a catalog may
    /// have lost its cluster record.
    pub(super) fn may_differ_from(self, own: ClusterRecord) -> bool {
        self.0.map_or(own.generation > 1, |theirs| own.is_rival_of(theirs))
    }
}

/// A host's answer to a [`Notice`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Receipt {
    /// The host has no replica of the deleted group, and will start none.
    Done {
        /// The last state of the host's replica, if the replica was running.
        last_state: Option<Box<LastState>>,
        remains: Remains,
        /// The hosts that the answering host knows.
        known: BTreeSet<HostId>,
    },
    /// The host has recorded the deletion, and its replica is finishing a split or a membership change.
    Deferred,
}

/// Tells a host to start a member of a group.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Invitation {
    pub(super) group: GroupId,
    pub(super) history: u64,
    pub(super) replica: ReplicaId,
    /// A committed or initial membership, which names the replica's kind and store.
    pub(super) membership: Membership,
    /// `None` if no factory manages the inviting replica. The invited host then needs one that adopts the group.
    pub(super) machine: Option<String>,
}

impl Invitation {
    /// Invites a member that `by` knows.
    pub(super) fn of(by: &HostedReplica, replica: ReplicaId) -> Self {
        let (membership, machine) = (by.membership.clone(), by.machine.clone());
        Self { group: by.group, history: by.history().0, replica, membership, machine }
    }
}

/// A host's part in a group.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Role {
    Leader(Box<View>),
    /// The host has a replica in this epoch, and the replica is not a leader with a quorum.
    Member(GroupEpoch),
    /// The host has recorded the group's deletion, for this encoded epoch and origin.
    Deleted(u64),
    Absent,
}

/// A group as its leader sees it after a linearizable read.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct View {
    pub(super) leader: HostedReplica,
    /// No member needs a removed replica any more. This is the condition for a removal notice.
    pub(super) removals_confirmed: bool,
}

/// An encoded [`Ask`]. The type of its reply depends on its variant, so the caller decodes that.
pub(super) struct Encoded(pub(super) Bytes);

impl crate::rpc::Call for Encoded {
    const SERVICE: Service = Service::Placement;
    type Reply = Bytes;

    fn encode(&self) -> Bytes {
        self.0.clone()
    }

    fn decode_reply(bytes: Bytes) -> Option<Bytes> {
        Some(bytes)
    }
}

pub(super) fn encode(message: &impl Serialize) -> Bytes {
    crate::rpc::encode(vec![PLACEMENT_VERSION], message)
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    let message = bytes.strip_prefix(&[PLACEMENT_VERSION]).and_then(|body| postcard::from_bytes(body).ok());
    message.ok_or_else(|| PlacementError::Invalid("malformed placement message, or one of a newer build".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_request_of_a_survey_is_that_of_this_service() {
        let (group, machine) = (GroupId(300), Some("sum".to_owned()));
        let request = crate::survey::Inspect { group, machine: machine.clone() };
        assert_eq!(crate::rpc::Call::encode(&request), encode(&Ask::Inspect { group, machine }));
    }

    #[test]
    fn only_the_first_catalog_trusts_a_sender_without_a_record() {
        let first = ClusterRecord { generation: 1, group: GroupId(10), ..ClusterRecord::default() };
        let rebuilt = ClusterRecord { generation: 2, group: GroupId(20), ..first };
        let differs = |own| [None, Some(first), Some(rebuilt)].map(|theirs| SenderCatalog(theirs).may_differ_from(own));
        assert_eq!(differs(first), [false, false, true]);
        assert_eq!(differs(rebuilt), [true, true, false]);
    }
}
