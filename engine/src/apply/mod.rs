//! Apply workers, which call user state machines in order, one call at a time.
//!
//! Invariants:
//! - A group's tasks run in order. They wait while its state machine recovers or is saved under its lock.
//! - A stalled call or a long lookup blocks its thread and its group. The worker's other groups continue on a spare
//!   thread (see `mailbox::apply_queue` and `state::stalls`). A long lookup of a concurrent or on-disk state machine
//!   blocks only its thread.
//! - At most one save and one stream of a view run alongside the applies, besides the exports of pins. A recovery
//!   waits for all of them, and aborts the stream and those exports.
//! - A state machine is closed after its last task.
//! - A state machine error or panic, or a failed assertion about a replica's tasks, stops only that replica.
//! - A full snapshot, saved or streamed, holds the state at exactly its index.
//! - `published.applied` advances only after the state machine has returned, and before any waiter is woken.
//! - A task that outlasts its time slice is preempted between two commands or queries, and continues in a later round.

mod control;

use crate::events::ReplicaEvent;
use crate::group::pin::StatePin;
use crate::group::snapshot::{NotSaved, SaveTask};
use crate::group::{GroupShared, reason};
use crate::mailbox::apply_queue::{ApplyQueue, Next, ReplicaKey};
use crate::mailbox::{ApplyItem, ApplyItems, ApplyTask, Command, Recovery, Waiter};
use crate::snapshot::SnapshotIo;
use crate::snapshot::save::content_of;
use crate::state::HostShared;
use crate::state::metrics::Operation;
use crate::state::snapshots::send_permits::SendTicket;
use crate::state::stalls::Stalled;
use crate::util::{Work, Worker};
use longboat_raft::{Index, Run, SnapshotMeta, Time};
use longboat_rsm::measure::Measured;
use longboat_rsm::snapshot::{Content, Prepared, SavedSnapshot, SnapshotHeader};
use longboat_rsm::{AnyReads, DynMachine, MachineError, MachineKind, RequestError, TimeSlice, panic_text};
use parking_lot::MutexGuard;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The time limit of a state machine call, of a round's queued tasks, and of a preempted group's turn.
const SLICE_NANOS: u64 = 2_000_000;
/// A group is preempted if one of its tasks takes this long and ends a round. The group's backlog may consist of many
/// such tasks.
const SLOW_TASK_NANOS: u64 = 100_000;

/// The times of a round. The clock is read once per item.
struct Round {
    now: Time,
    end: Time,
}

impl Round {
    fn begin(now: Time) -> Self {
        Self { now, end: now.plus_nanos(SLICE_NANOS) }
    }

    fn is_over(&self) -> bool {
        self.now >= self.end
    }

    /// Whether the task that began at `start` must give way to other groups.
    fn preempts(&self, start: Time) -> bool {
        self.is_over() && self.now.nanos_since(start) >= SLOW_TASK_NANOS
    }
}

/// The lock on a group's state machine, which is released while a pool job uses the state machine.
type Locked<'a> = Option<MutexGuard<'a, Box<dyn DynMachine>>>;

/// The result of running one apply item.
#[derive(Default)]
struct Outcome {
    /// Whether a follow-up item has replaced the item that ran.
    continues: bool,
    starts_job: bool,
    reads_answered: u64,
}

/// An apply worker: the current runner of an apply queue, or a runner that was replaced.
pub struct ApplyWorker {
    index: usize,
    host: Arc<HostShared>,
    snapshots: Arc<SnapshotIo>,
    /// This worker's number among the queue's runners.
    runner: u64,
    replaced: bool,
}

impl ApplyWorker {
    /// The apply worker with this index.
    pub fn new(index: usize, host: Arc<HostShared>, snapshots: Arc<SnapshotIo>) -> Self {
        Self { index, host, snapshots, runner: 0, replaced: false }
    }

    /// Whether another runner has permanently replaced this one.
    pub fn is_replaced(&self) -> bool {
        self.replaced
    }

