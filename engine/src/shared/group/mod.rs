//! The handle through which clients and other threads reach a replica.
//!
//! It holds no Raft state, which belongs to the replica's step worker.

pub mod admin;
pub mod client;
pub mod log;
pub mod machine;
pub mod queue;
mod sessions;
pub mod snapshot;
pub mod verify;

use crate::events::{HostEvent, ReplicaEvent};
use crate::shared::group::machine::MachineHandle;
use crate::shared::group::queue::Inbox;
use crate::shared::host::HostShared;
use crate::util::client_queue::ClientQueue;
use crate::util::ready::{ReadyFlags, SlotRef};
use longboat_raft::{GroupEpoch, GroupId, Index, Membership, ReplicaId, Term};
use longboat_rsm::snapshot::Compression;
use longboat_rsm::{DynMachine, RequestError};
use parking_lot::Mutex;
use std::any::TypeId;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// Why a group is ready.
pub mod reason {
    /// Its clients left something in the queue.
    pub const QUEUE: u32 = 1;
    /// Enough was applied for a periodic snapshot.
    pub const SNAPSHOT_DUE: u32 = 2;
    /// The store wants its uncommitted tail written again.
    pub const REWRITE: u32 = 4;
    /// The state machine failed: the replica must stop.
    pub const MACHINE_FAILED: u32 = 8;
    /// Nobody holds log any more that was to go.
    pub const COMPACT: u32 = 16;
    /// The host has room for another transfer, and the group's followers are the next in line.
    pub const MAY_SEND: u32 = 32;
    /// A check was applied.
    pub const CHECKED: u32 = 64;
    /// The state machine has applied so much that more is read for it.
    pub const APPLIED: u32 = 128;
}

/// Figures of a replica that clients read without asking a worker.
#[derive(Debug, Default)]
pub struct Published {
    /// The current term.
    pub term: AtomicU64,
    /// The leader's replica id; 0 when unknown.
    pub leader: AtomicU64,
    /// The commit index.
    pub commit: AtomicU64,
    /// The index just before the first kept entry.
    pub start: AtomicU64,
    /// The last index.
    pub last: AtomicU64,
    /// Through which index the state machine has applied.
    pub applied: AtomicU64,
    /// The index of the newest snapshot.
    pub snapshot: AtomicU64,
    /// Requests that have left the queue and are not resolved, as of the worker's last visit.
    pub under_way: AtomicU64,
    /// It can't go on but from a snapshot of the leader's.
    pub needs_snapshot: AtomicBool,
    /// Chunks of reads that the step worker has taken from the queue, as of its last visit, and that the apply worker has answered.
    pub reads_taken: AtomicU64,
    /// See [`Published::reads_taken`].
    pub reads_done: AtomicU64,
    /// Snapshots saved, installed; entries truncated.
    pub counters: SnapshotCounters,
}

/// What a replica has done about snapshots since it started.
#[derive(Debug, Default)]
pub struct SnapshotCounters {
    /// Snapshots saved.
    pub saved: AtomicU64,
    /// Snapshots installed from a leader.
    pub installed: AtomicU64,
    /// Entries truncated from the log.
    pub truncated: AtomicU64,
}

/// One replica of this host, as everybody but its worker sees it.
pub struct GroupShared {
    /// The group.
    pub group: GroupId,
    /// The replica on this host.
    pub replica: ReplicaId,
    /// The incarnation of the group's history.
    epoch: AtomicU64,
    /// Which apply worker has it.
    pub apply_worker: usize,
    /// Why it is to be visited, by which step worker, and where that has it.
    flags: ReadyFlags,
    /// What clients left; closed when the replica takes no more requests.
    pub inbox: ClientQueue<Inbox, RequestError>,
    /// Rare requests that wait for the worker.
    pub admin_waiting: AtomicU32,
    /// The next proposal's sequence number.
    pub sequence: AtomicU64,
    /// Figures.
    pub published: Published,
    /// The effective membership.
    pub membership: Mutex<Arc<Membership>>,
    /// It is a witness: nothing is applied, saved or recovered.
    pub witness: bool,
    /// The state machine.
    pub machine: MachineHandle,
    /// Set when it was asked to stop, or was removed: it will not run for long.
    pub stopping: AtomicBool,
    /// Client sessions that the group keeps, as a registration that is made here says.
    pub sessions_max: u32,
    /// What most replicas have nothing of.
    cold: Mutex<Option<Box<ColdShared>>>,
    /// How its snapshots are compressed.
    pub compression: Compression,
    /// How the commands that are proposed here are compressed.
    pub entry_compression: Compression,
    /// Applied entries between periodic snapshots; 0 for none.
    pub snapshot_entries: u64,
    /// The applied index at which the next periodic snapshot is due.
    pub snapshot_due: AtomicU64,
    /// The index at which the replica is to be told that it was applied.
    pub reads_on_at: AtomicU64,
    /// The host.
    pub host: Arc<HostShared>,
}

