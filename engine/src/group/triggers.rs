//! The applied indexes at which an apply worker notifies a replica.

use crate::group::{GroupShared, reason};
use longboat_raft::Index;
use std::sync::atomic::{AtomicU64, Ordering};

const NEVER: u64 = u64::MAX;

pub(super) struct Triggers {
    /// Applied entries between periodic snapshots; 0 for none.
    snapshot_entries: u64,
    snapshot_at: AtomicU64,
    notify_at: AtomicU64,
}

impl Triggers {
    pub(super) const fn new(snapshot_entries: u64) -> Self {
        Self { snapshot_entries, snapshot_at: AtomicU64::new(NEVER), notify_at: AtomicU64::new(NEVER) }
    }
}

impl GroupShared {
    /// Applied entries between periodic snapshots; 0 for none.
    pub(crate) const fn snapshot_entries(&self) -> u64 {
        self.triggers.snapshot_entries
    }

    /// Counts the entries until the next periodic snapshot from `index`.
    pub(crate) fn schedule_snapshot(&self, index: Index) {
        let entries = Some(self.triggers.snapshot_entries).filter(|entries| *entries > 0);
        self.triggers.snapshot_at.store(entries.map_or(NEVER, |it| index.0.saturating_add(it)), Ordering::Relaxed);
    }

    /// Makes a snapshot due after the next entry, also without periodic ones.
    pub(crate) fn hasten_snapshot(&self) {
        self.triggers.snapshot_at.store(0, Ordering::Relaxed);
    }

    /// Requests a periodic snapshot if one is due at the end of a run.
    pub(crate) fn check_snapshot_due(&self, last: Index) {
        if last.0 >= self.triggers.snapshot_at.load(Ordering::Relaxed) {
            self.schedule_snapshot(last);
            self.ready(reason::SNAPSHOT_DUE);
        }
    }

    /// Has the replica notified once `index` is applied. Returns whether it is applied already.
    pub(crate) fn notify_when_applied(&self, index: Index) -> bool {
        // Store, then load: `publish_applied` does the reverse, so one of the two sees the other.
        self.triggers.notify_at.store(index.0, Ordering::SeqCst);
        self.published.applied.load(Ordering::SeqCst) >= index.0
    }

    /// Advances the applied index, and notifies the replica if it waits for that.
    pub(crate) fn publish_applied(&self, last: Index, is_check: bool) {
        self.published.applied.store(last.0, Ordering::SeqCst);
        if is_check {
            self.ready(reason::CHECKED);
        }
        if last.0 >= self.triggers.notify_at.load(Ordering::SeqCst) {
            self.triggers.notify_at.store(NEVER, Ordering::Relaxed);
            self.ready(reason::APPLIED);
        }
    }
}
