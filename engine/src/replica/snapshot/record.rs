//! Step 3 of a snapshot: its record is written to the log store, and the files that it replaces are deleted.
//!
//! Invariant: files that a durable record refers to are deleted only after another durable record has replaced that
//! record.

use crate::events::ReplicaEvent;
use crate::group::reason;
use crate::group::snapshot::{NotSaved, SaveOutcome, SnapshotOutcome, SnapshotRequest};
use crate::log::pipeline::AfterDurable;
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use crate::replica::snapshot::state::SnapshotState;
use crate::replica::snapshot::unsynced::superseded;
use crate::snapshot::SnapshotIo;
use crate::snapshot::save::report_failure;
use crate::state::metrics::Counted;
use crate::state::state_proofs::asks_for_snapshots;
use longboat_logdb::{Record, SnapshotRecord, Update};
use longboat_raft::{Index, LogPos, SnapshotMeta, sometimes};
use longboat_rsm::snapshot::SavedSnapshot;
use longboat_rsm::{MachineKind, RequestError};
use std::sync::atomic::Ordering;

impl Replica {
    /// Handles the outcome of a save. Returns whether a postponed snapshot request will now be run.
    pub(crate) fn save_ended(&mut self, cx: &mut StepContext, outcome: SaveOutcome) -> bool {
        let was_last = self.snapshots.end_save();
        let SaveOutcome { result, index, previous, sync, unsynced, request } = outcome;
        let is_unasked =
            request.is_default || (request.is_urgent && !asks_for_snapshots(self.shared.snapshot_entries()));
        if is_unasked && matches!(result, Ok(_) | Err(NotSaved::Failed(RequestError::Snapshot(_)))) {
            self.snapshots.default_save_ended(result.is_ok());
        }
        self.snapshots.is_overdue |= matches!(result, Err(NotSaved::Overlaps)) && !request.is_from_client();
        if was_last && std::mem::take(&mut self.snapshots.is_overdue) {
            self.shared.ready(reason::SNAPSHOT_DUE);
        }
        match (result, request.export_to()) {
            (Ok(saved), None) => self.record_after_sync(cx, saved, (sync, unsynced), request),
            // The job that publishes the export completes its request.
            (Ok(_), Some(_)) => {}
            (Err(why), export) => {
                self.snapshots.save_failed(index, previous, export.is_some());
                request.complete(self.not_saved(index, why));
            }
        }
        let Some(next) = self.cold.get_mut().and_then(|s| s.next_save.take_if(|_| was_last)) else { return false };
        cx.defer(self.at, Deferred::Request(*next));
        true
    }

    fn not_saved(&self, index: Index, why: NotSaved) -> Result<SnapshotOutcome, RequestError> {
        let (group, replica) = (self.config.group, self.config.replica);
        let NotSaved::Failed(error) = why else {
            tracing::debug!(%group, %replica, %index, "snapshot request ignored: another save is in progress");
            return Ok(SnapshotOutcome::Ignored);
        };
        report_failure(&self.shared, index, &error);
        Err(error)
    }

    pub(super) fn record_snapshot(&mut self, cx: &mut StepContext, saved: SavedSnapshot, request: SnapshotRequest) {
        let (group, replica, index) = (self.config.group, self.config.replica, saved.meta.pos.index);
        if self.snapshots.is_overtaken(index) {
            sometimes!("save-overtaken-by-an-install");
            tracing::debug!(%group, %replica, %index, "snapshot superseded by an install");
            self.discard_snapshot(&cx.io, index);
            return request.complete(Err(superseded()));
        }
        self.keep_previous();
        let record = SnapshotRecord { meta: saved.meta, bytes: saved.bytes, resets_log: false };
        self.finish_save(cx, index, Some(record), request);
    }

    /// Writes the `record` of a new snapshot, and the compaction that the snapshot allows, in one update.
    pub(super) fn finish_save(
        &mut self,
        cx: &mut StepContext,
        index: Index,
        record: Option<SnapshotRecord>,
        request: SnapshotRequest,
    ) {
        let (group, replica) = (self.config.group, self.config.replica);
        self.abort_lagging_transfers(&cx.io);
        // A snapshot that only replaces a redundant file compacts nothing, because other members may still need the
        // entries just before it.
        let compacts = !self.only_replaces_file(&request);
        let compact_to = compacts.then(|| self.compaction_point(index, &request)).flatten();
        if let Some(record) = &record {
            self.snapshots.saved(record.clone(), self.sending.log_bytes());
        }
        tracing::debug!(%group, %replica, %index, ?compact_to, "snapshot record submitted");
        let record = record.map(|record| Box::new(Record::Snapshot(record)));
        cx.pipeline.push(Update { compact_to, record, ..self.empty_update() });
        cx.pipeline.after_durable(AfterDurable::Saved { at: self.at, index, compact_to, request });
    }

