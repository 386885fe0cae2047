//! The handle through which clients and other threads reach a replica.
//!
//! The handle holds no Raft state. That state belongs to the replica's step worker.

pub mod admin;
mod backlog;
mod bounded_read;
pub mod client;
mod commit_notice;
mod control;
mod cursors;
mod deadlines;
mod encoded;
mod inline_read;
pub mod log;
pub mod machine;
pub(crate) mod machine_close;
mod membership_read;
pub mod pin;
mod published;
pub mod queue;
mod read_barrier;
mod seat;
mod sessions;
pub mod snapshot;
pub(crate) mod status;
pub(crate) mod triggers;
pub mod verify;
mod versions;

use crate::events::{HostEvent, ReplicaEvent};
use crate::group::backlog::Backlog;
use crate::group::machine::MachineHandle;
use crate::group::machine_close::MachineUsers;
use crate::group::published::Published;
use crate::group::queue::Inbox;
use crate::group::triggers::Triggers;
use crate::mailbox::{Command, MachineJob};
use crate::state::HostShared;
use crate::util::{ClientQueue, ReadyFlags, SlotRef, spread};
use longboat_raft::prefetch::prefetch;
use longboat_raft::{GroupEpoch, GroupId, History, Index, Membership, ReplicaId, Term};
use longboat_rsm::snapshot::Compression;
use longboat_rsm::{DynMachine, RequestError};
use parking_lot::Mutex;
use std::any::TypeId;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// Bit flags that say why a group needs its step worker.
pub mod reason {
    /// The client queue has requests.
    pub const QUEUE: u32 = 1;
    /// Enough was applied for a periodic snapshot.
    pub const SNAPSHOT_DUE: u32 = 2;
    /// The store needs the hard state and log tail rewritten.
    pub const REWRITE: u32 = 4;
    /// The state machine failed: the replica must stop.
    pub const MACHINE_FAILED: u32 = 8;
    /// Something that kept log entries from being compacted no longer needs them.
    pub const COMPACT: u32 = 16;
    /// A permit to send a snapshot is free, and the group is next in the queue for one.
    pub const MAY_SEND: u32 = 32;
    /// A consistency check was applied.
    pub const CHECKED: u32 = 64;
    /// The state machine has applied enough for more entries to be fetched.
    pub const APPLIED: u32 = 128;
}

/// The part of a replica that is shared between threads.
pub struct GroupShared {
    /// The group.
    pub group: GroupId,
    /// The replica on this host.
    pub replica: ReplicaId,
    history: AtomicU64,
    apply_worker: u32,
    flags: ReadyFlags,
    /// The client queue, closed when the replica stops accepting requests.
    pub(crate) inbox: ClientQueue<Inbox, RequestError>,
    /// Admission control under overload.
    pub(crate) backlog: Backlog,
    /// The number of queued admin requests.
    admin_waiting: AtomicU32,
    /// The next proposal's sequence number.
    sequence: AtomicU64,
    /// The published status.
    pub published: Published,
    /// The effective membership.
    membership: Mutex<Arc<Membership>>,
    /// The membership that the replica began with on this host.
    pub(crate) initial_membership: Arc<Membership>,
    /// Whether the replica is a witness, which applies, saves and recovers nothing.
    pub witness: bool,
    /// The state machine.
    pub machine: MachineHandle,
    machine_users: MachineUsers,
    /// Set once the replica is asked to stop or is removed.
    stopping: AtomicBool,
    /// Set once a rollback is about to stop the replica.
    is_ending: AtomicBool,
    is_placed_by_load: AtomicBool,
    is_unseated: AtomicBool,
    /// The session limit that registrations from this replica carry.
    sessions_max: u32,
    cold: Mutex<Option<Box<ColdShared>>>,
    descriptor_stamp: cursors::DescriptorStamp,
    /// How the replica's snapshots are compressed.
    pub(crate) compression: Compression,
    /// How the commands that are proposed here are compressed.
    entry_compression: Compression,
    triggers: Triggers,
    /// The host.
    pub host: Arc<HostShared>,
}

