//! Request errors, and whether a failed proposal may still take effect.

use crate::split::SplitError;
use longboat_raft::{ChangeError, GroupId, HostId, Index, ReplicaId, Term, TransferOutcome, TransferRefused};
use std::path::PathBuf;

/// The stage that a request had reached when it timed out. See [`RequestError::Timeout`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    /// Waiting in the queue of the step worker that runs its group.
    Queue,
    /// Waiting for a leader.
    NoLeader,
    /// Waiting for the log or a quorum.
    Quorum,
    /// Waiting for the state machine.
    Apply,
    /// Waiting for the disk.
    Disk,
    /// Waiting for the new replica to catch up while a member is replaced. The group has a leader, and the replacement
    /// continues.
    CatchUp,
}

impl std::fmt::Display for Stage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Queue => "waiting in the group's queue",
            Self::NoLeader => "waiting for a leader",
            Self::Quorum => "waiting for a quorum",
            Self::Apply => "waiting for the state machine",
            Self::Disk => "waiting for the disk",
            Self::CatchUp => "waiting for the new replica to catch up; check that it was started on its host with Join",
        })
    }
}

/// The reason why a leader transfer failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// The target was told to campaign but did not win within an election timeout. The target may still win.
    #[error("the target did not take over within an election timeout")]
    TimedOut,
    /// The target did not catch up within an election timeout. The current leader keeps leading.
    #[error("the target is too far behind (at index {matched} of {last}); retry when it has caught up")]
    TooFarBehind {
        /// The target's applied index. If the target has reported no applied index, the last index replicated to the
        /// target.
        matched: Index,
        /// The leader's last log index.
        last: Index,
    },
    /// The target was removed or demoted during the transfer.
    #[error("the target was removed or demoted during the transfer")]
    TargetGone,
    /// The leader stepped down. A replica other than the target leads now, or there is no leader.
    #[error("the leader stepped down before the target took over")]
    LostLeadership,
    /// The target is not a voter.
    #[error("replica {0} is not a voter")]
    NotAVoter(ReplicaId),
    /// The target is a witness.
    #[error("replica {0} is a witness and cannot become leader")]
    Witness(ReplicaId),
    /// A transfer to the given replica is already in progress.
    #[error("a leader transfer to replica {0} is already in progress")]
    Busy(ReplicaId),
    /// The target's host is draining: it is transferring its leaders to other hosts, and accepts no new ones.
    #[error(
        "the host of replica {0} is draining and takes no leaders; choose another target, or run `longboat drain --undo` there"
    )]
    Draining(ReplicaId),
    /// The target's host accepts no leadership transfers, because it is unhealthy. Either its disk is slow, stalled or
    /// nearly full, or one of its worker threads is stalled.
    #[error(
        "the host of replica {0} is not fit and takes no leaders; choose another target, or run `longboat cluster health`"
    )]
    Unhealthy(ReplicaId),
}

impl From<TransferRefused> for TransferError {
    fn from(why: TransferRefused) -> Self {
        match why {
            TransferRefused::NotAVoter(r) => Self::NotAVoter(r),
            TransferRefused::Witness(r) => Self::Witness(r),
            TransferRefused::Busy(r) => Self::Busy(r),
            _ => Self::LostLeadership,
        }
    }
}

impl From<TransferOutcome> for TransferError {
    /// Converts the outcome of a failed transfer.
    fn from(outcome: TransferOutcome) -> Self {
        match outcome {
            TransferOutcome::TooFarBehind { matched, last } => Self::TooFarBehind { matched, last },
            TransferOutcome::TargetGone => Self::TargetGone,
            TransferOutcome::TimedOut => Self::TimedOut,
            TransferOutcome::LostLeadership | TransferOutcome::Done => Self::LostLeadership,
        }
    }
}

