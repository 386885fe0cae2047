//! Status reports: what a replica is doing, how its followers are, and what is wrong.
//!
//! This module has their types. A step worker builds the reports of its running replicas (`replica::status`), and
//! `group::status` builds the reports of all other replicas.
//!
//! Invariant: a report only reads a replica. It sends no message and wakes no quiesced group.

pub mod health;
pub(crate) mod problem;
pub mod timeline;

use crate::status::problem::{Diagnosis, Problem};
use longboat_raft::{GroupId, HostId, Index, ReplicaId, ReplicaKind, Term};
use serde::{Serialize, Serializer};
use std::time::Duration;

/// A one-row summary of a local replica. IDs, terms and indexes serialize as numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct GroupSummary {
    /// The group's ID.
    #[serde(serialize_with = "number")]
    pub group: GroupId,
    /// The local replica's ID. Zero if corruption has destroyed it.
    #[serde(serialize_with = "number")]
    pub replica: ReplicaId,
    /// The local replica's role.
    pub role: ReplicaRole,
    /// The leader, if the replica runs and knows one.
    #[serde(serialize_with = "optional_number")]
    pub leader: Option<ReplicaId>,
    /// The current term.
    #[serde(serialize_with = "number")]
    pub term: Term,
    /// The commit index.
    #[serde(serialize_with = "number")]
    pub commit: Index,
    /// The applied index. For a replica that was stopped on request, the index of its latest snapshot.
    #[serde(serialize_with = "number")]
    pub applied: Index,
    /// Whether the replica is quiesced.
    pub quiesced: bool,
    /// On a leader, the largest [`FollowerStatus::lag`]. Otherwise 0.
    pub lag: u64,
    /// Whether the replica runs and knows no leader.
    pub leaderless: bool,
    /// Whether the replica leads, and a voter or witness is unavailable or needs a snapshot. Only the leader reports
    /// this, so a sum over hosts counts each group once.
    pub under_replicated: bool,
    /// The most serious problem, if there is one.
    pub problem: Option<Problem>,
}

/// The detailed status of a local replica. Serializes as one map, which includes the fields of the summary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ReplicaStatus {
    /// The role, leader, term and indexes. Its fields can also be read directly, as in `status.role`.
    #[serde(flatten)]
    pub summary: GroupSummary,
    /// The index of the first entry retained in the log.
    #[serde(serialize_with = "number")]
    pub first_index: Index,
    /// The index of the last entry in the log.
    #[serde(serialize_with = "number")]
    pub last_index: Index,
    /// The index of the latest snapshot, or 0 if there is none.
    #[serde(serialize_with = "number")]
    pub snapshot_index: Index,
    /// On a leader, every other member, sorted by replica ID. Otherwise empty.
    pub followers: Vec<FollowerStatus>,
    /// What is wrong, most serious first. Empty if the replica is healthy.
    pub diagnoses: Vec<Diagnosis>,
}

impl std::ops::Deref for ReplicaStatus {
    type Target = GroupSummary;

    fn deref(&self) -> &GroupSummary {
        &self.summary
    }
}

/// A leader's view of another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct FollowerStatus {
    /// The member's replica ID.
    #[serde(serialize_with = "number")]
    pub replica: ReplicaId,
    /// The member's host.
    #[serde(serialize_with = "number")]
    pub host: HostId,
    /// Whether the member is a voter, a non-voting member or a witness.
    #[serde(serialize_with = "kind")]
    pub kind: ReplicaKind,
    /// How replication to the member is going.
    pub state: FollowerState,
    /// The last index that the member has acknowledged to this leader, or 0 if it has acknowledged none.
    #[serde(serialize_with = "number")]
    pub match_index: Index,
    /// The number of entries in the leader's log after `match_index`.
    pub lag: u64,
    /// The time since the member was last heard from, or `None` if it has never answered this leader. Its host's
    /// heartbeats count while they replace the group's own heartbeats. Serializes as `last_contact_ms`.
    #[serde(rename = "last_contact_ms", serialize_with = "millis")]
    pub last_contact: Option<Duration>,
}

/// Defines an enum whose variants display and serialize as stable names.
#[doc(hidden)]
#[macro_export]
macro_rules! named_enum {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant,)*
        }

        impl $name {
            /// Every variant, in order.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// The stable name in snake case, as displayed and serialized.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.name())
            }
        }
    };
}
pub(crate) use named_enum;

named_enum! {
    /// What a local replica is doing.
    ReplicaRole {
        /// The replica leads its group.
        Leader = "leader",
        /// The replica is a voter that follows a leader or waits for a leader.
        Follower = "follower",
        /// The replica asks for votes or pre-votes.
        Candidate = "candidate",
        /// The replica is a non-voting member.
        NonVoting = "non_voting",
        /// The replica is a witness.
        Witness = "witness",
        /// The replica was started to join, and is not a member as far as it knows.
        Joining = "joining",
        /// The replica is not running. Unless it stopped on request, it reports a problem that says why.
        Stopped = "stopped",
    }
}

named_enum! {
    /// How replication to a member is going.
    FollowerState {
        /// The member receives entries as they are appended, or has all entries.
        Replicating = "replicating",
        /// The leader is looking for the last entry that their logs share.
        Probing = "probing",
        /// The member is being sent a snapshot.
        Snapshot = "snapshot",
        /// The member's host is reachable, but the member has never answered this leader.
        NotStarted = "not_started",
        /// The member's host is reachable, but does not run the member.
        Stopped = "stopped",
        /// The member or its host does not respond.
        Unreachable = "unreachable",
        /// No address is known for the member's host.
        NoAddress = "no_address",
        /// The member's host has lost the data directory that held the member, so the member's messages are ignored.
        Fenced = "fenced",
    }
}

/// An ID, term or index.
pub(crate) trait Number: Copy {
    fn get(self) -> u64;
}

macro_rules! numbers {
    ($($id:ty),*) => {
        $(impl Number for $id {
            fn get(self) -> u64 {
                self.0
            }
        })*
    };
}

numbers!(GroupId, HostId, Index, ReplicaId, Term);

fn number<S: Serializer>(value: &impl Number, s: S) -> Result<S::Ok, S::Error> {
    s.serialize_u64(value.get())
}

fn optional_number<S: Serializer>(value: &Option<impl Number>, s: S) -> Result<S::Ok, S::Error> {
    value.map(Number::get).serialize(s)
}

fn millis<S: Serializer>(value: &Option<Duration>, s: S) -> Result<S::Ok, S::Error> {
    value.map(|elapsed| elapsed.as_millis() as u64).serialize(s)
}

fn kind<S: Serializer>(value: &ReplicaKind, s: S) -> Result<S::Ok, S::Error> {
    s.serialize_str(match value {
        ReplicaKind::Voter => "voter",
        ReplicaKind::NonVoting => "non_voting",
        ReplicaKind::Witness => "witness",
    })
}
