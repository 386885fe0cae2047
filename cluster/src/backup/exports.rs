//! Exports replicas into a backup directory, a few at a time, and reads each export back.

use super::contents::Export;
use super::directory::{BackupDir, ExportName};
use super::wait::{RETRY_DELAY, Waiter};
use super::{BackupError, BackupPhase, SkipCause, SkippedGroup};
use longboat_engine::GroupShared;
use longboat_engine::{SnapshotOptions, SnapshotOutcome};
use longboat_raft::{GroupId, Index};
use longboat_rsm::RequestError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The maximum number of concurrent exports. Each takes up to three descriptors.
const EXPORTS_MAX: usize = 16;
/// The ticks that aborted exports have to remove their files. One whose state machine is stalled never does.
const ABORT_TICKS: usize = 10;

/// A replica to export.
#[derive(Clone)]
pub(super) struct Task {
    pub(super) replica: Arc<GroupShared>,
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

    /// Returns one result per task, in any order. `at_once` must not exceed the host's concurrent saves, because an
    /// exclusive state machine applies nothing while its export is queued.
    pub(super) async fn run(
        &self,
        tasks: Vec<Task>,
        at_once: usize,
        waiter: &mut Waiter<'_>,
    ) -> Result<Vec<Result<Export, SkippedGroup>>, BackupError> {
        waiter.reporter.begin(BackupPhase::Export, tasks.len())?;
        let (mut waiting, mut in_flight, mut results) = (tasks.into_iter(), Vec::new(), Vec::new());
        let mut running = BTreeMap::<GroupId, Task>::new();
        let outcome = async {
            loop {
                for task in waiting.by_ref().take(at_once.clamp(1, EXPORTS_MAX) - in_flight.len()) {
                    running.insert(task.replica.group, task.clone());
                    in_flight.push(Box::pin(async move { (self.request(&task).await, task) }));
                }
                if in_flight.is_empty() {
                    return Ok(results);
                }
                let ended = waiter.any(&mut in_flight).await?;
                running.retain(|group, _| ended.iter().all(|(_, task)| task.replica.group != *group));
                for (outcome, task) in ended {
                    let result = self.read_back(&task, outcome);
                    waiter.reporter.group_done(result.as_ref().map_or(0, |export| export.entry.bytes))?;
                    results.push(result);
                }
            }
        }
        .await;
        self.cancelled.store(true, Ordering::Relaxed);
        for task in running.values() {
            task.replica.abort_snapshots();
        }
        for _ in 0..ABORT_TICKS + in_flight.len() {
            if !in_flight.is_empty() {
                waiter.until_tick(&mut in_flight).await;
            }
        }
        outcome
    }

    async fn request(&self, Task { replica, barrier }: &Task) -> Result<SnapshotOutcome, RequestError> {
        let (stale, deadline) = (barrier.is_none(), replica.deadline_after(self.timeout));
        while !self.cancelled.load(Ordering::Relaxed) {
            let options = SnapshotOptions::export_to(self.dir.exports(stale)).allow_stale(stale);
            match async { replica.enqueue_snapshot(options, deadline)?.await }.await {
                // Another snapshot request of this replica is queued.
                Err(RequestError::Busy) if replica.host.clock.now() < deadline => {
                    replica.host.calls.sleep(RETRY_DELAY).await?;
                }
                Err(error @ RequestError::Timeout { .. }) => {
                    // A timeout alone would leave the export running.
                    replica.abort_snapshots();
                    return Err(error);
                }
                outcome => return outcome,
            }
        }
        Err(RequestError::SnapshotAborted)
    }

    fn read_back(&self, task: &Task, outcome: Result<SnapshotOutcome, RequestError>) -> Result<Export, SkippedGroup> {
        let (group, stale) = (task.replica.group, task.barrier.is_none());
        let failed = |reason: String| SkippedGroup::new(group, SkipCause::ExportFailed, reason);
        let index = match outcome {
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
        let mut export = Export::read(self.dir, name)
            .map_err(|error| failed(format!("cannot read back {}: {error}", self.dir.export(name).display())))?;
        // Below feature level 2 the file names no children, but the replica remembers some.
        export.children.extend(task.replica.lineage().children().iter().filter(|split| split.index <= index));
        Ok(export)
    }
}
