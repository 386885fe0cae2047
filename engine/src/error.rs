//! Errors of starting a replica and of closing a host.

use longboat_logdb::{LogError, ReadError};
use longboat_raft::{GroupId, HostId, ReplicaId, ReplicaKind, Violation};
use longboat_rsm::snapshot::SnapshotError;

/// The remedy for a restart with the wrong members.
pub(crate) const HOW_TO_GROW: &str = "restart with the group's initial or current members; to grow the group, start \
    each new replica with Join and call add_voter; if it was already started with a bootstrap list, first remove its \
    data and use a new replica ID";

/// An error from starting a replica.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The group is already running on this host.
    #[error("group {0} is already started on this host")]
    AlreadyStarted(GroupId),
    /// The replica has stopped, but its state machine is stalled in a call and holds its storage until the call
    /// returns.
    #[error("group {0} has stopped, but its stalled state machine still holds its storage; retry when it resumes")]
    MachineStalled(GroupId),
    /// The data of the group's previous replica is being removed. Afterwards the group can start under a new replica
    /// ID.
    #[error("the data of group {0} is being removed from this host; retry afterwards with a new replica ID")]
    BeingRemoved(GroupId),
    /// The data directory has no replica of the group to restart.
    #[error("group {0} has no replica in this data directory")]
    NotFound(GroupId),
    /// The host is empty, and has neither founded nor joined a cluster. Repeat the call once the host belongs to a
    /// cluster.
    #[error(
        "this host belongs to no cluster yet; check that the volumes with the data directories are mounted, and that the \
         other hosts run; only if the cluster is new, run `longboat cluster init --new`"
    )]
    NotFounded,
    /// The group already exists, but this host's replica was created in a different data directory. The host may keep
    /// running.
    #[error(
        "group {0} has begun already, and this data directory lacks its replica; check that the volume is mounted; if \
         the data is lost, keep the host running, and replace the replica by a new one that starts with Join"
    )]
    SeatTaken(GroupId),
    /// The group was already created with other initial members, or from other initial state.
    #[error(
        "group {0} has begun with other members or from another snapshot; to add this host, start its replica with \
         Join and call add_voter"
    )]
    OriginMismatch(GroupId),
    /// The group was deleted.
    #[error("group {0} was deleted, and its ID cannot be reused")]
    GroupDeleted(GroupId),
    /// The cluster must finalize its upgrade before a host can begin a group. Finalizing also gives the cluster a
    /// catalog.
    #[error("the upgrade is not finalized; upgrade all hosts, then run `longboat upgrade finalize`")]
    NotFinalized,
    /// The catalog, which records each new group, has not answered. Repeating the call is safe.
    #[error(
        "cannot record the new groups: {0}; first check that the volumes with the data directories are mounted, and run \
         `longboat cluster init --new` only if the cluster is new"
    )]
    Catalog(String),
    /// The directory holds another replica of the group.
    #[error("replica ID mismatch: group {group} is replica {found} in this data directory, not {asked}")]
    ReplicaMismatch {
        /// The group.
        group: GroupId,
        /// The configured replica.
        asked: ReplicaId,
        /// The stored replica.
        found: ReplicaId,
    },
    /// The replica was removed from its group. Its ID cannot be reused.
    #[error("replica {replica} of group {group} was removed and cannot restart; use a new replica ID")]
    Removed {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A witness was started with a state machine, or a full replica was started as a witness.
    #[error("replica kind mismatch: replica {replica} of group {group} has kind {kind:?} in the membership")]
    KindMismatch {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
        /// The replica's kind according to the membership.
        kind: ReplicaKind,
    },
    /// The initial membership does not include the replica on this host.
    #[error("the initial membership of group {group} does not include replica {replica} on host {host}")]
    NotAMember {
        /// This host.
        host: HostId,
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A stored replica was restarted with a bootstrap list that is neither its group's initial nor current members.
    #[error("group {group} already exists with members {stored:?}, not {given:?}; {HOW_TO_GROW}")]
    #[non_exhaustive]
    MembersMismatch {
        /// The group.
        group: GroupId,
        /// The members in the bootstrap list.
        given: Vec<(ReplicaId, HostId)>,
        /// The group's members.
        stored: Vec<(ReplicaId, HostId)>,
    },
    /// The state machine's storage cannot be opened. When several replicas are started together, the affected replica
    /// stops with an event instead, and the others start.
    #[error("cannot open the state machine of group {group}: {reason}")]
    Machine {
        /// The group.
        group: GroupId,
        /// The state machine's error.
        reason: String,
    },
    /// The replica needs a state machine, but none was provided.
    #[error("group {0} needs a state machine on this host, but none was provided")]
    NoMachine(GroupId),
    /// The snapshot to start from is corrupt, holds no state, or cannot be copied.
    #[error("cannot start group {group} from the snapshot in {}: {source}", dir.display())]
    Snapshot {
        /// The group.
        group: GroupId,
        /// The snapshot's directory.
        dir: std::path::PathBuf,
        /// The underlying error.
        source: SnapshotError,
    },
    /// The replica's log cannot be read.
    #[error("cannot read the log of group {group}: {source}")]
    Log {
        /// The group.
        group: GroupId,
        /// The underlying error.
        source: ReadError,
    },
    /// The replica's stored state violates an invariant.
    #[error("invariant violation in the stored state of group {group}: {source}")]
    InvariantViolation {
        /// The group.
        group: GroupId,
        /// The violation.
        source: Violation,
    },
    /// The replica was stopped by an invariant violation. The host's log has the details.
    #[error(
        "group {0} is quarantined after an invariant violation; see the host's log, then restart the host or replace the replica"
    )]
    Quarantined(GroupId),
    /// Part of the replica's durable state is corrupt, so it may have lost votes or acknowledged entries.
    #[error(
        "replica {replica} of group {group} is quarantined: journal record {record} is corrupt; remove its data and replace it under a new replica ID"
    )]
    Corrupt {
        /// The group.
        group: GroupId,
        /// The quarantined replica.
        replica: ReplicaId,
        /// The corrupt journal record.
        record: u64,
    },
    /// Like [`StartError::Corrupt`], but the replica ID may be lost too. So the group cannot use this data directory
    /// again.
    #[error(
        "group {group} is quarantined: journal record {record} is corrupt and the replica ID is unknown; replace the replica on another host"
    )]
    CorruptUnknown {
        /// The group.
        group: GroupId,
        /// The corrupt journal record.
        record: u64,
    },
    /// The replica's configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The host is closing, or its log store failed.
    #[error("cannot start replicas on this host: {0}")]
    Closed(String),
}

/// An error from closing a host.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CloseError {
    /// The log store failed during or before the close.
    #[error("cannot seal the log: {0}")]
    Log(#[from] LogError),
    /// The named thread did not stop in time and is detached, or it panicked before it had sealed the log.
    #[error("close timed out: thread {0} did not stop")]
    Hung(String),
    /// A `NodeHost` call on another thread, typically one that starts replicas, did not return in time.
    #[error("close timed out: a NodeHost call is still running and holds the data directory lock")]
    InUse,
    /// A state machine call did not return in time. Its thread is detached.
    #[error("close timed out: the state machine of group {group} (replica {replica}) did not return")]
    Machine {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A state machine returned an error or panicked when it was closed, now or after an earlier stop that nobody
    /// waited for. The host itself closed cleanly.
    #[error("cannot close the state machine of group {group} (replica {replica}): {reason}{}", also(*others))]
    #[non_exhaustive]
    MachineCloseFailed {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
        /// The error or panic message.
        reason: String,
        /// The number of later failures. Each is logged and reported as an event.
        others: usize,
    },
}

fn also(others: usize) -> String {
    if others == 0 { String::new() } else { format!(" (other state machines affected: {others})") }
}
