//! `Request`: a future that blocking code can wait for.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

/// A call of a [`Db`](crate::Db). `.await` it on any executor, or block with [`Request::wait`].
///
/// The call starts when it is first polled. A dropped call stops, but a commit that has already begun continues in the
/// background.
#[must_use = "the call does nothing until you use `.await` or `.wait()`"]
pub struct Request<F>(Pin<Box<F>>);

impl<F: Future> Request<F> {
    pub(super) fn new(future: F) -> Self {
        Self(Box::pin(future))
    }

    /// Runs the call on this thread until it ends. Never call this inside a state machine or an async task.
    pub fn wait(self) -> F::Output {
        pollster::block_on(self.0)
    }
}

impl<F: Future> Future for Request<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.0.as_mut().poll(cx)
    }
}

impl<F> fmt::Debug for Request<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Request").finish_non_exhaustive()
    }
}
