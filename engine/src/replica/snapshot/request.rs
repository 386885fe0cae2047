//! Step 1 of a snapshot: a request is refused, ignored, postponed, or queued as a save behind the preceding applies.

use crate::group::snapshot::{SaveTask, SnapshotOutcome, SnapshotRequest, SyncKind};
use crate::mailbox::ApplyItem;
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use longboat_raft::{Guard, Index, LogPos, SnapshotMeta};
use longboat_rsm::{MachineKind, RequestError, SnapshotRefusal};

impl Replica {
    /// Admits a snapshot request. Returns whether the replica needs ready handling, to schedule the request's deadline.
    pub(crate) fn request_snapshot(&mut self, cx: &mut StepContext, request: SnapshotRequest) -> bool {
        let Some(mut request) = self.hold_snapshot(request) else { return true };
        // The state machine is behind the log until the install is durable.
        if self.cold.installing.is_some() {
            cx.defer(self.at, Deferred::Request(request));
            return false;
        }
        if self.shared.is_unseated() {
            request.refuse(&self.shared, RequestError::SnapshotRefused(SnapshotRefusal::NothingApplied));
            return false;
        }
        if self.core.guard() != Guard::None {
            request.refuse(&self.shared, RequestError::StateLost);
            return false;
        }
        let stuck = cx.io.spawner.is_stuck();
        if stuck && request.is_from_client() {
            request.refuse(&self.shared, RequestError::SnapshotRefused(SnapshotRefusal::PoolStalled));
            return false;
        }
        // Saves are ordered by the log bytes that they free. A save that a follower waits for goes first, even if it
        // frees none.
        let freed = if request.is_urgent { u64::MAX } else { self.snapshots.unsaved_bytes(self.sending.log_bytes()) };
        if request.is_from_client() {
            let permits = if request.export_to().is_some() { &cx.io.export_permits } else { &cx.io.save_permits };
            let Some(admitted) = permits.admit(&self.shared, request) else { return true };
            request = admitted;
        } else if stuck || request.permit.is_none() {
            request.permit = cx.io.save_permits.ask(&self.shared, freed, stuck);
        }
        if request.permit.is_none() {
            tracing::debug!(group = %self.config.group, replica = %self.config.replica, freed, "snapshot save waiting for a permit");
            return false;
        }
        if !self.snapshots.must_wait(&request) {
            self.queue_save(cx, request);
        } else if self.cold.next_save.is_none() {
            self.cold.next_save = Some(Box::new(request));
        } else {
            self.snapshots.is_overdue |= !request.is_from_client();
            request.refuse(&self.shared, RequestError::Busy);
            return false;
        }
        true
    }

    fn queue_save(&mut self, cx: &mut StepContext, mut request: SnapshotRequest) {
        let (group, replica, index) = (self.config.group, self.config.replica, self.core.handed());
        if request.is_aborted() {
            return request.refuse(&self.shared, RequestError::SnapshotAborted);
        }
        // The replica has fallen back to an older snapshot since the export passed its read barrier, so the export
        // could miss acknowledged writes.
        if index < request.barrier {
            return request.refuse(&self.shared, RequestError::StateLost);
        }
        if let Some(refusal) = refusal(&request, index) {
            return request.refuse(&self.shared, RequestError::SnapshotRefused(refusal));
        }
        let export = request.export_to().is_some();
        if !export && request.is_from_client() && self.snapshots.adopt_replacement(index) {
            return self.finish_save(cx, index, None, request);
        }
        let Some(sync) = (if export { Some(SyncKind::Awaited) } else { self.sync_kind(index, &request) }) else {
            tracing::debug!(%group, %replica, %index, "snapshot request ignored");
            return request.complete(Ok(SnapshotOutcome::Ignored));
        };
        if self.shared.machine.kind() == MachineKind::Exclusive && !self.shared.witness {
            let Some(admitted) = cx.io.save_turns.admit(&self.shared, request) else { return };
            request = admitted;
        }
        let term = self.core.term_at(index).expect("an entry handed to apply is in the log or at its start");
        let meta = SnapshotMeta { pos: LogPos::new(term, index), membership: self.core.membership().clone() };
        let is_unawaited = sync == SyncKind::Unawaited && self.shared.machine.kind() == MachineKind::OnDisk;
        let previous = self.snapshots.begin_save(index, export, self.only_replaces_file(&request), is_unawaited);
        let unsaved = previous.max(self.snapshots.newest_index()).next();
        let earliest = if request.is_from_client() { index } else { unsaved.max(meta.membership.change_id) };
        tracing::debug!(%group, %replica, %index, export, "snapshot save queued");
        if request.is_from_client() && !export {
            self.shared.postpone_default_snapshot();
        }
        request.is_default = self.is_default_snapshot(&request);
        let needs_state = !request.is_from_client() || request.options().needs_state;
        let task = SaveTask { meta, previous, earliest, needs_state, sync, request };
        cx.apply(&self.shared, ApplyItem::Save(Box::new(task)));
    }

    /// Whether the only purpose of the request is to bound a log that has no `snapshot_entries`.
    fn is_default_snapshot(&self, request: &SnapshotRequest) -> bool {
        let is_needed = request.is_from_client() || request.is_urgent || self.snapshots.is_newest_corrupt();
        self.shared.snapshot_entries() == 0 && !is_needed && !self.only_replaces_file(request)
    }
}

/// Why the request cannot be saved at `index`, if so.
fn refusal(request: &SnapshotRequest, index: Index) -> Option<SnapshotRefusal> {
    // The snapshot would have no log position.
    if index.is_zero() {
        return Some(SnapshotRefusal::NothingApplied);
    }
    let asked = request.options().compaction_index.filter(|&asked| asked > index)?;
    Some(SnapshotRefusal::CompactionIndex { asked, index })
}
