//! The mailboxes of the step and apply workers, and the messages that they carry.

mod acks;
pub mod apply;
pub(crate) mod apply_queue;
pub mod deletion;
pub mod step;
pub mod workers;

use crate::group::GroupShared;
use crate::group::admin::{AdminRequest, Reply};
use crate::group::pin::StatePin;
use crate::group::snapshot::{SaveOutcome, SaveTask, SnapshotRequest};
use crate::state::peers::leadership::DrainSurvey;
use crate::state::registry::splits::{SplitOutcome, SplitTask};
use crate::state::snapshots::send_permits::SendTicket;
use crate::status::{GroupSummary, ReplicaStatus};
use crate::util::ShortQueue;
use bytes::Bytes;
use longboat_logdb::SnapshotRecord;
use longboat_raft::prefetch::{prefetch, prefetch_range};
use longboat_raft::{GroupId, History, HostId, Index, Message, ReplicaId, Run, SnapshotMeta, Term};
use longboat_rsm::measure::Measured;
use longboat_rsm::{AnyCompletion, AnyReads, RequestError};
use longboat_transport::Lane;
use longboat_transport::wire::{OriginNotice, QuiescedGroup, QuiescedSum, ReadCheck, Side, StoppedReplica};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The approximate sizes of a completion with one small result, and of a batch of reads. They are constants so that
/// prefetching these objects compiles to code without a loop.
const COMPLETION_BYTES: usize = 128;
const READS_BYTES: usize = 48;

/// Infrequent work for a step worker. Commands carry the replica's handle, so they never reach a later start of the
/// replica.
pub enum Command {
    /// Load the next replica from the worker's arrival channel.
    Start,
    /// Let a replica that was waiting for its seat begin to run, from this snapshot if one is given.
    Seat(Arc<GroupShared>, Option<Box<SnapshotRecord>>),
    /// Stop an unseated replica for this reason.
    RefuseSeat(Arc<GroupShared>, String),
    /// Stop the replica.
    Stop(Arc<GroupShared>),
    /// Stop the replica of a deleted group.
    StopDeleted {
        /// The replica.
        shared: Arc<GroupShared>,
        /// Whether the replica may answer `Busy`, to finish a split or a membership change.
        may_defer: bool,
        /// Receives the replica's state at the stop.
        reply: Reply<deletion::StoppedForDeletion>,
    },
    /// Remove the group's data once it is unloaded.
    RemoveData(GroupId, Reply<()>),
    /// Write the tombstone of a replica whose removal has begun.
    Tombstone(GroupId, ReplicaId, Reply<()>),
    /// List the groups that this worker's replicas lead, and the groups that would lose their quorum without this host.
    Survey(Reply<DrainSurvey>),
    /// A client's admin request.
    Request(Arc<GroupShared>, AdminRequest),
    /// Report the replica's status, without waking it.
    Status(Arc<GroupShared>, Reply<ReplicaStatus>),
    /// Summarize one page of replicas, starting at this slot of the worker's table. The reply includes the first slot
    /// of the next page.
    Summarize(u32, Reply<(Vec<GroupSummary>, Option<u32>)>),
    /// Pin the replica's state.
    Pin(Arc<GroupShared>, Reply<Arc<StatePin>>),
    /// Capture the state of a pin.
    CapturePin(Arc<GroupShared>, Arc<StatePin>),
    /// A queued snapshot request has got its permit or its turn.
    SavePermitted(Arc<GroupShared>, Box<SnapshotRequest>),
    /// A save has ended.
    SnapshotSaved(Arc<GroupShared>, Box<SaveOutcome>),
    /// The state machine has ended the sync for the snapshot at this index.
    SnapshotSynced(Arc<GroupShared>, Index, Box<Result<(), RequestError>>),
    /// The snapshot at this index cannot be sent, because its file is corrupt or missing.
    SnapshotDamaged(Arc<GroupShared>, Index),
    /// A transfer to a follower ended.
    SnapshotSent {
        /// The replica that sent.
        shared: Arc<GroupShared>,
        /// The follower.
        to: ReplicaId,
        /// The transfer's number.
        number: u64,
        /// Whether it succeeded.
        ok: bool,
    },
    /// The message for a received snapshot whose files are durable.
    Deliver {
        /// The recipient.
        shared: Arc<GroupShared>,
        /// The epoch and fingerprint of the group that the snapshot comes from.
        history: History,
        /// The host that it came from.
        from: HostId,
        /// The message.
        message: Box<Message>,
    },
    /// A recovery to this index has ended.
    Recovered(Arc<GroupShared>, Index, Recovery),
    /// The split at this index has been applied.
    SplitApplied(Arc<GroupShared>, Index, Box<SplitOutcome>),
    /// Start the first election of a split's child, which was created in this term.
    Campaign(Arc<GroupShared>, Term),
    /// Set the flag once all writes submitted so far are durable, both this worker's and those of starting replicas.
    Barrier(Arc<AtomicBool>),
    /// A stopped replica's state machine has closed its storage.
    StorageClosed(Arc<GroupShared>),
    /// A state machine of this group has stalled, so refuse the requests that wait for the group's replica to stop.
    RefuseStopWaiters(GroupId),
    /// An apply call of this replica has stalled (true) or resumed (false).
    MachineStalled(Arc<GroupShared>, bool),
    /// An event from the failure detector.
    Peer(PeerEvent),
    /// A read of uncached entries from the log store has finished.
    Fetched {
        /// The replica that asked.
        shared: Arc<GroupShared>,
        /// The core's ticket.
        ticket: u64,
        /// The index of the first entry that the replica asked for.
        lo: Index,
        /// The entries.
        runs: Result<Vec<Run>, longboat_logdb::ReadError>,
    },
}

