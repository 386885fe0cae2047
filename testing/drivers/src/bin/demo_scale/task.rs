//! A thread that repeats a step until it is stopped or the step fails.

use longboat_drivers::Result;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// The running thread. Dropping the task ends the thread after its current step.
pub(crate) struct Task<S> {
    stop: Sender<()>,
    thread: JoinHandle<std::result::Result<S, String>>,
}

impl<S: Send + 'static> Task<S> {
    pub(crate) fn spawn(mut state: S, interval: Duration, step: fn(&mut S) -> Result) -> Self {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                step(&mut state).map_err(|error| error.to_string())?;
            }
            Ok(state)
        });
        Self { stop, thread }
    }

    /// Returns the state, or the error of the step that failed.
    pub(crate) fn stop(self) -> Result<S> {
        drop(self.stop);
        Ok(self.thread.join().expect("a task does not panic")?)
    }
}
