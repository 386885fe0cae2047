//! Futures that are polled when they are woken, unlike the tasks, which ignore wakers. A real caller has its own
//! thread, and acts on a result while the worker that delivered it is still in the middle of its round.

use super::Context;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{self, Poll, Wake, Waker};

enum State<T> {
    Running(Pin<Box<dyn Future<Output = T> + Send>>),
    Done(Option<T>),
}

struct Eager<T> {
    /// A weak reference, because a crashed host's requests keep their wakers forever and would leak the future.
    state: Weak<Mutex<State<T>>>,
    has_acted: Arc<AtomicBool>,
}

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Polls `future` only if it has been woken, however often the calling task is polled.
pub(super) async fn when_woken<T>(future: impl Future<Output = T>) -> T {
    let (mut future, flag) = (pin!(future), Arc::new(Flag(AtomicBool::new(true))));
    let waker = Waker::from(Arc::clone(&flag));
    poll_fn(|_| {
        if !flag.0.load(Ordering::Relaxed) {
            return Poll::Pending;
        }
        flag.0.store(false, Ordering::Relaxed);
        future.as_mut().poll(&mut task::Context::from_waker(&waker))
    })
    .await
}

impl Context {
    /// Polls `future` whenever it is woken, and not only when the calling task is polled.
    pub(super) async fn eagerly<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        let state = Arc::new(Mutex::new(State::Running(Box::pin(future))));
        let eager = Arc::new(Eager { state: Arc::downgrade(&state), has_acted: Arc::clone(&self.has_acted) });
        poll_fn(|_| {
            eager.wake_by_ref();
            match &mut *state.lock() {
                State::Running(_) => Poll::Pending,
                State::Done(output) => Poll::Ready(output.take().expect("it is not polled after its end")),
            }
        })
        .await
    }
}

impl<T: Send + 'static> Wake for Eager<T> {
    fn wake(self: Arc<Self>) {
        let Some(state) = self.state.upgrade() else { return };
        // A future that wakes itself continues at the task's next poll.
        let Some(mut state) = state.try_lock() else { return };
        let State::Running(future) = &mut *state else { return };
        self.has_acted.store(true, Ordering::Relaxed);
        if let Poll::Ready(output) = future.as_mut().poll(&mut task::Context::from_waker(&Waker::from(self))) {
            *state = State::Done(Some(output));
        }
    }
}
