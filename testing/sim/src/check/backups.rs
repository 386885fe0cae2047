//! Checks the exports in a backup of the sharded store:
//!
//! - No key has two owners, and in a complete backup every key has an owner.
//! - A key's owner has every write that was acknowledged before the backup began, unless its export is stale.
//! - A backup that claims to be consistent matches the state of all groups at a single point in time.

use crate::check::splits::{Floor, Lengths, SplitOracle};
use crate::machines::shard::{KEYS, Shard, is_shard};
use longboat::BackupManifest;
use longboat_raft::GroupId;
use std::collections::BTreeMap;
use std::error::Error;

/// The checker of one backup.
pub(crate) struct BackupOracle<'a> {
    oracle: &'a SplitOracle,
    /// The acknowledged writes of each key when the backup began.
    floors: Vec<Floor>,
}

impl<'a> BackupOracle<'a> {
    /// Notes each key's acknowledged writes. Call this before the first attempt at the backup.
    pub(crate) fn begin(oracle: &'a SplitOracle) -> Self {
        let floors = (0..KEYS).map(|key| oracle.floor(key)).collect();
        Self { oracle, floors }
    }

    /// Whether no restore or recovery has happened since the backup began, so that the reference history still applies
    /// to it.
    pub(crate) fn applies(&self) -> bool {
        self.oracle.is_undisturbed_since(self.floors[0])
    }

    /// Checks the exported `states`, and returns the number of writes that each state has for each of its keys.
    pub(crate) fn check(
        &self,
        manifest: &BackupManifest,
        states: &BTreeMap<GroupId, Vec<u8>>,
    ) -> Result<Lengths, Box<dyn Error>> {
        let (mut owners, mut lengths) = (BTreeMap::new(), Lengths::new());
        for (&group, state) in states.iter().filter(|(group, _)| is_shard(**group)) {
            let shard = Shard::read(&mut &state[..])?;
            let is_stale = manifest.groups.iter().any(|export| export.group == group && export.stale);
            for (key, len) in (0..KEYS).filter_map(|key| Some((key, shard.len(key.into()).0?))) {
                if let Some(other) = owners.insert(key, group) {
                    return Err(format!("key {key} is exported in both group {other} and group {group}").into());
                }
                lengths.entry(group).or_default().insert(key, len);
                let floor = self.floors[usize::from(key)].len;
                if len < floor && !is_stale {
                    return Err(
                        format!("group {group} has {len} of the {floor} acknowledged writes of key {key}").into()
                    );
                }
            }
        }
        if manifest.consistent && self.applies() {
            self.oracle.check_moment(&lengths)?;
        }
        // Ignore a skipped group that is no shard: the run's one other group may have no replica on the hosts of the
        // backup.
        let is_complete = manifest.skipped.iter().all(|skipped| !is_shard(skipped.group))
            && manifest.unreachable.is_empty()
            && manifest.groups.iter().all(|export| !export.stale);
        // Before the first write, the root may not exist yet.
        let exists = !owners.is_empty() || self.floors.iter().any(|floor| floor.len > 0);
        let is_lacking =
            |key: &u8| !owners.contains_key(key) && self.oracle.deletion(self.oracle.owner(*key)).is_none();
        match (0..KEYS).find(is_lacking).filter(|_| is_complete && exists) {
            Some(key) => Err(format!("it is complete, but lacks key {key} of group {}", self.oracle.owner(key)).into()),
            None => Ok(lengths),
        }
    }
}
