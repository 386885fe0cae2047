//! The log writer: combines all workers' sealed batches into one journal write and sync, then sends their held
//! messages.
//!
//! Invariants:
//! - A batch's messages are sent, and its worker is notified, only once it and all earlier batches are durable.
//! - After the store's first failure, no held message is sent and no batch is reported as durable.

use crate::config::{HOUSEKEEPING_NANOS, UNSYNCED_BYTES_MAX};
use crate::group::admin::Reply;
use crate::group::reason;
use crate::log::first_write::{FIRST_WRITES_MAX, FirstWrite};
use crate::log::inbox::WriterInbox;
use crate::log::rewrite::RewriteJob;
use crate::log::sync_pace::{SyncPace, Synced};
use crate::net::outbox::OutFrame;
use crate::state::HostShared;
use crate::util::{HeapTrim, NEVER, Work, Worker};
use longboat_io::Spawner;
use longboat_logdb::{LogDb, LogError, Seq, Update};
use longboat_raft::{GroupId, Time, plant};
use longboat_transport::{Lane, Transport};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How long acknowledgements wait for a step worker, before the log writer sends them itself.
const ACK_WAIT_NANOS: u64 = 1_000_000;

/// The idle time after which the store records its durable position.
const IDLE_NANOS: u64 = 10_000_000;

/// Interval between checks of the free disk space, in nanoseconds.
const DISK_POLL_NANOS: u64 = 100_000_000;

/// The journal size, in percent of its bound, above which proposals pause until checkpointing catches up. The bound
/// itself is soft: a burst may exceed it.
const PRESSURE_PERCENT_MAX: u32 = 300;
/// The journal size, in percent of its bound, above which appends are refused too. This threshold is higher, so that
/// hosts full of their own proposals can still replicate and commit them.
const FLOOD_PERCENT: u32 = 2 * PRESSURE_PERCENT_MAX;
/// Appends are refused only if the journal is also larger than this many times the log memory limit. All uncommitted
/// entries are in memory, so most of such a journal is committed, and can be checkpointed without help from peers. So
/// hosts that refuse each other's appends cannot deadlock.
const FLOOD_TIMES_MEMORY: u64 = 8;

/// The writes of one worker's round, and the messages that wait for them.
#[derive(Debug, Default)]
pub struct SealedBatch {
    /// The step worker; `None` for a batch made by a caller that starts replicas.
    pub worker: Option<usize>,
    /// The worker's sequence number for this batch.
    pub seq: u64,
    /// The approximate size.
    pub bytes: u64,
    /// The writes. Empty if the batch only holds messages that wait for earlier batches.
    pub updates: Vec<Update>,
    /// The first writes of new replicas, which are written after `updates`.
    pub first_writes: Vec<FirstWrite>,
    /// The frames to send once the batch is durable.
    pub held: Vec<OutFrame>,
    /// Resolved once the batch is durable.
    pub durable: Option<Reply<()>>,
}

struct Waiting {
    seq: Seq,
    since: Time,
    /// The groups of the batch's first and last update, if the batch has updates.
    groups: Option<[GroupId; 2]>,
    bytes: u64,
    worker: Option<usize>,
    worker_seq: u64,
    durable: Option<Reply<()>>,
    held: Vec<OutFrame>,
}

/// The log writer of one host.
pub struct LogWriter<L: LogDb> {
    log: L,
    host: Arc<HostShared>,
    transport: Arc<dyn Transport>,
    inbox: Arc<WriterInbox>,
    spawner: Arc<dyn Spawner>,
    taken: Vec<SealedBatch>,
    /// The batches that were taken from the inbox but postponed to the next round, because this round has reached
    /// `FIRST_WRITES_MAX`.
    unsubmitted: VecDeque<SealedBatch>,
    waiting: VecDeque<Waiting>,
    submitted: Seq,
    last_submit: Time,
    pace: SyncPace,
    /// When the log writer itself sends the acknowledgements that it has left to the step workers, if they are still
    /// unsent.
    acks_due: Option<Time>,
    stated: bool,
    next_housekeeping: Time,
    next_look: Time,
    heap_trim: HeapTrim,
    shrink_seen: u64,
    failed: bool,
    touched: Vec<bool>,
}

