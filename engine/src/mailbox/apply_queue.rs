//! An apply worker's task queue, kept separate from the thread that runs it.
//!
//! A stalled state machine blocks its thread. So all of a worker's state is in the queue, and its *runner* holds none
//! of that state during a call. A stalled runner is replaced by a runner on a spare thread, which takes the next task.
//!
//! Invariants:
//! - One runner owns the queue. It checks ownership and takes a task under one lock, so a replaced runner takes none.
//! - At most one *holder* has exclusive use of a group's state machine. Replacing a runner atomically marks its group
//!   as busy. The group's new tasks then wait for the replaced runner, which runs them when its call returns.
//! - A runner that is replaced during a concurrent lookup does not become its group's holder. It only finishes that
//!   lookup, which is then called a *side lookup*.
//! - A group's order is preserved: items that a runner puts back to wait for a pool job precede the items queued
//!   meanwhile.
//! - A group that has used up its time slice is *preempted*: all of its items are moved out of the task queue. One
//!   preempted group runs per round, so the other groups wait for only one time slice, however long the backlogs are.
//! - The lock is never held while a state machine is called or dropped.
//!
//! The normal path reads no clock and takes one lock per task, contended only by the watchdog.

use crate::group::GroupShared;
use crate::mailbox::{ApplyItem, ApplyItems, ApplyTask, MachineJob};
use crate::util::sync::Mutex;
use longboat_raft::{GroupId, ReplicaId, plant};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The most side lookups that one worker runs at a time. A long lookup beyond this limit keeps its group busy, which
/// also blocks the group's later lookups.
const SIDE_LOOKUPS_MAX: usize = 16;

/// Identifies one incarnation of a replica, by its IDs and address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ReplicaKey {
    place: usize,
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
}

impl ReplicaKey {
    /// Valid while a handle to the replica exists.
    pub(crate) fn of(shared: &Arc<GroupShared>) -> Self {
        Self { place: Arc::as_ptr(shared) as usize, group: shared.group, replica: shared.replica }
    }
}

/// The exclusive holder of a group's state machine.
enum Holder {
    /// A job of the pool: a recovery, or a save under the machine's lock.
    Job(Arc<GroupShared>),
    /// Views of the state machine are still being saved, exported or streamed, and the next item must wait for them.
    Views(Arc<GroupShared>),
    /// Nobody: the group has used its time slice and waits for its turn.
    Preempted(Arc<GroupShared>),
    /// A runner that was replaced while it called the state machine. That runner keeps exclusive use of the state
    /// machine.
    Runner {
        /// The runner's number.
        of: u64,
        /// Whether a pool job that this runner started has already ended, before the runner began to wait for the job.
        job_ended: bool,
    },
}

struct Busy {
    who: ReplicaKey,
    holder: Holder,
    waiting: VecDeque<ApplyItem>,
}

#[derive(Default)]
struct State {
    /// The number of the runner that owns the queue.
    owner: u64,
    /// The number of tasks that have begun.
    begun: u64,
    /// How often an owner has finished a task or found the queue empty. Replacing an owner does not count as progress.
    progress: u64,
    /// The value of `progress` when a runner was last replaced, and the number of replacements at that value.
    replaced: (u64, u64),
    /// The replica of the running task.
    current: Option<ReplicaKey>,
    /// Whether the running task has a lookup that locks the state machine.
    has_lookup: bool,
    /// `Some` while the queue's owner runs a concurrent lookup. The inner value is the remaining items of the owner's
    /// task, if any.
    behind_lookup: Option<Option<ApplyTask>>,
    /// The side lookups, each with its runner.
    side_lookups: Vec<(u64, Call)>,
    tasks: VecDeque<ApplyTask>,
    busy: Vec<Busy>,
    /// The preempted groups, in the order of their turns.
    preempted: VecDeque<ReplicaKey>,
    /// The replicas that have a view being saved.
    saving: Vec<Arc<GroupShared>>,
    /// The replica of each pinned view that is being exported.
    exporting: Vec<Arc<GroupShared>>,
    /// Replicas with a view being streamed, and the streams' stop flags.
    streaming: Vec<(Arc<GroupShared>, Arc<AtomicBool>)>,
}

