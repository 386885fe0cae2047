//! Errors of starting a replica and of closing a host.

use longboat_logdb::{LogError, ReadError};
use longboat_raft::{GroupId, HostId, ReplicaId, ReplicaKind, Violation};
use longboat_rsm::snapshot::SnapshotError;

/// Why a replica was not started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// It runs already.
    #[error("group {0} is already started on this host")]
    AlreadyStarted(GroupId),
    /// It has stopped, and a call of its state machine has not returned: its storage is in use until then.
    #[error("group {0} has stopped on this host, but its state machine hangs and holds its storage")]
    MachineHangs(GroupId),
    /// The data of a replica of it that was here is being removed; it can be started under another id once that is done.
    #[error("the data of group {0} is being removed from this host")]
    BeingRemoved(GroupId),
    /// There is nothing to restart.
    #[error("group {0} has no replica in this data directory")]
    NotFound(GroupId),
    /// The directory holds another replica of the group.
    #[error("group {group} is replica {found} in this data directory, not {asked}")]
    OtherReplica {
        /// The group.
        group: GroupId,
        /// The configured replica.
        asked: ReplicaId,
        /// The one that is here.
        found: ReplicaId,
    },
    /// It was removed from its group; its id is never used again.
    #[error("replica {replica} of group {group} was removed and can't come back")]
    Removed {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// It is a witness and was started with a state machine, or the other way round.
    #[error("replica {replica} of group {group} is of kind {kind:?} in its group's membership")]
    OtherKind {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
        /// What the group takes it for.
        kind: ReplicaKind,
    },
    /// The first membership does not name the replica on this host.
    #[error("group {group}: the first membership does not name replica {replica} on host {host}")]
    NotAMember {
        /// This host.
        host: HostId,
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// The storage of its state machine can't be opened. Started along with others, such a replica stops with an event, and
    /// the others start.
    #[error("state machine of group {group}: {reason}")]
    Machine {
        /// The group.
        group: GroupId,
        /// What the state machine said.
        reason: String,
    },
    /// It has a state machine, and none was given to start it with.
    #[error("group {0} has a state machine here, and none was given to start it with")]
    NoMachine(GroupId),
    /// The snapshot that it was to begin from is damaged, holds no state, or can't be copied.
    #[error("group {group} can't begin from the snapshot in {}: {source}", dir.display())]
    Snapshot {
        /// The group.
        group: GroupId,
        /// The snapshot's directory.
        dir: std::path::PathBuf,
        /// What went wrong.
        source: SnapshotError,
    },
    /// Its log can't be read.
    #[error("log of group {group} can't be read: {source}")]
    Log {
        /// The group.
        group: GroupId,
        /// What went wrong.
        source: ReadError,
    },
    /// Its stored state contradicts itself.
    #[error("stored state of group {group} is contradictory: {source}")]
    Contradiction {
        /// The group.
        group: GroupId,
        /// What contradicts what.
        source: Violation,
    },
    /// It was stopped because of a contradiction, which the log of the host tells.
    #[error(
        "group {0} was stopped because of a contradiction in its state; see the host's log, restart the host or replace the replica"
    )]
    Quarantined(GroupId),
    /// A part of what it had made durable was damaged on the disk: it may have voted and acknowledged what nobody remembers.
    #[error(
        "replica {replica} of group {group} is quarantined: record {record} of the journal is damaged; remove its data and put another in its place, under a new id"
    )]
    Rotten {
        /// The group.
        group: GroupId,
        /// The replica that was here.
        replica: ReplicaId,
        /// The record of the journal.
        record: u64,
    },
    /// As before, and the damage may have taken which replica it was: the group can't come back to this data directory.
    #[error(
        "group {group} is quarantined: record {record} of the journal is damaged, and which replica was here is not known; put another in its place, on another host"
    )]
    RottenUnknown {
        /// The group.
        group: GroupId,
        /// The record of the journal.
        record: u64,
    },
    /// Its configuration is out of limits.
    #[error("configuration: {0}")]
    Config(String),
    /// The host is closing, or its log store failed.
    #[error("the host takes no more replicas: {0}")]
    Closed(String),
}

/// Why a host did not close in order.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CloseError {
    /// The log store failed, now or before.
    #[error("the log was not sealed: {0}")]
    Log(#[from] LogError),
    /// A thread did not end in time; it is left behind.
    #[error("thread {0} did not stop in time")]
    Hung(String),
    /// A call of the host on another thread, one that starts replicas above all, did not return in time.
    #[error("a call of the host did not return in time, and holds its directory until it does")]
    InUse,
    /// A call of a state machine did not return in time; its thread is left behind.
    #[error("the state machine of group {group} (replica {replica}) did not return in time")]
    Machine {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
}