/// State allocated only while snapshots, pins, consistency checks, cursors, splits or bounded reads need it.
#[derive(Default)]
struct ColdShared {
    /// The fallback snapshots for the first recovery, newest first.
    fallbacks: Vec<Index>,
    /// The stop flags of queued and running saves and recoveries. The weak reference of a finished job no longer
    /// upgrades.
    saves: Vec<Weak<AtomicBool>>,
    recoveries: Vec<Weak<AtomicBool>>,
    pins: Vec<Weak<pin::StatePin>>,
    /// The indexes of the latest consistency checks, each with the state hash if there is one.
    checks: Vec<(Index, Option<u64>)>,
    /// Why closing the state machine failed.
    close_error: Option<String>,
    tables: cursors::Tables,
    barriers: bounded_read::Barriers,
}

fn new_stop(among: &mut Vec<Weak<AtomicBool>>) -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    among.retain(|other| other.strong_count() > 0);
    among.push(Arc::downgrade(&stop));
    stop
}

/// The inputs of [`GroupShared::new`].
pub struct GroupParts {
    /// The group.
    pub group: GroupId,
    /// The replica on this host.
    pub replica: ReplicaId,
    /// The group's epoch and fingerprint.
    pub history: History,
    /// The effective membership.
    pub membership: Arc<Membership>,
    /// The membership that the replica began with on this host.
    pub initial_membership: Arc<Membership>,
    /// The state machine.
    pub machine: Box<dyn DynMachine>,
    /// The type of the state machine.
    pub machine_type: TypeId,
    /// Whether the replica is a witness.
    pub witness: bool,
    /// The maximum number of client sessions.
    pub sessions_max: u32,
    /// How the replica's snapshots are compressed.
    pub compression: Compression,
    /// How the commands that are proposed here are compressed.
    pub entry_compression: Compression,
    /// Applied entries between periodic snapshots; 0 for default snapshots.
    pub snapshot_entries: u64,
    /// The first proposal's sequence number. Random, so that a response to an earlier incarnation matches nothing.
    pub first_sequence: u64,
}

impl GroupShared {
    /// The group's epoch.
    pub fn epoch(&self) -> GroupEpoch {
        self.history().epoch()
    }

    /// The group's epoch and fingerprint.
    pub fn history(&self) -> History {
        History(self.history.load(Ordering::Acquire))
    }

    /// Called by the step worker when a joining replica learns its group's epoch and fingerprint.
    pub(crate) fn set_history(&self, history: History) {
        self.history.store(history.0, Ordering::Release);
    }

    /// The index of the group's apply worker.
    pub fn apply_worker(&self) -> usize {
        self.apply_worker as usize
    }

    /// The step worker that the group is assigned to.
    pub fn worker_for(host: &HostShared, group: GroupId) -> usize {
        Self::worker_among(host.mailboxes.all_step().len(), group)
    }

    /// The step worker that the group is assigned to on a host with this many step workers.
    pub fn worker_among(workers: usize, group: GroupId) -> usize {
        spread(group) % workers
    }

    /// Creates the handle of a replica that is not loaded yet.
    pub fn new(host: &Arc<HostShared>, parts: GroupParts) -> Arc<Self> {
        let spread = spread(parts.group);
        host.registry.ancestors.note(&parts.machine.lineage());
        let cold =
            cursors::Tables::of(&*parts.machine).map(|tables| Box::new(ColdShared { tables, ..ColdShared::default() }));
        Arc::new(Self {
            group: parts.group,
            replica: parts.replica,
            history: AtomicU64::new(parts.history.0),
            apply_worker: (spread % host.mailboxes.all_apply().len()) as u32,
            flags: ReadyFlags::new(spread % host.mailboxes.all_step().len()),
            inbox: ClientQueue::default(),
            backlog: Backlog::default(),
            admin_waiting: AtomicU32::new(0),
            sequence: AtomicU64::new(parts.first_sequence),
            published: Published::default(),
            membership: Mutex::new(parts.membership),
            initial_membership: parts.initial_membership,
            witness: parts.witness,
            descriptor_stamp: cursors::DescriptorStamp::new(parts.machine.range_descriptor()),
            machine: MachineHandle::new(parts.machine, parts.machine_type),
            machine_users: MachineUsers::default(),
            stopping: AtomicBool::new(false),
            is_ending: AtomicBool::new(false),
            is_placed_by_load: AtomicBool::new(false),
            is_unseated: AtomicBool::new(false),
            sessions_max: parts.sessions_max,
            cold: Mutex::new(cold),
            compression: parts.compression,
            entry_compression: parts.entry_compression,
            triggers: Triggers::new(parts.snapshot_entries),
            host: Arc::clone(host),
        })
    }

