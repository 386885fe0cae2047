//! A replica as its step worker owns it: the Raft core and the pending requests.
//!
//! Invariant: only the owning worker accesses a replica. Other threads see [`GroupShared`], which is updated at the end
//! of ready handling.

pub mod admin;
pub(crate) mod cold;
pub(crate) mod context;
mod debt;
mod deletion;
pub(crate) mod flow;
mod forwarded;
pub(crate) mod liveness;
mod log;
mod origin;
mod pacing;
pub(crate) mod pending;
mod pins;
pub(crate) mod proposals;
mod reads;
mod ready;
mod redirect;
mod removal;
mod retention;
pub(crate) mod routes;
pub mod snapshot;
mod split;
pub(crate) mod status;
pub mod tracker;
pub(crate) mod verify;
pub(crate) mod wait_applied;

use crate::config::{ReplicaConfig, ReplicaSettings};
use crate::group::{GroupShared, reason};
use crate::mailbox::ApplyItem;
use crate::replica::admin::AdminState;
use crate::replica::cold::ColdState;
use crate::replica::context::{Spares, StepContext};
use crate::replica::flow::FlowState;
use crate::replica::liveness::LivenessEntry;
use crate::replica::pacing::PacedMembers;
use crate::replica::pending::PendingRequests;
use crate::replica::reads::ReadState;
use crate::replica::retention::LogRetention;
use crate::replica::snapshot::state::SnapshotState;
use crate::replica::snapshot::transfers::OutgoingSnapshots;
use crate::replica::tracker::Tracker;
use crate::state::HostShared;
use crate::status::health::HealthCause;
use crate::util::{NEVER, SlotRef};
use longboat_logdb::Bootstrap;
use longboat_raft::lazy_box::LazyBox;
use longboat_raft::prefetch::prefetch;
use longboat_raft::{ClosedForwards, Core, Guard, History, Index, Membership, Origin, Role, Time, quorum};
use longboat_rsm::{MachineKind, RequestError};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The most bytes of applied entries that a follower leaves cached until its next message. With more, the step worker
/// revisits the follower just to free them.
const UNSETTLED_BYTES_MAX: usize = 4 << 10;

/// A replica in its worker's table.
pub struct Replica {
    /// The state visible to other threads.
    pub shared: Arc<GroupShared>,
    /// The group's epoch and fingerprint, which every message must carry.
    pub history: History,
    /// The Raft core.
    pub core: Core,
    /// Settings.
    pub config: ReplicaSettings,
    /// Requests in flight.
    tracker: LazyBox<Tracker>,
    /// This replica's identity as a proposer.
    origin: Origin,
    /// Requests outside of the core.
    waiting: LazyBox<PendingRequests>,
    /// The earliest deadline of the chunks still in the client queue, or `NEVER`.
    queued_until: Time,
    admin: Option<Box<AdminState>>,
    /// The core received input after ready handling began, and needs another pass.
    has_new_input: bool,
    cold: LazyBox<ColdState>,
    /// The leader's answer to the query for lost forwarded proposals, kept until the entries that it covers have been
    /// handed to the apply worker.
    closed: Option<Box<ClosedForwards>>,
    reads: ReadState,
    snapshots: SnapshotState,
    retention: LogRetention,
    pub(crate) flow: FlowState,
    paced: Option<Box<PacedMembers>>,
    /// The replica's slot in the worker's table, set when the replica is loaded.
    at: SlotRef,
    sending: OutgoingSnapshots,
    /// The replica's entry in the liveness index.
    pub(crate) liveness: Option<Box<LivenessEntry>>,
    /// The version of the peer suspicions that the core knows.
    suspicions: u64,
    /// The version of the peer store table from which the fenced members were computed.
    fences: u64,
}