    /// Replaces worker `index`, which is in the `stalled` call. Returns `None` if the call has returned.
    pub fn replacing(&self, index: usize, stalled: &Stalled) -> Option<Self> {
        let runner = self.host.mailboxes.apply(index).queue.replace(stalled.call)?;
        Some(Self { index, runner, ..self.another() })
    }

    /// Replaces worker `index`, which shares a thread with a worker that was just replaced.
    pub fn beside(&self, index: usize) -> Self {
        Self { index, runner: self.host.mailboxes.apply(index).queue.take_over(), ..self.another() }
    }

    pub(crate) fn another(&self) -> Self {
        Self { host: Arc::clone(&self.host), snapshots: Arc::clone(&self.snapshots), ..*self }
    }

    fn queue(&self) -> &ApplyQueue {
        &self.host.mailboxes.apply(self.index).queue
    }

    /// Runs one group's items. A panic affects only that group.
    fn run(&self, shared: &Arc<GroupShared>, items: &mut ApplyItems, round: &mut Round) {
        let run = || self.run_items(shared, items, round);
        if let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(run)) {
            shared.machine_failed(format!("invariant violation in an apply task: {}", panic_text(&*panic)));
        }
    }

    /// Runs the items until all are finished or parked. The items are large, so they are not moved.
    fn run_items(&self, shared: &Arc<GroupShared>, items: &mut ApplyItems, round: &mut Round) {
        let (machine, start, mut guard) = (&shared.machine, round.now, None);
        while let Some(mut item) = items.front_mut() {
            let is_concurrent = item.is_concurrent_on(shared);
            if is_concurrent {
                guard = None;
            } else if guard.is_none() {
                guard = Some(machine.lock());
            }
            let failed = shared.refusal().or_else(|| state_lost(shared, item));
            if needs_no_views(shared, item, failed.is_none()) {
                let Some(back) = self.queue().wait_for_views(shared, items.take()) else { return };
                *items = back.into();
                item = items.front_mut().expect("the item was put back");
            }
            let applied = shared.published.applied.load(Ordering::Relaxed);
            let applies = matches!(item, ApplyItem::Run(..) | ApplyItem::Resume(_));
            let has_clients = item.has_clients();
            let times = if has_clients && failed.is_none() { item.measurement().map(Measured::times) } else { None };
            if item.is_lookup() {
                self.host.stalls.watch_lookups();
            }
            let outcome = if is_concurrent {
                self.read_concurrently(shared, items, failed)
            } else {
                self.run_item(shared, &mut guard, item, failed)
            };
            if !outcome.continues {
                items.drop_front();
            }
            let began = std::mem::replace(&mut round.now, self.host.clock.now());
            let (operation, requests) = if applies {
                let entries = shared.published.applied.load(Ordering::Relaxed) - applied;
                machine.batch_size.record(entries as u32, round.now.nanos_since(began));
                self.host.metrics.record_apply(self.index, round.now.nanos_since(began), entries);
                (Operation::Proposal, entries)
            } else {
                (Operation::Read, outcome.reads_answered)
            };
            if let Some(times) = times {
                shared.record_requests(operation, times, round.now, requests);
            }
            if has_clients {
                shared.backlog.finish(requests);
            }
            if outcome.starts_job {
                let Some(back) = self.queue().wait_for_job(shared, items.take()) else { return };
                *items = back.into();
            }
            if round.preempts(start) {
                let Some(back) = self.queue().preempt(self.runner, shared, items.take()) else { return };
                *items = back.into();
            }
        }
    }

    /// Runs a slice of the first item, which has reads. The queue keeps the other items meanwhile, in case a lookup is
    /// long.
    fn read_concurrently(
        &self,
        shared: &Arc<GroupShared>,
        items: &mut ApplyItems,
        failed: Option<RequestError>,
    ) -> Outcome {
        let Some(ApplyItem::Reads(needed, reads)) = items.pop_front() else { unreachable!("the caller has checked") };
        self.queue().begin_lookup(self.runner, shared, items);
        let (rest, reads_answered) = self.read(shared, None, (needed, reads), failed);
        self.queue().end_lookup(self.runner, items);
        if let Some(rest) = rest {
            *items = std::iter::once(rest).chain(items.take()).collect();
        }
        Outcome { continues: true, starts_job: false, reads_answered }
    }

    /// Answers a slice of reads. Returns the item that continues the reads, or their number if all are answered.
    fn read(
        &self,
        shared: &GroupShared,
        locked: Option<&dyn DynMachine>,
        (needed, reads): (Index, Box<dyn AnyReads>),
        failed: Option<RequestError>,
    ) -> (Option<ApplyItem>, u64) {
        let (slice, count) = (TimeSlice::new(&*self.host.clock, SLICE_NANOS, u32::MAX), reads.len() as u64);
        if let Some(error) = failed {
            reads.fail(&error);
        } else if let Some(left) = shared.lookup_slice(locked, needed, reads, slice) {
            return (Some(ApplyItem::Reads(needed, left)), 0);
        }
        shared.published.reads_done.fetch_add(1, Ordering::Release);
        shared.published.count_reads(count);
        (None, count)
    }

    /// Runs one item, or a slice of the item. Any remaining work replaces the item.
    #[inline]
    fn run_item(
        &self,
        shared: &Arc<GroupShared>,
        guard: &mut Locked<'_>,
        item: &mut ApplyItem,
        failed: Option<RequestError>,
    ) -> Outcome {
        let locked = &mut ***guard.as_mut().expect("the state machine is locked between jobs");
        let part = match item {
            ApplyItem::Run(run, waiter) => {
                let waiter = if run.is_control() { control::waiter_of(run, waiter.as_ref()) } else { waiter.as_ref() };
                (&*run, waiter, run.first().prev())
            }
            ApplyItem::Resume(part) => (&part.0, part.1.as_ref(), part.2),
            _ => return self.consume_item(shared, guard, item, failed),
        };
        let rest = self.apply(shared, locked, part, failed);
        if matches!(item, ApplyItem::Resume(_)) && !matches!(rest, Some(ApplyItem::Defer(_))) {
            self.snapshots.end_deferral(shared);
        }
        Outcome { continues: rest.map(|rest| *item = rest).is_some(), ..Outcome::default() }
    }

    /// The part of [`Self::run_item`] for the items that are passed on.
    #[inline(never)]
    fn consume_item(
        &self,
        shared: &Arc<GroupShared>,
        guard: &mut Locked<'_>,
        item: &mut ApplyItem,
        failed: Option<RequestError>,
    ) -> Outcome {
        let locked = &mut ***guard.as_mut().expect("the state machine is locked between jobs");
        let (mut rest, mut reads_answered) = (None, 0);
        let starts_job = match take_item(item) {
            ApplyItem::Run(..) | ApplyItem::Resume(_) => unreachable!("runs are applied in place"),
            ApplyItem::Defer(deferred) => {
                let (part, reason) = *deferred;
                (*guard, rest) = (None, Some(ApplyItem::Resume(Box::new(part))));
                self.snapshots.defer_apply(shared, &reason);
                true
            }
            ApplyItem::Split(split) => {
                let (task, run) = *split;
                *guard = None;
                // There is no split runner once the host has closed.
                let runner = self.host.splits.runner().filter(|_| failed.is_none());
                rest = runner.is_some().then_some(ApplyItem::Run(run, None));
                runner.map(|runner| runner.run(task)).is_some()
            }
            ApplyItem::Reads(needed, reads) => {
                (rest, reads_answered) = self.read(shared, Some(&*locked), (needed, reads), failed);
                false
            }
            ApplyItem::Save(task) => {
                let alone = self.save(shared, locked, *task, failed);
                if alone {
                    *guard = None;
                }
                alone
            }
            ApplyItem::Capture(capture) => {
                let (pin, meta) = *capture;
                let is_paused = self.capture(shared, locked, &pin, meta, failed);
                if is_paused {
                    *guard = None;
                }
                is_paused
            }
            ApplyItem::Stream(ticket) => {
                self.stream(shared, locked, *ticket, failed);
                false
            }
            // Skip a snapshot that the state machine has already reached, because recovering would roll the state back.
            ApplyItem::Recover(meta) if self.is_behind(shared, &meta) => false,
            ApplyItem::Recover(meta) if shared.witness => {
                // Only the log position needs recovering.
                let index = meta.pos.index;
                shared.published.applied.store(index.0, Ordering::Release);
                let command = Command::Recovered(Arc::clone(shared), index, Recovery::Done { used: index });
                shared.command(command);
                false
            }
            ApplyItem::Recover(meta) => {
                *guard = None;
                failed.is_none() && {
                    self.snapshots.recover(shared, *meta);
                    true
                }
            }
            ApplyItem::Close => {
                *guard = None;
                shared.close_machine();
                false
            }
        };
        Outcome { continues: rest.map(|rest| *item = rest).is_some(), starts_job, reads_answered }
    }

    /// Whether the state machine already has everything in the snapshot. A state machine that has lost its state needs
    /// any snapshot.
    fn is_behind(&self, shared: &GroupShared, meta: &SnapshotMeta) -> bool {
        !shared.machine.is_lost() && meta.pos.index.0 <= shared.published.applied.load(Ordering::Acquire)
    }

    /// Streams a view to a follower, if the state machine is ready and not already streaming. Otherwise the ticket is
    /// dropped, which reports the failure.
    #[inline(never)]
    fn stream(
        &self,
        shared: &Arc<GroupShared>,
        machine: &mut dyn DynMachine,
        ticket: SendTicket,
        failed: Option<RequestError>,
    ) {
        if failed.is_some() || self.queue().is_streaming(shared) {
            return;
        }
        let applied = Index(shared.published.applied.load(Ordering::Acquire));
        assert_eq!(applied, ticket.meta.pos.index, "a stream must start at the applied index");
        let stop = Arc::new(AtomicBool::new(false));
        let live = prepare(shared, machine, Content::Full, applied).and_then(|prepared| {
            let prepared = require_state(shared, machine, prepared)?;
            let header = SnapshotHeader {
                group: shared.group,
                epoch: shared.epoch(),
                meta: ticket.meta.clone(),
                kind: shared.machine.kind(),
                compression: shared.compression,
                ..SnapshotHeader::default()
            };
            prepared.into_live(header, self.snapshots.store(), Arc::clone(&stop)).map_err(|e| e.to_string())
        });
        match live {
            Ok(live) => {
                self.queue().streams(shared, &stop);
                self.snapshots.send_live(ticket, live, stop);
            }
            Err(reason) => {
                tracing::warn!(group = %shared.group, replica = %shared.replica, reason, "cannot prepare the state machine for streaming");
            }
        }
    }

    /// Gives a pin the current state. Returns whether the group must wait for the pin, because the state machine has no
    /// views.
    #[inline(never)]
    fn capture(
        &self,
        shared: &Arc<GroupShared>,
        machine: &mut dyn DynMachine,
        pin: &StatePin,
        meta: SnapshotMeta,
        failed: Option<RequestError>,
    ) -> bool {
        let prepared = failed.map_or(Ok(()), |error| Err(error.to_string())).and_then(|()| {
            let applied = shared.published.applied();
            assert_eq!(applied, meta.pos.index, "a pin must be captured at the applied index");
            let prepared = prepare(shared, machine, Content::Full, applied)?;
            require_state(shared, machine, prepared)
        });
        let floor_bytes = self.host.budgets.disk().pin_floor_bytes();
        let capture = prepared.map(|prepared| self.snapshots.capture(shared, meta, prepared));
        capture.inspect_err(|reason| pin.revoke(reason)).is_ok_and(|capture| pin.captured(capture, floor_bytes))
    }

    /// Starts a save. Returns whether the group must wait for it, because its state machine cannot apply while it is
    /// saved.
    #[inline(never)]
    fn save(
        &self,
        shared: &Arc<GroupShared>,
        machine: &mut dyn DynMachine,
        mut task: SaveTask,
        failed: Option<RequestError>,
    ) -> bool {
        if let Some(error) = failed {
            self.snapshots.not_saved(shared, task, NotSaved::Failed(error));
            return false;
        }
        let applied = Index(shared.published.applied.load(Ordering::Acquire));
        assert_eq!(applied, task.meta.pos.index, "a save must start at the applied index");
        if shared.witness {
            // Only the position is recorded, so that the log can be compacted.
            let saved = SavedSnapshot { meta: task.meta.clone(), bytes: 0 };
            let outcome = Box::new(task.ended(Ok(saved)));
            shared.command(Command::SnapshotSaved(Arc::clone(shared), outcome));
            return false;
        }
        if self.queue().is_saving(shared) {
            self.snapshots.not_saved(shared, task, NotSaved::Overlaps);
            return false;
        }
        let start = Index(shared.published.start.load(Ordering::Relaxed));
        if let Err(text) = guarded(|| machine.forget_refusals(start)) {
            self.snapshots.not_saved(shared, task, NotSaved::Failed(RequestError::Snapshot(text)));
            return false;
        }
        let durable = prepare_durable(machine, task.earliest..applied);
        let index = durable.as_ref().map_or(applied, |(index, _)| *index);
        if self.snapshots.is_removing(shared.group, index) && task.request.export_to().is_none() {
            let text = format!("an unused snapshot at index {index} is still being deleted; retry");
            self.snapshots.not_saved(shared, task, NotSaved::Failed(RequestError::Snapshot(text)));
            return false;
        }
        if task.request.is_aborted() {
            self.snapshots.not_saved(shared, task, NotSaved::Failed(RequestError::SnapshotAborted));
            return false;
        }
        let content = content_of(shared, &task);
        let mut prepared =
            durable.map_or_else(|| prepare(shared, machine, content, applied), |(_, prepared)| Ok(prepared));
        if task.needs_state {
            prepared = prepared.and_then(|prepared| require_state(shared, machine, prepared));
        }
        match prepared {
            Ok(prepared) => {
                task.meta.pos.index = index;
                let alone = prepared.holds_machine();
                if !alone {
                    self.queue().saves(shared);
                }
                self.snapshots.save(shared, task, prepared);
                alone
            }
            Err(text) => {
                self.snapshots.not_saved(shared, task, NotSaved::Failed(RequestError::Snapshot(text)));
                false
            }
        }
    }

    /// Applies one slice of the entries of `run` that follow `after`. Returns the item that continues it.
    #[inline(always)]
    fn apply(
        &self,
        shared: &Arc<GroupShared>,
        machine: &mut dyn DynMachine,
        (run, waiter, after): (&Run, Option<&Waiter>, Index),
        failed: Option<RequestError>,
    ) -> Option<ApplyItem> {
        if let Some(error) = failed {
            fail_waiter(waiter, run.count() as u32, &under_way(error));
            return None;
        }
        let applied = shared.published.applied.load(Ordering::Relaxed);
        if after.0 != applied {
            let text = format!("entry {} does not follow the applied index {applied}", after.next());
            self.apply_failed(shared, &text, waiter, run);
            return None;
        }
        // The batch size amortises a large fixed cost per call. The time slice stays below that estimated fixed cost,
        // because the estimate may really be the cost of one slow command.
        let size = &shared.machine.batch_size;
        let slice = TimeSlice::new(&*self.host.clock, SLICE_NANOS.max(size.fixed_nanos() / 4 * 3), size.entries_max());
        let resolved = (after.next().0 - run.first().0) as u32;
        let apply = || {
            let applied = machine.apply_slice(run, after, slice);
            if let Ok(last) = applied {
                if run.is_check() {
                    shared.note_check(machine, last);
                } else if run.is_control() {
                    shared.publish_tables(machine);
                } else {
                    shared.publish_descriptor(machine);
                }
                shared.publish_applied(last, run.is_check());
            }
            machine.deliver(waiter.map(|w| (&*w.results, w.first_slot + resolved)));
            applied
        };
        match std::panic::catch_unwind(AssertUnwindSafe(apply)) {
            Ok(Ok(last)) if last < run.last() => {
                return Some(ApplyItem::Resume(Box::new((run.clone(), waiter.cloned(), last))));
            }
            Ok(Ok(_)) => shared.check_snapshot_due(run),
            Ok(Err(error)) => return self.not_applied(shared, (run, waiter, after), error),
            Err(panic) => self.apply_failed(shared, &panic_text(&*panic), waiter, run),
        }
        None
    }

    /// Handles the state machine's error. Returns the item that tries again.
    #[cold]
    #[inline(never)]
    fn not_applied(
        &self,
        shared: &Arc<GroupShared>,
        (run, waiter, after): (&Run, Option<&Waiter>, Index),
        error: MachineError,
    ) -> Option<ApplyItem> {
        match error {
            MachineError::RecoveryDeferred(reason) if shared.machine.kind() == MachineKind::OnDisk => {
                return Some(ApplyItem::Defer(Box::new(((run.clone(), waiter.cloned(), after), reason))));
            }
            MachineError::StateObsolete(reason) if shared.machine.kind() == MachineKind::OnDisk => {
                tracing::info!(group = %shared.group, replica = %shared.replica, reason, "obsolete state; requesting a snapshot");
                fail_waiter(waiter, run.count() as u32, &RequestError::StateLost);
                shared.machine.set_lost(true);
                shared.command(Command::Recovered(Arc::clone(shared), after, Recovery::Lost));
            }
            error => self.apply_failed(shared, &error.to_string(), waiter, run),
        }
        None
    }

    #[cold]
    #[inline(never)]
    fn apply_failed(&self, shared: &Arc<GroupShared>, text: &str, waiter: Option<&Waiter>, run: &Run) {
        shared.log_machine_failure(text);
        self.host.counters.machine_failures.fetch_add(1, Ordering::Relaxed);
        let error = RequestError::MachineFailed { replica: shared.replica, reason: text.to_owned() };
        shared.close(error.clone());
        shared.emit(|| ReplicaEvent::MachineFailed { reason: text.to_owned() });
        fail_waiter(waiter, run.count() as u32, &error);
        shared.ready(reason::MACHINE_FAILED);
    }
}

