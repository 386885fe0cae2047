//! A follower's side of a snapshot: the received file is recorded, and the state machine recovers from it.
//!
//! Invariant: after a snapshot has reset the log, nothing is read, saved or applied until its record is durable. A
//! crash must not leave the state machine ahead of a log that has no record of the snapshot.

use crate::events::ReplicaEvent;
use crate::group::snapshot::SnapshotRequest;
use crate::log::pipeline::AfterDurable;
use crate::mailbox::{ApplyItem, Recovery};
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use crate::replica::snapshot::unsynced::superseded;
use crate::snapshot::{Received, SnapshotIo};
use crate::state::metrics::Counted;
use longboat_logdb::{Record, SnapshotRecord};
use longboat_raft::{Guard, Index, SnapshotMeta, sometimes};
use std::sync::atomic::Ordering;

impl Replica {
    /// Whether the core may be given a leader's snapshot at `index`. A redundant snapshot is delivered without its
    /// file; if the state was lost since, there would be nothing to recover from.
    pub(crate) fn admit_snapshot(&mut self, io: &SnapshotIo, index: Index) -> bool {
        if self.core.guard() != Guard::None && !io.has_received(self.config.group, index) {
            return false;
        }
        // Set before the sender is checked, so that the file of a rejected sender is deleted too.
        self.cold.delivered = Some(index);
        // Accept no snapshot during log replay. The replay may have to finish a split in place, whose child is in the
        // state machine's storage but not yet in the journal.
        !self.core.is_replaying()
    }

    /// Deletes a delivered snapshot that the core did not install.
    pub(crate) fn discard_uninstalled(&mut self, io: &SnapshotIo) {
        if let Some(index) = self.cold.get_mut().and_then(|s| s.delivered.take())
            && io.take_received(self.config.group, index).is_some()
        {
            self.discard_snapshot(io, index);
        }
    }

    /// Returns the record of a snapshot that the core has accepted, for the caller to add to the open batch.
    #[cold]
    pub(crate) fn record_install(&mut self, cx: &mut StepContext, meta: SnapshotMeta, resets_log: bool) -> Box<Record> {
        let Received { bytes, lease_nanos } =
            cx.io.take_received(self.config.group, meta.pos.index).unwrap_or_default();
        lease_nanos.into_iter().for_each(|nanos| self.core.restore_lease(nanos));
        let record = SnapshotRecord { meta: meta.clone(), bytes, resets_log };
        self.snapshots.installed(record.clone());
        self.abandon_unsynced(&cx.io, &superseded());
        cx.pipeline.after_durable(AfterDurable::Installed { at: self.at, meta: Box::new(meta), resets_log });
        Box::new(Record::Snapshot(record))
    }

    /// Finishes an install whose record is durable, and starts the recovery that waited for it.
    pub(crate) fn install_durable(&mut self, cx: &mut StepContext, meta: Box<SnapshotMeta>, resets_log: bool) {
        let (group, replica, index) = (self.config.group, self.config.replica, meta.pos.index);
        if resets_log && self.cold.installing == Some(index) {
            self.cold.installing = None;
            cx.apply(&self.shared, ApplyItem::Recover(meta));
        }
        let shared = &self.shared;
        shared.host.metrics.count(Counted::SnapshotInstalled);
        shared.published.counters.installed.fetch_add(1, Ordering::Relaxed);
        shared.published.snapshot.store(index.0, Ordering::Relaxed);
        shared.schedule_snapshot(index);
        self.replace_redundant_file();
        sometimes!("snapshot-installed");
        tracing::info!(%group, %replica, %index, "snapshot installed");
        shared.emit(|| ReplicaEvent::SnapshotInstalled { index });
        let lost = self.snapshots.install_recorded(index);
        if lost > index {
            cx.io.remove_copy(group, replica, lost);
        }
        // The log no longer continues from the fallback snapshots.
        self.forget_older(Index::ZERO);
        self.remove_obsolete_snapshots(&cx.io);
    }

    /// Handles the outcome of a recovery to `index`.
    pub(crate) fn recovery_ended(&mut self, cx: &mut StepContext, index: Index, how: Recovery) {
        if self.snapshots.newest_index() > index {
            // A newer snapshot was installed meanwhile, and its recovery comes next.
            return;
        }
        let Recovery::Done { used } = how else {
            self.take_applied();
            self.core.lose_machine(cx.io.host.clock.now());
            self.forget_older(Index::ZERO);
            return self.shared.emit(|| ReplicaEvent::StateLost { index });
        };
        self.core.applied(index);
        self.core.restore_lease(self.shared.lineage().lease_nanos());
        self.snapshots.recovered(index, used);
        self.remove_obsolete_snapshots(&cx.io);
        if used < index {
            // The recorded snapshot is corrupt: save a replacement.
            self.forget_older(used);
            self.shared.emit(|| ReplicaEvent::SnapshotDamaged { index, used });
            cx.defer(self.at, Deferred::Request(SnapshotRequest::periodic(&self.shared)));
        }
    }
}
