//! Saves or exports a prepared state machine on the snapshot pool, and reports the outcome to the replica's step
//! worker.
//!
//! Invariant: no thread that others need waits for an export's volume. An export runs on threads of its own, and is
//! first written to a local temporary file (the *spool*), so that the replica is done with it before the volume is
//! touched. An export that does not fit in the spool keeps its state machine, or its view, until it is written.

use crate::group::GroupShared;
use crate::group::snapshot::{NotSaved, SaveOutcome, SaveTask, SnapshotOutcome, SnapshotRequest, SyncKind};
use crate::mailbox::{Command, MachineJob};
use crate::snapshot::SnapshotIo;
use crate::state::metrics::Counted;
use crate::state::snapshots::stalls::HeldPermit;
use longboat_io::Job;
use longboat_raft::Index;
use longboat_rsm::snapshot::{
    Content, Prepared, PublishJob, SaveJob, SavedSnapshot, SnapshotError, SnapshotHeader, SnapshotWriter, SpoolLimits,
    export_path,
};
use longboat_rsm::{MachineKind, RequestError, SnapshotRefusal};
use std::path::Path;
use std::sync::{Arc, mpsc};

/// The most bytes of an on-disk state machine's export that are spooled. The state machine applies commands meanwhile,
/// and its state may be too large to write twice.
const ON_DISK_SPOOL_BYTES_MAX: u64 = 256 << 20;

impl SnapshotIo {
    /// Step 2 of a snapshot: saves the state prepared at the task's index, on the pool.
    pub fn save(self: &Arc<Self>, shared: &Arc<GroupShared>, mut task: SaveTask, prepared: Prepared) {
        tracing::debug!(group = %shared.group, replica = %shared.replica, index = %task.meta.pos.index, export = task.request.export_to().is_some(), "snapshot save started");
        let header = SnapshotHeader {
            group: shared.group,
            epoch: shared.epoch(),
            meta: task.meta.clone(),
            kind: shared.machine.kind(),
            content: content_of(shared, &task),
            compression: shared.compression,
            ..SnapshotHeader::default()
        };
        let needs_sync = header.content == Content::Metadata;
        let job = if prepared.holds_machine() { MachineJob::Alone } else { MachineJob::SavedView };
        let (group_shared, io) = (Arc::clone(shared), Arc::clone(self));
        let (stop, export_to) = (Arc::clone(task.request.stop()), task.request.export_to().map(Path::to_owned));
        let index = task.meta.pos.index;
        let may_omit_file = !task.request.is_from_client() && task.meta.membership.has_full_member(shared.replica);
        let place = task.request.permit.as_ref().map_or(HeldPermit::Nothing, |permit| HeldPermit::Save(permit.turn()));
        let turn = task.request.turn.take();
        let (is_export, (written, export)) = (export_to.is_some(), mpsc::channel());
        let (sync, (later_sync, unsynced)) = (task.sync, mpsc::channel());
        let on_done = move |result: Result<SavedSnapshot, SnapshotError>| {
            // Storage that cannot be synced must not take further writes.
            if let Err(error @ (SnapshotError::Machine(_) | SnapshotError::Panicked(_))) = &result
                && needs_sync
            {
                group_shared.machine_failed(format!("sync at index {index} failed: {error}"));
            }
            let export =
                export.try_recv().map(|writer| publish_export(&group_shared, index, writer, task.request.hand_over()));
            let outcome = task.ended(result.map_err(|error| NotSaved::Failed(failure_of(error))));
            let outcome = SaveOutcome { unsynced: unsynced.try_recv().ok(), ..outcome };
            group_shared.job_done(job);
            io.host
                .mailboxes
                .step(group_shared.worker())
                .command(Command::SnapshotSaved(group_shared, Box::new(outcome)));
            if let Ok(job) = export {
                io.spawner.spawn_detached(Box::new(job));
            }
        };
        let mut job = SaveJob::new(longboat_rsm::snapshot::SaveTask {
            prepared,
            header,
            replica: shared.replica,
            store: self.store.clone(),
            export_to,
            stop,
            on_done: Box::new(on_done),
        })
        .syncing_later(sync != SyncKind::Unawaited, later_sync);
        // A save that pauses its group gets its own thread, so that it does not wait for the pool. While any snapshot
        // job is stalled it uses the pool instead, because only the pool limits how many threads stalled saves can
        // occupy.
        let is_apart = is_export || (turn.is_some() && self.host.snapshot_stalls.list().is_empty());
        if let Some(turn) = turn {
            turn.follow(job.progress());
            job = job.holding_until_written(turn);
        }
        if is_export {
            job = job.spooling(spool_limits(shared), written);
        } else if sync == SyncKind::Repeated {
            job = job.only_syncing();
        } else if may_omit_file {
            job = job.omitting_empty_file();
        }
        let job = self.watched(shared, place, job);
        if is_apart { self.spawner.spawn_apart(job) } else { self.spawner.spawn(job) }
    }

