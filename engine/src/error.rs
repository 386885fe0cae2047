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
    #[error("group {0} has stopped, but its stalled state machine still holds its storage; retry when it resumes")]
    MachineHangs(GroupId),
    /// The data of a replica of it that was here is being removed; it can be started under another id once that is done.
    #[error("the data of group {0} is being removed from this host; retry afterwards with a new replica ID")]
    BeingRemoved(GroupId),
    /// There is nothing to restart.
    #[error("group {0} has no replica in this data directory")]
    NotFound(GroupId),
    /// The directory holds another replica of the group.
    #[error("replica ID mismatch: group {group} is replica {found} in this data directory, not {asked}")]
    OtherReplica {
        /// The group.
        group: GroupId,
        /// The configured replica.
        asked: ReplicaId,
        /// The one that is here.
        found: ReplicaId,
    },
    /// It was removed from its group; its id is never used again.
    #[error("replica {replica} of group {group} was removed and cannot restart; use a new replica ID")]
    Removed {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// It is a witness and was started with a state machine, or the other way round.
    #[error("replica kind mismatch: replica {replica} of group {group} has kind {kind:?} in the membership")]
    OtherKind {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
        /// What the group takes it for.
        kind: ReplicaKind,
    },
    /// The first membership does not name the replica on this host.
    #[error("the initial membership of group {group} does not include replica {replica} on host {host}")]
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
    #[error("cannot open the state machine of group {group}: {reason}")]
    Machine {
        /// The group.
        group: GroupId,
        /// What the state machine said.
        reason: String,
    },
    /// It has a state machine, and none was given to start it with.
    #[error("group {0} needs a state machine on this host, but none was provided")]
    NoMachine(GroupId),
    /// The snapshot that it was to begin from is damaged, holds no state, or can't be copied.
    #[error("cannot start group {group} from the snapshot in {}: {source}", dir.display())]
    Snapshot {
        /// The group.
        group: GroupId,
        /// The snapshot's directory.
        dir: std::path::PathBuf,
        /// What went wrong.
        source: SnapshotError,
    },
    /// Its log can't be read.
    #[error("cannot read the log of group {group}: {source}")]
    Log {
        /// The group.
        group: GroupId,
        /// What went wrong.
        source: ReadError,
    },
    /// Its stored state contradicts itself.
    #[error("invariant violation in the stored state of group {group}: {source}")]
    Contradiction {
        /// The group.
        group: GroupId,
        /// What contradicts what.
        source: Violation,
    },
    /// It was stopped because of a contradiction, which the log of the host tells.
    #[error(
        "group {0} is quarantined after an invariant violation; see the host's log, then restart the host or replace the replica"
    )]
    Quarantined(GroupId),
    /// A part of what it had made durable was damaged on the disk: it may have voted and acknowledged what nobody remembers.
    #[error(
        "replica {replica} of group {group} is quarantined: journal record {record} is corrupt; remove its data and replace it under a new replica ID"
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
        "group {group} is quarantined: journal record {record} is corrupt and the replica ID is unknown; replace the replica on another host"
    )]
    RottenUnknown {
        /// The group.
        group: GroupId,
        /// The record of the journal.
        record: u64,
    },
    /// Its configuration is out of limits.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The host is closing, or its log store failed.
    #[error("cannot start replicas on this host: {0}")]
    Closed(String),
}

/// Why a host did not close in order.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CloseError {
    /// The log store failed, now or before.
    #[error("cannot seal the log: {0}")]
    Log(#[from] LogError),
    /// A thread did not end in time; it is left behind.
    #[error("close timed out: thread {0} did not stop")]
    Hung(String),
    /// A call of the host on another thread, one that starts replicas above all, did not return in time.
    #[error("close timed out: a NodeHost call is still running and holds the data directory lock")]
    InUse,
    /// A call of a state machine did not return in time; its thread is left behind.
    #[error("close timed out: the state machine of group {group} (replica {replica}) did not return")]
    Machine {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
}