impl<L: LogDb> LogWriter<L> {
    /// The log writer over `log`.
    pub fn new(
        log: L,
        host: Arc<HostShared>,
        transport: Arc<dyn Transport>,
        inbox: Arc<WriterInbox>,
        spawner: Arc<dyn Spawner>,
    ) -> Self {
        let touched = vec![false; host.mailboxes.all_step().len()];
        Self {
            log,
            host,
            transport,
            inbox,
            spawner,
            taken: Vec::new(),
            unsubmitted: VecDeque::new(),
            waiting: VecDeque::new(),
            submitted: Seq(0),
            last_submit: Time::ZERO,
            pace: SyncPace::default(),
            acks_due: None,
            stated: true,
            next_housekeeping: Time::ZERO,
            next_look: Time::ZERO,
            heap_trim: HeapTrim::default(),
            shrink_seen: 0,
            failed: false,
            touched,
        }
    }

    fn submit(&mut self, now: Time) -> bool {
        self.inbox.take(&mut self.taken, || self.log.spare());
        self.unsubmitted.extend(self.taken.drain(..));
        let (any, mut first_writes) = (!self.unsubmitted.is_empty(), 0);
        while first_writes < FIRST_WRITES_MAX
            && let Some(mut batch) = self.unsubmitted.pop_front()
        {
            if !batch.first_writes.is_empty() {
                first_writes += batch.first_writes.len();
                batch.updates.extend(batch.first_writes.into_iter().map(FirstWrite::into_update));
            }
            // A batch without updates waits for the preceding batches.
            let groups = batch.updates.first().zip(batch.updates.last()).map(|(first, last)| [first.group, last.group]);
            if groups.is_some() {
                // Publish the write's start time before submitting the write, because submitting may block on the disk.
                let since = self.waiting.front().map_or(now, |w| w.since);
                self.host.peers.writing_since.store(since.0.max(1), Ordering::Relaxed);
                self.submitted = self.log.submit(batch.updates);
                self.last_submit = now;
                self.stated = false;
            }
            let mut waiting = Waiting {
                seq: self.submitted,
                since: now,
                groups,
                bytes: batch.bytes,
                worker: batch.worker,
                worker_seq: batch.seq,
                durable: batch.durable,
                held: batch.held,
            };
            if plant::is("ack-before-durable") {
                Self::send(&*self.transport, waiting.held.drain(..));
            }
            self.waiting.push_back(waiting);
        }
        any
    }

    fn send(transport: &dyn Transport, frames: impl Iterator<Item = OutFrame>) {
        for frame in frames {
            transport.send(frame.to, frame.lane, &frame.parts);
        }
    }

    /// Records the sync that made the batches up to `through` durable, if any of them has updates. The sync began when
    /// the first such batch was submitted, or when the previous sync ended if that is later.
    fn measure_sync(&mut self, through: Seq) {
        let written = self.waiting.iter().take_while(|w| w.seq <= through).filter(|w| w.groups.is_some());
        let Some(first) = written.clone().next() else { return };
        let (began, ended) = (first.since.max(self.host.vitals.synced_at()), self.host.clock.now());
        let mut groups = written.clone().filter_map(|w| w.groups).flatten();
        let is_shared = groups.next().is_some_and(|first| groups.any(|group| group != first));
        let bytes = written.map(|w| w.bytes).sum();
        self.host.vitals.record_sync(began, ended, bytes);
        self.pace.record(Synced { began, ended, is_shared, bytes });
        if self.host.metrics.is_recording() {
            self.host.metrics.record_fsync(ended.nanos_since(began));
        }
    }

    /// The time until which the writer's thread should sleep after this round, whatever is submitted meanwhile.
    pub fn take_pause(&mut self) -> Option<Time> {
        self.pace.take_next().filter(|_| self.host.config.sync_pacing)
    }