    /// Sets a reason why the group is ready. The first reason puts the group on its worker's ready list, and wakes the
    /// worker if it sleeps.
    pub fn ready(&self, reason: u32) {
        self.enlist(self.flags.set(reason));
    }

    fn enlist(&self, place: Option<(usize, SlotRef)>) {
        if let Some((worker, at)) = place {
            self.host.mailboxes.step(worker).ready(at);
        }
    }

    /// Sets whether a layer that knows the group's load chooses its leader. If so, balancing the number of leaders per
    /// host moves the leaders of other groups instead.
    pub fn set_placed_by_load(&self, is_placed: bool) {
        self.is_placed_by_load.store(is_placed, Ordering::Relaxed);
    }

    pub(crate) fn is_placed_by_load(&self) -> bool {
        self.is_placed_by_load.load(Ordering::Relaxed)
    }

    /// The index of the group's step worker.
    pub fn worker(&self) -> usize {
        self.flags.worker()
    }

    /// Sends a command to the group's step worker.
    pub(crate) fn command(&self, command: Command) {
        self.host.command(self.worker(), command);
    }

    /// Tells the group's apply worker that a job is done with the state machine.
    pub(crate) fn job_done(self: &Arc<Self>, job: MachineJob) {
        self.host.mailboxes.apply(self.apply_worker()).job_done(Arc::clone(self), job);
    }

    /// The effective membership.
    pub fn membership(&self) -> Arc<Membership> {
        Arc::clone(&self.membership.lock())
    }

    /// Publishes a new membership, and returns the previous one.
    pub(crate) fn replace_membership(&self, membership: Arc<Membership>) -> Arc<Membership> {
        std::mem::replace(&mut self.membership.lock(), membership)
    }

    /// Inspects the client queue, unless it is unallocated.
    pub fn queued<T>(&self, inspect: impl FnOnce(&Inbox) -> T) -> Option<T> {
        self.inbox.lock().as_deref().map(inspect)
    }

    /// Whether the client queue has a request.
    pub fn has_queued(&self) -> bool {
        self.queued(Inbox::is_empty) == Some(false)
    }

    /// Prefetches the contents of the client queue.
    pub(crate) fn prefetch_queue(&self) {
        self.inbox.lock().as_deref().into_iter().for_each(prefetch);
    }

    /// Returns and clears the flags that say why the group is ready. The queues must be drained after this, not before.
    pub fn take_reasons(&self) -> u32 {
        self.flags.take()
    }

    /// Records the slot into which the replica was loaded.
    pub fn loaded(&self, at: SlotRef) {
        self.enlist(self.flags.loaded(at));
    }

    /// Refuses all further commands and reads as superseded. The replica can still be exported.
    pub fn begin_ending(&self) {
        self.is_ending.store(true, Ordering::SeqCst);
    }

    /// Fails all further requests with `error`.
    pub fn close(&self, error: RequestError) {
        self.inbox.close(error);
        // A save requested after this is refused when it runs, since the replica is closed by then.
        self.stop_saves();
        self.revoke_pins("the replica has stopped");
        let recoveries = self.cold.lock().as_mut().map(|s| std::mem::take(&mut s.recoveries)).unwrap_or_default();
        recoveries.iter().filter_map(Weak::upgrade).for_each(|stop| stop.store(true, Ordering::SeqCst));
    }