/// A received frame and its sender.
#[derive(Clone, Debug)]
pub struct InFrame {
    /// The host at the other end of the connection.
    pub from: HostId,
    /// The lane it came on.
    pub lane: Lane,
    /// The frame.
    pub frame: Bytes,
}

/// An event from the failure detector for a step worker.
#[derive(Clone, Debug)]
pub enum PeerEvent {
    /// The peer has become suspected, or the suspicion now also applies to groups with a longer election timeout.
    Suspected(HostId),
    /// The peer is no longer suspected.
    Reachable(HostId),
    /// The peer's read check, which the worker answers.
    ReadCheck {
        /// The peer.
        from: HostId,
        /// The exchange.
        check: ReadCheck,
        /// The hash sum over this host's followers that the peer leads, as of the check's arrival.
        followed: QuiescedSum,
    },
    /// The peer's reply to a read check.
    ReadReply {
        /// The peer.
        from: HostId,
        /// The number of the exchange.
        number: u64,
        /// The hash sum over the peer's followers whose leaders are on this host.
        followed: u64,
    },
    /// The peer has restarted, so its replicas no longer lead.
    Restarted(HostId),
    /// The peer has started replicas, so a stopped member may be back.
    Started(HostId),
    /// Send the peer a list of the quiesced groups that hash to these buckets.
    List {
        /// The host.
        to: HostId,
        /// The bucket mask for local leaders.
        led: u64,
        /// The bucket mask for local followers.
        followed: u64,
        /// The number of lists requested so far. If a list is too long to send, this selects a different part of it
        /// each time.
        turn: u64,
    },
    /// The peer's list of quiesced groups, which the worker compares with its own replicas.
    Check(HostId, Side, Arc<Vec<QuiescedGroup>>),
    /// Groups whose state differs on the peer.
    Differing(Arc<Vec<GroupId>>),
    /// Replicas that are not running on the peer.
    Gone(HostId, Arc<Vec<StoppedReplica>>),
    /// The origins of the peer's replicas, to compare.
    Origins(HostId, Arc<Vec<OriginNotice>>),
}

/// How a recovery ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// The state machine has recovered.
    Done {
        /// The snapshot used, which is an older one if the newest was corrupt.
        used: Index,
    },
    /// No usable snapshot is left.
    Lost,
}

/// Work for one group's state machine.
#[derive(Debug)]
pub struct ApplyTask {
    /// The group.
    pub shared: Arc<GroupShared>,
    /// The items, in order.
    pub items: ApplyItems,
}

