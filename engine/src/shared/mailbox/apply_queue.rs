//! An apply worker's task queue, kept separate from the thread that runs it.
//!
//! A stalled state machine blocks its thread. So all of a worker's state is in the queue, and its *runner* holds none
//! of it during a call. A stalled runner is replaced by one on a spare thread, which takes the next task.
//!
//! Invariants:
//! - One runner owns the queue. It checks ownership and takes a task under one lock, so a replaced runner takes none.
//! - A group has one holder. Replacing a runner atomically marks its group as busy; the group's new tasks wait for the
//!   replaced runner, which takes them when its call returns.
//! - A group's order is preserved: items that a runner puts back to wait for a pool job precede those queued meanwhile.
//! - The lock is never held while a state machine is called or dropped.
//!
//! The normal path reads no clock and takes one lock per task, contended only by the watchdog twice a second.

use crate::shared::group::GroupShared;
use crate::shared::mailbox::{ApplyItem, ApplyTask, MachineJob};
use crate::util::sync::Mutex;
use longboat_raft::{GroupId, ReplicaId, plant};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A replica, by its name and by its place in memory: one that was stopped and started again is another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaKey {
    place: usize,
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
}

impl ReplicaKey {
    /// Good for as long as somebody holds the replica.
    pub(crate) fn of(shared: &Arc<GroupShared>) -> Self {
        Self { place: Arc::as_ptr(shared) as usize, group: shared.group, replica: shared.replica }
    }
}

/// Who has a group's state machine for itself.
enum Holder {
    /// A job of the pool: a recovery, or a save under the machine's lock.
    Job(Arc<GroupShared>),
    /// Nobody, but there are views of it, and what comes next waits until none is left.
    Views(Arc<GroupShared>),
    /// A runner that was replaced while it called the state machine. It holds the replica.
    Runner {
        /// The runner's number.
        of: u64,
        /// A job that it began has ended before it came to wait for that.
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
    /// The number of the runner that owns the lane.
    owner: u64,
    /// Tasks begun.
    begun: u64,
    /// The replica that the task begun last is for, until that is done.
    current: Option<ReplicaKey>,
    tasks: VecDeque<ApplyTask>,
    busy: Vec<Busy>,
    /// Replicas of which a view is being saved.
    saving: Vec<Arc<GroupShared>>,
    /// Replicas of which a view is being sent, and what ends that.
    streaming: Vec<(Arc<GroupShared>, Arc<AtomicBool>)>,
}

/// What a runner is to do next.
pub(crate) enum Next {
    /// This.
    Task(ApplyTask),
    /// Nothing: all is done.
    Nothing,
    /// Nothing ever: another runner owns the lane.
    Replaced,
}

/// The call that a lane's runner is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Call {
    /// The number of the task.
    pub(crate) begun: u64,
    /// The replica that it is for.
    pub(crate) who: ReplicaKey,
}

/// What an apply worker has to do.
#[derive(Default)]
pub(crate) struct ApplyQueue(Mutex<State>);

impl State {
    fn busy_at(&self, who: ReplicaKey) -> Option<usize> {
        self.busy.iter().position(|busy| busy.who == who)
    }

    fn has_views(&self, shared: &Arc<GroupShared>) -> bool {
        let streaming = self.streaming.iter().find(|s| Arc::ptr_eq(&s.0, shared));
        if let Some((_, stop)) = streaming {
            stop.store(true, Ordering::Relaxed);
        }
        streaming.is_some() || self.saving.iter().any(|saving| Arc::ptr_eq(saving, shared))
    }

    /// What waits for this group is the next to be done.
    fn resume(&mut self, at: usize) {
        let Busy { holder, waiting, who } = self.busy.swap_remove(at);
        match holder {
            Holder::Job(shared) | Holder::Views(shared) => {
                self.tasks.push_front(ApplyTask { shared, items: waiting.into() });
            }
            Holder::Runner { .. } => unreachable!("{who:?} is resumed by its own runner"),
        }
    }

    fn job_done(&mut self, shared: &Arc<GroupShared>, job: MachineJob) {
        match job {
            MachineJob::SavedView => self.saving.retain(|saving| !Arc::ptr_eq(saving, shared)),
            MachineJob::Streamed => self.streaming.retain(|streaming| !Arc::ptr_eq(&streaming.0, shared)),
            MachineJob::Alone => {}
        }
        let Some(at) = self.busy_at(ReplicaKey::of(shared)) else { return };
        match &mut self.busy[at].holder {
            // Its runner looks whether it still has to wait.
            Holder::Runner { job_ended, .. } => *job_ended |= job == MachineJob::Alone,
            Holder::Job(_) if job != MachineJob::Alone => {}
            Holder::Job(_) | Holder::Views(_) => self.resume(at),
        }
    }

