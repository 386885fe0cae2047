//! The step worker's part in a group's saves: which requests become saves, and what follows when one has ended (life of a
//! snapshot, steps 2, 4 and 5).
//!
//! Invariants:
//! - A save that fails or is aborted leaves the index of the last request as it was before, so that the next request is not
//!   ignored.
//! - An export leaves the group's record, its log and the index of the last request alone.
//! - The log goes only through places that a durable snapshot of the group's own, or a leader's, has reached.

use crate::apply::{ApplyItem, ApplyTask};
use crate::events::ReplicaEvent;
use crate::replica::Replica;
use crate::shared::group::snapshot::{
    NotSaved, SaveOutcome, SaveTask, SnapshotOptions, SnapshotOutcome, SnapshotRequest,
};
use crate::snapshot::{AfterDurable, record_of};
use crate::step::StepWorker;
use crate::step::deferred::Late;
use crate::util::ready::SlotRef;
use longboat_logdb::{Record, SnapshotRecord};
use longboat_raft::{Guard, Index, LogPos, SnapshotMeta, sometimes};
use longboat_rsm::snapshot::{SavedSnapshot, export_path};
use longboat_rsm::{RequestError, SnapshotRefusal};
use std::path::Path;
use std::sync::Arc;

impl Replica {
    /// A request reaches the group: nothing new means ignored, else a save task goes behind the applies that precede it.
    fn request_snapshot(&mut self, request: SnapshotRequest, items: &mut Vec<ApplyItem>) {
        let (group, replica) = (self.config.group, self.config.replica);
        let index = self.core.handed();
        if request.is_aborted() {
            return request.refuse(&self.shared, RequestError::SnapshotAborted);
        }
        if let Some(refusal) = refusal(&request, index) {
            return request.refuse(&self.shared, RequestError::SnapshotRefused(refusal));
        }
        let export = request.export_to().is_some();
        // One that is recorded and has no files is to be replaced, whether or not there is anything new.
        let nothing_new = index <= self.last_request && !(self.record_is_hollow && self.saves == 0);
        if !export && nothing_new {
            tracing::debug!(%group, %replica, %index, "snapshot request ignored");
            return request.complete(Ok(SnapshotOutcome::Ignored));
        }
        let term = self.core.term_at(index).expect("what was handed to apply is in the log or at its start");
        let meta = SnapshotMeta { pos: LogPos::new(term, index), membership: self.core.membership().clone() };
        let previous = self.last_request;
        if !export {
            self.last_request = index;
        }
        tracing::debug!(%group, %replica, %index, export, "snapshot save queued");
        self.saves += 1;
        items.push(ApplyItem::Save(Box::new(SaveTask { meta, previous, request })));
    }

    /// This one is recorded now, and its files are good.
    pub(crate) fn has_files_of(&mut self, record: &SnapshotRecord) {
        self.snapshot = Some(Box::new(record.clone()));
        self.record_is_hollow = false;
    }

    /// The snapshot at `newest` becomes an older one: it is kept if so many are, and the log reaches back to the oldest.
    fn keep_older(&mut self, newest: Index) {
        let kept = self.config.snapshots_kept.max(1) as usize - 1;
        let hollow = std::mem::replace(&mut self.record_is_hollow, false);
        if kept > 0 && !hollow && newest >= self.core.start().index && !newest.is_zero() {
            self.seldom.older.push(newest);
        }
        if let Some(seldom) = self.seldom.get_mut() {
            let surplus = seldom.older.len().saturating_sub(kept);
            seldom.older.drain(..surplus);
        }
    }

    /// The snapshots after `through` can't take the newest one's place.
    pub(crate) fn forget_older(&mut self, through: Index) {
        if let Some(seldom) = self.seldom.get_mut() {
            seldom.older.retain(|&older| older <= through);
        }
    }

