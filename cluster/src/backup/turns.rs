//! Limits how many exports of one backup take much space or memory at a time. All of them run in one task.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::{Poll, Waker};

pub(super) struct Turns {
    free: Cell<usize>,
    waiting: Cell<Option<Waker>>,
}

/// An export's turn, which ends when this value is dropped.
pub(super) struct Turn<'a>(&'a Turns);

impl Turns {
    pub(super) fn new(count: usize) -> Self {
        Self { free: Cell::new(count), waiting: Cell::new(None) }
    }

    pub(super) async fn take(&self) -> Turn<'_> {
        poll_fn(|cx| {
            let Some(free) = self.free.get().checked_sub(1) else {
                self.waiting.set(Some(cx.waker().clone()));
                return Poll::Pending;
            };
            self.free.set(free);
            Poll::Ready(Turn(self))
        })
        .await
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.free.update(|free| free + 1);
        if let Some(waker) = self.0.waiting.take() {
            waker.wake();
        }
    }
}
