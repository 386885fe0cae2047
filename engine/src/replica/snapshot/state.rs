//! A replica's bookkeeping of its snapshots.
//!
//! Invariants:
//! - A failed or aborted save restores the index of the previous request, so that the next request is not ignored.
//! - An export changes neither the newest record nor the index of the last request.

use crate::group::snapshot::SnapshotRequest;
use longboat_logdb::SnapshotRecord;
use longboat_raft::Index;

/// The newest snapshot of a replica, and the saves in progress.
#[derive(Debug, Default)]
pub struct SnapshotState {
    newest: Option<Box<SnapshotRecord>>,
    /// The files of `newest` are corrupt, so the next save runs even if nothing new was applied.
    newest_is_corrupt: bool,
    /// The replica's directory may hold a snapshot.
    may_have_files: bool,
    last_request: Index,
    /// Saves that are queued or running.
    saves: u32,
    /// Saves that have ended, and wait for the state machine's sync.
    unsynced: u32,
    /// The last request lets the state machine choose when to sync its storage.
    is_unawaited: bool,
    /// The latest save is an export.
    exporting: bool,
    /// The last request only replaces a redundant snapshot file, so it compacts no log and cannot satisfy a client's
    /// request.
    only_replaces: bool,
    /// An automatic snapshot could not start because other saves were running, and is requested again when the last of
    /// them ends.
    pub(super) is_overdue: bool,
    /// A default snapshot has failed, and no snapshot was saved or installed since.
    has_failed_by_default: bool,
    /// The total bytes that had been appended to the log when the newest snapshot was saved.
    log_bytes_saved: u64,
    /// The newest snapshot that the state machine has recovered from or saved.
    recovered: Index,
    recorded: Index,
}

impl SnapshotState {
    /// The state at start-up. `recovered` says whether the state machine already contains `newest`.
    pub(super) fn restored(newest: Option<SnapshotRecord>, recovered: bool) -> Self {
        let index = newest.as_ref().map_or(Index::ZERO, |s| s.meta.pos.index);
        let recovered = if recovered { index } else { Index::ZERO };
        let (may_have_files, newest) = (newest.is_some(), newest.map(Box::new));
        Self { newest, may_have_files, last_request: index, recorded: index, recovered, ..Self::default() }
    }

    /// The newest snapshot whose record is durable or being written.
    pub fn newest(&self) -> Option<&SnapshotRecord> {
        self.newest.as_deref()
    }

    pub(super) fn newest_index(&self) -> Index {
        self.newest().map_or(Index::ZERO, |s| s.meta.pos.index)
    }

    /// The newest snapshot, unless its files are corrupt.
    pub(super) fn intact(&self) -> Option<&SnapshotRecord> {
        self.newest().filter(|_| !self.newest_is_corrupt)
    }

    pub(super) fn is_newest_corrupt(&self) -> bool {
        self.newest_is_corrupt
    }

    pub(crate) fn has_failed_by_default(&self) -> bool {
        self.has_failed_by_default
    }

    pub(super) fn default_save_ended(&mut self, has_succeeded: bool) {
        self.has_failed_by_default = !has_succeeded;
    }

    /// The index of the newest snapshot whose record is durable.
    pub fn recorded(&self) -> Index {
        self.recorded
    }

    /// The `recorded` index, if that snapshot is still the newest and has an intact file. Otherwise zero.
    pub(super) fn recorded_file(&self) -> Index {
        let has_file = self.intact().is_some_and(|s| s.bytes > 0 && s.meta.pos.index == self.recorded);
        if has_file { self.recorded } else { Index::ZERO }
    }

    /// The applied index of the last snapshot request.
    pub fn last_request(&self) -> Index {
        self.last_request
    }

    /// Whether the state machine has yet to recover from the recorded snapshot.
    pub(super) fn is_loading(&self) -> bool {
        self.recovered < self.recorded
    }

    /// The oldest snapshot that a restart or a running recovery may need.
    pub(super) fn oldest_needed(&self) -> Index {
        self.recorded.min(self.recovered)
    }

    /// Records that the snapshot files below index `keep` are about to be deleted. Returns whether the replica may have
    /// any files to delete.
    pub(super) fn release_files(&mut self, keep: Index) -> bool {
        let keeps_none = self.newest().is_some_and(|newest| newest.bytes == 0 && newest.meta.pos.index <= keep);
        let may_have_files = self.may_have_files;
        self.may_have_files &= !keeps_none;
        may_have_files
    }

    /// Whether a record or a running save may refer to the files of the snapshot at `index`.
    pub(super) fn refers_to(&self, index: Index) -> bool {
        [self.last_request, self.newest_index(), self.recorded].contains(&index)
    }