impl Replica {
    /// Creates a replica for a worker to load.
    pub fn new(shared: Arc<GroupShared>, core: Core, config: &ReplicaConfig, bootstrap: Bootstrap, start: u64) -> Self {
        let origin = Origin { replica: config.replica, start };
        Self {
            history: shared.history(),
            shared,
            core,
            config: config.into(),
            tracker: LazyBox::default(),
            origin,
            waiting: LazyBox::default(),
            queued_until: NEVER,
            admin: None,
            has_new_input: false,
            cold: LazyBox::from(ColdState { gone: bootstrap.gone, ..ColdState::default() }),
            closed: None,
            reads: ReadState::new(start),
            snapshots: SnapshotState::default(),
            retention: LogRetention::default(),
            flow: FlowState::default(),
            paced: None,
            at: SlotRef { slot: 0, generation: 0 },
            sending: OutgoingSnapshots::default(),
            liveness: None,
            suspicions: 0,
            fences: 0,
        }
    }

    /// Gives the replica its slot, and queues the recovery that must precede its first apply.
    pub(crate) fn load(&mut self, cx: &mut StepContext, at: SlotRef) {
        self.at = at;
        // The replica's followers expect a commit index within two heartbeat intervals.
        cx.outbound.limit_commit_delay(self.heartbeat_nanos() / 2);
        if let Some(meta) = self.cold.get_mut().and_then(|s| s.recover_first.take()) {
            self.core.recover_first();
            cx.apply(&self.shared, ApplyItem::Recover(meta));
        }
        self.publish();
    }

    pub(crate) fn at(&self) -> SlotRef {
        self.at
    }

    /// The state of the replica's snapshots.
    pub fn snapshots(&self) -> &SnapshotState {
        &self.snapshots
    }

    /// Frees request buffers and applied entries after the group has quiesced.
    #[inline(never)]
    pub(crate) fn shrink(&mut self) {
        self.take_applied();
        self.core.shrink();
        if let Some(tracker) = self.tracker.get_mut() {
            tracker.shrink();
        }
        self.tracker.shrink();
        self.waiting.shrink();
        self.forget_returned();
        self.cold.shrink();
        self.shared.shrink();
    }

    /// Frees the entries that nobody needs, and gives up the buffers of finished requests.
    #[inline(always)]
    pub(crate) fn release(&mut self, spares: &mut Spares) {
        self.core.trim();
        spares.trackers.recycle(&mut self.tracker);
        spares.pending.recycle(&mut self.waiting);
        if self.core.is_quiesced() {
            self.shrink();
        }
    }

    /// Whether the apply worker has work of this replica, as of [`Replica::take_applied`].
    pub(crate) fn awaits_apply(&self) -> bool {
        self.core.applied_index() != self.core.handed() || self.tracker.get().is_some_and(Tracker::awaits_apply)
    }

    /// Whether the step worker should revisit the replica to free the entries that the apply worker finishes. A
    /// follower that waits for a commit index gets ready handling soon anyway, from its leader or its timer, and may
    /// keep a few entries until then.
    #[inline]
    pub(crate) fn needs_settling(&self) -> bool {
        let core = &self.core;
        let can_wait = || {
            core.is_delegated()
                && core.commit() < core.last().index
                && core.cached_bytes() <= UNSETTLED_BYTES_MAX
                && self.tracker.get().is_none()
        };
        self.awaits_apply() && !can_wait()
    }

    /// Whether a client waits for this replica's group.
    pub(crate) fn has_waiting_requests(&self) -> bool {
        self.tracker.under_way() + self.waiting.count() + self.admin_count() > 0
    }

    /// When the replica next needs ready handling.
    #[inline(always)]
    pub fn deadline(&self) -> Time {
        self.core.deadline().min(self.requests_deadline())
    }

