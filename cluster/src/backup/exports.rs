//! Exports replicas into a backup directory, a few at a time, and verifies each export.

use super::barrier;
use super::contents::Export;
use super::directory::{BackupDir, ExportName};
use super::moment::Moment;
use super::remote::{Remote, Sources, Stored};
use super::turns::Turns;
use super::wait::{RETRY_DELAY, Waiter};
use super::{BackupError, BackupPhase, SkipCause, SkippedGroup};
use longboat_engine::{HostShared, SnapshotOptions, SnapshotOutcome};
use longboat_raft::{GroupEpoch, GroupId, Index};
use longboat_rsm::RequestError;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The maximum number of concurrent exports. Each takes up to three descriptors.
const EXPORTS_MAX: usize = 16;
/// The ticks that aborted exports have to remove their files. An export whose state machine is stalled never removes
/// its files.
const ABORT_TICKS: usize = 10;

/// What to export.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct ExportSpec {
    pub(super) group: GroupId,
    /// The earliest acceptable epoch.
    pub(super) epoch: GroupEpoch,
    /// The read index that the export must cover, or `None` for a stale export.
    pub(super) barrier: Option<Index>,
    pub(super) barrier_timeout: Duration,
    pub(super) timeout: Duration,
}

/// A group to export.
#[derive(Clone)]
pub(super) struct Task<'a> {
    pub(super) spec: ExportSpec,
    pub(super) remote: &'a Remote,
    pub(super) sources: Sources,
}

/// Runs the exports of one backup.
pub(super) struct Exporter<'a> {
    host: &'a HostShared,
    dir: &'a BackupDir,
    cancelled: Arc<AtomicBool>,
    turns: Turns,
    moment: Option<&'a Moment>,
}

impl<'a> Exporter<'a> {
    pub(super) fn new(host: &'a HostShared, dir: &'a BackupDir) -> Self {
        Self { host, dir, cancelled: Arc::default(), turns: Turns::new(at_once(host)), moment: None }
    }

    /// Releases the pins of `moment` as their groups are exported. No export begins after a failure, since the backup
    /// then needs another moment.
    pub(super) fn of(self, moment: &'a Moment) -> Self {
        Self { moment: Some(moment), ..self }
    }

    /// Returns one result per task that has begun, in any order.
    pub(super) async fn run(
        &self,
        tasks: Vec<Task<'_>>,
        waiter: &mut Waiter<'_>,
    ) -> Result<Vec<Result<Export, SkippedGroup>>, BackupError> {
        waiter.reporter.begin(BackupPhase::Export, tasks.len())?;
        let (mut waiting, mut in_flight, mut results) = (tasks.into_iter(), Vec::new(), Vec::new());
        let mut running = BTreeMap::<GroupId, Task<'_>>::new();
        // More exports may be in flight for a bucket, because a small export releases its `Turn` before it is uploaded.
        let in_flight_max = if self.dir.is_bucket() { EXPORTS_MAX } else { at_once(self.host) };
        let outcome = async {
            loop {
                for task in waiting.by_ref().take(in_flight_max - in_flight.len()) {
                    running.insert(task.spec.group, task.clone());
                    in_flight.push(Box::pin(async move { (self.request(&task).await, task) }));
                }
                if in_flight.is_empty() {
                    return Ok(results);
                }
                let ended = waiter.any(&mut in_flight).await?;
                running.retain(|group, _| ended.iter().all(|(_, task)| task.spec.group != *group));
                for (outcome, task) in ended {
                    let result = outcome.and_then(|stored| self.check(&task, stored));
                    self.dir.check_available()?;
                    waiter.reporter.group_done(result.as_ref().map_or(0, |export| export.entry.bytes))?;
                    match (self.moment, &result) {
                        (Some(moment), Ok(_)) => moment.note_exported(task.spec.group),
                        (Some(_), Err(_)) => waiting = Vec::new().into_iter(),
                        (None, _) => {}
                    }
                    results.push(result);
                }
            }
        }
        .await;
        self.cancelled.store(true, Ordering::Relaxed);
        // Only exports that a local replica writes directly into the backup need an explicit abort. A spooled export is
        // aborted when its fetch ends, and the export of pinned state polls `cancelled`.
        let is_direct =
            |task: &&Task<'_>| !self.dir.is_bucket() && task.sources.holders.first() == Some(&self.host.config.host);
        for task in running.values().filter(|_| self.moment.is_none()).filter(is_direct) {
            _ = self.host.group(task.spec.group).map(|replica| replica.abort_snapshots());
        }
        for _ in 0..ABORT_TICKS + in_flight.len() {
            if !in_flight.is_empty() {
                waiter.until_tick(&mut in_flight).await;
            }
        }
        outcome
    }

