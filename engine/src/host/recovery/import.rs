//! Imports an export into a running host, as the only voter of a new epoch.
//!
//! Invariant: a crash leaves no replica, a blank one or the whole import. The snapshot file is an orphan until the journal
//! records it.

use crate::error::StartError;
use crate::host::start::{Start, StartSpec, Starter};
use crate::host::stored_lineage::stored_lineage;
use longboat_io::SharedDisk;
use longboat_logdb::SnapshotRecord;
use longboat_raft::{GroupId, GroupIdentity, Member, Membership, ReplicaId};
use longboat_rsm::lineage::Lineage;
use longboat_rsm::snapshot::{Keep, SnapshotError, SnapshotHeader, SnapshotReader, StagedImport};

/// A verified copy of an export, which nothing refers to yet. Dropping it removes the copy.
#[derive(Debug)]
pub struct StagedReplica {
    life: GroupIdentity,
    replica: ReplicaId,
    snapshot: StagedImport,
}

impl Starter {
    /// The disk on which this host finds exports.
    pub fn export_disk(&self) -> &SharedDisk {
        self.snapshots.store().export_disk()
    }

    /// Copies an export that was just opened for a replica that is to begin `life`, under an ID that the group has not used. Blocks.
    ///
    /// # Errors
    /// If the export is corrupt, or a write fails.
    pub fn stage_import(&self, export: SnapshotReader, life: GroupIdentity) -> Result<StagedReplica, SnapshotError> {
        let (host, group) = (&self.host, life.group);
        let former = export.header().meta.membership.clone();
        let mut removed = former.removed.clone();
        removed.extend(former.replicas());
        removed.extend(host.registry.stored(group).into_iter().flat_map(|state| state.bootstrap.gone));
        removed.extend(host.hosted_replica(group).map(|leftover| leftover.replica));
        let above = removed.last().and_then(|highest| highest.0.checked_add(1));
        let unused = above.into_iter().chain(1..).map(ReplicaId).find(|id| !removed.contains(id));
        let replica = unused.expect("a group has used fewer than 2^64 IDs");
        let member = Member { host: host.config.host, store: host.incarnations.store() };
        let members =
            Membership { removed, change_id: former.change_id, ..Membership::from_voters([(replica, member)]) };
        let change = |header: &mut SnapshotHeader| (header.epoch, header.meta.membership) = (life.epoch(), members);
        // The group is unavailable until this file exists, so it is not throttled.
        let store = self.snapshots.store().clone().with_write_limit(0);
        let snapshot = store.import_opened(Keep::All, export, replica, change)?;
        Ok(StagedReplica { life, replica, snapshot })
    }

    /// Starts a staged replica, which the factory `machine` manages from now on. The group must have no replica here. Blocks.
    ///
    /// # Errors
    /// If the factory or a write fails.
    pub fn start_import(&self, staged: StagedReplica, machine: &str) -> Result<(), StartError> {
        let StagedReplica { life: GroupIdentity { group, history }, replica, snapshot } = staged;
        self.host.factories.catalog().ok_or(StartError::NoMachine(group))?.forget_deletion(group);
        let built = self.host.prepare_replica(machine, group, replica, false)?;
        let failed = |error| StartError::Machine { group, reason: format!("cannot import its snapshot: {error}") };
        // An earlier attempt may have published a snapshot, and failed to start.
        let store = self.snapshots.store();
        store
            .list(group, replica)
            .map_err(failed)?
            .into_iter()
            .try_for_each(|at| store.remove(group, replica, at))
            .map_err(failed)?;
        let saved = snapshot.publish().map_err(failed)?;
        let record = SnapshotRecord { meta: saved.meta, bytes: saved.bytes, resets_log: true };
        self.start(vec![StartSpec::of(Start::Import(Box::new(record), history), built)]).map(drop)
    }

    /// The lineage of the group's replica, also while that is stopped or loads its snapshot. `None` if it is unreadable. Blocks.
    pub fn readable_lineage(&self, group: GroupId) -> Option<Lineage> {
        let store = self.snapshots.store();
        match self.host.registry.find(group) {
            (Some(shared), _) if shared.published.applied() >= shared.published.snapshot() => Some(shared.lineage()),
            (Some(shared), _) => store.open(group, shared.replica, shared.published.snapshot()).ok()?.lineage().ok(),
            (None, state) => stored_lineage(store, &*self.reader, &state?).ok(),
        }
    }
}
