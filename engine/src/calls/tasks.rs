//! A minimal executor, whose tasks the poller runs in the order in which they were woken.
//!
//! A task is owned by its wakers. Its future holds those in turn, so closing the host must cancel it.

use super::Calls;
use longboat_rsm::panic_text;
use parking_lot::Mutex;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

/// Finished tasks are not removed from a shorter list.
const PRUNE_TASKS_MIN: usize = 64;

type BoxedFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The tasks that may be unfinished.
#[derive(Default)]
pub(super) struct Tasks {
    tasks: Vec<Weak<Task>>,
    /// The length after the last pruning.
    pruned: usize,
}

impl Tasks {
    pub(super) fn add(&mut self, task: &Arc<Task>) {
        if self.tasks.len() >= PRUNE_TASKS_MIN.max(2 * self.pruned) {
            self.tasks.retain(|task| task.strong_count() > 0);
            self.pruned = self.tasks.len();
        }
        self.tasks.push(Arc::downgrade(task));
    }

    pub(super) fn cancel(&self) {
        self.tasks.iter().filter_map(Weak::upgrade).for_each(|task| task.cancel());
    }
}

pub(super) struct Task {
    future: Mutex<Option<BoxedFuture>>,
    is_queued: AtomicBool,
    calls: Arc<Calls>,
}

impl Task {
    pub(super) fn new(calls: Arc<Calls>, future: impl Future<Output = ()> + Send + 'static) -> Arc<Self> {
        Arc::new(Self { future: Mutex::new(Some(Box::pin(future))), is_queued: AtomicBool::new(false), calls })
    }

    /// Drops the future.
    pub(super) fn cancel(&self) {
        let future = self.future.lock().take();
        drop(future);
    }

    /// Polls the future. A panic ends only this task.
    pub(super) fn run(self: &Arc<Self>) {
        let waker = Waker::from(Arc::clone(self));
        let mut slot = self.future.lock();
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
        if !self.is_queued.swap(true, Ordering::SeqCst) {
            self.calls.schedule(self);
        }
    }
}
