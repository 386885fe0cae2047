//! The `placement` file: the factory of each managed replica, and the groups that were deleted.
//!
//! Invariants: a replica is recorded before its first journal record, and stays recorded until its state machine's
//! storage is deleted. A change counts only once [`PlacementFile::flush`] has returned.
//!
//! For a group that was merged into another, only its ID is kept. The ID replaces both the record of the group's
//! deletion and the tombstones of its first epoch.

mod format;

use crate::config::FIRST_EPOCH;
use crate::state::peers::fencing::PeerFile;
use crate::state::registry::merged::MergedGroups;
use longboat_raft::{GroupEpoch, GroupId, History, HostId, Index, ReplicaId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

const FILE: &str = "placement";
/// The file is rewritten once it has grown to this many times the size of its first record. A smaller first record
/// counts as [`FIRST_BYTES_MIN`].
const GROWTH_MAX: u64 = 5;
const FIRST_BYTES_MIN: u64 = 256 << 10;
/// The size limit of one group's remains.
const REMAINS_BYTES_MAX: usize = 64 << 10;
/// Stands for all hosts in the host list of a deleted group.
const ANY_HOST: HostId = HostId(0);
const FILE_BYTES_MAX: u64 = GROWTH_MAX * format::RECORD_BYTES_MAX;

/// In [`Managed::deleting`], this epoch marks a replica that a restore has removed without a tombstone.
pub(crate) const DISCARDED: GroupEpoch = GroupEpoch(0);

/// A replica that a factory manages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Managed {
    /// The replica.
    pub replica: ReplicaId,
    /// The name of its factory.
    pub machine: String,
    /// Whether the replica is a witness.
    pub witness: bool,
    /// If set, the replica is being deleted and must not be restarted. The value is the replica's epoch.
    pub deleting: Option<GroupEpoch>,
}

/// A group that was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedGroup {
    /// The group's last epoch and fingerprint, as the bits of a `History`.
    pub history: u64,
    /// The hosts that may still have a replica.
    pub hosts: BTreeSet<HostId>,
}

impl DeletedGroup {
    /// Creates the record of a deleted group of which any host may still have a replica.
    pub fn new(history: History) -> Self {
        Self { history: history.0, hosts: [ANY_HOST].into() }
    }

    /// The group's epoch and fingerprint.
    pub fn history(&self) -> History {
        History(self.history)
    }

    /// Whether only the hosts that the record names can have a member.
    pub fn is_final(&self) -> bool {
        !self.hosts.contains(&ANY_HOST)
    }

    /// Replaces "any host" by these hosts. Does nothing if the record's host list is final already.
    pub fn finalize(&mut self, hosts: impl IntoIterator<Item = HostId>) {
        if !self.is_final() {
            self.hosts = hosts.into_iter().filter(|host| *host != ANY_HOST).collect();
        }
    }

    /// Combines two records of one group. Each record is true by itself, so a host has no replica if either record
    /// rules that host out.
    pub fn merge(self, newer: Self) -> Self {
        if self.history != newer.history {
            return if self.history().epoch() > newer.history().epoch() { self } else { newer };
        }
        match (self.is_final(), newer.is_final()) {
            (true, true) => Self { hosts: &self.hosts & &newer.hosts, ..self },
            (true, false) => self,
            (false, true) => newer,
            (false, false) => Self { hosts: &self.hosts | &newer.hosts, ..self },
        }
    }
}

/// Data that is kept after a group is deleted, such as the list of its children. The `placement` file treats the data
/// as opaque bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remains {
    /// The progress of the replica that left these remains: the last index handed to its apply worker, and the last
    /// index in its log.
    progress: (Index, Index),
    bytes: Vec<u8>,
}

impl Remains {
    /// What a replica with this progress knew of its group.
    pub fn new(progress: (Index, Index), bytes: Vec<u8>) -> Self {
        Self { progress, bytes }
    }

    /// What the replica knew.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Keeps the newer of the two remains, or the longer if neither is newer. Returns whether `other` was kept.
    pub fn merge(&mut self, other: Self) -> bool {
        let is_newer = (1..=REMAINS_BYTES_MAX).contains(&other.bytes.len())
            && (self.bytes.is_empty() || (other.progress, other.bytes.len()) > (self.progress, self.bytes.len()));
        if is_newer {
            *self = other;
        }
        is_newer
    }
}

