//! Apply workers, which call user state machines in order, one call at a time.
//!
//! Invariants:
//! - A group's tasks run in order. They wait while its state machine recovers or is saved under its lock.
//! - A stalled call blocks its thread and its group. The worker's other groups continue on a spare thread (see
//!   `shared::mailbox::apply_queue` and `shared::host::stalls`).
//! - At most one save and one stream of a view run alongside the applies. A recovery waits for both, and aborts the
//!   stream, whose state is obsolete.
//! - An on-disk state machine's storage is closed after its last task.
//! - A state machine error or panic, or a failed assertion about a replica's tasks, stops only that replica.
//! - A full snapshot, saved or streamed, holds the state at exactly its index.
//! - `published.applied` advances only after the state machine has returned.

use crate::events::ReplicaEvent;
use crate::shared::group::snapshot::{NotSaved, SaveTask};
use crate::shared::group::{GroupShared, reason};
use crate::shared::host::HostShared;
use crate::shared::host::send_permits::SendTicket;
use crate::shared::host::stalls::Stalled;
use crate::shared::mailbox::apply_queue::{ApplyQueue, Next, ReplicaKey};
use crate::shared::mailbox::{ApplyItem, Command, Recovery, Waiter};
use crate::snapshot::SnapshotIo;
use crate::snapshot::save::content_of;
use crate::util::worker::{Work, Worker};
use longboat_raft::{Index, Run, SnapshotMeta, Time};
use longboat_rsm::snapshot::{Content, LiveSnapshot, Prepared, SavedSnapshot, SharedMachine, SnapshotHeader};
use longboat_rsm::{DynMachine, MachineError, MachineKind, RequestError, panic_text};
use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Nanoseconds after which a round ends though there is more to apply.
const ROUND_NANOS: u64 = 2_000_000;

/// One apply worker: the runner of a lane, or a former one.
pub struct ApplyWorker {
    index: usize,
    host: Arc<HostShared>,
    snapshots: Arc<SnapshotIo>,
    /// Its number among the lane's runners.
    runner: u64,
    replaced: bool,
}

impl ApplyWorker {
    /// The apply worker with this index.
    pub fn new(index: usize, host: Arc<HostShared>, snapshots: Arc<SnapshotIo>) -> Self {
        Self { index, host, snapshots, runner: 0, replaced: false }
    }

    /// Whether another has taken its place: this one has nothing more to do, ever.
    pub fn is_replaced(&self) -> bool {
        self.replaced
    }

    /// Takes the place of the worker with this index while that is in this call. `None` when the call has returned.
    pub fn replacing(&self, index: usize, stalled: &Stalled) -> Option<Self> {
        let runner = self.host.apply[index].queue.replace(stalled.call)?;
        Some(Self { index, runner, ..self.another() })
    }

    /// Takes the place of the worker with this index, which is run by the thread of one that was just replaced.
    pub fn beside(&self, index: usize) -> Self {
        Self { index, runner: self.host.apply[index].queue.take_over(), ..self.another() }
    }

    /// As this one.
    pub(crate) fn another(&self) -> Self {
        Self { host: Arc::clone(&self.host), snapshots: Arc::clone(&self.snapshots), ..*self }
    }

    fn queue(&self) -> &ApplyQueue {
        &self.host.apply[self.index].queue
    }