    /// How many of the `log_bytes` appended so far a new snapshot would allow to be compacted.
    pub(crate) fn unsaved_bytes(&self, log_bytes: u64) -> u64 {
        log_bytes - self.log_bytes_saved
    }

    /// Whether a save at `index` would repeat an earlier one.
    pub(super) fn is_redundant(&self, index: Index) -> bool {
        index <= self.last_request && !(self.newest_is_corrupt && self.is_idle())
    }

    fn is_idle(&self) -> bool {
        self.saves == 0 && self.unsynced == 0
    }

    /// Whether a request must wait for the running saves: an export and a local save cannot stand in for each other.
    pub(super) fn must_wait(&self, request: &SnapshotRequest) -> bool {
        let is_weaker = (self.only_replaces && request.is_from_client()) || (self.is_unawaited && request.is_awaited());
        self.saves > 0 && (self.exporting || request.export_to().is_some() || is_weaker)
    }

    /// Records the start of a save at `index`. Returns the index of the previous request.
    pub(super) fn begin_save(&mut self, index: Index, export: bool, only_replaces: bool, is_unawaited: bool) -> Index {
        self.saves += 1;
        self.exporting = export;
        if export {
            return self.last_request;
        }
        (self.only_replaces, self.is_unawaited) = (only_replaces, is_unawaited);
        std::mem::replace(&mut self.last_request, index)
    }

    /// Whether the newest snapshot is at `index`, and was saved only to replace a file. If so, the snapshot now counts
    /// as requested by a client.
    pub(super) fn adopt_replacement(&mut self, index: Index) -> bool {
        let is_own = self.intact().is_some_and(|newest| newest.meta.pos.index == index && !newest.resets_log);
        is_own && std::mem::take(&mut self.only_replaces)
    }

    /// Records the end of a save. Returns whether it was the last one running.
    pub(super) fn end_save(&mut self) -> bool {
        self.saves -= 1;
        self.saves == 0
    }

    pub(super) fn begin_wait(&mut self) {
        self.unsynced += 1;
    }

    pub(super) fn end_wait(&mut self) {
        self.unsynced -= 1;
    }

    /// Undoes the request of a save that has ended without a snapshot.
    pub(super) fn save_failed(&mut self, index: Index, previous: Index, export: bool) {
        // A leader's snapshot that was installed meanwhile is newer than this request and the previous request.
        if !export && self.last_request == index {
            self.last_request = previous;
        }
        // The previous request may have failed too, and have ended first.
        if self.is_idle() {
            self.last_request = self.last_request.min(self.newest_index());
        }
    }

    /// Whether an install has made the save at `index` obsolete.
    pub(super) fn is_overtaken(&self, index: Index) -> bool {
        self.newest_index() > index || (self.newest_index() == index && !self.newest_is_corrupt)
    }

    /// Makes the replica's own snapshot the newest.
    pub(super) fn saved(&mut self, record: SnapshotRecord, log_bytes: u64) {
        if self.is_idle() {
            // The snapshot may have been taken at a lower index than was requested.
            self.last_request = self.last_request.min(record.meta.pos.index);
        }
        self.set_newest(record);
        self.log_bytes_saved = log_bytes;
    }

    /// Makes a leader's snapshot the newest.
    pub(super) fn installed(&mut self, record: SnapshotRecord) {
        let index = record.meta.pos.index;
        self.last_request = if record.resets_log { index } else { self.last_request.max(index) };
        self.only_replaces = false;
        self.set_newest(record);
    }

    fn set_newest(&mut self, record: SnapshotRecord) {
        self.may_have_files |= record.bytes > 0;
        self.newest = Some(Box::new(record));
        self.newest_is_corrupt = false;
        self.has_failed_by_default = false;
    }

    pub(super) fn save_recorded(&mut self, index: Index) {
        self.recorded = self.recorded.max(index);
        self.recovered = self.recovered.max(index);
    }

    /// Returns the index that was recorded before, which is higher if that snapshot was lost.
    pub(super) fn install_recorded(&mut self, index: Index) -> Index {
        std::mem::replace(&mut self.recorded, index)
    }

    /// The state machine has recovered to `index` from the snapshot at `used`, which is older if the newest is corrupt.
    pub(super) fn recovered(&mut self, index: Index, used: Index) {
        self.recovered = self.recovered.max(used);
        if used < index {
            self.newest_is_corrupt = true;
            self.last_request = used;
        }
    }

    /// Marks the snapshot at `index` as corrupt. Returns whether it is the newest and was not marked before.
    pub(super) fn mark_corrupt(&mut self, index: Index) -> bool {
        let is_new = self.intact().is_some_and(|s| s.meta.pos.index == index);
        self.newest_is_corrupt |= is_new;
        is_new
    }
}
