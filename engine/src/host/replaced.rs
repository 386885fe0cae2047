//! Deletes the state machine's storage of a replica that an offline import has replaced by a replica with another ID.
//!
//! Releases up to 0.1.4 ran that import without the application, and left a marker in the former replica's snapshot
//! directory. That directory stays until the storage is deleted.
//!
//! Invariant: storage is deleted only while no replica of the group needs its own storage. The reason is that a factory
//! may ignore the replica's ID, and so give the old and the new replica the same storage.

use crate::host::start::Starter;
use crate::state::registry::placement_file::DISCARDED;
use longboat_raft::{GroupId, ReplicaId};
use longboat_rsm::MachineKind;
use longboat_rsm::snapshot::SnapshotError;

impl Starter {
    /// Deletes the storage of the replaced replicas, and returns the failures. Call this before their groups start, and
    /// again to retry. Blocks.
    pub fn delete_replaced(&self) -> Vec<(GroupId, String)> {
        let mut failures = Vec::new();
        self.replaced.lock().retain(|&(group, former)| {
            let failure = self.delete_former(group, former).err();
            let remains = failure.is_some();
            failures
                .extend(failure.map(|why| (group, format!("cannot delete the storage of replica {former}: {why}"))));
            remains
        });
        failures
    }

    /// Whether a stopped replica is known to replace its storage by a snapshot when it starts, as after an import.
    /// Blocks.
    pub fn replaces_storage(&self, group: GroupId) -> bool {
        self.host.registry.stored(group).is_some_and(|state| {
            let marked =
                self.snapshots.store().distrusts_storage(group, state.bootstrap.replica, state.bootstrap.epoch);
            marked.unwrap_or(false)
        })
    }

    fn delete_former(&self, group: GroupId, former: ReplicaId) -> Result<(), String> {
        if self.host.hosted_replica(group).is_some_and(|own| own.replica == former) {
            return Ok(());
        }
        if let Some(machine) = self.idle_factory(group).map_err(|error| error.to_string())? {
            self.host.factories.delete_unused(&machine, group, former)?;
        }
        if let Err(error) = self.snapshots.store().remove_replica(group, former) {
            tracing::warn!(%group, replica = %former, %error, "cannot delete orphaned snapshots");
        }
        Ok(())
    }

    /// The group's factory, unless a replica may rely on what the factory has stored.
    fn idle_factory(&self, group: GroupId) -> Result<Option<String>, SnapshotError> {
        let (factories, store) = (&self.host.factories, self.snapshots.store());
        let (None, stored) = self.host.registry.find(group) else { return Ok(None) };
        let Some(state) = stored.filter(|state| !state.removed) else {
            // A second restore has also removed the replica that replaced `former`.
            let record = factories.catalog().and_then(|file| file.replica(group));
            return Ok(record.filter(|managed| managed.deleting == Some(DISCARDED)).map(|managed| managed.machine));
        };
        let (replica, snapshot) = (state.bootstrap.replica, state.snapshot.map(|record| record.meta));
        let is_in_memory =
            |index| store.open(group, replica, index).is_ok_and(|it| it.header().kind != MachineKind::OnDisk);
        let is_idle = store.distrusts_storage(group, replica, state.bootstrap.epoch)?
            || snapshot.is_some_and(|meta| meta.membership.is_witness(replica) || is_in_memory(meta.pos.index));
        Ok(factories.machine_of(group, replica).filter(|_| is_idle))
    }
}