    /// Like [`Replica::deadline`], excluding the core.
    #[inline(always)]
    pub(crate) fn requests_deadline(&self) -> Time {
        let tracked = self.tracker.get().map_or(NEVER, Tracker::deadline);
        let mut deadline = tracked.min(self.queued_until).min(self.reads.retry_at());
        if !self.waiting.is_empty() {
            deadline = deadline.min(self.waiting.deadline(self.read_timeout_nanos()));
        }
        if self.admin.is_some() || self.cold.get().is_some() || self.flow.awaits_turn || self.retention.has_postponed()
        {
            deadline = deadline.min(self.cold_deadline());
        }
        deadline
    }

    /// The deadlines of admin requests, of the cold state, of a turn to propose, and of log pins.
    #[inline(never)]
    fn cold_deadline(&self) -> Time {
        let cold = self.removal_deadline().min(self.comparisons_deadline()).min(self.splits_deadline());
        cold.min(self.admin_deadline()).min(self.turn_deadline()).min(self.retention.deadline())
    }

    /// Time between a leader's heartbeats.
    pub(crate) fn heartbeat_nanos(&self) -> u64 {
        self.core.shared_config().heartbeat_interval_nanos
    }

    /// Fires the core's timers, request timeouts and read retries. Received messages have waited for `backlog_nanos`.
    pub fn advance(&mut self, now: Time, backlog_nanos: u64) {
        self.take_applied();
        self.core.advance_behind(now, backlog_nanos);
        self.ask_about_forwards(now);
        self.expire_requests(now);
        if let Some(waiting) = self.waiting.get_mut() {
            waiting.expire(now, &mut self.core);
        }
        self.give_up_answers(now);
        if self.reads.retry_at() <= now {
            self.ask_reads(now);
        }
        if self.retention.expire(now) {
            self.shared.ready(reason::COMPACT);
        }
        if self.admin_deadline() <= now {
            self.admin_drive(now);
        }
        self.unpark(now);
    }

    /// Fails the requests whose deadline has passed, unless they have an extension and this replica is working on them.
    fn expire_requests(&mut self, now: Time) {
        let Some(tracker) = self.tracker.get_mut().filter(|tracker| tracker.deadline() <= now) else { return };
        let vitals = &self.shared.host.vitals;
        let is_better_elsewhere = vitals.delays_lookup(self.shared.group) && self.shared.membership().hosts.len() > 1;
        let is_reading = !is_better_elsewhere && tracker.extend_running_read(now);
        if is_reading && self.shared.machine.kind() == MachineKind::OnDisk {
            vitals.request_disk_probe();
        }
        // Extend proposal deadlines on a working leader: a retry on any other replica would only be forwarded to this
        // leader again.
        let is_working = self.core.role() == Role::Leader && !self.core.machine_is_unavailable();
        if is_working && !vitals.delays_proposals() && reaches_quorum(&self.shared.host, self.core.membership()) {
            tracker.extend_proposals(now);
        }
        tracker.expire(now);
    }

    /// Whether ready handling is needed after a durability notice or an acknowledgement, which affect only the core.
    #[inline]
    pub fn has_ready(&self) -> bool {
        self.core.has_output()
            || self.core.is_quiescing()
            || self.core.wants_campaign()
            || self.core.has_liveness_change()
    }

    /// Reads the apply worker's progress, if that worker has unfinished work for this replica.
    pub fn take_applied(&mut self) {
        if !self.awaits_apply() {
            return;
        }
        let published = &self.shared.published;
        let applied = Index(published.applied.load(Ordering::Acquire));
        self.core.applied(applied);
        let reads_done = published.reads_done.load(Ordering::Acquire);
        if let Some(tracker) = self.tracker.get_mut() {
            tracker.applied(applied, reads_done);
        }
    }

    /// Called before taking requests from the queue, so that an observer always finds them either queued or in flight.
    pub(crate) fn mark_busy(&self) {
        if self.shared.published.under_way.load(Ordering::Relaxed) == 0 {
            self.shared.published.under_way.store(1, Ordering::SeqCst);
        }
    }

