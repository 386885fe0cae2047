//! Waits for a cluster operation on a connection's thread, and tells the client the operation's progress.

use super::{Failure, Reply};
use longboat_cluster::blocking::thread_waker;
use serde::Serialize;
use std::task::{Context, Poll};
use std::thread;
use std::time::{Duration, Instant};

/// The time between two progress lines. A failed write is how a host notices that its client has disconnected.
const INTERVAL: Duration = Duration::from_millis(100);

/// A progress line, which `longboat` draws as a bar.
#[derive(Debug, Serialize)]
pub(crate) struct Progress {
    phase: String,
    done: u64,
    total: u64,
    note: String,
}

impl Progress {
    pub(super) fn new(phase: impl Into<String>, done: u64, total: u64) -> Self {
        Self { phase: phase.into(), done, total, note: String::new() }
    }

    /// Adds text to show after the bar.
    pub(super) fn note(self, note: impl Into<String>) -> Self {
        Self { note: note.into(), ..self }
    }
}

impl Reply {
    /// Blocks until `operation` resolves. Drops the operation and fails if the client disconnects or the host closes.
    pub(super) fn wait<T, E>(&mut self, operation: impl Future<Output = Result<T, E>>) -> Result<T, Failure>
    where
        Failure: From<E>,
    {
        self.wait_with(operation, || None)
    }

    /// Like [`Self::wait`], and sends what `progress` returns ten times a second.
    pub(super) fn wait_with<T, E>(
        &mut self,
        operation: impl Future<Output = Result<T, E>>,
        mut progress: impl FnMut() -> Option<Progress>,
    ) -> Result<T, Failure>
    where
        Failure: From<E>,
    {
        let (mut operation, waker) = (std::pin::pin!(operation), thread_waker());
        let mut due = crate::after(INTERVAL);
        loop {
            if let Poll::Ready(outcome) = operation.as_mut().poll(&mut Context::from_waker(&waker)) {
                return Ok(outcome?);
            }
            if Instant::now() >= due {
                self.progress(&progress())?;
                due = crate::after(INTERVAL);
            }
            thread::park_timeout(due.saturating_duration_since(Instant::now()));
        }
    }
}
