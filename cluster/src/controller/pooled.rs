//! Polls a future on a job pool, so that surveying and planning many groups never delays the poller.

use longboat_io::{Job, JobState, Spawner};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

struct Shared {
    /// `None` once the future has ended.
    future: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
    is_queued: AtomicBool,
    has_ended: AtomicBool,
}

/// Runs `future` to its end. The calling task owns it, and hands each of its wake-ups to the pool.
pub(super) async fn run(pool: Arc<dyn Spawner>, future: impl Future<Output = ()> + Send + 'static) {
    let (is_queued, has_ended) = Default::default();
    let shared = Arc::new(Shared { future: Mutex::new(Some(Box::pin(future))), is_queued, has_ended });
    std::future::poll_fn(move |cx| {
        if shared.has_ended.load(Ordering::SeqCst) {
            return Poll::Ready(());
        }
        if !shared.is_queued.swap(true, Ordering::SeqCst) {
            pool.spawn(Box::new(PollOnce(Arc::downgrade(&shared), cx.waker().clone())));
        }
        Poll::Pending
    })
    .await;
}

struct PollOnce(Weak<Shared>, Waker);

impl Job for PollOnce {
    fn step(&mut self, _budget: usize) -> JobState {
        let Some(shared) = self.0.upgrade() else { return JobState::Done };
        let Some(mut future) = shared.future.try_lock() else { return JobState::Blocked };
        shared.is_queued.store(false, Ordering::SeqCst);
        if future.take_if(|future| future.as_mut().poll(&mut Context::from_waker(&self.1)).is_ready()).is_some() {
            shared.has_ended.store(true, Ordering::SeqCst);
            self.1.wake_by_ref();
        }
        JobState::Done
    }
}