/// The reason why a snapshot request was rejected. Nothing was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotRefusal {
    /// The request sets both a compaction overhead and a compaction index.
    #[error("both a compaction overhead and a compaction index are set; set only one")]
    TwoOverrides,
    /// The request is an export with a compaction option. Exports never compact the log.
    #[error("an export cannot compact the log; request a snapshot or a compaction separately")]
    ExportKeepsLog,
    /// The export directory does not exist.
    #[error("export directory {0} does not exist; create it first")]
    ExportDirectory(PathBuf),
    /// The replica is a witness.
    #[error("a witness has no state to save")]
    Witness,
    /// The replica has not applied any entry, so it has neither state nor a log position to save.
    #[error("the replica has not applied anything yet")]
    NothingApplied,
    /// All snapshot threads, including the spares, are blocked in stalled state machines. The host's statistics list
    /// those state machines. Restart the host if they do not resume.
    #[error("all snapshot threads are blocked by stalled state machines; restart the host if they do not resume")]
    PoolStalled,
    /// The requested compaction index is beyond the snapshot.
    #[error("cannot compact the log to index {asked}: the snapshot ends at {index}")]
    CompactionIndex {
        /// The requested compaction index.
        asked: Index,
        /// The snapshot's index.
        index: Index,
    },
    /// The host has too many unfinished exports. The oldest export is waiting for this directory.
    #[error("too many exports are unfinished, and the oldest waits for {0}; repair that volume or restart the host")]
    ExportsStalled(PathBuf),
}