/// A runner's next action.
pub(crate) enum Next {
    Task(ApplyTask),
    /// The queue is empty.
    Nothing,
    /// Another runner owns the queue.
    Replaced,
}

/// A runner's current call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    /// The number of the task.
    pub(crate) begun: u64,
    pub(crate) who: ReplicaKey,
    pub(crate) has_lookup: bool,
    /// Whether the call is a concurrent lookup that may continue as a side lookup, while a new runner takes over the
    /// queue.
    pub(crate) can_step_aside: bool,
}

/// A sample of a worker that has waiting tasks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backlog {
    /// Changes whenever the worker finishes a task.
    pub(crate) progress: u64,
    /// Whether a thread of the worker is in a call to a state machine.
    pub(crate) is_in_call: bool,
    /// The calls that have stalled since the worker last finished a task.
    pub(crate) stalled_calls: u64,
}

#[derive(Default)]
pub(crate) struct ApplyQueue(Mutex<State>);

impl State {
    fn busy_at(&self, who: ReplicaKey) -> Option<usize> {
        self.busy.iter().position(|busy| busy.who == who)
    }

    fn stalled_calls(&self) -> u64 {
        if self.replaced.0 == self.progress { self.replaced.1 } else { 0 }
    }

    fn has_views(&self, shared: &Arc<GroupShared>) -> bool {
        let streaming = self.streaming.iter().find(|s| Arc::ptr_eq(&s.0, shared));
        if let Some((_, stop)) = streaming {
            stop.store(true, Ordering::Relaxed);
        }
        streaming.is_some() || self.saving.iter().chain(&self.exporting).any(|saving| Arc::ptr_eq(saving, shared))
    }

    /// Moves the group's waiting items to the front of the queue.
    fn resume(&mut self, at: usize) {
        let Busy { holder, waiting, who } = self.busy.swap_remove(at);
        match holder {
            Holder::Job(shared) | Holder::Views(shared) | Holder::Preempted(shared) => {
                self.tasks.push_front(ApplyTask { shared, items: waiting.into_iter().collect() });
            }
            Holder::Runner { .. } => unreachable!("{who:?} is resumed by its own runner"),
        }
    }

    fn job_done(&mut self, shared: &Arc<GroupShared>, job: MachineJob) {
        match job {
            MachineJob::SavedView => self.saving.retain(|saving| !Arc::ptr_eq(saving, shared)),
            MachineJob::Streamed => self.streaming.retain(|streaming| !Arc::ptr_eq(&streaming.0, shared)),
            MachineJob::ExportedView => {
                let at = self.exporting.iter().position(|exporting| Arc::ptr_eq(exporting, shared));
                drop(at.map(|at| self.exporting.swap_remove(at)));
            }
            MachineJob::Alone => {}
        }
        let Some(at) = self.busy_at(ReplicaKey::of(shared)) else { return };
        match &mut self.busy[at].holder {
            // The replaced runner checks `job_ended` before it waits for the job.
            Holder::Runner { job_ended, .. } => *job_ended |= job == MachineJob::Alone,
            Holder::Preempted(_) => {}
            Holder::Job(_) if job != MachineJob::Alone => {}
            Holder::Job(_) | Holder::Views(_) => self.resume(at),
        }
    }

    /// Parks `items` until `holder` releases the state machine.
    fn wait(&mut self, who: ReplicaKey, items: VecDeque<ApplyItem>, holder: Holder) {
        match self.busy_at(who) {
            Some(at) => {
                let busy = &mut self.busy[at];
                let later = std::mem::replace(&mut busy.waiting, items);
                busy.waiting.extend(later);
                busy.holder = holder;
            }
            None => self.busy.push(Busy { who, holder, waiting: items }),
        }
    }
}

impl ApplyQueue {
    pub(crate) fn shrink(&self) {
        let mut state = self.0.lock();
        state.tasks.shrink_to_fit();
        state.busy.shrink_to_fit();
    }

