//! The problems that a replica can have, and their remedies. A test copies the doc comments of the problems to
//! `docs/reference/findings.md`.

use super::{named_enum, optional_number};
use longboat_raft::{HostId, ReplicaId};
use serde::Serialize;

named_enum! {
    /// A kind of problem. More serious problems sort first.
    Problem {
        /// The host's log store failed, or the host was declared lost. Or the host's data directory is an older copy,
        /// or has missed a restore or a rebuild. All replicas on the host have stopped, and report this problem before
        /// any of their own.
        HostFailed = "host_failed",
        /// The replica cannot run, because its durable state is corrupt or it found an invariant violation.
        Quarantined = "quarantined",
        /// The replica stopped because its state machine returned an error or panicked. The cause quotes the error.
        MachineFailed = "machine_failed",
        /// The replica stopped because it was created from other members or another export than its peers.
        OriginMismatch = "origin_mismatch",
        /// The replica stopped because a restore or a recovery moved the group to a later epoch without it.
        Superseded = "superseded",
        /// The replica's step worker did not answer `group_summaries` for 5 s, so only its last published state is
        /// reported, without lag and quiescence. `status` waits for the worker.
        WorkerStalled = "worker_stalled",
        /// Too few voters are available to elect a leader or commit an entry. The cause lists each missing voter, and
        /// why it is missing.
        NoQuorum = "no_quorum",
        /// The replica was started with `Join`, and no leader has contacted it.
        NotJoined = "not_joined",
        /// The replica knows no leader, although a quorum seems to be available.
        NoLeader = "no_leader",
        /// A call of the replica's state machine has exceeded `apply_stall_ms` or `snapshot_stall_ms`, or is deferred
        /// until another group gives up its keys.
        MachineStalled = "machine_stalled",
        /// The replica's snapshot or first command is obsolete, or a snapshot or committed entry is corrupt or missing.
        /// The replica waits for a leader's snapshot.
        StateLost = "state_lost",
        /// The host's free disk space is below `disk_reserve_bytes`.
        DiskFull = "disk_full",
        /// No address is known for a member's host.
        NoAddress = "no_address",
        /// A member's host has lost the data directory that held the member's replica.
        MemberFenced = "member_fenced",
        /// A member was added, but has never answered this leader, although its host is reachable.
        MemberNotStarted = "member_not_started",
        /// A member is not running, although its host is reachable.
        MemberStopped = "member_stopped",
        /// A member or its host does not respond. The cause quotes the last connection error.
        MemberUnreachable = "member_unreachable",
        /// A witness has let the leader commit entries that no other voter stores.
        SingleCopy = "single_copy",
        /// The log is longer than its settings explain, or a default snapshot has failed.
        LogNotCompacted = "log_not_compacted",
    }
}