/// Spreads groups over workers, whatever their ids have in common.
const fn spread(group: GroupId) -> usize {
    (group.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as usize
}

/// What of a replica only its snapshots and comparisons need, in memory only while they do.
#[derive(Default)]
struct ColdShared {
    /// Older snapshots from which the log can bring the state machine up to date, newest first: for its first recovery.
    fallbacks: Vec<Index>,
    /// What stops each of the saves and recoveries that are asked for or under way; of those that have ended nothing is left to
    /// stop.
    saves: Vec<Weak<AtomicBool>>,
    recoveries: Vec<Weak<AtomicBool>>,
    /// The last checks, and the hash of the state at each if it has one.
    checks: Vec<(Index, Option<u64>)>,
}

fn new_stop(among: &mut Vec<Weak<AtomicBool>>) -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    among.retain(|other| other.strong_count() > 0);
    among.push(Arc::downgrade(&stop));
    stop
}

/// What a replica is made of, for [`GroupShared::new`].
pub struct GroupParts {
    /// The group.
    pub group: GroupId,
    /// The replica on this host.
    pub replica: ReplicaId,
    /// The incarnation of the group's history.
    pub epoch: GroupEpoch,
    /// The effective membership.
    pub membership: Arc<Membership>,
    /// The state machine.
    pub machine: Box<dyn DynMachine>,
    /// The type of the state machine.
    pub machine_type: TypeId,
    /// It is a witness.
    pub witness: bool,
    /// Client sessions that the group keeps.
    pub sessions_max: u32,
    /// How its snapshots are compressed.
    pub compression: Compression,
    /// How the commands that are proposed here are compressed.
    pub entry_compression: Compression,
    /// Applied entries between periodic snapshots; 0 for none.
    pub snapshot_entries: u64,
    /// The sequence number of the first proposal: random, so that an answer meant for a former life matches none of this one's.
    pub first_sequence: u64,
}

impl GroupShared {
    /// The incarnation of the group's history.
    pub fn epoch(&self) -> GroupEpoch {
        GroupEpoch(self.epoch.load(Ordering::Acquire))
    }

    /// Set by the replica's worker, when it hears in which epoch the group is that it joins.
    pub(crate) fn set_epoch(&self, epoch: GroupEpoch) {
        self.epoch.store(epoch.0, Ordering::Release);
    }

    /// The step worker that a group of this id is given to.
    pub fn worker_for(host: &HostShared, group: GroupId) -> usize {
        spread(group) % host.workers.len()
    }

    /// A replica that is yet to move in with its worker.
    pub fn new(host: &Arc<HostShared>, parts: GroupParts) -> Arc<Self> {
        let spread = spread(parts.group);
        Arc::new(Self {
            group: parts.group,
            replica: parts.replica,
            epoch: AtomicU64::new(parts.epoch.0),
            apply_worker: spread % host.apply.len(),
            flags: ReadyFlags::new(spread % host.workers.len()),
            inbox: ClientQueue::default(),
            admin_waiting: AtomicU32::new(0),
            sequence: AtomicU64::new(parts.first_sequence),
            published: Published::default(),
            membership: Mutex::new(parts.membership),
            witness: parts.witness,
            machine: MachineHandle::new(parts.machine, parts.machine_type),
            stopping: AtomicBool::new(false),
            sessions_max: parts.sessions_max,
            cold: Mutex::new(None),
            compression: parts.compression,
            entry_compression: parts.entry_compression,
            snapshot_entries: parts.snapshot_entries,
            snapshot_due: AtomicU64::new(u64::MAX),
            reads_on_at: AtomicU64::new(u64::MAX),
            host: Arc::clone(host),
        })
    }

    /// Sets a reason; on the first one the group goes on its worker's ready list and the worker is woken if it sleeps.
    pub fn ready(&self, reason: u32) {
        self.enlist(self.flags.set(reason));
    }

