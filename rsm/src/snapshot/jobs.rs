//! Helpers shared by saves, recoveries and streams: calling user code and reporting a job's outcome.

use super::error::SnapshotError;
use crate::machine::{DynMachine, MachineError};
use longboat_io::Progress;
use parking_lot::Mutex;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// A state machine shared by apply workers and snapshot jobs.
pub type SharedMachine = Arc<Mutex<Box<dyn DynMachine>>>;

/// A callback that receives a job's outcome.
pub(crate) type Report<T> = Box<dyn FnOnce(Result<T, SnapshotError>) + Send>;

/// Reports an outcome exactly once, even if a closing pool drops the job.
pub(crate) struct Outcome<T>(Option<Report<T>>);

impl<T> Outcome<T> {
    pub(crate) fn new(report: Report<T>) -> Self {
        Self(Some(report))
    }

    pub(crate) fn report(&mut self, outcome: Result<T, SnapshotError>) {
        if let Some(report) = self.0.take() {
            report(outcome);
        }
    }
}

impl<T> Drop for Outcome<T> {
    fn drop(&mut self) {
        self.report(Err(SnapshotError::Stopped));
    }
}

/// Wraps a state machine's reader or writer for stall detection. Each call counts as progress, and time spent on the
/// disk or in the rate limiter is not attributed to the state machine.
pub(crate) struct Watched<'a, T> {
    pub(crate) inner: &'a mut T,
    pub(crate) progress: &'a Progress,
}

impl<T: io::Write> io::Write for Watched<'_, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _outside = self.progress.outside();
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<T: io::Read> io::Read for Watched<'_, T> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let _outside = self.progress.outside();
        self.inner.read(out)
    }
}

/// Runs user code, converting panics to errors and recording the call in `progress`.
pub(crate) fn run_user_code(
    progress: &Progress,
    code: impl FnOnce() -> Result<(), MachineError>,
) -> Result<(), SnapshotError> {
    let _inside = progress.inside();
    match catch_unwind(AssertUnwindSafe(code)) {
        Ok(Ok(())) => Ok(()),
        Ok(Err(MachineError::RecoveryDeferred(reason))) => Err(SnapshotError::Deferred(reason)),
        Ok(Err(MachineError::StateObsolete(reason))) => Err(SnapshotError::Obsolete(reason)),
        Ok(Err(error)) => Err(SnapshotError::Machine(error.to_string())),
        Err(panic) => Err(SnapshotError::Panicked(crate::panic_text(panic.as_ref()))),
    }
}