    /// The place through which the log goes behind a snapshot at `index`.
    fn compaction_point(&mut self, index: Index, options: &SnapshotOptions) -> Option<LogPos> {
        let overhead = options.compaction_overhead.unwrap_or(self.config.compaction_overhead);
        let wanted = match options.compaction_index {
            Some(asked) => asked.min(index),
            None if !self.config.auto_compaction && options.compaction_overhead.is_none() => return None,
            // A log that is no longer than what is kept stays whole.
            None => Index(index.0.checked_sub(overhead)?),
        };
        let to = self.unheld(wanted);
        if to <= self.core.start().index.max(self.truncating) {
            return None;
        }
        self.truncating = to;
        self.core.term_at(to).map(|term| LogPos::new(term, to))
    }
}

/// Why a request can't become a save at this place, if so.
fn refusal(request: &SnapshotRequest, index: Index) -> Option<SnapshotRefusal> {
    // There is no place in the log that the snapshot could stand for.
    if index.is_zero() {
        return Some(SnapshotRefusal::NothingApplied);
    }
    let asked = request.options().compaction_index.filter(|&asked| asked > index)?;
    Some(SnapshotRefusal::CompactionIndex { asked, index })
}

impl StepWorker {
    /// A snapshot request has its turn. It waits for a save that is under way if it, or that one, is an export: what the one
    /// makes is not what the other asks for.
    pub(crate) fn queue_snapshot(&mut self, slot: u32, mut request: SnapshotRequest) {
        let (admission, stuck) = (Arc::clone(&self.snapshots.admission), self.snapshots.spawner.is_stuck());
        let at = self.slot_ref(slot);
        let replica = self.replica(slot);
        // The state machine does not stand at what was handed out: the request's turn comes when the install is durable.
        if replica.seldom.installing.is_some() {
            return self.late.push((at, Late::Request(request)));
        }
        if replica.core.guard() != Guard::None {
            return request.refuse(&replica.shared, RequestError::StateLost);
        }
        // Whoever frees most of the log goes first, and before them what a member waits for: a quiet group may have next to nothing to free.
        let freed = if request.is_urgent { u64::MAX } else { replica.sending.log_bytes() - replica.log_bytes_saved };
        if stuck && request.is_users() {
            let refusal = RequestError::SnapshotRefused(SnapshotRefusal::PoolStalled);
            return request.refuse(&replica.shared, refusal);
        }
        request.admitted = match request.is_users() {
            true => Some(admission.begin()),
            false => admission.ask(&replica.shared, freed, stuck),
        };
        if request.admitted.is_none() {
            tracing::debug!(group = %replica.config.group, replica = %replica.config.replica, freed, "snapshot waits for its turn");
            return;
        }
        if replica.saves > 0 && (replica.exporting || request.export_to().is_some()) {
            if replica.seldom.next_save.is_some() {
                return request.refuse(&replica.shared, RequestError::Busy);
            }
            replica.seldom.next_save = Some(Box::new(request));
        } else {
            let mut items = Vec::new();
            replica.exporting = request.export_to().is_some();
            replica.request_snapshot(request, &mut items);
            if !items.is_empty() {
                let shared = Arc::clone(&replica.shared);
                self.apply[shared.apply_worker].push(ApplyTask { shared, items });
            }
        }
        // Its deadline is one of the replica's now.
        self.activate(slot);
    }

    /// The snapshot at `index` could not be sent to a follower, for want of good files. If it is the newest, another takes its place: the
    /// state is here, and else the follower would ask for ever.
    pub(crate) fn snapshot_damaged(&mut self, slot: u32, index: Index) {
        let at = self.slot_ref(slot);
        let replica = self.replica(slot);
        let is_newest = replica.snapshot.as_ref().is_some_and(|s| s.meta.pos.index == index);
        if !is_newest || replica.record_is_hollow {
            return;
        }
        tracing::error!(group = %replica.config.group, replica = %replica.config.replica, %index, "the newest snapshot is damaged, another takes its place");
        replica.record_is_hollow = true;
        replica.shared.tell(|| ReplicaEvent::SnapshotLost { index });
        let request = SnapshotRequest::periodic(&replica.shared);
        self.late.push((at, Late::Request(request)));
    }