impl Problem {
    /// A short description, which is also the message of the problem's log line.
    pub const fn description(self) -> &'static str {
        match self {
            Self::HostFailed => "host has failed",
            Self::Quarantined => "replica is quarantined",
            Self::MachineFailed => "replica is stopped because its state machine failed",
            Self::OriginMismatch => "replica is stopped because it has another origin than its peers",
            Self::Superseded => "replica is superseded by a later epoch",
            Self::WorkerStalled => "step worker does not respond",
            Self::NoQuorum => "group has no quorum",
            Self::NotJoined => "replica has not joined its group",
            Self::NoLeader => "group has no leader",
            Self::MachineStalled => "state machine is stalled",
            Self::StateLost => "replica has lost its state",
            Self::DiskFull => "replica refuses proposals for lack of disk space",
            Self::NoAddress => "member's host has no address",
            Self::MemberFenced => "member is fenced",
            Self::MemberNotStarted => "member was added but never started",
            Self::MemberStopped => "member is not running",
            Self::MemberUnreachable => "member is unreachable",
            Self::SingleCopy => "group has a single copy of its latest entries",
            Self::LogNotCompacted => "log is not compacted",
        }
    }

    /// The usual remedy. A [`Diagnosis`] may have a more specific remedy.
    pub const fn remedy(self) -> &'static str {
        match self {
            Self::HostFailed => {
                "read the cause in `longboat status` on that host, or in its log; after a disk error, stop the host, run \
                 `longboat store verify`, repair the cause and start it again"
            }
            Self::Quarantined => {
                "keep a copy of the data for a bug report; then, only if the group has a leader, run \
                 `longboat remove-data GROUP --yes` on this replica's host, and `longboat repair HOST`"
            }
            Self::MachineFailed => {
                "read the error in `longboat group GROUP` on its host; fix the state machine or its storage, such as a \
                 full disk, then restart the application there"
            }
            Self::OriginMismatch => {
                "if the group has added the replica and it is empty, have the application start it as a joining \
                 replica; otherwise run `longboat remove-data GROUP --yes` on its host, and `longboat repair HOST`"
            }
            Self::Superseded => {
                "use the group's new members; only if they serve, run `longboat remove-data GROUP --yes` on this \
                 replica's host"
            }
            Self::WorkerStalled => {
                "look for stalled state machines with `longboat status`, and restart the host if they do not resume"
            }
            Self::NoQuorum => {
                "start or reconnect the missing voters; if a majority is lost for good, run `longboat cluster recover \
                 --lost HOSTS`"
            }
            Self::NotJoined => {
                "have the application add the replica to its group, and check with `longboat cluster health` that the \
                 group has a leader that reaches this host"
            }
            Self::NoLeader => {
                "wait for the election; if none succeeds, run `longboat group GROUP` on the voters' hosts"
            }
            Self::MachineStalled => "find out what blocks the state machine, and restart the process if it persists",
            Self::StateLost => {
                "none while a leader can send a snapshot; if every replica has logged that its state is obsolete, delete \
                 the other group that has its keys and restart one host; otherwise run `longboat cluster \
                 delete-group` and `cluster restore`"
            }
            Self::DiskFull => "add disk space, or run `longboat compact GROUP` for the groups with long logs",
            Self::NoAddress => {
                "add the host to the `peers` setting, or check the seeds; `longboat cluster hosts` lists the addresses"
            }
            Self::MemberFenced => "run `longboat repair HOST` to replace the member",
            Self::MemberNotStarted => {
                "have the application start the replica on its host; `longboat group GROUP` there shows its state"
            }
            Self::MemberStopped => "run `longboat group GROUP` on the member's host, and restart the application there",
            Self::MemberUnreachable => {
                "check that the host and the replica run and that the network works; if the host is lost for good, \
                 run `longboat decommission HOST`"
            }
            Self::SingleCopy => {
                "keep the leader's host running until another voter has caught up; `longboat group GROUP` there shows \
                 why the voters lag"
            }
            Self::LogNotCompacted => {
                "run `longboat group GROUP` on the replica's host, which names the cause and its remedy"
            }
        }
    }
}

/// A problem of one replica, with its cause and remedy. The texts are for people, and may change between releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Diagnosis {
    /// The kind of problem.
    pub problem: Problem,
    /// The other member that the problem concerns, if any.
    #[serde(serialize_with = "optional_number")]
    pub member: Option<ReplicaId>,
    /// The host of `member`.
    #[serde(serialize_with = "optional_number")]
    pub host: Option<HostId>,
    /// What is wrong, with the IDs and values. It may quote a state machine's or a peer's error.
    pub cause: String,
    /// What to do about the problem.
    pub remedy: &'static str,
}

impl Diagnosis {
    pub(crate) fn new(problem: Problem, cause: impl Into<String>) -> Self {
        Self { problem, member: None, host: None, cause: cause.into(), remedy: problem.remedy() }
    }
}

impl std::fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}. Remedy: {}", self.problem.description(), self.cause, self.remedy)
    }
}