    /// Reports a save that did not start, which ends its request and restores the previous request's index.
    pub fn not_saved(&self, shared: &Arc<GroupShared>, task: SaveTask, why: NotSaved) {
        let outcome = Box::new(task.ended(Err(why)));
        self.host.mailboxes.step(shared.worker()).command(Command::SnapshotSaved(Arc::clone(shared), outcome));
    }
}

pub(super) fn spool_limits(shared: &GroupShared) -> SpoolLimits {
    let bytes_max = if shared.machine.kind() == MachineKind::OnDisk { ON_DISK_SPOOL_BYTES_MAX } else { u64::MAX };
    // The host must not run short of space for the sake of a spool.
    SpoolLimits { bytes_max, free_bytes_min: shared.host.config.disk_reserve_bytes.saturating_mul(2) }
}

/// The job that moves an export to its directory and completes its request. It does not keep the replica alive.
fn publish_export(
    shared: &Arc<GroupShared>,
    index: Index,
    writer: SnapshotWriter,
    request: SnapshotRequest,
) -> PublishJob {
    let (group, replica, shared, stop) =
        (shared.group, shared.replica, Arc::downgrade(shared), Arc::clone(request.stop()));
    let dir = export_path(request.export_to().expect("only an export is spooled"), group, index);
    let on_done = move |result: Result<(), SnapshotError>| {
        let outcome = result.map_err(|error| {
            let Some(shared) = shared.upgrade() else { return RequestError::Stopped };
            let error = shared.refusal().unwrap_or_else(|| failure_of(error));
            report_failure(&shared, index, &error);
            error
        });
        if outcome.is_ok() {
            tracing::info!(%group, %replica, %index, dir = %dir.display(), "snapshot exported");
        }
        request.complete(outcome.map(|()| SnapshotOutcome::Exported { index, dir }));
    };
    PublishJob::new(writer, stop, Box::new(on_done))
}

/// Logs and counts a save that has ended without a snapshot.
pub(crate) fn report_failure(shared: &GroupShared, index: Index, error: &RequestError) {
    let (group, replica) = (shared.group, shared.replica);
    if *error == RequestError::SnapshotAborted || shared.is_closed() {
        tracing::debug!(%group, %replica, %index, "snapshot save aborted");
    } else {
        shared.host.metrics.count(Counted::SnapshotSaveFailed);
        tracing::warn!(%group, %replica, %index, %error, "snapshot save failed");
    }
}

/// A local snapshot of an on-disk state machine omits the state, which is in its own storage.
pub(crate) fn content_of(shared: &GroupShared, task: &SaveTask) -> Content {
    let stays = task.request.export_to().is_none();
    if shared.machine.kind() == MachineKind::OnDisk && stays { Content::Metadata } else { Content::Full }
}

/// Maps a save's error to the request's error. A stopping replica reports its own error, so any other stop is a user's
/// abort.
pub(super) fn failure_of(error: SnapshotError) -> RequestError {
    match error {
        SnapshotError::Stopped => RequestError::SnapshotAborted,
        SnapshotError::ExportDirectory(dir) => RequestError::SnapshotRefused(SnapshotRefusal::ExportDirectory(dir)),
        other => RequestError::Snapshot(other.to_string()),
    }
}