/// The reason why a request failed.
///
/// A failed proposal may still take effect, for example when it times out after it was appended to the log. Check
/// [`RequestError::may_have_applied`] before retrying: if it returns `true`, a retry can apply the command twice unless
/// it is made in a client session. [`Attempts`](crate::retry::Attempts) implements this policy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// A queue is full, or the replica is overloaded. The request was not accepted; retry after a short delay.
    #[error("the group's queue is full, try again later")]
    Busy,
    /// The batch is larger than the group's queue. Split the batch.
    #[error("batch of {asked} requests exceeds the limit of {limit}; split it")]
    TooMany {
        /// The number of requests in the batch.
        asked: usize,
        /// The capacity of the group's queue.
        limit: usize,
    },
    /// The host's disk is nearly full, so the proposal was not accepted. Reads, snapshots and membership changes still
    /// work, and proposals resume as soon as space is freed.
    #[error("disk full: {free_bytes} bytes are free and disk_reserve_bytes is {reserve_bytes}; free some space")]
    DiskFull {
        /// Free space on the log's file system.
        free_bytes: u64,
        /// The space that the host is configured to keep free (`disk_reserve_bytes`).
        reserve_bytes: u64,
    },
    /// The encoded command exceeds the size limit.
    #[error("payload of {bytes} bytes exceeds the limit of {limit}; split it or raise payload_bytes_max")]
    PayloadTooLarge {
        /// The payload's size.
        bytes: usize,
        /// The largest allowed size.
        limit: usize,
    },
    /// The group has no replica on this host, or its replica is not running.
    #[error("group {0} has no running replica on this host")]
    GroupNotFound(GroupId),
    /// The replica was started with a different state machine type than the requested type.
    #[error("state machine type mismatch: group {group} was not started with {asked}")]
    MachineMismatch {
        /// The group.
        group: GroupId,
        /// The name of the requested type.
        asked: &'static str,
    },
    /// The group has no leader to accept the request. The request was not applied and is safe to retry.
    #[error("the group has no leader, try again later")]
    NoLeader,
    /// The leader rejected the request, or a new leader overwrote the request's entry. The request will never be
    /// applied.
    #[error("the request was dropped and not applied, try again")]
    Dropped,
    /// The request's deadline passed.
    #[error("the request timed out while {stage}")]
    Timeout {
        /// The stage that the request had reached.
        stage: Stage,
        /// Whether the request is a proposal that had left the queue, and so may still take effect.
        may_have_applied: bool,
    },
    /// The replica lost track of the request because the replica restarted, stopped, or installed a snapshot that
    /// covers the entry. A proposal may have been applied.
    #[error("the outcome is unknown: the request may have been applied")]
    OutcomeUnknown,
    /// The replica stopped or the host closed before the request was processed. The request was not applied.
    #[error("the replica was stopped")]
    Stopped,
    /// The host's log store failed, and the host accepts no more requests. A pending proposal may have been applied.
    #[error("the host failed: {0}")]
    HostFailed(String),
    /// The state machine returned an error or panicked, and its replica stopped. A proposal may have been applied.
    #[error("the state machine of replica {replica} failed: {reason}")]
    MachineFailed {
        /// The replica that stopped.
        replica: ReplicaId,
        /// The error or panic message.
        reason: String,
    },
    /// The state machine returned an error or panicked when it was closed. Its replica has stopped regardless.
    #[error("cannot close the state machine of replica {replica}: {reason}")]
    MachineCloseFailed {
        /// The replica that stopped.
        replica: ReplicaId,
        /// The error or panic message.
        reason: String,
    },
    /// This replica is not the leader, and the request does not allow forwarding. The request was not applied.
    #[error("this replica is not the leader; send the request to the leader")]
    NotLeader {
        /// The current leader, if this replica knows it.
        leader: Option<ReplicaId>,
    },
    /// The request was restricted to a term other than the current term. The request was not applied.
    #[error("the request was not applied: the group's term has changed to {current}")]
    TermChanged {
        /// The current term.
        current: Term,
    },
    /// A membership change was rejected. The membership is unchanged.
    #[error("membership change refused: {0}")]
    ConfigRefused(#[source] ChangeError),
    /// A leader transfer failed.
    #[error("leadership was not transferred: {0}")]
    TransferFailed(#[source] TransferError),
    /// The replica was removed from its group; use another replica. A pending request may have been applied.
    #[error("the replica was removed from its group; use another replica")]
    Removed,
    /// The group was imported from a snapshot elsewhere and continues in a later epoch without this replica; use one of
    /// the group's new members. A pending request may have been applied in the abandoned epoch.
    #[error("the replica was superseded by a snapshot import; use one of the group's new members")]
    Superseded,
    /// The replica has stopped because its initial members or its initial export differ from those of its peers. The
    /// replica's data is kept. A proposal that was in flight may be in the replica's log.
    #[error(
        "the replica was created from other members or another export than its peers; if the group has added it \
         and it is empty, start it with Join; otherwise remove its data and join under a new replica ID"
    )]
    OriginMismatch,
    /// The group is quarantined on this host and its replica ID is lost. The group cannot return to this host until the
    /// data directory is deleted. The other members can replace the replica with a new replica on another host.
    #[error("group {0} is quarantined and its replica ID on this host is lost; replace the replica on another host")]
    ReplicaNotKnown(GroupId),
    /// The replica has stopped, but a stalled state machine call still holds its storage. Retry once the host's
    /// statistics or events show that the call has returned, or restart the process.
    #[error("the stopped replica of group {0} has a stalled state machine call holding its storage; retry later")]
    MachineStalled(GroupId),
    /// The operation requires the group's replica to be stopped first.
    #[error("group {0} has a running replica on this host: stop it first")]
    StillRunning(GroupId),
    /// The replica has not yet applied the index that a local read requires.
    #[error("the read needs index {asked}, but this replica has only applied {applied}; retry later")]
    NotApplied {
        /// The required index.
        asked: Index,
        /// The replica's applied index.
        applied: Index,
    },
    /// The lookup returned an error or panicked, or the replica has no state to query. The replica keeps running.
    #[error("lookup failed: {0}")]
    LookupFailed(String),
    /// The session was never registered, was closed, or was evicted. This attempt was not applied.
    ///
    /// Register a new session, but do not use it to resend a command whose earlier attempt has an unknown outcome: the
    /// new session cannot detect the duplicate.
    #[error("the session is unknown, closed or evicted; register a new one")]
    SessionExpired,
    /// The client already acknowledged this command, so its result is no longer cached. The command was not applied
    /// again.
    #[error("the command was already acknowledged, so its result is no longer cached")]
    SessionAnswered,
    /// The session has too many unacknowledged results, or the sequence number is invalid. The command was not applied.
    #[error("the session has too many unacknowledged results, or the sequence number is invalid")]
    SessionWindow,
    /// The state machine does not implement [`session_results`](crate::StateMachine::session_results).
    #[error("client sessions require a state machine that implements session_results")]
    SessionsUnsupported,
    /// An earlier attempt applied the command, but its cached result cannot be decoded.
    #[error("the command was already applied, but its cached result cannot be decoded: {0}")]
    ResultUnreadable(String),
    /// An earlier attempt applied the command to an on-disk state machine, but this replica does not have the output.
    /// Either the replica has restarted since, or the outputs that the group caches for sessions had reached their size
    /// limit. Do not send the command again.
    #[error("the command was already applied, but its output is no longer available")]
    OutputUnavailable,
    /// An on-disk state machine [refused](crate::DiskMachine::is_refused) an earlier attempt, and this replica does not
    /// have the output. No attempt with this sequence number takes effect. Send the command again under a new sequence
    /// number.
    #[error("the state machine refused the command, and its output is no longer available; send it as a new command")]
    CommandRefused,
    /// The requested entries are outside the range that this replica's log holds.
    #[error("log index out of range: this replica has entries {first} to {last}")]
    LogRange {
        /// The first available index.
        first: Index,
        /// The last committed index.
        last: Index,
    },
    /// Log entries could not be read, or their disk space could not be reclaimed.
    #[error("cannot access the log of group {group}: {reason}")]
    LogUnreadable {
        /// The group.
        group: GroupId,
        /// The log store's error message.
        reason: String,
    },
    /// A log pin, which keeps log entries from being compacted for a limited time, has expired. The pinned entries may
    /// have been compacted.
    #[error("the log pin expired; its entries may have been compacted")]
    PinExpired,
    /// The replica could not recover from its snapshot, and is waiting for an older snapshot or for the leader's
    /// snapshot. Use another replica. A proposal may have been applied.
    #[error("this replica lost its state and is waiting for a snapshot; use another replica")]
    StateLost,
    /// A snapshot request failed.
    #[error("snapshot failed: {0}")]
    Snapshot(String),
    /// A snapshot request was rejected before anything was written.
    #[error("snapshot refused: {0}")]
    SnapshotRefused(#[source] SnapshotRefusal),
    /// A split was refused. The parent is unchanged and no child was created.
    #[error("split refused: {0}")]
    SplitRefused(#[source] SplitError),
    /// The snapshot was aborted on request, and its partial files were removed.
    #[error("the snapshot was aborted")]
    SnapshotAborted,
    /// The request needs a feature level, or a version of its factory, that the cluster has not finalized. Nothing was
    /// changed.
    #[error("the request needs a finalized upgrade; {}", finalization_remedy(*.waiting_for))]
    NotFinalized {
        /// The unreachable host that keeps a new cluster from finalizing its feature level. The cluster finalizes by
        /// itself once that host is connected.
        waiting_for: Option<HostId>,
    },
    /// The replica was started while its host could not yet ask the catalog for permission to create it, and has since
    /// stopped. The text gives the reason. The replica has stored nothing.
    #[error("the replica was not begun: {0}")]
    NotBegun(String),
}

fn finalization_remedy(waiting_for: Option<HostId>) -> String {
    match waiting_for {
        Some(host) => format!("retry once host {host} is connected"),
        None => "upgrade every host, then run `longboat upgrade finalize`".to_owned(),
    }
}

impl RequestError {
    /// Returns whether a proposal that failed with this error may have been applied, or may be applied later.
    ///
    /// This describes errors that a [`Pending`](crate::Pending) resolves to. If the submitting call itself returns an
    /// error, the proposal was not accepted, whatever this method returns.
    pub fn may_have_applied(&self) -> bool {
        match self {
            Self::Timeout { may_have_applied, .. } => *may_have_applied,
            Self::OutcomeUnknown | Self::StateLost | Self::HostFailed(_) | Self::MachineFailed { .. } => true,
            Self::Removed | Self::Superseded | Self::OriginMismatch => true,
            Self::ResultUnreadable(_) | Self::OutputUnavailable => true,
            _ => false,
        }
    }
}
