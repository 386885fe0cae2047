//! Exports replicas into a backup directory, a few at a time, and reads each export back.

use super::barrier::RETRY_DELAY;
use super::directory::{BackupDir, ExportName};
use super::progress::{Reporter, TICK};
use super::{BackupError, BackupGroup, BackupPhase, SkipCause, SkippedGroup};
use crate::{Replica, SnapshotOptions, SnapshotOutcome, after};
use longboat_raft::Index;
use longboat_rsm::RequestError;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// The maximum number of concurrent exports. Each takes a thread and up to three descriptors.
const THREADS_MAX: usize = 16;

/// A replica to export.
pub(super) struct Task {
    pub(super) replica: Replica,
    /// The read index that the replica has applied, or `None` for a stale export.
    pub(super) barrier: Option<Index>,
}

/// Runs the exports of one backup.
pub(super) struct Exporter<'a> {
    dir: &'a BackupDir,
    timeout: Duration,
    cancelled: AtomicBool,
}

impl<'a> Exporter<'a> {
    pub(super) fn new(dir: &'a BackupDir, timeout: Duration) -> Self {
        Self { dir, timeout, cancelled: AtomicBool::new(false) }
    }

    /// Returns one result per task, in any order. `threads` must not exceed the host's concurrent saves, because an
    /// exclusive state machine applies nothing while its export is queued.
    pub(super) fn run(
        &self,
        tasks: Vec<Task>,
        threads: usize,
        reporter: &mut Reporter<'_>,
    ) -> Result<Vec<Result<BackupGroup, SkippedGroup>>, BackupError> {
        reporter.begin(BackupPhase::Export, tasks.len())?;
        let threads = threads.min(THREADS_MAX).min(tasks.len());
        let tasks = Mutex::new(tasks.into_iter());
        let next = || tasks.lock().next().filter(|_| !self.cancelled.load(Ordering::Relaxed));
        std::thread::scope(|scope| {
            // Without a buffer, so that no thread runs ahead of a cancellation.
            let (sender, receiver) = mpsc::sync_channel(0);
            let collect = move || -> Result<_, BackupError> {
                for sender in std::iter::repeat_n(sender, threads) {
                    let work = move || std::iter::from_fn(next).all(|task| sender.send(self.export(&task)).is_ok());
                    std::thread::Builder::new().name("lb-backup".to_owned()).spawn_scoped(scope, work)?;
                }
                let mut results = Vec::new();
                loop {
                    match receiver.recv_timeout(TICK) {
                        Ok(result) => {
                            reporter.group_done(result.as_ref().map_or(0, |group| group.bytes))?;
                            results.push(result);
                        }
                        Err(RecvTimeoutError::Timeout) => reporter.tick()?,
                        Err(RecvTimeoutError::Disconnected) => return Ok(results),
                    }
                }
            };
            collect().inspect_err(|_| self.cancelled.store(true, Ordering::Relaxed))
        })
    }

    fn export(&self, task: &Task) -> Result<BackupGroup, SkippedGroup> {
        let (group, stale) = (task.replica.id(), task.barrier.is_none());
        let failed = |reason: String| SkippedGroup::new(group, SkipCause::ExportFailed, reason);
        let index = match self.request(&task.replica, stale) {
            Ok(SnapshotOutcome::Exported { index, .. }) => index,
            Ok(other) => unreachable!("the export of group {group} resolved to {other:?}"),
            Err(error) => {
                return Err(failed(format!("cannot export to {}: {error}", self.dir.exports(stale).display())));
            }
        };
        let name = ExportName { group, index, stale };
        if let Some(barrier) = task.barrier.filter(|barrier| index < *barrier) {
            // The replica fell back to an older snapshot. A later attempt must not take this export for a current one.
            let removal = self.dir.remove_export(name).map_or_else(|error| format!("; {error}"), |()| String::new());
            return Err(failed(format!("the export ends at index {index}, before the barrier at {barrier}{removal}")));
        }
        let described = self.dir.describe(name);
        described.map_err(|error| failed(format!("cannot read back {}: {error}", self.dir.export(name).display())))
    }

    fn request(&self, replica: &Replica, stale: bool) -> Result<SnapshotOutcome, RequestError> {
        let deadline = after(self.timeout);
        loop {
            let options = SnapshotOptions::export_to(self.dir.exports(stale));
            let requested = replica.request_snapshot(options, deadline.saturating_duration_since(Instant::now()));
            let outcome = requested.and_then(|mut pending| {
                while !self.cancelled.load(Ordering::Relaxed) {
                    match pending.wait_timeout(TICK) {
                        Ok(outcome) => return outcome,
                        Err(unresolved) => pending = unresolved,
                    }
                }
                replica.abort_snapshots();
                // Let the job remove its files, unless its state machine is stalled.
                pending.wait_timeout(10 * TICK).unwrap_or(Err(RequestError::SnapshotAborted))
            });
            match outcome {
                // Another snapshot request of this replica is queued.
                Err(RequestError::Busy) if Instant::now() < deadline && !self.cancelled.load(Ordering::Relaxed) => {
                    std::thread::sleep(RETRY_DELAY);
                }
                Err(RequestError::Timeout { .. }) => {
                    // A timeout alone would leave the export running.
                    replica.abort_snapshots();
                    return outcome;
                }
                _ => return outcome,
            }
        }
    }
}
