//! The mailboxes of the step and apply workers, and the messages that they carry.

pub mod apply;
pub(crate) mod apply_queue;
pub mod step;

use crate::shared::group::GroupShared;
use crate::shared::group::admin::{AdminRequest, Reply};
use crate::shared::group::snapshot::{SaveOutcome, SaveTask};
use crate::shared::host::send_permits::SendTicket;
use bytes::Bytes;
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, Message, ReplicaId, Run, SnapshotMeta};
use longboat_rsm::{AnyCompletion, AnyReads};
use longboat_transport::Lane;
use longboat_transport::wire::{GoneReplica, Side, SilentGroup};
use std::sync::Arc;

/// Something for a step worker to do that is rare. Those about a replica name that very replica, so that one that was
/// stopped and started again is not taken for its former life.
pub enum Command {
    /// Load the next replica from the worker's arrival channel.
    Start,
    /// The replica stops.
    Stop(Arc<GroupShared>),
    /// All that the store has of a group goes, once it is unloaded.
    RemoveData(GroupId, Reply<()>),
    /// A client's request of the kind that is rare.
    Request(Arc<GroupShared>, AdminRequest),
    /// A snapshot of the group's own was saved, or was not.
    SnapshotSaved(Arc<GroupShared>, Box<SaveOutcome>),
    /// The file of the snapshot at this index can't be sent: it is damaged, or gone.
    SnapshotDamaged(Arc<GroupShared>, Index),
    /// A transfer to a follower ended.
    SnapshotSent {
        /// The replica that sent.
        shared: Arc<GroupShared>,
        /// The follower.
        to: ReplicaId,
        /// Which of the transfers to it.
        number: u64,
        /// Whether all of it arrived.
        ok: bool,
    },
    /// A message that did not come in a frame: a snapshot whose files are durable here.
    Deliver {
        /// The replica that it is for.
        shared: Arc<GroupShared>,
        /// The epoch that the snapshot is of.
        epoch: GroupEpoch,
        /// The host that it came from.
        from: HostId,
        /// The message.
        message: Box<Message>,
    },
    /// The state machine was to recover to this index.
    Recovered(Arc<GroupShared>, Index, Recovery),
    /// The storage of a stopped replica's state machine was let go of.
    StorageClosed(Arc<GroupShared>),
    /// A state machine of this group hangs.
    MachineHangs(GroupId),
    /// An apply worker's call of this replica's state machine lasts too long, or has returned.
    MachineStalled(Arc<GroupShared>, bool),
    /// Something about another host.
    Peer(PeerEvent),
    /// A cold read is done.
    Fetched {
        /// The replica that asked.
        shared: Arc<GroupShared>,
        /// The core's ticket.
        ticket: u64,
        /// The first entry that it asked for.
        lo: Index,
        /// The entries.
        runs: Result<Vec<Run>, longboat_logdb::ReadError>,
    },
}

/// A received frame and who sent it.
#[derive(Clone, Debug)]
pub struct InFrame {
    /// The host at the other end of the connection.
    pub from: HostId,
    /// The lane it came on.
    pub lane: Lane,
    /// The frame.
    pub frame: Bytes,
}

/// What the liveness of hosts has for a step worker.
#[derive(Clone, Debug)]
pub enum PeerEvent {
    /// Nothing was heard of this host for too long.
    Suspected(HostId),
    /// The host has started anew: what led there does not any more.
    Restarted(HostId),
    /// The host has started replicas: one may be back that has stopped.
    Started(HostId),
    /// Tell this host what is silent in these buckets.
    List {
        /// The host.
        to: HostId,
        /// The buckets of those that lead here.
        led: u64,
        /// The buckets of those that follow a leader there.
        followed: u64,
        /// How many times this was asked: of a list that is too long, another part is told each time.
        turn: u64,
    },
    /// What the host says is silent there.
    Check(HostId, Side, Arc<Vec<SilentGroup>>),
    /// Groups that the host says are otherwise there.
    Differing(Arc<Vec<GroupId>>),
    /// Replicas of that host that do not run.
    Gone(HostId, Arc<Vec<GoneReplica>>),
}

/// How a recovery ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// The state machine has the state of this index, from the snapshot of this one: an older one if the newest was damaged.
    Done {
        /// The snapshot that was used.
        used: Index,
    },
    /// No snapshot that could be used is left.
    Lost,
}

/// Things to do for one group, in order.
#[derive(Debug)]
pub struct ApplyTask {
    /// The group.
    pub shared: Arc<GroupShared>,
    /// What to do.
    pub items: Vec<ApplyItem>,
}

/// One thing to do for a group.
#[derive(Debug)]
pub enum ApplyItem {
    /// Apply a committed run, and tell who waits for it.
    Run(Run, Option<Waiter>),
    /// Answer reads.
    Reads(Box<dyn AnyReads>),
    /// Save a snapshot at this point.
    Save(Box<SaveTask>),
    /// Send a follower the state as it is at this point.
    Stream(Box<SendTicket>),
    /// Replace the state by this snapshot's.
    Recover(Box<SnapshotMeta>),
    /// The replica is gone.
    Close,
}

/// What a job of the snapshot pool did with a group's state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineJob {
    /// It had the state machine for itself: a recovery, or a save under its lock.
    Alone,
    /// It saved a view of it.
    SavedView,
    /// It sent a view of it to a follower.
    Streamed,
}

/// Where the results of one handed-out run go.
#[derive(Clone, Debug)]
pub struct Waiter {
    /// The chunk's results.
    pub results: Arc<dyn AnyCompletion>,
    /// The slot of the run's first entry.
    pub first_slot: u32,
}
