//! The future result of a call on a cursor.

use super::StreamError;
use longboat_rsm::Pending;
use std::pin::Pin;
use std::task::{Context, Poll};

/// The future result of a call on a [`Cursor`](crate::Cursor). `.await` it on any executor, or block with
/// [`CursorCall::wait`].
///
/// Like a [`Pending`], it runs without being polled, and dropping it cancels nothing.
#[must_use = "the call may fail; use `.await` or `.wait()` to get its result"]
#[derive(Debug)]
pub struct CursorCall<T>(pub(super) Pending<Result<T, StreamError>>);

impl<T: Send + 'static> CursorCall<T> {
    /// Blocks the current thread until the call resolves.
    ///
    /// # Errors
    /// Returns the call's error.
    pub fn wait(self) -> Result<T, StreamError> {
        self.0.wait().unwrap_or(Err(StreamError::Closed))
    }
}

impl<T: Send + 'static> Future for CursorCall<T> {
    type Output = Result<T, StreamError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(|result| result.unwrap_or(Err(StreamError::Closed)))
    }
}