/// The file's contents. Versions 1 and 2 have its fields in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
struct Records {
    replicas: BTreeMap<GroupId, Managed>,
    deleted: BTreeMap<GroupId, DeletedGroup>,
    /// Follows the other fields in version 2.
    #[serde(skip)]
    remains: BTreeMap<GroupId, Remains>,
    /// The merged groups, which only version 4 stores. A record in `deleted` overrides an entry here.
    #[serde(skip)]
    merged: Merged,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Merged {
    /// The cluster whose catalog has named the merged groups.
    cluster: u128,
    groups: MergedGroups,
    /// The merged groups that an import has brought back in a later epoch. Their first epoch still counts as ended.
    revived: BTreeSet<GroupId>,
}

impl Merged {
    fn is_deleted(&self, group: GroupId) -> bool {
        self.groups.contains(group) && !self.revived.contains(&group)
    }
}

#[derive(Default)]
struct State {
    records: Records,
    version: u64,
    /// The groups that have changed since the last write began.
    changed: BTreeSet<GroupId>,
    /// The merged groups have changed. Only the first record stores them, so the file must be replaced.
    must_replace: bool,
}

impl State {
    fn merge_deletion(&mut self, group: GroupId, deleted: DeletedGroup, remains: Remains) {
        let Self { records, version, changed, .. } = self;
        changed.insert(group);
        let (history, earlier) = (deleted.history, records.deleted.remove(&group));
        let before = earlier.as_ref().map(|earlier| (earlier.history, earlier.is_final()));
        let merged = earlier.into_iter().fold(deleted, |deleted, earlier| earlier.merge(deleted));
        // A shorter host list alone is not worth a write: after a crash, the dropped hosts are told of the deletion
        // again.
        *version += u64::from(before != Some((merged.history, merged.is_final())));
        let is_same = before.is_some_and(|(history, _)| history == merged.history);
        let mut kept = records.remains.remove(&group).filter(|_| is_same).unwrap_or_default();
        *version += u64::from(history == merged.history && kept.merge(remains));
        records.remains.extend((!kept.bytes.is_empty()).then_some((group, kept)));
        records.deleted.insert(group, merged);
    }

    fn note_merged(&mut self, has_changed: bool) {
        self.version += u64::from(has_changed);
        self.must_replace |= has_changed;
    }