    /// These wait until `holder` is done with the group's state machine.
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
    /// Takes what came for the lane. Returns whether anything did; `None` when `runner` was replaced.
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
                // The buffers go round between who leaves tasks and who takes them.
                let mut buffer = Vec::from(std::mem::take(&mut queue.tasks));
                std::mem::swap(&mut *tasks.lock(), &mut buffer);
                queue.tasks = VecDeque::from(buffer);
            } else {
                queue.tasks.extend(tasks.lock().drain(..));
            }
            for (shared, job) in &ended {
                queue.job_done(shared, *job);
            }
            !queue.tasks.is_empty() || !ended.is_empty()
        };
        // Outside of the lock: it may be the last handle on a replica.
        drop(ended);
        Some(any)
    }

    /// The task before this one is done; the next one is begun.
    pub(crate) fn next(&self, runner: u64) -> Next {
        let mut queue = self.0.lock();
        if queue.owner != runner && !plant::is("replaced-runner-goes-on") {
            return Next::Replaced;
        }
        while let Some(mut task) = queue.tasks.pop_front() {
            let who = ReplicaKey::of(&task.shared);
            if let Some(at) = queue.busy_at(who)
                && !plant::is("task-during-recover")
            {
                queue.busy[at].waiting.extend(task.items.drain(..));
                continue;
            }
            queue.begun += 1;
            queue.current = Some(who);
            return Next::Task(task);
        }
        queue.current = None;
        Next::Nothing
    }

    /// The task before is done, and the next one waits for another round. False when `runner` was replaced meanwhile: it goes on as if it
    /// had not asked.
    pub(crate) fn rest(&self, runner: u64) -> bool {
        let mut queue = self.0.lock();
        let is_its = queue.owner == runner;
        if is_its {
            queue.current = None;
        }
        is_its
    }

    /// The call that the owner is in.
    pub(crate) fn call(&self) -> Option<Call> {
        let queue = self.0.lock();
        queue.current.map(|who| Call { begun: queue.begun, who })
    }

    /// Replaces the runner that is in this call, if it still is. Returns the number of its successor. A group that its runner has left
    /// to a job is in no call any more.
    pub(crate) fn replace(&self, call: Call) -> Option<u64> {
        let mut queue = self.0.lock();
        // A group that waits for a job or for views is out of its runner's hands, which is about to take the next task: marked as
        // that runner's a second time, it would be given back once, and wait for ever.
        if queue.busy_at(call.who).is_some() && !plant::is("waiting-group-held-twice") {
            return None;
        }
        if queue.begun != call.begun || queue.current.take_if(|who| *who == call.who).is_none() {
            return None;
        }
        if !plant::is("hanging-group-not-busy") {
            let holder = Holder::Runner { of: queue.owner, job_ended: false };
            queue.busy.push(Busy { who: call.who, holder, waiting: VecDeque::new() });
        }
        queue.owner += 1;
        Some(queue.owner)
    }

    /// Takes over a lane whose runner was replaced in another one, and so is not at work on this one.
    pub(crate) fn take_over(&self) -> u64 {
        let mut queue = self.0.lock();
        assert_eq!(queue.current, None, "a runner works on one queue at a time");
        queue.owner += 1;
        queue.owner
    }

    /// A replaced runner has done what it had taken for its group: what has come for that meanwhile. With nothing more, or if
    /// a job goes on with it, the group is the lane's owner's again. That one may have begun with it since, and may have been replaced
    /// in turn: then it is in that runner's hands, and not this one's to give.
    pub(crate) fn give_back(&self, runner: u64, shared: &Arc<GroupShared>) -> Option<Vec<ApplyItem>> {
        let mut queue = self.0.lock();
        let at = queue.busy_at(ReplicaKey::of(shared))?;
        let is_own = |of: u64| of == runner || plant::is("group-of-another-runner-given-back");
        if !matches!(queue.busy[at].holder, Holder::Runner { of, .. } if is_own(of)) {
            return None;
        }
        if !queue.busy[at].waiting.is_empty() {
            return Some(std::mem::take(&mut queue.busy[at].waiting).into());
        }
        queue.busy.swap_remove(at);
        None
    }

    /// The group waits until the job that was just begun has given its state machine back. Returns the items if that has happened
    /// already.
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

    /// The group waits until no view of its state machine is left; one that is being sent is asked to end. Returns the items if
    /// there is none.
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

    /// A view of the state machine is about to be saved.
    pub(crate) fn saves(&self, shared: &Arc<GroupShared>) {
        self.0.lock().saving.push(Arc::clone(shared));
    }

    /// Whether a view of the state machine is being sent.
    pub(crate) fn is_streaming(&self, shared: &Arc<GroupShared>) -> bool {
        self.0.lock().streaming.iter().any(|streaming| Arc::ptr_eq(&streaming.0, shared))
    }

    /// A view of the state machine is about to be sent; `stop` ends that.
    pub(crate) fn streams(&self, shared: &Arc<GroupShared>, stop: &Arc<AtomicBool>) {
        self.0.lock().streaming.push((Arc::clone(shared), Arc::clone(stop)));
    }

    /// The replicas whose state machines are in somebody's hands: of a call, of a runner that was replaced, or of jobs.
    pub(crate) fn in_use(&self) -> Vec<(GroupId, ReplicaId)> {
        let queue = self.0.lock();
        let calls = queue.current.iter().copied();
        let held = queue.busy.iter().filter(|busy| !matches!(busy.holder, Holder::Views(_))).map(|busy| busy.who);
        let views = queue.saving.iter().chain(queue.streaming.iter().map(|s| &s.0)).map(ReplicaKey::of);
        calls.chain(held).chain(views).map(|who| (who.group, who.replica)).collect()
    }

    /// Nobody works on it any more, nor does a job: what is to be done is let go of, and so are the replicas that waited for a job.
    pub(crate) fn clear(&self) {
        let mut queue = self.0.lock();
        // Who was replaced stays so.
        let empty = State { owner: queue.owner, begun: queue.begun, ..State::default() };
        let gone = std::mem::replace(&mut *queue, empty);
        drop(queue);
        drop(gone);
    }
}