impl ApplyTask {
    /// Whether the task has a lookup that locks the state machine.
    pub(crate) fn has_exclusive_lookup(&self) -> bool {
        self.items.iter().any(|item| item.is_lookup() && !item.is_concurrent_on(&self.shared))
    }

    /// Prefetches for the upcoming tasks: the state machine of the next task, and the group of a later task.
    #[inline]
    pub(crate) fn prefetch(upcoming: &VecDeque<Self>) {
        if let Some(later) = upcoming.get(4) {
            prefetch(&*later.shared);
            match later.items.front() {
                Some(ApplyItem::Run(run, waiter)) => {
                    run.prefetch();
                    waiter
                        .iter()
                        .for_each(|waiter| prefetch_range(Arc::as_ptr(&waiter.results).addr(), COMPLETION_BYTES));
                }
                Some(ApplyItem::Reads(_, reads)) => prefetch_range(std::ptr::from_ref(&**reads).addr(), READS_BYTES),
                _ => {}
            }
        }
        if let Some(next) = upcoming.get(1) {
            next.shared.machine.prefetch();
        }
    }
}

/// The items of a task. Most tasks have one.
pub type ApplyItems = ShortQueue<ApplyItem>;

/// A run, its waiter, and the index through which it is applied.
pub type RunPart = (Run, Option<Waiter>, Index);

/// One operation on a state machine.
#[derive(Debug)]
pub enum ApplyItem {
    /// Apply a committed run, and resolve its waiter.
    Run(Run, Option<Waiter>),
    /// Apply the rest of a partly applied run.
    Resume(Box<RunPart>),
    /// Continue a run after a delay, because the state machine has deferred the next command for this reason.
    Defer(Box<(RunPart, String)>),
    /// Apply a split, and then the run that holds it.
    Split(Box<(SplitTask, Run)>),
    /// Answer reads, which need the state machine to have reached this index.
    Reads(Index, Box<dyn AnyReads>),
    /// Save a snapshot at this point.
    Save(Box<SaveTask>),
    /// Capture the state machine's current state for a pin.
    Capture(Box<(Arc<StatePin>, SnapshotMeta)>),
    /// Send a follower the state as it is at this point.
    Stream(Box<SendTicket>),
    /// Replace the state with the state in this snapshot.
    Recover(Box<SnapshotMeta>),
    /// The replica no longer exists.
    Close,
}

impl ApplyItem {
    /// Whether the item only reads the state, possibly the whole state: queries, or a consistency check.
    pub(crate) fn is_lookup(&self) -> bool {
        match self {
            Self::Run(run, _) => run.is_check(),
            other => matches!(other, Self::Reads(..)),
        }
    }

    /// Whether the item runs without the lock of the replica's state machine.
    pub(crate) fn is_concurrent_on(&self, shared: &GroupShared) -> bool {
        matches!(self, Self::Reads(..)) && shared.machine.has_concurrent_lookups()
    }

    /// Whether the item completes requests of this replica's clients.
    pub(crate) fn has_clients(&self) -> bool {
        match self {
            Self::Run(_, waiter) => waiter.is_some(),
            Self::Resume(part) => part.1.is_some(),
            other => matches!(other, Self::Reads(..)),
        }
    }

    /// The measurement of the requests that the item completes, if they are measured.
    pub(crate) fn measurement(&self) -> Option<&Measured> {
        match self {
            Self::Run(_, waiter) => waiter.as_ref()?.results.measurement(),
            Self::Resume(part) => part.1.as_ref()?.results.measurement(),
            Self::Reads(_, reads) => reads.measurement(),
            _ => None,
        }
    }
}

/// How a pool job used a state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineJob {
    /// Exclusively: a recovery, a save under its lock, or a pin that has paused it.
    Alone,
    /// The job saved a view of the state machine.
    SavedView,
    /// The job sent a view of the state machine to a follower.
    Streamed,
    /// The job exported the view of a pin.
    ExportedView,
}

/// The destination of a committed run's results.
#[derive(Clone, Debug)]
pub struct Waiter {
    /// The chunk's results.
    pub results: Arc<dyn AnyCompletion>,
    /// The position in `results` that belongs to the run's first entry.
    pub first_slot: u32,
}