    /// A save has ended: its record is made durable, then the log is truncated.
    pub(crate) fn snapshot_saved(&mut self, at: SlotRef, outcome: SaveOutcome) {
        let replica = self.replica(at.slot);
        replica.saves -= 1;
        let seldom = if replica.saves == 0 { replica.seldom.get_mut() } else { None };
        let next = seldom.and_then(|s| s.next_save.take());
        let SaveOutcome { result, index, previous, request } = outcome;
        let export = request.export_to().map(Path::to_owned);
        match (result, export) {
            (Err(why), export) => self.not_saved(at.slot, export.is_some(), (previous, index), why, request),
            (Ok(_), Some(dir)) => self.exported(at.slot, &dir, index, request),
            (Ok(saved), None) => self.record_snapshot(at, &saved, request),
        }
        if let Some(next) = next {
            self.late.push((at, Late::Request(*next)));
            self.activate(at.slot);
        }
    }

    fn not_saved(
        &mut self,
        slot: u32,
        export: bool,
        (previous, index): (Index, Index),
        why: NotSaved,
        request: SnapshotRequest,
    ) {
        let replica = self.replica(slot);
        let (group, id) = (replica.config.group, replica.config.replica);
        // A leader's snapshot that was installed meanwhile is newer than either.
        if !export && replica.last_request == index {
            replica.last_request = previous;
        }
        // The request before this one may have failed, too, and have ended first: what it left is what was recorded.
        let settled = replica.saves == 0;
        if settled {
            let newest = replica.snapshot.as_ref().map_or(Index::ZERO, |s| s.meta.pos.index);
            replica.last_request = replica.last_request.min(newest);
        }
        let outcome = match why {
            NotSaved::Overlaps => {
                tracing::debug!(%group, replica = %id, %index, "snapshot request ignored, another save is under way");
                Ok(SnapshotOutcome::Ignored)
            }
            NotSaved::Failed(error @ RequestError::SnapshotAborted) => {
                tracing::debug!(%group, replica = %id, %index, "snapshot save aborted");
                Err(error)
            }
            NotSaved::Failed(error) => {
                tracing::warn!(%group, replica = %id, %index, %error, "snapshot save failed");
                Err(error)
            }
        };
        request.complete(outcome);
    }

    /// An export is the user's: nothing here follows from it.
    fn exported(&mut self, slot: u32, dir: &Path, index: Index, request: SnapshotRequest) {
        let shared = &self.replica(slot).shared;
        let dir = export_path(dir, shared.group, index);
        tracing::info!(group = %shared.group, replica = %shared.replica, %index, dir = %dir.display(), "snapshot exported");
        request.complete(Ok(SnapshotOutcome::Exported { index, dir }));
    }

    fn record_snapshot(&mut self, at: SlotRef, saved: &SavedSnapshot, request: SnapshotRequest) {
        let snapshots = Arc::clone(&self.snapshots);
        let replica = self.replica(at.slot);
        let (group, id, index) = (replica.config.group, replica.config.replica, saved.meta.pos.index);
        let newest = replica.snapshot.as_ref().map_or(Index::ZERO, |s| s.meta.pos.index);
        let overtaken = newest > index || (newest == index && !replica.record_is_hollow);
        if overtaken {
            // A leader's snapshot was installed meanwhile: this one is out of date, and its record would be too.
            sometimes!("save-overtaken-by-an-install");
            tracing::debug!(%group, replica = %id, %index, "snapshot overtaken by an install");
            snapshots.discard(replica, index);
            return request.complete(Err(RequestError::Snapshot("overtaken by an install".to_owned())));
        }
        let mut update = replica.empty_update();
        for to in replica.late_transfers() {
            snapshots.sends.abort(group, to);
        }
        replica.keep_older(newest);
        let compact_to = replica.compaction_point(index, request.options());
        update.compact_to = compact_to;
        let record = record_of(saved, false);
        update.record = Some(Box::new(Record::Snapshot(record.clone())));
        replica.snapshot = Some(Box::new(record));
        replica.log_bytes_saved = replica.sending.log_bytes();
        tracing::debug!(%group, replica = %id, %index, ?compact_to, "snapshot record on its way");
        let after = AfterDurable::Saved { meta: Box::new(saved.meta.clone()), compact_to, request };
        self.push_update(update);
        self.open.after.push((at, after));
    }
}