    fn enlist(&self, place: Option<(usize, SlotRef)>) {
        if let Some((worker, at)) = place {
            self.host.workers[worker].ready(at);
        }
    }

    /// Which step worker has it.
    pub fn worker(&self) -> usize {
        self.flags.worker()
    }

    /// Takes the reasons. The queues must be drained after this, not before.
    pub fn take_reasons(&self) -> u32 {
        self.flags.take()
    }

    /// The replica has moved into this slot of its worker.
    pub fn loaded(&self, at: SlotRef) {
        self.enlist(self.flags.loaded(at));
    }

    /// Takes no more requests from here on; they fail with `error`.
    pub fn close(&self, error: RequestError) {
        self.inbox.close(error);
        // A save that is asked for after this look is refused when its turn comes: the replica is closed by then.
        self.stop_saves();
        let recoveries = self.cold.lock().as_mut().map(|s| std::mem::take(&mut s.recoveries)).unwrap_or_default();
        recoveries.iter().filter_map(Weak::upgrade).for_each(|stop| stop.store(true, Ordering::SeqCst));
    }

    /// What will stop the save that is about to be queued.
    pub(crate) fn new_save(&self) -> Arc<AtomicBool> {
        new_stop(&mut self.cold.lock().get_or_insert_default().saves)
    }

    /// What will stop the recovery that is about to begin.
    pub(crate) fn new_recovery(&self) -> Arc<AtomicBool> {
        let stop = new_stop(&mut self.cold.lock().get_or_insert_default().recoveries);
        // Noted before this look: whoever closes the replica after it finds it.
        if self.is_closed() {
            stop.store(true, Ordering::SeqCst);
        }
        stop
    }

    /// The group has fallen silent: what is kept of its checks goes, and all of it if no snapshot needs the rest.
    pub(crate) fn shed(&self) {
        let mut cold = self.cold.lock();
        let Some(held) = cold.as_mut() else { return };
        held.checks = Vec::new();
        let stops = held.saves.iter().chain(&held.recoveries);
        if held.fallbacks.is_empty() && stops.map(Weak::strong_count).sum::<usize>() == 0 {
            *cold = None;
        }
    }

    /// The snapshots to which the state machine's first recovery may fall back, newest first.
    pub(crate) fn set_fallbacks(&self, fallbacks: Vec<Index>) {
        if !fallbacks.is_empty() {
            self.cold.lock().get_or_insert_default().fallbacks = fallbacks;
        }
    }

    /// Takes what [`GroupShared::set_fallbacks`] left.
    pub(crate) fn take_fallbacks(&self) -> Vec<Index> {
        self.cold.lock().as_mut().map(|s| std::mem::take(&mut s.fallbacks)).unwrap_or_default()
    }

    /// Stops all saves at their next block. Returns whether there were any.
    pub(crate) fn stop_saves(&self) -> bool {
        let saves = self.cold.lock().as_mut().map(|s| std::mem::take(&mut s.saves)).unwrap_or_default();
        let running = saves.iter().filter_map(Weak::upgrade);
        running.map(|stop| stop.store(true, Ordering::SeqCst)).count() > 0
    }

    /// Whether requests are refused.
    pub fn is_closed(&self) -> bool {
        self.inbox.is_closed()
    }

    /// Why requests are refused, if they are.
    pub fn refusal(&self) -> Option<RequestError> {
        self.inbox.refusal()
    }

    /// Tells what happened to this replica, if anybody listens.
    pub fn emit(&self, what: impl FnOnce() -> ReplicaEvent) {
        if self.host.events.is_listening() {
            let (group, replica) = (self.group, self.replica);
            self.host.events.emit(HostEvent::Replica { group, replica, what: what() });
        }
    }

    /// The leader's term and replica, if one is known.
    pub fn leader(&self) -> Option<(Term, ReplicaId)> {
        loop {
            let term = self.published.term.load(Ordering::Acquire);
            let leader = ReplicaId(self.published.leader.load(Ordering::Acquire));
            if self.published.term.load(Ordering::Acquire) == term {
                return (!leader.is_zero()).then_some((Term(term), leader));
            }
        }
    }
}

impl std::fmt::Debug for GroupShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupShared")
            .field("group", &self.group)
            .field("replica", &self.replica)
            .finish_non_exhaustive()
    }
}