    /// Takes new tasks and job completions. Returns whether there were any, or `None` if `runner` was replaced.
    pub(crate) fn refill(
        &self,
        runner: u64,
        tasks: &Mutex<Vec<ApplyTask>>,
        done: &Mutex<Vec<(Arc<GroupShared>, MachineJob)>>,
    ) -> Option<bool> {
        let ended;
        let any = {
            let mut queue = self.0.lock();
            if queue.owner != runner {
                return None;
            }
            ended = std::mem::take(&mut *done.lock());
            if queue.tasks.is_empty() {
                // Producer and consumer swap buffers to reuse them.
                let mut buffer = Vec::from(std::mem::take(&mut queue.tasks));
                std::mem::swap(&mut *tasks.lock(), &mut buffer);
                queue.tasks = VecDeque::from(buffer);
            } else {
                queue.tasks.extend(tasks.lock().drain(..));
            }
            for (shared, job) in &ended {
                queue.job_done(shared, *job);
            }
            !queue.tasks.is_empty() || !ended.is_empty() || !queue.preempted.is_empty()
        };
        // Dropped outside of the lock, because this may drop the last handle on a replica.
        drop(ended);
        Some(any)
    }

    /// Finishes the previous task and takes the next.
    #[inline(always)]
    pub(crate) fn next(&self, runner: u64) -> Next {
        let mut queue = self.0.lock();
        if queue.owner != runner && !plant::is("replaced-runner-goes-on") {
            return Next::Replaced;
        }
        queue.progress += u64::from(queue.current.is_some());
        while let Some(task) = queue.tasks.front() {
            let who = ReplicaKey::of(&task.shared);
            if let Some(at) = queue.busy_at(who)
                && !plant::is("task-during-recover")
            {
                let task = queue.tasks.pop_front().expect("the queue is not empty");
                queue.busy[at].waiting.extend(task.items);
                continue;
            }
            let has_lookup = task.has_exclusive_lookup();
            queue.begun += 1;
            (queue.current, queue.has_lookup) = (Some(who), has_lookup);
            ApplyTask::prefetch(&queue.tasks);
            return Next::Task(queue.tasks.pop_front().expect("the queue is not empty"));
        }
        queue.current = None;
        queue.progress += 1;
        Next::Nothing
    }

    /// Sets aside `items` and the group's queued tasks until it is this group's turn among the preempted groups.
    /// Returns the items instead if `runner` was replaced, since that runner's thread then serves only this group.
    pub(crate) fn preempt(
        &self,
        runner: u64,
        shared: &Arc<GroupShared>,
        mut items: VecDeque<ApplyItem>,
    ) -> Option<VecDeque<ApplyItem>> {
        let (mut queue, who) = (self.0.lock(), ReplicaKey::of(shared));
        if queue.owner != runner {
            return Some(items);
        }
        queue.tasks.retain_mut(|task| {
            let is_own = Arc::ptr_eq(&task.shared, shared);
            if is_own {
                items.extend(std::mem::take(&mut task.items));
            }
            !is_own
        });
        if !items.is_empty() {
            queue.wait(who, items, Holder::Preempted(Arc::clone(shared)));
            queue.preempted.push_back(who);
        }
        None
    }

    /// Finishes the previous task and takes the task of the next preempted group.
    pub(crate) fn next_preempted(&self, runner: u64) -> Next {
        let mut queue = self.0.lock();
        if queue.owner != runner {
            return Next::Replaced;
        }
        queue.progress += 1;
        queue.current = queue.preempted.pop_front();
        let Some(who) = queue.current else { return Next::Nothing };
        let at = queue.busy_at(who).expect("a preempted group is parked until its turn");
        queue.resume(at);
        queue.begun += 1;
        let task = queue.tasks.pop_front().expect("the group was just resumed");
        queue.has_lookup = task.has_exclusive_lookup();
        Next::Task(task)
    }

    /// Finishes the previous task without taking another. Returns false, and has no effect, if `runner` was replaced.
    pub(crate) fn rest(&self, runner: u64) -> bool {
        let mut queue = self.0.lock();
        let is_its = queue.owner == runner;
        if is_its {
            queue.current = None;
        }
        is_its
    }

    /// The worker's progress, if tasks wait in the queue or, with `has_new`, in its inbox.
    pub(crate) fn backlog(&self, has_new: bool) -> Option<Backlog> {
        let queue = self.0.lock();
        let is_replaced = |busy: &Busy| matches!(busy.holder, Holder::Runner { .. });
        let is_in_call = queue.current.is_some() || queue.busy.iter().any(is_replaced);
        let backlog = Backlog { progress: queue.progress, is_in_call, stalled_calls: queue.stalled_calls() };
        (has_new || !queue.tasks.is_empty()).then_some(backlog)
    }