    /// Completes a request whose record is durable.
    pub(crate) fn save_durable(
        &mut self,
        io: &SnapshotIo,
        index: Index,
        compact_to: Option<LogPos>,
        request: SnapshotRequest,
    ) {
        self.drop_compacted(compact_to);
        let published = &self.shared.published;
        self.shared.host.metrics.count(Counted::SnapshotSaved);
        published.counters.saved.fetch_add(1, Ordering::Relaxed);
        published.snapshot.fetch_max(index.0, Ordering::Relaxed);
        tracing::debug!(group = %self.config.group, replica = %self.config.replica, %index, "snapshot saved");
        self.shared.emit(|| ReplicaEvent::SnapshotSaved { index });
        self.snapshots.save_recorded(index);
        self.remove_obsolete_snapshots(io);
        // Publish the status before completing the request, so that the client sees the compacted log.
        self.publish();
        request.complete(Ok(SnapshotOutcome::Saved { index }));
    }

    /// Sets up a starting replica's snapshots: the recorded snapshot, the `older` snapshots on disk in ascending order,
    /// and the snapshot that the state machine must `recover` from. `recovered` says that the state machine already
    /// contains the recorded snapshot.
    pub(crate) fn restore_snapshots(
        &mut self,
        io: &SnapshotIo,
        newest: Option<SnapshotRecord>,
        older: &[Index],
        recover: Option<SnapshotMeta>,
        recovered: bool,
    ) {
        self.snapshots = SnapshotState::restored(newest, recovered);
        if let Some(meta) = recover {
            self.cold.recover_first = Some(Box::new(meta));
        }
        let kept = &older[older.len().saturating_sub(self.older_kept())..];
        if !kept.is_empty() {
            self.cold.older = kept.to_vec();
        }
        // A power loss may have brought back snapshot files that were deleted earlier.
        self.remove_obsolete_snapshots(io);
        self.replace_redundant_file();
    }

    /// Whether the newest snapshot was received or imported, so that its file duplicates the state that an on-disk
    /// state machine loads into its own storage.
    fn has_redundant_file(&self) -> bool {
        let is_copy = self.snapshots.newest().is_some_and(|newest| newest.resets_log);
        is_copy && self.shared.machine.kind() == MachineKind::OnDisk
    }

    pub(super) fn only_replaces_file(&self, request: &SnapshotRequest) -> bool {
        !request.is_from_client() && self.has_redundant_file()
    }

    /// Arranges for a redundant snapshot file to be replaced by a snapshot that holds only metadata. Snapshot files are
    /// named by index, so the replacement must wait for a later entry.
    pub(super) fn replace_redundant_file(&self) {
        if self.has_redundant_file() {
            self.shared.hasten_snapshot();
        }
    }

    /// How many snapshots are kept beside the newest.
    fn older_kept(&self) -> usize {
        self.config.snapshots_kept.max(1) as usize - 1
    }

    /// Keeps the snapshot that is about to be replaced as a fallback, if so configured and the log reaches back to it.
    fn keep_previous(&mut self) {
        let kept = self.older_kept();
        let previous = self.snapshots.intact().map_or(Index::ZERO, |s| s.meta.pos.index);
        if kept > 0 && previous >= self.core.start().index && !previous.is_zero() {
            self.cold.older.push(previous);
        }
        if let Some(cold) = self.cold.get_mut() {
            cold.older.drain(..cold.older.len().saturating_sub(kept));
        }
    }

    /// Forgets the fallback snapshots after `through`.
    pub(super) fn forget_older(&mut self, through: Index) {
        if let Some(cold) = self.cold.get_mut() {
            cold.older.retain(|&older| older <= through);
        }
    }

    /// Deletes the snapshots that neither a restart, a recovery nor a fallback needs.
    pub(super) fn remove_obsolete_snapshots(&mut self, io: &SnapshotIo) {
        // Publish which snapshot file is needed before deleting the others, so that no deleted file is reported as
        // missing.
        self.shared.published.snapshot_file.store(self.snapshots.recorded_file().0, Ordering::Release);
        self.shared.published.set_snapshot_bytes(self.snapshots.newest().map_or(0, |newest| newest.bytes));
        let keep = self.snapshots.oldest_needed();
        let keep = self.cold.older.first().map_or(keep, |&oldest| keep.min(oldest));
        if !keep.is_zero() && self.snapshots.release_files(keep) {
            io.remove_older(self.config.group, self.config.replica, keep);
        }
    }

    /// Deletes an unused snapshot, unless another snapshot at the same index is in use. Snapshots at one index have the
    /// same name and content.
    pub fn discard_snapshot(&self, io: &SnapshotIo, index: Index) {
        if !self.snapshots.refers_to(index) && !self.cold.older.contains(&index) && !self.has_unsynced(index) {
            io.remove_one(self.config.group, self.config.replica, index);
        }
    }
}