    fn note(&mut self, group: GroupId, has_changed: bool) {
        if has_changed {
            self.version += 1;
            self.changed.insert(group);
        }
    }
}

/// The state of the file on disk, as of the last read or write.
struct Written {
    /// Zero while there is no file.
    version: u64,
    /// False for a file that was only read: the process that wrote it may have been killed before its sync.
    is_synced: bool,
    /// The byte range that is left for appending records, before the file must be rewritten. `None` if this process has
    /// not written the file yet, or a write has failed.
    room: Option<std::ops::Range<u64>>,
}

/// The contents of the `placement` file.
pub struct PlacementFile {
    file: PeerFile,
    state: Mutex<State>,
    /// Locked during a write, so that concurrent changes share the next write.
    written: Mutex<Written>,
}

impl PlacementFile {
    /// Reads the file, if it exists. Changes nothing.
    ///
    /// # Errors
    /// If the file is unreadable, is corrupt or has an unknown version.
    pub fn open(file: PeerFile) -> io::Result<Self> {
        let (version, records) = match file.read_bytes(FILE, FILE_BYTES_MAX) {
            Ok(Some(bytes)) => (1, format::decode(&bytes)),
            Ok(None) => (0, Some(Records::default())),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => (1, None),
            Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", file.path(FILE).display()))),
        };
        let corrupt = || format!("{} is corrupt or has an unknown version", file.path(FILE).display());
        let records = records.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, corrupt()))?;
        let (state, written) =
            (State { records, version, ..State::default() }, Written { version, is_synced: version == 0, room: None });
        Ok(Self { file, state: Mutex::new(state), written: Mutex::new(written) })
    }

    /// The file's path, once it exists. Waits for a write that is under way.
    pub fn written_path(&self) -> Option<PathBuf> {
        (self.written.lock().version > 0).then(|| self.file.path(FILE))
    }

    /// The record of the group's managed replica, which may not have started yet.
    pub fn replica(&self, group: GroupId) -> Option<Managed> {
        self.state.lock().records.replicas.get(&group).cloned()
    }

    /// Whether the group's replica belongs to a catalog.
    pub fn is_catalog(&self, group: GroupId) -> bool {
        self.replica(group).is_some_and(|managed| managed.machine == crate::config::CATALOG_FACTORY)
    }

    /// The groups that have a managed replica, sorted.
    pub fn groups(&self) -> Vec<GroupId> {
        self.state.lock().records.replicas.keys().copied().collect()
    }

    /// The record of a deleted group. The record of a merged group may have no origin.
    pub fn deleted(&self, group: GroupId) -> Option<DeletedGroup> {
        let state = self.state.lock();
        let merged = || DeletedGroup { history: History::from(FIRST_EPOCH).0, hosts: BTreeSet::new() };
        state.records.deleted.get(&group).cloned().or_else(|| state.records.merged.is_deleted(group).then(merged))
    }

    /// Sets or clears the record of a group's replica, in memory.
    pub fn set_replica(&self, group: GroupId, replica: Option<Managed>) {
        let mut state = self.state.lock();
        let has_changed = set(&mut state.records.replicas, group, replica);
        state.note(group, has_changed);
    }

    /// Whether some epoch of the group was deleted.
    pub fn is_deleted(&self, group: GroupId) -> bool {
        let state = self.state.lock();
        state.records.deleted.contains_key(&group) || state.records.merged.is_deleted(group)
    }

    /// Whether the group's first epoch has ended in a merge, of which only the ID is kept. A later epoch may exist.
    pub fn is_merged(&self, group: GroupId) -> bool {
        self.state.lock().records.merged.groups.contains(group)
    }

    /// Whether this host has nothing of the group except its ID in the set of merged groups.
    pub fn is_only_merged(&self, group: GroupId) -> bool {
        let state = self.state.lock();
        let Records { replicas, deleted, merged, .. } = &state.records;
        merged.is_deleted(group) && !deleted.contains_key(&group) && !replicas.contains_key(&group)
    }

    /// The merged groups, and the ID of their cluster.
    pub fn merged(&self) -> (MergedGroups, u128) {
        let state = self.state.lock();
        (state.records.merged.groups.clone(), state.records.merged.cluster)
    }

    /// The numbers of managed replicas and of records of deletions.
    pub fn record_counts(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.records.replicas.len(), state.records.deleted.len())
    }

    /// Replaces the deletion records of the groups that the catalog of `cluster` lists as `merged` by just their IDs. A
    /// group keeps its full record while this host still has a replica of it to delete.
    pub fn keep_only_ids(&self, merged: &MergedGroups, cluster: u128) {
        let mut state = self.state.lock();
        let Records { replicas, deleted, remains, merged: own } = &mut state.records;
        if own.cluster != cluster && !own.groups.is_empty() {
            return;
        }
        let first = deleted.iter().filter(|(_, deleted)| deleted.history().epoch() == FIRST_EPOCH);
        let done = merged.among(first.map(|(group, _)| *group).filter(|group| !replicas.contains_key(group)));
        if done.is_empty() {
            return;
        }
        deleted.retain(|group, _| !done.contains(*group));
        remains.retain(|group, _| !done.contains(*group));
        own.groups.union(&done);
        own.cluster = cluster;
        state.note_merged(true);
    }

    /// Forgets the merged groups, because a restore has undone their merges or they belong to another cluster.
    pub fn forget_merged(&self) {
        let mut state = self.state.lock();
        let had_any = !std::mem::take(&mut state.records.merged).groups.is_empty();
        state.note_merged(had_any);
    }

    /// The remains of a deleted group, which are empty if there are none or they are unknown. `None` if the group was
    /// not deleted.
    pub fn remains(&self, group: GroupId) -> Option<Vec<u8>> {
        self.is_deleted(group).then(|| self.ranked_remains(group).bytes)
    }

    /// What this host remembers of a deleted group.
    pub fn ranked_remains(&self, group: GroupId) -> Remains {
        self.state.lock().records.remains.get(&group).cloned().unwrap_or_default()
    }

    pub(crate) fn deletions(&self) -> Vec<(GroupId, History)> {
        self.state.lock().records.deleted.iter().map(|(group, deleted)| (*group, deleted.history())).collect()
    }

    /// The deleted groups of which some host may still have a replica.
    pub fn unfinished_deletions(&self) -> Vec<(GroupId, DeletedGroup)> {
        let state = self.state.lock();
        let unfinished = state.records.deleted.iter().filter(|(_, deleted)| !deleted.hosts.is_empty());
        unfinished.map(|(group, deleted)| (*group, deleted.clone())).collect()
    }

    /// Merges a deletion into the group's record.
    pub fn record_deletion(&self, group: GroupId, deleted: DeletedGroup, remains: Remains) {
        self.state.lock().merge_deletion(group, deleted, remains);
    }

    /// Merges a deletion into the group's record, but only if a record of the same history exists.
    pub fn update_deletion(&self, group: GroupId, deleted: DeletedGroup, remains: Remains) {
        let mut state = self.state.lock();
        if state.records.deleted.get(&group).is_some_and(|own| own.history == deleted.history) {
            state.merge_deletion(group, deleted, remains);
        }
    }

    /// Drops the record of a deleted group, because an import has brought it back.
    pub fn forget_deletion(&self, group: GroupId) {
        let mut state = self.state.lock();
        let merged = &mut state.records.merged;
        let is_revived = merged.groups.contains(group) && merged.revived.insert(group);
        state.note_merged(is_revived);
        drop(state);
        self.drop_record(group);
    }

    fn drop_record(&self, group: GroupId) {
        let mut state = self.state.lock();
        state.records.remains.remove(&group);
        let has_changed = set(&mut state.records.deleted, group, None);
        state.note(group, has_changed);
    }

    /// Forgets the deletions that a restore undoes.
    pub fn retain_deletions(&self, keep: impl Fn(GroupId) -> bool) {
        let groups: Vec<_> = self.state.lock().records.deleted.keys().copied().collect();
        groups.into_iter().filter(|group| !keep(*group)).for_each(|group| self.drop_record(group));
    }

    /// Makes all changes durable. Blocks on the disk.
    pub fn flush(&self) -> io::Result<()> {
        self.flush_through(self.version())
    }

    /// A number that identifies the changes made so far, for `flush_through`.
    pub(crate) fn version(&self) -> u64 {
        self.state.lock().version
    }

    /// Makes the changes through a [`version`](Self::version) durable, unless an earlier write has done so.
    pub(crate) fn flush_through(&self, wanted: u64) -> io::Result<()> {
        let mut written = self.written.lock();
        let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", self.file.path(FILE).display()));
        if written.version < wanted {
            *written = self.write(written.room.take()).map_err(with_path)?;
        } else if !written.is_synced {
            self.file.sync(FILE).map_err(with_path)?;
            written.is_synced = true;
        }
        Ok(())
    }

    /// Appends the changed groups if they fit in `room`, and otherwise replaces the file.
    fn write(&self, room: Option<std::ops::Range<u64>>) -> io::Result<Written> {
        let mut state = self.state.lock();
        let (changed, must_replace) = (std::mem::take(&mut state.changed), std::mem::take(&mut state.must_replace));
        let (version, records) = (state.version, &state.records);
        if let Some(room) = room.filter(|_| !must_replace) {
            let record = format::encode_record(records, changed)?;
            let end = room.start + record.len() as u64;
            if end <= room.end {
                drop(state);
                self.file.write_at(FILE, room.start, &record)?;
                return Ok(Written { version, is_synced: true, room: Some(end..room.end) });
            }
        }
        let bytes = format::encode_first_record(records)?;
        drop(state);
        self.file.write(FILE, &bytes)?;
        let first = bytes.len() as u64;
        Ok(Written { version, is_synced: true, room: Some(first..GROWTH_MAX * first.max(FIRST_BYTES_MIN)) })
    }
}