    /// The state machine call that the queue's owning runner is executing, if any.
    pub(crate) fn call(&self) -> Option<Call> {
        let queue = self.0.lock();
        let is_concurrent = queue.behind_lookup.is_some();
        let can_step_aside = is_concurrent && queue.side_lookups.len() < SIDE_LOOKUPS_MAX;
        let has_lookup = queue.has_lookup || is_concurrent;
        queue.current.map(|who| Call { begun: queue.begun, who, has_lookup, can_step_aside })
    }

    /// Stores the `items` that follow a concurrent lookup in the queue, so that a successor can run them if the lookup
    /// takes long. Does nothing if `runner` was replaced.
    pub(crate) fn begin_lookup(&self, runner: u64, shared: &Arc<GroupShared>, items: &mut ApplyItems) {
        let mut queue = self.0.lock();
        if queue.owner == runner {
            let rest =
                (!items.is_empty()).then(|| ApplyTask { shared: Arc::clone(shared), items: std::mem::take(items) });
            queue.behind_lookup = Some(rest);
        }
    }

    /// Returns the items that `begin_lookup` took, unless `runner` was replaced.
    pub(crate) fn end_lookup(&self, runner: u64, items: &mut ApplyItems) {
        let mut queue = self.0.lock();
        if queue.owner == runner
            && let Some(Some(rest)) = queue.behind_lookup.take()
        {
            *items = rest.items;
        }
    }

    /// Forgets the side lookup of a replaced runner. Returns whether the runner had a side lookup.
    pub(crate) fn end_side_lookup(&self, runner: u64) -> bool {
        self.0.lock().side_lookups.extract_if(.., |(of, _)| *of == runner).count() > 0
    }

    pub(crate) fn has_side_lookup(&self, call: Call) -> bool {
        self.0.lock().side_lookups.iter().any(|(_, running)| *running == call)
    }

    /// Replaces the runner if it is still executing `call`, and returns the new runner's number. A call counts as ended
    /// once the runner has handed its state machine to a pool job.
    pub(crate) fn replace(&self, call: Call) -> Option<u64> {
        let mut queue = self.0.lock();
        // If the group waits for a job or for views, the runner has already let go of it. Marking the group as busy a
        // second time would block it forever, because it would be released only once.
        if queue.busy_at(call.who).is_some() && !plant::is("waiting-group-held-twice") {
            return None;
        }
        let has_returned = queue.begun != call.begun || (call.can_step_aside && queue.behind_lookup.is_none());
        if has_returned || queue.current.take_if(|who| *who == call.who).is_none() {
            return None;
        }
        let (runner, rest) = (queue.owner, queue.behind_lookup.take().flatten());
        if call.can_step_aside {
            queue.side_lookups.push((runner, call));
            rest.into_iter().for_each(|task| queue.tasks.push_front(task));
        } else {
            if !plant::is("hanging-group-not-busy") {
                let holder = Holder::Runner { of: runner, job_ended: false };
                let waiting = rest.into_iter().flat_map(|task| task.items).collect();
                queue.busy.push(Busy { who: call.who, holder, waiting });
            }
            queue.replaced = (queue.progress, queue.stalled_calls() + 1);
        }
        queue.owner += 1;
        Some(queue.owner)
    }

    /// Takes over an idle queue whose thread was replaced while that thread worked on another queue.
    pub(crate) fn take_over(&self) -> u64 {
        let mut queue = self.0.lock();
        assert_eq!(queue.current, None, "a runner works on one queue at a time");
        queue.owner += 1;
        queue.owner
    }