    async fn request(&self, Task { spec, remote, sources }: &Task<'_>) -> Result<Stored, SkippedGroup> {
        let mut turn = Some(self.turns.take().await);
        remote.export(*spec, sources, self.dir, &self.cancelled, &mut turn).await
    }

    fn check(&self, task: &Task<'_>, stored: Stored) -> Result<Export, SkippedGroup> {
        let index = match &stored {
            Stored::Unverified(index) => *index,
            Stored::Verified(export) => export.entry.index,
        };
        let (group, stale) = (task.spec.group, task.spec.barrier.is_none());
        let failed = |reason: String| SkippedGroup::new(group, SkipCause::ExportFailed, reason);
        let name = ExportName { group, index, stale };
        if let Some(barrier) = task.spec.barrier.filter(|barrier| index < *barrier) {
            // The replica fell back to an older snapshot. A later attempt must not take this export for a current one.
            let removal = self.dir.remove_export(name).map_or_else(|error| format!("; {error}"), |()| String::new());
            return Err(failed(format!("the export ends at index {index}, before the barrier at {barrier}{removal}")));
        }
        if let Stored::Verified(export) = stored {
            return Ok(*export);
        }
        Export::read(self.dir, name)
            .map_err(|error| failed(format!("cannot read back {}: {error}", self.dir.export(name).display())))
    }
}

/// How many exports of any size a backup takes at a time.
pub(super) fn at_once(host: &HostShared) -> usize {
    host.config.snapshot_saves_max.clamp(1, EXPORTS_MAX)
}

/// Exports the host's replica to `dir`. That replica need not be the replica that has passed the barrier.
pub(super) async fn export_here(
    host: &HostShared,
    spec: ExportSpec,
    dir: &Path,
    cancelled: &AtomicBool,
) -> Result<Index, SkippedGroup> {
    let replica = barrier::full_replica(host, spec.group, spec.epoch)?;
    let applied = host.hosted_replica(spec.group).map(|hosted| hosted.applied);
    if spec.barrier.is_some() && (applied < spec.barrier || replica.epoch() != spec.epoch) {
        barrier::pass(&replica, spec.barrier_timeout).await?;
    }
    let deadline = replica.deadline_after(spec.timeout);
    let error = loop {
        if cancelled.load(Ordering::Relaxed) {
            break RequestError::SnapshotAborted;
        }
        let options = SnapshotOptions::export_to(dir).allow_stale(spec.barrier.is_none()).needing_state();
        match async { replica.enqueue_snapshot(options, deadline)?.await }.await {
            Ok(SnapshotOutcome::Exported { index, .. }) => return Ok(index),
            Ok(other) => unreachable!("the export of group {} resolved to {other:?}", spec.group),
            // Another snapshot request of this replica is queued.
            Err(RequestError::Busy) if replica.host.clock.now() < deadline => {
                if let Err(error) = replica.host.calls.sleep(RETRY_DELAY).await {
                    break error;
                }
            }
            Err(error @ RequestError::Timeout { .. }) => {
                // A timeout alone would leave the export running.
                replica.abort_snapshots();
                break error;
            }
            Err(error) => break error,
        }
    };
    Err(SkippedGroup::new(
        spec.group,
        SkipCause::ExportFailed,
        format_args!("cannot export to {}: {error}", dir.display()),
    ))
}