    /// Does what there is to do for one group; a panic there concerns that group alone.
    fn run(&self, shared: &Arc<GroupShared>, items: Vec<ApplyItem>) {
        if let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(|| self.run_items(shared, items))) {
            shared.machine_failed(format!("invariant violation in an apply task: {}", panic_text(&*panic)));
        }
    }

    fn run_items(&self, shared: &Arc<GroupShared>, items: Vec<ApplyItem>) {
        let mut items = VecDeque::from(items);
        let machine = &shared.machine;
        let mut guard = Some(machine.lock());
        while let Some(mut item) = items.pop_front() {
            let failed = shared.refusal().or_else(|| state_lost(shared, &item));
            if needs_no_views(shared, &item, failed.is_none()) {
                items.push_front(item);
                let Some(back) = self.queue().wait_for_views(shared, items) else { return };
                items = back;
                item = items.pop_front().expect("the item was put back");
            }
            let starts_job = match item {
                ApplyItem::Run(run, waiter) => {
                    match failed {
                        None => self.apply(
                            shared,
                            &mut ***guard.as_mut().expect("the state machine is locked between jobs"),
                            &run,
                            waiter,
                        ),
                        Some(error) => fail_waiter(waiter, run.count() as u32, &under_way(error)),
                    }
                    false
                }
                ApplyItem::Reads(reads) => {
                    match failed {
                        None => shared
                            .lookup(Some(&***guard.as_ref().expect("the state machine is locked between jobs")), reads),
                        Some(error) => reads.fail(&error),
                    }
                    shared.published.reads_done.fetch_add(1, Ordering::Release);
                    false
                }
                ApplyItem::Save(task) => {
                    let alone = self.save(
                        shared,
                        &mut ***guard.as_mut().expect("the state machine is locked between jobs"),
                        *task,
                        failed,
                    );
                    if alone {
                        guard = None;
                    }
                    alone
                }
                ApplyItem::Stream(ticket) => {
                    self.stream(
                        shared,
                        &mut ***guard.as_mut().expect("the state machine is locked between jobs"),
                        *ticket,
                        failed,
                    );
                    false
                }
                // Out of date: what the state machine has is not taken from it.
                ApplyItem::Recover(meta) if self.is_behind(shared, &meta) => false,
                ApplyItem::Recover(meta) if shared.witness => {
                    // The place is all that there is to recover.
                    let index = meta.pos.index;
                    shared.published.applied.store(index.0, Ordering::Release);
                    let command = Command::Recovered(Arc::clone(shared), index, Recovery::Done { used: index });
                    self.host.workers[shared.worker()].command(command);
                    false
                }
                ApplyItem::Recover(meta) => {
                    guard = None;
                    failed.is_none() && {
                        self.snapshots.recover(shared, *meta);
                        true
                    }
                }
                ApplyItem::Close => {
                    guard = None;
                    self.close(shared);
                    false
                }
            };
            if starts_job {
                let Some(back) = self.queue().wait_for_job(shared, items) else { return };
                items = back;
            }
            if guard.is_none() {
                guard = Some(machine.lock());
            }
        }
    }

    fn is_behind(&self, shared: &GroupShared, meta: &SnapshotMeta) -> bool {
        meta.pos.index.0 <= shared.published.applied.load(Ordering::Acquire)
    }

    /// Nothing more is done with the state machine. One with storage is let go of, so that the storage can be opened again.
    fn close(&self, shared: &Arc<GroupShared>) {
        if shared.machine.kind() != MachineKind::OnDisk {
            return;
        }
        shared.release_machine(shared.machine.lock());
        self.host.workers[shared.worker()].command(Command::StorageClosed(Arc::clone(shared)));
    }

    /// A follower is sent a view of the state machine, if that is ready and nobody is being sent one. The ticket tells how it
    /// ends, by being dropped if it does not begin.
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
        let live = prepare(shared.machine.shared(), machine, Content::Full, applied).and_then(|prepared| {
            let mut header = SnapshotHeader {
                group: shared.group,
                epoch: shared.epoch(),
                meta: ticket.meta.clone(),
                kind: shared.machine.kind(),
                compression: shared.compression,
                ..SnapshotHeader::default()
            };
            prepared.fill_in(&mut header);
            let view = prepared.into_view().ok_or("the state machine does not support views")?;
            LiveSnapshot::new(view, header, Arc::clone(&stop)).map_err(|e| e.to_string())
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

    /// Step 3 of the life of a snapshot. Returns whether the group waits until the save is over, because its machine can be
    /// saved only while nothing is applied.
    fn save(
        &self,
        shared: &Arc<GroupShared>,
        machine: &mut dyn DynMachine,
        task: SaveTask,
        failed: Option<RequestError>,
    ) -> bool {
        if let Some(error) = failed {
            self.snapshots.not_saved(shared, task, NotSaved::Failed(error));
            return false;
        }
        let applied = Index(shared.published.applied.load(Ordering::Acquire));
        assert_eq!(applied, task.meta.pos.index, "a save must start at the applied index");
        if shared.witness {
            // The place alone is recorded, so that the log before it can go.
            let saved = SavedSnapshot { meta: task.meta.clone(), bytes: 0 };
            let outcome = Box::new(task.ended(Ok(saved)));
            self.host.workers[shared.worker()].command(Command::SnapshotSaved(Arc::clone(shared), outcome));
            return false;
        }
        if self.queue().is_saving(shared) {
            self.snapshots.not_saved(shared, task, NotSaved::Overlaps);
            return false;
        }
        if self.snapshots.is_removing(shared.group, applied) && task.request.export_to().is_none() {
            let text = format!("an unused snapshot at index {applied} is still being deleted; retry");
            self.snapshots.not_saved(shared, task, NotSaved::Failed(RequestError::Snapshot(text)));
            return false;
        }
        if task.request.is_aborted() {
            self.snapshots.not_saved(shared, task, NotSaved::Failed(RequestError::SnapshotAborted));
            return false;
        }
        match prepare(shared.machine.shared(), machine, content_of(shared, &task), applied) {
            Ok(prepared) => {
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

    fn apply(&self, shared: &Arc<GroupShared>, machine: &mut dyn DynMachine, run: &Run, waiter: Option<Waiter>) {
        let applied = shared.published.applied.load(Ordering::Relaxed);
        if run.first().0 != applied + 1 {
            let text = format!("entry {} does not follow the applied index {applied}", run.first());
            return self.apply_failed(shared, &text, waiter, run);
        }
        let results = waiter.as_ref().map(|w| (&*w.results, w.first_slot));
        let apply = || {
            machine.apply_run(run, results)?;
            if run.is_check() {
                shared.note_check(machine, run.last());
            }
            Ok::<_, MachineError>(())
        };
        match std::panic::catch_unwind(AssertUnwindSafe(apply)) {
            Ok(Ok(())) => {
                shared.published.applied.store(run.last().0, Ordering::SeqCst);
                if run.is_check() {
                    shared.ready(reason::CHECKED);
                }
                if run.last().0 >= shared.reads_on_at.load(Ordering::SeqCst) {
                    shared.reads_on_at.store(u64::MAX, Ordering::Relaxed);
                    shared.ready(reason::APPLIED);
                }
                if run.last().0 >= shared.snapshot_due.load(Ordering::Relaxed) {
                    let next = run.last().0.saturating_add(shared.snapshot_entries);
                    shared.snapshot_due.store(next, Ordering::Relaxed);
                    shared.ready(reason::SNAPSHOT_DUE);
                }
            }
            Ok(Err(error)) => self.apply_failed(shared, &error.to_string(), waiter, run),
            Err(panic) => self.apply_failed(shared, &panic_text(&*panic), waiter, run),
        }
    }

    fn apply_failed(&self, shared: &Arc<GroupShared>, text: &str, waiter: Option<Waiter>, run: &Run) {
        tracing::error!(group = %shared.group, replica = %shared.replica, reason = text, "state machine failed; stopping its replica");
        self.host.counters.machine_failures.fetch_add(1, Ordering::Relaxed);
        let error = RequestError::MachineFailed { replica: shared.replica, reason: text.to_owned() };
        shared.close(error.clone());
        shared.emit(|| ReplicaEvent::MachineFailed { reason: text.to_owned() });
        fail_waiter(waiter, run.count() as u32, &error);
        shared.ready(reason::MACHINE_FAILED);
    }
}

/// Whether this is done only when no view of the state machine is left: it would be shown what it is not.
fn needs_no_views(shared: &GroupShared, item: &ApplyItem, sound: bool) -> bool {
    match item {
        ApplyItem::Recover(_) => sound,
        ApplyItem::Close => shared.machine.kind() == MachineKind::OnDisk,
        _ => false,
    }
}

/// Why nothing but a recovery may be done with the state machine, if it stands nowhere.
fn state_lost(shared: &GroupShared, item: &ApplyItem) -> Option<RequestError> {
    let recovers = matches!(item, ApplyItem::Recover(_) | ApplyItem::Close);
    (shared.machine.is_lost() && !recovers).then_some(RequestError::StateLost)
}

/// What was committed but not applied here may be applied elsewhere: nothing else may be said of it.
fn under_way(error: RequestError) -> RequestError {
    if error.may_have_applied() { error } else { RequestError::OutcomeUnknown }
}

fn fail_waiter(waiter: Option<Waiter>, count: u32, error: &RequestError) {
    if let Some(waiter) = waiter {
        waiter.results.fail(waiter.first_slot, count, error);
    }
}

/// The user's code may panic here: that fails the save and stops nothing.
///
/// Storage may be ahead of `applied`: right after a start, until what it has was handed out again, and for longer when the
/// log lost what it has. Its state is then one of a later index: taken for one of `applied`, it would be given the entries
/// between a second time, or, after an import, be taken to have entries that another history has in their place.
fn prepare(
    shared: &SharedMachine,
    machine: &mut dyn DynMachine,
    content: Content,
    applied: Index,
) -> Result<Prepared, String> {
    let prepare = || {
        let ahead = machine.storage().map(|s| s.applied).filter(|&at| at > applied && content == Content::Full);
        match ahead {
            Some(at) => Err(MachineError::user(format!("storage is ahead at index {at}; retry once that is applied"))),
            None => Prepared::new(shared, machine, content),
        }
    };
    match std::panic::catch_unwind(AssertUnwindSafe(prepare)) {
        Ok(prepared) => prepared.map_err(|e| e.to_string()),
        Err(panic) => Err(panic_text(&*panic)),
    }
}

impl ApplyWorker {
    /// This worker was replaced while it did something for a group. It goes on with that group, whose state machine may well
    /// hang again, until there is nothing more; then the group is its successor's.
    fn finish_group(&self, shared: &Arc<GroupShared>) {
        while let Some(items) = self.queue().give_back(self.runner, shared) {
            self.run(shared, items);
        }
        self.host.stalls.returned(&self.host, ReplicaKey::of(shared));
    }
}

impl Worker for ApplyWorker {
    fn run_round(&mut self, _now: Time) -> Work {
        let until = self.host.clock.now().plus_nanos(ROUND_NANOS);
        let inbox = &self.host.apply[self.index];
        let Some(any) = inbox.refill(self.runner) else {
            self.replaced = true;
            return Work::idle();
        };
        // Held until the lane was told that it is done.
        let mut before: Option<Arc<GroupShared>> = None;
        loop {
            match inbox.next(self.runner) {
                Next::Task(task) => {
                    self.run(&task.shared, task.items);
                    before = Some(task.shared);
                    // The thread may have sockets to look at, too.
                    if self.host.clock.now() >= until && inbox.rest(self.runner) {
                        return Work { did: true, again: true, next: None };
                    }
                }
                Next::Nothing => return Work { did: any, again: false, next: None },
                Next::Replaced => {
                    self.replaced = true;
                    if let Some(shared) = before {
                        self.finish_group(&shared);
                    }
                    return Work::idle();
                }
            }
        }
    }
}

impl std::fmt::Debug for ApplyWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApplyWorker").field("index", &self.index).finish_non_exhaustive()
    }
}