/// Moves an item out of its slot, and leaves a placeholder that is never run.
fn take_item(item: &mut ApplyItem) -> ApplyItem {
    std::mem::replace(item, ApplyItem::Close)
}

/// Whether the item would invalidate views of the state machine, and so must wait until none is left.
fn needs_no_views(shared: &GroupShared, item: &ApplyItem, sound: bool) -> bool {
    match item {
        ApplyItem::Recover(_) => sound,
        ApplyItem::Close => shared.machine.kind() == MachineKind::OnDisk,
        _ => false,
    }
}

/// The error for any item but a recovery while the state is lost.
fn state_lost(shared: &GroupShared, item: &ApplyItem) -> Option<RequestError> {
    let recovers = || matches!(item, ApplyItem::Recover(_) | ApplyItem::Close);
    if shared.machine.is_lost() && !recovers() { Some(RequestError::StateLost) } else { None }
}

/// A committed entry that was not applied here may be applied elsewhere, and the error must allow for that.
fn under_way(error: RequestError) -> RequestError {
    if error.may_have_applied() { error } else { RequestError::OutcomeUnknown }
}

fn fail_waiter(waiter: Option<&Waiter>, count: u32, error: &RequestError) {
    if let Some(waiter) = waiter {
        waiter.results.fail(waiter.first_slot, count, error);
    }
}

