//! Checks data directories into which a backup of the sharded store was restored:
//!
//! - No key has two owners, and after a complete backup every key has one.
//! - A key's owner has every write that was acknowledged before the backup began, unless its export is stale.
//! - A restore in place leaves no group that owns a key which a restored group has too.

use crate::check::splits::{Floor, Lengths, SplitOracle};
use crate::machines::shard::{KEYS, Shard, is_shard};
use longboat::BackupManifest;
use longboat_io::SharedDisk;
use longboat_logdb::{GroupState, SharedLog, SharedLogConfig};
use longboat_raft::GroupId;
use longboat_rsm::snapshot::SnapshotStore;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;

/// The checker of one backup.
pub(crate) struct BackupOracle<'a> {
    oracle: &'a SplitOracle,
    /// The acknowledged writes of each key when the backup began.
    floors: Vec<Floor>,
    /// The restored owner of each key that has one.
    owners: BTreeMap<u8, GroupId>,
    pub(crate) lengths: Lengths,
}

impl<'a> BackupOracle<'a> {
    /// Call this before the first attempt.
    pub(crate) fn begin(oracle: &'a SplitOracle) -> Self {
        let floors = (0..KEYS).map(|key| oracle.floor(key)).collect();
        Self { oracle, floors, owners: BTreeMap::new(), lengths: Lengths::new() }
    }

    /// Whether the backup belongs to one history, which is still the current one.
    pub(crate) fn applies(&self) -> bool {
        self.oracle.is_undisturbed_since(self.floors[0])
    }

    /// Checks a new data directory that got every group of the backup.
    pub(crate) fn restored(
        &mut self,
        manifest: &BackupManifest,
        disk: &SharedDisk,
        log: SharedLogConfig,
    ) -> Result<(), Box<dyn Error>> {
        let store = SnapshotStore::new(Arc::clone(disk), log.data_dir.join("snapshots"));
        self.owners.clear();
        self.lengths.clear();
        for state in stored_shards(disk, log)? {
            let (group, snapshot) = (state.group, state.snapshot.ok_or("a restored group has no snapshot")?);
            let mut reader = store.open(group, state.bootstrap.replica, snapshot.meta.pos.index)?;
            reader.sessions()?;
            let shard = Shard::read(&mut reader)?;
            let is_stale = manifest.groups.iter().any(|export| export.group == group && export.stale);
            for (key, len) in (0..KEYS).filter_map(|key| Some((key, shard.len(key.into()).0?))) {
                if let Some(other) = self.owners.insert(key, group) {
                    return Err(format!("key {key} is restored in both group {other} and group {group}").into());
                }
                self.lengths.entry(group).or_default().insert(key, len);
                let floor = self.floors[usize::from(key)].len;
                if len < floor && !is_stale {
                    return Err(
                        format!("group {group} has {len} of the {floor} acknowledged writes of key {key}").into()
                    );
                }
            }
        }
        // The run's ordinary group may be on other hosts.
        let is_complete = manifest.skipped.iter().all(|skipped| !is_shard(skipped.group))
            && manifest.unreachable.is_empty()
            && manifest.groups.iter().all(|export| !export.stale);
        // Before the first write, the root may not exist yet.
        let exists = !self.owners.is_empty() || self.floors.iter().any(|floor| floor.len > 0);
        let is_lacking =
            |key: &u8| !self.owners.contains_key(key) && self.oracle.deletion(self.oracle.owner(*key)).is_none();
        match (0..KEYS).find(is_lacking).filter(|_| is_complete && exists) {
            Some(key) => Err(format!("it is complete, but lacks key {key} of group {}", self.oracle.owner(key)).into()),
            None => Ok(()),
        }
    }

    /// Checks the groups that restores in place have left beside the restored ones.
    pub(crate) fn kept(&self, groups: &BTreeSet<GroupId>) -> Result<(), Box<dyn Error>> {
        let restored: BTreeSet<_> = self.owners.values().collect();
        let owners = self.owners.iter().map(|(key, restored)| (key, restored, self.oracle.owner(*key)));
        match owners.into_iter().find(|(.., owner)| groups.contains(owner) && !restored.contains(owner)) {
            Some((key, parent, child)) => {
                Err(format!("after a restore in place, both group {parent} and group {child} own key {key}").into())
            }
            None => Ok(()),
        }
    }
}

/// The replicas of the sharded store in a data directory.
pub(crate) fn stored_shards(disk: &SharedDisk, log: SharedLogConfig) -> Result<Vec<GroupState>, Box<dyn Error>> {
    let groups = SharedLog::open(Arc::clone(disk), log)?.groups.into_iter();
    Ok(groups.filter(|state| is_shard(state.group) && !state.removed).collect())
}