    /// Publishes the last index, the commit index and the end of the lease, for reads that run on the caller's thread.
    fn publish_commit(&self) {
        let (p, core) = (&self.shared.published, &self.core);
        update(&p.last, core.last().index.0);
        update(&p.commit, core.commit().0);
        update(&p.lease_end, core.lease_end().map_or(0, |end| end.0));
    }

    /// Publishes the replica's status to clients.
    #[inline]
    pub fn publish(&self) {
        let (p, core) = (&self.shared.published, &self.core);
        p.set_leader(core.term(), core.leader());
        self.publish_commit();
        update(&p.start, core.start().index.0);
        // Do not count the tracked chunks if all their clients have timed out. They stay tracked until their outcome is
        // known, which needs a quorum.
        let tracked = self.tracker.get().filter(|tracker| tracker.deadline() != NEVER).map_or(0, Tracker::under_way);
        let (waiting, reads) = self.waiting.get().map_or((0, 0), |waiting| (waiting.count(), waiting.reads()));
        let comparisons = self.cold.get().map_or(0, |cold| cold.comparisons.len());
        update(&p.under_way, (tracked + waiting + self.admin_count() + comparisons) as u64);
        update(&p.reads_taken, self.reads.handed() + reads as u64);
        let needs_snapshot = core.guard() != Guard::None;
        if p.needs_snapshot.load(Ordering::Relaxed) != needs_snapshot {
            p.needs_snapshot.store(needs_snapshot, Ordering::Relaxed);
        }
    }

    /// Prefetches what stepping a message needs, once the replica itself is in the cache.
    #[inline(always)]
    pub(crate) fn prefetch_heap(&self) {
        self.core.prefetch_heap();
        self.tracker.prefetch();
        self.waiting.prefetch();
        prefetch(&*self.shared);
    }

    /// Prefetches the further data that ready handling needs, once the data of `prefetch_heap` is in the cache.
    #[inline]
    pub(crate) fn prefetch_requests(&self) {
        // Only a run that was sealed here has its reference count next to its bytes.
        if self.tracker.get().is_some() {
            self.core.prefetch_entries();
        }
    }

    /// Prefetches what the reply to a read check needs, after [`Replica::prefetch_heap`].
    pub(crate) fn prefetch_reads(&self) {
        self.liveness.as_deref().into_iter().for_each(prefetch);
    }

    /// Fails the requests not yet given to the core, which will never be applied.
    pub fn fail_queued(&mut self, error: &RequestError) {
        if let Some(waiting) = self.waiting.get_mut() {
            waiting.fail_parked(error);
        }
        if let Some(inbox) = self.shared.inbox.take() {
            inbox.fail(error);
        }
    }

    /// Fails all requests because the replica stops.
    pub fn fail_all(&mut self, queued: &RequestError, under_way: &RequestError) {
        self.fail_queued(queued);
        if let Some(tracker) = self.tracker.get_mut() {
            tracker.fail_all(under_way);
        }
        if let Some(waiting) = self.waiting.get_mut() {
            waiting.fail(queued);
        }
        self.admin_fail(queued, under_way);
        if let Some(cold) = self.cold.get_mut() {
            cold.comparisons.clear();
            cold.splits.clear();
        }
        self.shared.published.under_way.store(0, Ordering::Release);
    }
}

/// Stores a value that only this thread writes. An unchanged value is not stored, so that the readers keep the cache
/// line.
fn update(cell: &AtomicU64, value: u64) {
    if cell.load(Ordering::Relaxed) != value {
        cell.store(value, Ordering::Release);
    }
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("group", &self.config.group).field("core", &self.core).finish_non_exhaustive()
    }
}

/// Whether a quorum's hosts are reachable. Without a quorum a leader keeps its role for another election timeout,
/// during which the other members may elect its successor.
fn reaches_quorum(host: &HostShared, members: &Membership) -> bool {
    let is_unreachable = |on| host.health_of(on).cause() == Some(HealthCause::Unreachable);
    !quorum::is_blocked(members, |replica| members.host_of(replica).is_some_and(is_unreachable))
}