impl std::fmt::Debug for PlacementFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PlacementFile").finish_non_exhaustive()
    }
}

/// Returns whether the map changed.
fn set<T: PartialEq>(map: &mut BTreeMap<GroupId, T>, group: GroupId, value: Option<T>) -> bool {
    let changes = map.get(&group) != value.as_ref();
    match value {
        Some(value) => map.insert(group, value),
        None => map.remove(&group),
    };
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_io::sim::{SimDisk, SimDiskConfig};

    #[test]
    fn a_flush_makes_a_record_durable_that_a_killed_process_has_left_unsynced() -> io::Result<()> {
        let managed = Managed { replica: ReplicaId(1), machine: "m".to_owned(), witness: false, deleting: None };
        let record = |file: &PlacementFile, group| {
            file.set_replica(GroupId(group), Some(managed.clone()));
            file.flush()
        };
        for seed in 0..64 {
            let disk = SimDisk::new(seed, SimDiskConfig::default());
            let open = || PlacementFile::open(PeerFile::new(disk.process(), "/"));
            let file = open()?;
            record(&file, 1)?;
            disk.stop_after(1);
            assert!(record(&file, 2).is_err());
            disk.kill();
            record(&open()?, 2)?;
            disk.power_loss();
            assert_eq!(open()?.groups(), [GroupId(1), GroupId(2)], "seed {seed}");
        }
        Ok(())
    }

    #[test]
    fn merged_records_keep_the_later_epoch_and_what_either_has_ruled_out() {
        let record =
            |history, hosts: &[u64]| DeletedGroup { history, hosts: hosts.iter().copied().map(HostId).collect() };
        for (one, other, merged) in [
            (record(1, &[0, 1]), record(1, &[2, 3]), record(1, &[2, 3])),
            (record(1, &[1, 2]), record(1, &[2, 3]), record(1, &[2])),
            (record(1, &[]), record(2, &[0]), record(2, &[0])),
        ] {
            assert_eq!([one.clone().merge(other.clone()), other.merge(one)], [merged.clone(), merged]);
        }
    }
}
