//! An apply worker's mailbox.
//!
//! Invariants: each task is taken exactly once, in its group's order. The worker is woken after the push.

use crate::group::GroupShared;
use crate::mailbox::apply_queue::{ApplyQueue, Backlog, Call, Next};
use crate::mailbox::{ApplyTask, MachineJob};
use crate::util::notify::Notifier;
use crate::util::sync::Mutex;
use longboat_raft::{GroupId, ReplicaId};
use std::sync::Arc;

/// The inbox of one apply worker.
pub struct ApplyInbox {
    tasks: Mutex<Vec<ApplyTask>>,
    done: Mutex<Vec<(Arc<GroupShared>, MachineJob)>>,
    pub(crate) queue: ApplyQueue,
    /// Wakes the worker.
    pub notifier: Arc<Notifier>,
}

impl std::fmt::Debug for ApplyInbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApplyInbox").field("call", &self.queue.call()).finish_non_exhaustive()
    }
}

impl ApplyInbox {
    /// An empty inbox.
    pub fn new(notifier: Arc<Notifier>) -> Self {
        Self { tasks: Mutex::new(Vec::new()), done: Mutex::new(Vec::new()), queue: ApplyQueue::default(), notifier }
    }

    /// Moves all of `tasks` into the inbox.
    pub fn push(&self, tasks: &mut Vec<ApplyTask>) {
        self.notifier.after(|| {
            let mut inbox = self.tasks.lock();
            if inbox.is_empty() {
                std::mem::swap(&mut *inbox, tasks);
            } else {
                inbox.append(tasks);
            }
        });
    }

    /// Reports the end of a pool job on the group's state machine.
    pub fn job_done(&self, shared: Arc<GroupShared>, job: MachineJob) {
        self.notifier.after(|| self.done.lock().push((shared, job)));
    }

    /// Moves new tasks to the queue. Returns whether there were any, or `None` if `runner` was replaced.
    pub(crate) fn refill(&self, runner: u64) -> Option<bool> {
        self.queue.refill(runner, &self.tasks, &self.done)
    }

    /// See [`ApplyQueue::rest`].
    pub(crate) fn rest(&self, runner: u64) -> bool {
        self.queue.rest(runner)
    }

    #[inline(always)]
    pub(crate) fn next(&self, runner: u64) -> Next {
        self.queue.next(runner)
    }

    pub(crate) fn shrink(&self) {
        self.tasks.lock().shrink_to_fit();
        self.done.lock().shrink_to_fit();
        self.queue.shrink();
    }

    /// Drops all tasks after the worker has exited.
    pub fn clear(&self) {
        let (tasks, done) = (std::mem::take(&mut *self.tasks.lock()), std::mem::take(&mut *self.done.lock()));
        drop((tasks, done));
        self.queue.clear();
    }

    /// The state machine call that the apply worker is executing, if any.
    pub(crate) fn current(&self) -> Option<Call> {
        self.queue.call()
    }

    /// The worker's progress, if tasks wait for it.
    pub(crate) fn backlog(&self) -> Option<Backlog> {
        let has_new = !self.tasks.lock().is_empty();
        self.queue.backlog(has_new)
    }

    /// The replicas whose state machines are in use.
    pub fn in_use(&self) -> Vec<(GroupId, ReplicaId)> {
        let mut in_use = self.queue.in_use();
        // Omit the replicas whose jobs have ended since the worker's last round, which the queue still lists.
        let done = self.done.lock();
        in_use.retain(|&(group, replica)| !done.iter().any(|(s, _)| (s.group, s.replica) == (group, replica)));
        in_use
    }
}
