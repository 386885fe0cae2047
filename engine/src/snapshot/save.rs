//! Saves or exports a prepared state machine on the snapshot pool, and reports the outcome to the replica's step
//! worker.

use crate::group::GroupShared;
use crate::group::snapshot::{NotSaved, SaveTask};
use crate::mailbox::{Command, MachineJob};
use crate::snapshot::SnapshotIo;
use crate::state::snapshots::stalls::HeldPermit;
use longboat_rsm::snapshot::{Content, Prepared, SaveJob, SavedSnapshot, SnapshotError, SnapshotHeader};
use longboat_rsm::{MachineKind, RequestError, SnapshotRefusal};
use std::path::Path;
use std::sync::Arc;

/// The feature level from which an on-disk state machine's snapshot may have no file.
const FILELESS_LEVEL: u32 = 2;

impl SnapshotIo {
    /// Step 2 of a snapshot: saves the state prepared at the task's index, on the pool.
    pub fn save(self: &Arc<Self>, shared: &Arc<GroupShared>, task: SaveTask, prepared: Prepared) {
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
        // Older builds take every record without a file for a witness's.
        let may_omit_file = !task.request.is_from_client()
            && task.meta.membership.has_full_member(shared.replica)
            && self.host.finalized_level() >= FILELESS_LEVEL;
        let place = task.request.permit.as_ref().map_or(HeldPermit::Nothing, |permit| HeldPermit::Save(permit.turn()));
        let on_done = move |result: Result<SavedSnapshot, SnapshotError>| {
            // Storage that cannot be synced must not take further writes.
            if let Err(error @ (SnapshotError::Machine(_) | SnapshotError::Panicked(_))) = &result
                && needs_sync
            {
                group_shared.machine_failed(format!("sync at index {index} failed: {error}"));
            }
            let outcome = task.ended(result.map_err(|error| NotSaved::Failed(failure_of(error))));
            group_shared.job_done(job);
            io.host
                .mailboxes
                .step(group_shared.worker())
                .command(Command::SnapshotSaved(group_shared, Box::new(outcome)));
        };
        let job = SaveJob::new(longboat_rsm::snapshot::SaveTask {
            prepared,
            header,
            replica: shared.replica,
            store: self.store.clone(),
            export_to,
            stop,
            on_done: Box::new(on_done),
        });
        self.spawn_watched(shared, place, if may_omit_file { job.omitting_empty_file() } else { job });
    }

    /// Reports a save that did not start, which ends its request and restores the previous request's index.
    pub fn not_saved(&self, shared: &Arc<GroupShared>, task: SaveTask, why: NotSaved) {
        let outcome = Box::new(task.ended(Err(why)));
        self.host.mailboxes.step(shared.worker()).command(Command::SnapshotSaved(Arc::clone(shared), outcome));
    }
}

/// A local snapshot of an on-disk state machine omits the state, which is in its own storage.
pub(crate) fn content_of(shared: &GroupShared, task: &SaveTask) -> Content {
    let stays = task.request.export_to().is_none();
    if shared.machine.kind() == MachineKind::OnDisk && stays { Content::Metadata } else { Content::Full }
}

/// Maps a save's error to the request's. A stopping replica reports its own error, so any other stop is a user's abort.
fn failure_of(error: SnapshotError) -> RequestError {
    match error {
        SnapshotError::Stopped => RequestError::SnapshotAborted,
        SnapshotError::ExportDirectory(dir) => RequestError::SnapshotRefused(SnapshotRefusal::ExportDirectory(dir)),
        other => RequestError::Snapshot(other.to_string()),
    }
}
