//! Markers for on-disk state machine storage whose contents do not come from the replica's current log.
//!
//! Recovery normally skips a snapshot whose commands the storage has already applied. Skipping is wrong after an
//! import, or when a replica joins with storage that another replica left behind, because the storage may contain
//! commands that are not in the replica's log.
//!
//! Invariant: a marker exists from before the replica can see such storage until a full snapshot has durably replaced
//! that storage. The marker is an empty file in the replica's directory, named after the first epoch to which it
//! applies. An interrupted import leaves a marker for a future epoch, which has no effect yet.

use super::error::SnapshotError;
use super::store::{SnapshotStore, integer};
use longboat_raft::{GroupEpoch, GroupId, ReplicaId};

const MARK_START: &str = "former-storage-";

pub(super) fn since(name: &str) -> Option<GroupEpoch> {
    integer(name.strip_prefix(MARK_START)?).map(GroupEpoch)
}

impl SnapshotStore {
    /// Durably marks the replica's storage as stale from epoch `since` on, until a full snapshot replaces it.
    pub fn distrust_storage(&self, group: GroupId, replica: ReplicaId, since: GroupEpoch) -> Result<(), SnapshotError> {
        let dir = self.replica_dir(group, replica);
        self.disk.create_dir_all(&dir)?;
        let mark = dir.join(format!("{MARK_START}{since}"));
        // The marker exists if an interrupted import is being repeated.
        if !self.disk.exists(&mark)? {
            self.disk.create(&mark)?.sync_data()?;
        }
        self.disk.sync_dir(&dir)?;
        self.sync_ancestors(group, replica)
    }

    /// Whether the replica's storage is marked as stale in `epoch`.
    pub fn distrusts_storage(
        &self,
        group: GroupId,
        replica: ReplicaId,
        epoch: GroupEpoch,
    ) -> Result<bool, SnapshotError> {
        let names = self.names(&self.replica_dir(group, replica))?;
        Ok(names.iter().filter_map(|name| since(name)).any(|since| since <= epoch))
    }

    /// Removes the markers that declare the replica's storage stale. Call this once the storage durably contains state
    /// that matches the replica's current log.
    pub fn trust_storage(&self, group: GroupId, replica: ReplicaId) -> Result<(), SnapshotError> {
        let dir = self.replica_dir(group, replica);
        let mut names = self.names(&dir)?;
        names.retain(|name| since(name).is_some());
        if names.is_empty() {
            return Ok(());
        }
        for name in names {
            self.disk.remove_file(&dir.join(name))?;
        }
        Ok(self.disk.sync_dir(&dir)?)
    }
}