    /// Returns the items that were queued for a replaced runner's group during the runner's call. If there are none, or
    /// a pool job is using the state machine, the queue's owner runs the group's tasks from now on. If a later runner
    /// has since stalled in the same group, that runner is the holder, and this call changes nothing.
    pub(crate) fn give_back(&self, runner: u64, shared: &Arc<GroupShared>) -> Option<ApplyItems> {
        let mut queue = self.0.lock();
        let at = queue.busy_at(ReplicaKey::of(shared))?;
        let is_own = |of: u64| of == runner || plant::is("group-of-another-runner-given-back");
        if !matches!(queue.busy[at].holder, Holder::Runner { of, .. } if is_own(of)) {
            return None;
        }
        if !queue.busy[at].waiting.is_empty() {
            return Some(queue.busy[at].waiting.drain(..).collect());
        }
        queue.busy.swap_remove(at);
        None
    }

    /// Parks the group until the job just started releases the state machine. Returns the items if the job has released
    /// it already.
    pub(crate) fn wait_for_job(
        &self,
        shared: &Arc<GroupShared>,
        items: VecDeque<ApplyItem>,
    ) -> Option<VecDeque<ApplyItem>> {
        let (mut queue, who) = (self.0.lock(), ReplicaKey::of(shared));
        if let Some(at) = queue.busy_at(who)
            && let Holder::Runner { job_ended, .. } = &mut queue.busy[at].holder
            && std::mem::take(job_ended)
            && !plant::is("wait-for-an-ended-job")
        {
            return Some(items);
        }
        queue.wait(who, items, Holder::Job(Arc::clone(shared)));
        None
    }

    /// Parks the group until its views have ended, and aborts any stream. Returns the items if there is no view.
    pub(crate) fn wait_for_views(
        &self,
        shared: &Arc<GroupShared>,
        items: VecDeque<ApplyItem>,
    ) -> Option<VecDeque<ApplyItem>> {
        let mut queue = self.0.lock();
        if !queue.has_views(shared) {
            return Some(items);
        }
        queue.wait(ReplicaKey::of(shared), items, Holder::Views(Arc::clone(shared)));
        None
    }

    /// Whether a view of the state machine is being saved.
    pub(crate) fn is_saving(&self, shared: &Arc<GroupShared>) -> bool {
        self.0.lock().saving.iter().any(|saving| Arc::ptr_eq(saving, shared))
    }

    /// Registers a view that is about to be saved.
    pub(crate) fn saves(&self, shared: &Arc<GroupShared>) {
        self.0.lock().saving.push(Arc::clone(shared));
    }

    /// Registers a pinned view that is about to be exported.
    pub(crate) fn exports(&self, shared: &Arc<GroupShared>) {
        self.0.lock().exporting.push(Arc::clone(shared));
    }

    /// Whether a view of the state machine is being sent.
    pub(crate) fn is_streaming(&self, shared: &Arc<GroupShared>) -> bool {
        self.0.lock().streaming.iter().any(|streaming| Arc::ptr_eq(&streaming.0, shared))
    }

    /// Registers a view that is about to be streamed, with its stop flag.
    pub(crate) fn streams(&self, shared: &Arc<GroupShared>, stop: &Arc<AtomicBool>) {
        self.0.lock().streaming.push((Arc::clone(shared), Arc::clone(stop)));
    }

    /// The replicas whose state machines are held by a call, a replaced runner or a job.
    pub(crate) fn in_use(&self) -> Vec<(GroupId, ReplicaId)> {
        let queue = self.0.lock();
        let calls = queue.current.iter().copied().chain(queue.side_lookups.iter().map(|(_, call)| call.who));
        let held = queue
            .busy
            .iter()
            .filter(|busy| !matches!(busy.holder, Holder::Views(_) | Holder::Preempted(_)))
            .map(|busy| busy.who);
        let saved = queue.saving.iter().chain(&queue.exporting);
        let views = saved.chain(queue.streaming.iter().map(|s| &s.0)).map(ReplicaKey::of);
        calls.chain(held).chain(views).map(|who| (who.group, who.replica)).collect()
    }

    /// Drops all tasks and waiting replicas, after the runners and jobs have ended.
    pub(crate) fn clear(&self) {
        let mut queue = self.0.lock();
        // Keep the owner's number, so that runners that were replaced cannot own the queue again.
        let side_lookups = std::mem::take(&mut queue.side_lookups);
        let empty = State { owner: queue.owner, begun: queue.begun, side_lookups, ..State::default() };
        let gone = std::mem::replace(&mut *queue, empty);
        drop(queue);
        drop(gone);
    }
}
