//! A minimal executor: the requests, replies and woken tasks that one worker runs, in the order in which they were
//! queued.
//!
//! A task is owned by its wakers, and the task's future holds those wakers. Closing the executor must cancel the task
//! to break this cycle.
//!
//! Invariant: every job is run or cancelled. In both cases, the job's call resolves.

use super::peer::Caller;
use super::{CallError, Handler, Request};
use crate::config::ROUND_NANOS_MAX;
use bytes::Bytes;
use longboat_io::Clock;
use longboat_raft::Time;
use longboat_rsm::panic_text;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

/// Finished tasks are pruned only once the list has at least this length.
const PRUNE_TASKS_MIN: usize = 64;
/// The number of jobs that run between two readings of the clock.
const JOBS_PER_CHECK: usize = 4;

type BoxedFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TaskKind {
    Plain,
    /// [`Executor::has_finished`] ignores this task.
    Listener,
    /// The thread that wakes the task also polls it, unless the task is already being polled.
    Eager,
}

pub(super) enum Job {
    Request(Arc<Handler>, Request),
    Reply(Caller, Result<Bytes, CallError>),
    Task(Arc<Task>),
}

impl Job {
    pub(super) fn run(self) {
        match self {
            Self::Request(handler, request) => {
                if let Err(panic) = catch_unwind(AssertUnwindSafe(|| (handler.handle)(request))) {
                    tracing::error!(reason = panic_text(&*panic), "a call handler panicked");
                }
            }
            Self::Reply(caller, outcome) => caller.resolve(outcome),
            Self::Task(task) => task.run(),
        }
    }

    fn cancel(self) {
        match self {
            Self::Request(_, request) => request.refuse(CallError::Busy),
            Self::Reply(caller, outcome) => caller.resolve(outcome),
            // Nothing to do here, because `Executor::close` drops the task's future.
            Self::Task(_) => {}
        }
    }
}

pub(super) struct Executor {
    /// Whether jobs are queued or running. Changed only with `state` locked.
    is_busy: AtomicBool,
    /// Wakes the worker, so that it runs the queued jobs in its next round.
    wake: Box<dyn Fn() + Send + Sync>,
    /// `None` once the executor is closed.
    state: Mutex<Option<State>>,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// The tasks that may be unfinished, and the number of tasks that remained after the last pruning.
    tasks: Vec<Weak<Task>>,
    pruned: usize,
}

impl Executor {
    pub(super) fn new(wake: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        let state = Mutex::new(Some(State::default()));
        Arc::new(Self { is_busy: AtomicBool::new(false), wake: Box::new(wake), state })
    }

    /// Polls `future` on this thread, and queues it whenever it is woken.
    pub(super) fn spawn(self: &Arc<Self>, future: impl Future<Output = ()> + Send + 'static, kind: TaskKind) {
        let future = Mutex::new(Some(Box::pin(future) as BoxedFuture));
        let task = Arc::new(Task { future, kind, is_queued: AtomicBool::new(false), executor: Arc::clone(self) });
        task.run();
        let added = self.state.lock().as_mut().map(|state| state.add(&task));
        if added.is_none() {
            task.cancel();
        }
    }