    /// Chooses a step worker to send the acknowledgements of the first `durable` batches together with its own frames.
    /// Returns `None` if no worker is likely to have frames to send, since the handoff would then only add a wake-up.
    fn ack_sender(&self, durable: usize) -> Option<usize> {
        let is_busy = |batch: &Waiting, worker| {
            let has_several = self.waiting.len() > 1 || batch.groups.is_some_and(|[first, last]| first != last);
            has_several || self.host.mailboxes.step(worker).durable.is_wanted(batch.worker_seq)
        };
        self.waiting.range(..durable).find_map(|batch| batch.worker.filter(|worker| is_busy(batch, *worker)))
    }

    /// Sends the held messages of the durable batches, and reports those batches as durable. Sends one frame per host
    /// and lane, and wakes each worker at most once.
    fn release(&mut self, through: Seq) {
        let durable = self.waiting.iter().take_while(|w| w.seq <= through).count();
        let (mailboxes, sender) = (&self.host.mailboxes, self.ack_sender(durable));
        let held = self.waiting.range_mut(..durable).flat_map(|batch| batch.held.drain(..));
        for mut frame in OutFrame::merge(held.collect()) {
            if let Some(worker) = sender.filter(|_| frame.is_lane_free && self.transport.is_bulk_clear(frame.to)) {
                if !mailboxes.acks.add(frame.to, frame.parts.swap_remove(0)) {
                    self.acks_due = Some(self.host.clock.now().plus_nanos(ACK_WAIT_NANOS));
                }
                self.touched[worker] = true;
            } else {
                self.transport.send(frame.to, frame.lane, &frame.parts);
            }
        }
        for batch in self.waiting.drain(..durable) {
            if let Some(mut reply) = batch.durable {
                reply.resolve(Ok(()));
            }
            if let Some(worker) = batch.worker {
                let inbox = self.host.mailboxes.step(worker);
                let wanted = inbox.durable.reached(batch.worker_seq);
                // With many unsynced bytes, wake the worker anyway: other workers may have paused proposals until this
                // worker subtracts its batch from the host's total.
                let much = self.host.budgets.unsynced_bytes() > UNSYNCED_BYTES_MAX / 2;
                self.touched[worker] |= wanted || much;
            }
        }
        let since = self.waiting.front().map_or(0, |w| w.since.0.max(1));
        self.host.peers.writing_since.store(since, Ordering::Relaxed);
        for (worker, touched) in self.touched.iter_mut().enumerate() {
            if std::mem::take(touched) {
                self.host.mailboxes.step(worker).notifier.notify();
            }
        }
    }

    /// Sends the acknowledgements that have waited too long for a step worker.
    fn send_overdue_acks(&mut self, now: Time) {
        let acks = &self.host.mailboxes.acks;
        if self.acks_due.take_if(|due| *due <= now || acks.is_empty()).is_some() {
            let mut frames = Vec::new();
            acks.take(&mut frames);
            frames.into_iter().for_each(|(to, frame)| _ = self.transport.send(to, Lane::Control, &[frame]));
        }
    }

    fn housekeeping(&mut self, now: Time, in_flight: bool) -> Result<(), LogError> {
        if now < self.next_housekeeping {
            return Ok(());
        }
        self.next_housekeeping = now.plus_nanos(HOUSEKEEPING_NANOS);
        if let Some(job) = self.log.background_job() {
            self.spawner.spawn(job);
        }
        // Postpone rewrites while the writer has a backlog. A log tail pins an old segment until it is committed, and
        // rewrites would delay the votes that the commit needs.
        let has_backlog = self.waiting.front().is_some_and(|batch| now.nanos_since(batch.since) > HOUSEKEEPING_NANOS);
        for group in if has_backlog { Vec::new() } else { self.log.pinned() } {
            tracing::debug!(%group, "group's hard state or log tail pins the oldest journal segment");
            let unloads = self.host.registry.is_unloading(group);
            match self.host.group(group).filter(|_| !unloads) {
                Some(group) => group.ready(reason::REWRITE),
                None => self.spawner.spawn(Box::new(RewriteJob {
                    host: Arc::clone(&self.host),
                    writer: Arc::clone(&self.inbox),
                    reader: self.log.reader(),
                    group,
                })),
            }
        }
        let stats = self.log.stats();
        self.inbox.set_stats(stats);
        let overfull = stats.pressure_percent >= PRESSURE_PERCENT_MAX;
        let memory = self.host.config.log_memory_bytes_max.saturating_mul(FLOOD_TIMES_MEMORY);
        let flooded = stats.pressure_percent >= FLOOD_PERCENT && stats.live_bytes > memory;
        if self.host.budgets.set_journal_pressure(overfull, flooded) {
            // Workers may resume proposals and appends.
            self.host.mailboxes.wake_step_workers();
        }
        if !self.stated && !in_flight && now.nanos_since(self.last_submit) >= IDLE_NANOS {
            self.log.idle()?;
            self.inbox.shrink();
            self.stated = true;
        }
        Ok(())
    }