/// Prepares a snapshot. A panic in user code fails only the save.
///
/// Storage can be ahead of `applied` after a start until the log is replayed, or for longer if the log lost those
/// entries. Labelling that state as `applied` would apply the entries in between twice or, after an import, confuse
/// them with another epoch's entries at the same indexes.
fn prepare(
    shared: &GroupShared,
    machine: &mut dyn DynMachine,
    content: Content,
    applied: Index,
) -> Result<Prepared, String> {
    guarded(|| {
        let ahead = machine.storage().map(|s| s.applied).filter(|&at| at > applied && content == Content::Full);
        match ahead {
            Some(at) => Err(MachineError::user(format!("storage is ahead at index {at}; retry once that is applied"))),
            None => Prepared::new(shared.machine.shared(), machine, content),
        }
    })
}

/// Prevents the empty snapshot of a stub `save` from being taken for the real state.
fn require_state(shared: &GroupShared, machine: &mut dyn DynMachine, prepared: Prepared) -> Result<Prepared, String> {
    guarded(|| match shared.lacking_proof(machine) {
        Some(proof) => prepared.requiring_state(machine, proof),
        None => Ok(prepared),
    })
}

/// Calls user code, and turns its error or panic into text.
fn guarded<T>(call: impl FnOnce() -> Result<T, MachineError>) -> Result<T, String> {
    match std::panic::catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result.map_err(|e| e.to_string()),
        Err(panic) => Err(panic_text(&*panic)),
    }
}