    pub(super) fn queue(&self, jobs: impl IntoIterator<Item = Job>) {
        let mut locked = self.state.lock();
        let Some(state) = &mut *locked else {
            drop(locked);
            return jobs.into_iter().for_each(Job::cancel);
        };
        state.jobs.extend(jobs);
        if self.is_idle() {
            self.is_busy.store(true, Ordering::SeqCst);
            drop(locked);
            (self.wake)();
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        !self.is_busy.load(Ordering::SeqCst)
    }

    /// Whether no job is queued or running, and no task waits for anything.
    pub(super) fn has_finished(&self) -> bool {
        // Check the jobs before the tasks, because a job may spawn a task.
        let is_idle = self.is_idle();
        let tasks = self.state.lock().as_ref().map(|state| state.tasks.clone()).unwrap_or_default();
        let is_done = |task: Arc<Task>| {
            task.kind == TaskKind::Listener || task.future.try_lock().is_some_and(|future| future.is_none())
        };
        is_idle && tasks.iter().filter_map(Weak::upgrade).all(is_done)
    }

    /// Runs a few queued jobs, and continues while `has_time` returns true. The worker is not woken for jobs that are
    /// left over or are queued during this call, so the caller must check [`Self::is_idle`] afterwards.
    pub(super) fn run(&self, has_time: impl Fn() -> bool) {
        if self.is_idle() {
            return;
        }
        let taken = self.state.lock().as_mut().map(|state| std::mem::take(&mut state.jobs));
        let mut jobs = taken.unwrap_or_default();
        loop {
            jobs.drain(..JOBS_PER_CHECK.min(jobs.len())).for_each(Job::run);
            if jobs.is_empty() || !has_time() {
                break;
            }
        }
        if let Some(state) = &mut *self.state.lock() {
            if !jobs.is_empty() {
                jobs.append(&mut state.jobs);
                state.jobs = std::mem::take(&mut jobs);
            }
            self.is_busy.store(!state.jobs.is_empty(), Ordering::SeqCst);
        }
        jobs.into_iter().for_each(Job::cancel);
    }

    /// Cancels all jobs and tasks, including any that are added later.
    pub(super) fn close(&self) {
        let mut locked = self.state.lock();
        let Some(state) = locked.take() else { return };
        self.is_busy.store(false, Ordering::SeqCst);
        drop(locked);
        state.jobs.into_iter().for_each(Job::cancel);
        state.tasks.iter().filter_map(Weak::upgrade).for_each(|task| task.cancel());
    }
}

impl State {
    fn add(&mut self, task: &Arc<Task>) {
        if self.tasks.len() >= PRUNE_TASKS_MIN.max(2 * self.pruned) {
            self.tasks.retain(|task| task.strong_count() > 0);
            self.pruned = self.tasks.len();
        }
        self.tasks.push(Arc::downgrade(task));
    }
}

/// A step worker's executor. Dropping the runner closes the executor, because nothing else would run its jobs.
pub(crate) struct Runner(Arc<Executor>);

impl Runner {
    pub(super) fn new(executor: Arc<Executor>) -> Self {
        Self(executor)
    }

    /// Runs the queued jobs, and then the tasks that their replies have woken. Jobs call the application's codecs,
    /// which may be slow, so all jobs together are limited to one time slice. The remaining jobs run in another round.
    /// Returns the clock's time after the jobs have run.
    pub(crate) fn run(&self, now: Time, clock: &dyn Clock) -> Time {
        if self.0.is_idle() {
            return now;
        }
        let has_time = || clock.now().nanos_since(now) < ROUND_NANOS_MAX;
        self.0.run(has_time);
        self.0.run(has_time);
        if !self.0.is_idle() {
            (self.0.wake)();
        }
        clock.now().max(now)
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        self.0.close();
    }
}

pub(super) struct Task {
    future: Mutex<Option<BoxedFuture>>,
    kind: TaskKind,
    is_queued: AtomicBool,
    executor: Arc<Executor>,
}

impl Task {
    /// Drops the future.
    fn cancel(&self) {
        let future = self.future.lock().take();
        drop(future);
    }

    fn run(self: &Arc<Self>) {
        self.poll(&mut self.future.lock());
    }

    /// Polls the future. A panic ends only this task.
    fn poll(self: &Arc<Self>, slot: &mut Option<BoxedFuture>) {
        let waker = Waker::from(Arc::clone(self));
        self.is_queued.store(false, Ordering::SeqCst);
        let poll = || {
            let Some(mut future) = slot.take() else { return };
            if future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                *slot = Some(future);
            }
        };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(poll)) {
            tracing::error!(reason = panic_text(&*panic), "a task panicked and was dropped");
        }
    }
}

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.kind == TaskKind::Eager
            && let Some(mut slot) = self.future.try_lock()
        {
            self.poll(&mut slot);
        } else if !self.is_queued.swap(true, Ordering::SeqCst) {
            self.executor.queue([Job::Task(Arc::clone(self))]);
        }
    }
}