    /// Registers the stop flag of a new save.
    pub(crate) fn new_save(&self) -> Arc<AtomicBool> {
        new_stop(&mut self.cold.lock().get_or_insert_default().saves)
    }

    /// Registers the stop flag of a new recovery.
    pub(crate) fn new_recovery(&self) -> Arc<AtomicBool> {
        let stop = new_stop(&mut self.cold.lock().get_or_insert_default().recoveries);
        // The flag is registered before this check, so a concurrent close either finds the flag or is seen here.
        if self.is_closed() {
            stop.store(true, Ordering::SeqCst);
        }
        stop
    }

    /// Drops a quiesced group's queue buffer and check hashes, and all cold state unless something needs it.
    pub(crate) fn shrink(&self) {
        drop(self.inbox.lock().take_if(|inbox| inbox.is_empty()));
        let mut cold = self.cold.lock();
        let Some(held) = cold.as_mut() else { return };
        held.checks = Vec::new();
        held.pins.retain(|pin| pin.strong_count() > 0);
        held.pins.shrink_to_fit();
        let stops = held.saves.iter().chain(&held.recoveries);
        let is_empty = held.fallbacks.is_empty() && held.tables.is_empty() && held.barriers.is_empty();
        if is_empty && held.pins.is_empty() && stops.map(Weak::strong_count).sum::<usize>() == 0 {
            *cold = None;
        }
    }

    /// The snapshots to which the state machine's first recovery may fall back, newest first.
    pub(crate) fn set_fallbacks(&self, fallbacks: Vec<Index>) {
        if !fallbacks.is_empty() {
            self.cold.lock().get_or_insert_default().fallbacks = fallbacks;
        }
    }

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

    /// Marks the replica as stopping. Returns whether this call was the first to do so.
    pub(crate) fn begin_stopping(&self) -> bool {
        !self.stopping.swap(true, Ordering::SeqCst)
    }

    /// Whether [`Self::begin_stopping`] was called.
    pub(crate) fn is_asked_to_stop(&self) -> bool {
        self.stopping.load(Ordering::SeqCst)
    }

    /// Counts an admin request that is about to be queued, unless `queued_max` requests are queued already.
    pub(crate) fn admit_admin_request(&self, queued_max: u32) -> bool {
        let admits = self.admin_waiting.fetch_add(1, Ordering::Relaxed) < queued_max;
        if !admits {
            self.admin_waiting.fetch_sub(1, Ordering::Relaxed);
        }
        admits
    }

    /// Records that the step worker has dequeued an admin request.
    pub(crate) fn admin_request_dequeued(&self) {
        self.admin_waiting.fetch_sub(1, Ordering::SeqCst);
    }

    /// Whether the replica was asked to stop, or stops by itself.
    pub fn is_stopping(&self) -> bool {
        self.is_asked_to_stop() || self.is_closed()
    }

    /// Whether no request is queued or in flight. If a request seems to be in flight, asks the step worker to recount,
    /// because the apply worker completes requests without waking the step worker.
    pub fn poll_drained(&self) -> bool {
        let queued = self.has_queued() || self.admin_waiting.load(Ordering::SeqCst) > 0;
        // Read this after the queues. Workers count a request as in flight before they dequeue it, so this order misses
        // no request.
        let in_flight = self.published.has_requests();
        if in_flight {
            self.ready(reason::APPLIED);
        }
        !queued && !in_flight
    }

    /// Why requests are refused, if they are.
    pub fn refusal(&self) -> Option<RequestError> {
        self.inbox.refusal()
    }

    /// Emits a replica event if there is a listener.
    pub fn emit(&self, what: impl FnOnce() -> ReplicaEvent) {
        if self.host.events.is_listening() {
            let (group, replica) = (self.group, self.replica);
            self.host.events.emit(HostEvent::Replica { group, replica, what: what() });
        }
    }

    /// The leader's term and replica, if one is known.
    pub fn leader(&self) -> Option<(Term, ReplicaId)> {
        self.published.leader()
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