/// Prepares a snapshot that needs no sync, if the storage reports a durable index in the range `among`.
fn prepare_durable(machine: &dyn DynMachine, among: Range<Index>) -> Option<(Index, Prepared)> {
    // If this call panics, `prepare` hits the same panic and reports it.
    let durable = std::panic::catch_unwind(AssertUnwindSafe(|| machine.durable_command())).ok()?;
    let index = durable.filter(|index| among.contains(index))?;
    Some((index, Prepared::at_durable(machine, index)))
}

impl ApplyWorker {
    /// Runs the remaining tasks of the group whose stall caused this runner's replacement, since the group may stall
    /// again. Then hands the group to the new runner.
    fn finish_group(&self, shared: &Arc<GroupShared>) {
        if self.queue().end_side_lookup(self.runner) {
            return shared.resume_close();
        }
        while let Some(mut items) = self.queue().give_back(self.runner, shared) {
            let now = self.host.clock.now();
            self.host.stalls.progressed(ReplicaKey::of(shared), now);
            self.run(shared, &mut items, &mut Round::begin(now));
        }
        shared.resume_close();
        self.host.stalls.returned(&self.host, ReplicaKey::of(shared));
    }
}

impl Worker for ApplyWorker {
    fn run_round(&mut self, _now: Time) -> Work {
        let mut round = Round::begin(self.host.clock.now());
        let inbox = self.host.mailboxes.apply(self.index);
        let Some(any) = inbox.refill(self.runner) else {
            self.replaced = true;
            return Work::idle();
        };
        // Keeps the last task's replica alive until the queue has been told that the task is done.
        let mut before: Option<Arc<GroupShared>> = None;
        // Bounded, because the thread may also have sockets to poll and groups to step.
        while !round.is_over()
            && let Next::Task(ApplyTask { shared, ref mut items }) = inbox.next(self.runner)
        {
            self.run(&shared, items, &mut round);
            before = Some(shared);
        }
        match inbox.queue.next_preempted(self.runner) {
            Next::Nothing => return Work { did: any, again: round.is_over(), next: None },
            Next::Task(mut task) => {
                self.run(&task.shared, &mut task.items, &mut Round::begin(round.now));
                if inbox.rest(self.runner) {
                    return Work::again();
                }
                before = Some(task.shared);
            }
            Next::Replaced => {}
        }
        self.replaced = true;
        if let Some(shared) = before {
            self.finish_group(&shared);
        }
        Work::idle()
    }
}

impl std::fmt::Debug for ApplyWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApplyWorker").field("index", &self.index).finish_non_exhaustive()
    }
}
