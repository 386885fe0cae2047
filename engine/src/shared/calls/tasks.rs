//! A minimal executor, whose tasks the poller runs in the order in which they were woken.
//!
//! A task is owned by its wakers, so an idle one costs nothing here, and it is dropped with the last of them.

use super::Calls;
use longboat_rsm::panic_text;
use parking_lot::Mutex;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

pub(super) struct Task {
    future: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
    is_queued: AtomicBool,
    calls: Arc<Calls>,
}

impl Task {
    pub(super) fn new(calls: Arc<Calls>, future: impl Future<Output = ()> + Send + 'static) -> Arc<Self> {
        Arc::new(Self { future: Mutex::new(Some(Box::pin(future))), is_queued: AtomicBool::new(false), calls })
    }

    /// Polls the future. A panic ends only this task.
    pub(super) fn run(self: Arc<Self>) {
        let waker = Waker::from(Arc::clone(&self));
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
