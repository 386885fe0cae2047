//! Stores an export as a replica of a new epoch, in a running host.
//!
//! Invariant: a crash leaves no replica, or the whole import. The snapshot file is an orphan until the journal records
//! it, and an on-disk state machine's storage is marked as stale before that.

use crate::error::StartError;
use crate::group::admin::Reply;
use crate::host::first_state::state_of;
use crate::host::start::{Start, StartSpec, Starter};
use crate::host::stored_lineage::stored_lineage;
use crate::log::writer::SealedBatch;
use crate::state::registry::placement_file::Managed;
use crate::util::NEVER;
use longboat_io::SharedDisk;
use longboat_logdb::{Record, SnapshotRecord, Update};
use longboat_raft::{GroupId, History, ReplicaId, SnapshotMeta};
use longboat_rsm::Pending;
use longboat_rsm::lineage::Lineage;
use longboat_rsm::snapshot::{Keep, SnapshotError, SnapshotHeader, open_export};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The replica that an export is to become.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The group.
    pub group: GroupId,
    /// The bits of its new [`History`].
    pub history: u64,
    /// The local replica. It may have an ID from an earlier epoch.
    pub replica: ReplicaId,
    /// The position of the export, and the members of the new epoch.
    pub meta: SnapshotMeta,
    /// The factory that is to manage the replica.
    pub factory: Option<String>,
}

impl Import {
    /// Whether the replica is a witness, and so needs no export.
    pub fn is_witness(&self) -> bool {
        self.meta.membership.is_witness(self.replica)
    }
}

impl Starter {
    /// The disk on which this host finds exports.
    pub fn export_disk(&self) -> &SharedDisk {
        self.snapshots.store().export_disk()
    }

    /// Stores the export in `dir` as a stopped replica. Blocks while it copies the export. The result resolves once the
    /// replica is durable.
    ///
    /// # Errors
    /// If the group has a replica here, the export is corrupt, or a write fails.
    pub fn store_import(&self, import: &Import, dir: &Path) -> Result<Pending<()>, StartError> {
        if !self.host.registry.begin_cleanup(import.group) {
            return Err(StartError::AlreadyStarted(import.group));
        }
        let stored = self.write_import(import, dir);
        self.host.registry.finish_removal(import.group);
        stored.map_err(|error| StartError::Machine {
            group: import.group,
            reason: format!("cannot import its snapshot: {error}"),
        })
    }

    fn write_import(&self, import: &Import, dir: &Path) -> Result<Pending<()>, SnapshotError> {
        let (group, replica, witness) = (import.group, import.replica, import.is_witness());
        let bytes = if witness { 0 } else { self.copy_export(import, dir)? };
        if let Some(file) = self.host.factories.catalog() {
            file.forget_deletion(group);
            let managed = import.factory.clone().map(|machine| Managed { replica, machine, witness, deleting: None });
            file.set_replica(group, managed);
            file.flush()?;
        }
        let record = SnapshotRecord { meta: import.meta.clone(), bytes, resets_log: true };
        let mut state = state_of(record.clone(), History(import.history), group, replica);
        state.bootstrap.gone = self.host.registry.stored(group).map(|former| former.bootstrap.gone).unwrap_or_default();
        state.bootstrap.gone.remove(&replica);
        let update = |record| Update {
            group,
            hard_state: state.hard_state,
            record: Some(Box::new(record)),
            ..Update::default()
        };
        let updates = vec![update(Record::Bootstrap(state.bootstrap.clone())), update(Record::Snapshot(record))];
        let (durable, reply) = Reply::new(NEVER);
        self.writer.push(SealedBatch { updates, durable: Some(reply), ..SealedBatch::default() });
        self.host.registry.add_imported(state);
        Ok(durable)
    }

    /// Returns the size of the copy.
    fn copy_export(&self, import: &Import, dir: &Path) -> Result<u64, SnapshotError> {
        // The group is unavailable until this file exists, so it is not throttled.
        let store = self.snapshots.store().clone().with_write_limit(0);
        // An earlier attempt may have published a snapshot.
        store.remove_replica(import.group, import.replica)?;
        let change = |header: &mut SnapshotHeader| {
            (header.epoch, header.meta) = (History(import.history).epoch(), import.meta.clone());
        };
        let staged = store.import_opened(Keep::All, open_export(self.export_disk(), dir)?, import.replica, change)?;
        staged.distrust_storage()?;
        Ok(staged.publish()?.bytes)
    }

    /// Starts the group's stopped replica, if a factory manages it. Blocks.
    ///
    /// # Errors
    /// If the factory or the start fails.
    pub fn start_imported(&self, group: GroupId) -> Result<(), StartError> {
        let (None, Some(own)) = (self.host.group(group), self.host.hosted_replica(group)) else { return Ok(()) };
        let Some(machine) = own.machine else { return Ok(()) };
        let witness = own.membership.is_witness(own.replica);
        let built =
            self.host.factories.build(group, &Managed { replica: own.replica, machine, witness, deleting: None });
        self.start(vec![StartSpec::of(Start::Restart, built?)]).map(drop)
    }

    /// The lineage of the group's replica, also while that is stopped or loads its snapshot. `None` if it is
    /// unreadable. Blocks.
    pub fn readable_lineage(&self, group: GroupId) -> Option<Lineage> {
        let store = self.snapshots.store();
        match self.host.registry.find(group) {
            (Some(shared), _) if shared.published.applied() >= shared.published.snapshot() => Some(shared.lineage()),
            (Some(shared), _) => store.open(group, shared.replica, shared.published.snapshot()).ok()?.lineage().ok(),
            (None, state) => stored_lineage(store, &*self.reader, &state?).ok(),
        }
    }
}