    fn poll_disk_space(&mut self, now: Time) {
        if now < self.next_look {
            return;
        }
        if let Some(free) = self.log.free_bytes() {
            self.host.note_free_bytes(now, free);
        }
        let low = self.host.budgets.disk().needs_reclaim();
        self.log.set_space_low(low);
        // A fast disk could use up half of the reserve in one normal interval.
        self.next_look = now.plus_nanos(if low { HOUSEKEEPING_NANOS } else { DISK_POLL_NANOS });
    }

    fn round(&mut self, now: Time) -> Result<Work, LogError> {
        self.host.vitals.count_writer_round();
        self.send_overdue_acks(now);
        let any = self.submit(now);
        let progress = self.log.poll()?;
        self.host.incarnations.reached(progress.place);
        self.measure_sync(progress.durable_through);
        self.release(progress.durable_through);
        // Check the free space before housekeeping, so that no background job starts unaware that the disk is full.
        self.poll_disk_space(now);
        self.housekeeping(now, progress.in_flight)?;
        let (quiesced, registry) = (&self.host.peers.quiesced, &self.host.registry);
        let counts = || (quiesced.load(Ordering::Relaxed), registry.running_count() as u64, registry.removals());
        self.heap_trim.look(now, counts, &self.host.shrink, &*self.spawner);
        if self.host.shrink.is_new(&mut self.shrink_seen) {
            self.log.shrink();
            self.host.registry.shrink();
            // A host without peers has no heartbeats that would wake its step workers.
            self.host.mailboxes.wake_step_workers();
            self.inbox.shrink();
            self.taken.shrink_to_fit();
            self.unsubmitted.shrink_to_fit();
            self.waiting.shrink_to_fit();
        }
        // A host that refuses proposals until housekeeping catches up writes nothing, but is not idle.
        let is_idle = self.stated && !self.host.budgets.is_journal_overfull();
        let next = if is_idle { now.plus_nanos(IDLE_NANOS * 10) } else { self.next_housekeeping };
        let next = self.acks_due.map_or(next, |due| due.min(next));
        Ok(Work { did: any, again: progress.in_flight || !self.unsubmitted.is_empty(), next: Some(next) })
    }

    /// Writes the remaining batches and seals the log.
    ///
    /// # Errors
    /// If the store fails or has failed.
    pub fn close(mut self, now: Time) -> Result<(), LogError> {
        self.submit(now);
        while !self.unsubmitted.is_empty() {
            self.submit(now);
        }
        self.log.close()?;
        self.release(self.submitted);
        self.send_overdue_acks(NEVER);
        self.inbox.set_stats(self.log.stats());
        Ok(())
    }

    /// The log store, for the checkers of tests to inspect.
    pub fn log(&self) -> &L {
        &self.log
    }
}

impl<L: LogDb> Worker for LogWriter<L> {
    fn run_round(&mut self, now: Time) -> Work {
        if self.failed {
            self.inbox.clear();
            return Work::idle();
        }
        match self.round(now) {
            Ok(work) => work,
            Err(error) => {
                // The failure is permanent, so no waiting batch will ever be reported as durable.
                self.failed = true;
                self.waiting.clear();
                self.unsubmitted.clear();
                self.host.fail(&error.to_string());
                Work::idle()
            }
        }
    }
}

impl<L: LogDb> std::fmt::Debug for LogWriter<L> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogWriter").field("submitted", &self.submitted).finish_non_exhaustive()
    }
}
