//! The `placement` file: the factory of each managed replica, and the groups that were deleted.
//!
//! Invariants: a replica is recorded before its first journal record, and stays recorded until its state machine's
//! storage is deleted. A change counts only once [`PlacementFile::flush`] has returned.

use crate::state::peers::fencing::PeerFile;
use longboat_raft::{GroupEpoch, GroupId, History, HostId, Index, ReplicaId, crc};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

const FILE: &str = "placement";
const MAGIC_1: [u8; 8] = *b"LBPLACE1";
/// Written only while there are remains, which need feature level 2.
const MAGIC_2: [u8; 8] = *b"LBPLACE2";
/// The size limit of one group's remains.
const REMAINS_BYTES_MAX: usize = 64 << 10;
/// Among the hosts of a deleted group, it stands for all hosts. Release 0.1.1 ignores it, as it does a retired host.
const ANY_HOST: HostId = HostId(0);
/// Enough for more than half a million groups with the longest names.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// In [`Managed::deleting`], it marks a replica that a restore has removed without a tombstone.
pub(crate) const DISCARDED: GroupEpoch = GroupEpoch(0);

/// A replica that a factory manages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Managed {
    /// The replica.
    pub replica: ReplicaId,
    /// The name of its factory.
    pub machine: String,
    /// Whether it is a witness.
    pub witness: bool,
    /// The replica of this epoch is being deleted, and must not be restarted.
    pub deleting: Option<GroupEpoch>,
}

/// A group that was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedGroup {
    /// The bits of its last history.
    pub history: u64,
    /// The hosts that may still have a replica.
    pub hosts: BTreeSet<HostId>,
}

impl DeletedGroup {
    /// A group that any host may still have.
    pub fn new(history: History) -> Self {
        Self { history: history.0, hosts: [ANY_HOST].into() }
    }

    /// The group's epoch and fingerprint.
    pub fn history(&self) -> History {
        History(self.history)
    }

    /// Whether no other host than those named can have a member.
    pub fn is_final(&self) -> bool {
        !self.hosts.contains(&ANY_HOST)
    }

    /// Narrows a record that is not final to these hosts.
    pub fn finalize(&mut self, hosts: impl IntoIterator<Item = HostId>) {
        if !self.is_final() {
            self.hosts = hosts.into_iter().filter(|host| *host != ANY_HOST).collect();
        }
    }

    /// Combines two records of one group. Each is true by itself, so a host that either rules out has no replica.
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

/// What outlives a deleted group, such as the list of its children. The catalog does not interpret it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remains {
    /// The last index that the replica which left them had handed to apply, and the last in its log.
    progress: (Index, Index),
    bytes: Vec<u8>,
}

impl Remains {
    /// What a replica with this progress knew of its group.
    pub fn new(progress: (Index, Index), bytes: Vec<u8>) -> Self {
        Self { progress, bytes }
    }

    /// Keeps the newer of the two, or else the longer, and returns whether that is `other`.
    pub fn merge(&mut self, other: Self) -> bool {
        let is_newer = (1..=REMAINS_BYTES_MAX).contains(&other.bytes.len())
            && (self.bytes.is_empty() || (other.progress, other.bytes.len()) > (self.progress, self.bytes.len()));
        if is_newer {
            *self = other;
        }
        is_newer
    }
}

/// The file's body. Its format depends on the order of the fields.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Records {
    replicas: BTreeMap<GroupId, Managed>,
    deleted: BTreeMap<GroupId, DeletedGroup>,
    /// Follows the other fields in version 2.
    #[serde(skip)]
    remains: BTreeMap<GroupId, Remains>,
}

#[derive(Default)]
struct State {
    records: Records,
    version: u64,
}

/// The contents of the `placement` file.
pub struct PlacementFile {
    file: PeerFile,
    state: Mutex<State>,
    /// The durable version. Locked during a write, so that concurrent changes share the next one.
    written: Mutex<u64>,
}

impl PlacementFile {
    /// Reads the file, if it exists. Changes nothing.
    ///
    /// # Errors
    /// If the file is unreadable, is corrupt or has an unknown version.
    pub fn open(file: PeerFile) -> io::Result<Self> {
        let records = match file.read_bytes(FILE, FILE_BYTES_MAX) {
            Ok(bytes) => bytes.map_or_else(|| Some(Records::default()), |bytes| decode(&bytes)),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            Err(error) => return Err(io::Error::new(error.kind(), format!("{}: {error}", file.path(FILE).display()))),
        };
        let corrupt = || format!("{} is corrupt or has an unknown version", file.path(FILE).display());
        let records = records.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, corrupt()))?;
        Ok(Self { file, state: Mutex::new(State { records, version: 0 }), written: Mutex::default() })
    }

    pub(crate) fn replica(&self, group: GroupId) -> Option<Managed> {
        self.state.lock().records.replicas.get(&group).cloned()
    }

    /// Whether the group's replica is one of a catalog.
    pub fn is_catalog(&self, group: GroupId) -> bool {
        self.replica(group).is_some_and(|managed| managed.machine == crate::config::CATALOG_FACTORY)
    }

    /// The groups that have a managed replica, sorted.
    pub fn groups(&self) -> Vec<GroupId> {
        self.state.lock().records.replicas.keys().copied().collect()
    }

    /// The record of a deleted group.
    pub fn deleted(&self, group: GroupId) -> Option<DeletedGroup> {
        self.state.lock().records.deleted.get(&group).cloned()
    }

    /// Sets or clears the record of a group's replica, in memory.
    pub fn set_replica(&self, group: GroupId, replica: Option<Managed>) {
        let mut state = self.state.lock();
        state.version += u64::from(set(&mut state.records.replicas, group, replica));
    }

    /// Whether the group was deleted.
    pub fn is_deleted(&self, group: GroupId) -> bool {
        self.state.lock().records.deleted.contains_key(&group)
    }

    /// What is left of a deleted group, which is empty if that is nothing or unknown. `None` if it was not deleted.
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

    /// The deleted groups that some host may still have.
    pub fn unfinished_deletions(&self) -> Vec<(GroupId, DeletedGroup)> {
        let state = self.state.lock();
        let unfinished = state.records.deleted.iter().filter(|(_, deleted)| !deleted.hosts.is_empty());
        unfinished.map(|(group, deleted)| (*group, deleted.clone())).collect()
    }

    /// Merges a deletion into the group's record.
    pub fn record_deletion(&self, group: GroupId, deleted: DeletedGroup, remains: Remains) {
        let State { records, version } = &mut *self.state.lock();
        let (history, earlier) = (deleted.history, records.deleted.remove(&group));
        let before = earlier.as_ref().map(|earlier| (earlier.history, earlier.is_final()));
        let merged = earlier.into_iter().fold(deleted, |deleted, earlier| earlier.merge(deleted));
        // Fewer hosts alone are not worth a write: after a crash they are told again.
        *version += u64::from(before != Some((merged.history, merged.is_final())));
        let is_same = before.is_some_and(|(history, _)| history == merged.history);
        let mut kept = records.remains.remove(&group).filter(|_| is_same).unwrap_or_default();
        *version += u64::from(history == merged.history && kept.merge(remains));
        records.remains.extend((!kept.bytes.is_empty()).then_some((group, kept)));
        records.deleted.insert(group, merged);
    }

    /// Drops the record of a deleted group, because an import has brought it back.
    pub fn forget_deletion(&self, group: GroupId) {
        let mut state = self.state.lock();
        state.records.remains.remove(&group);
        state.version += u64::from(set(&mut state.records.deleted, group, None));
    }

    /// Records a restored replica, and its factory if it has one.
    pub fn restore(&self, group: GroupId, replica: ReplicaId, factory: Option<String>, witness: bool) {
        self.forget_deletion(group);
        self.set_replica(group, factory.map(|machine| Managed { replica, machine, witness, deleting: None }));
    }

    /// Has the next start delete the storage of a replica that a restore removes. `adopted` stands in for its record.
    pub fn discard(&self, group: GroupId, adopted: Option<(ReplicaId, String)>) {
        let adopted = adopted.map(|(replica, machine)| Managed { replica, machine, witness: false, deleting: None });
        let managed = self.replica(group).or(adopted);
        self.set_replica(group, managed.map(|managed| Managed { deleting: Some(DISCARDED), ..managed }));
    }

    /// Forgets the deletions that a restore undoes.
    pub fn retain_deletions(&self, keep: impl Fn(GroupId) -> bool) {
        let groups: Vec<_> = self.state.lock().records.deleted.keys().copied().collect();
        groups.into_iter().filter(|group| !keep(*group)).for_each(|group| self.forget_deletion(group));
    }

    /// Makes all changes durable. Blocks on the disk.
    pub fn flush(&self) -> io::Result<()> {
        let wanted = self.state.lock().version;
        let mut written = self.written.lock();
        if *written >= wanted {
            return Ok(());
        }
        let state = self.state.lock();
        let (bytes, version) = (encode(&state.records), state.version);
        drop(state);
        let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", self.file.path(FILE).display()));
        bytes.and_then(|bytes| self.file.write(FILE, &bytes)).map_err(with_path)?;
        *written = version;
        Ok(())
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

fn encode(records: &Records) -> io::Result<Vec<u8>> {
    let (magic, body) = match records.remains.is_empty() {
        true => (MAGIC_1, postcard::to_extend(records, Vec::new())),
        false => (MAGIC_2, postcard::to_extend(&(records, &records.remains), Vec::new())),
    };
    let body = body.map_err(|error| io::Error::other(error.to_string()))?;
    let bytes = [&magic[..], &crc::crc32c(0, &body).to_le_bytes(), &body].concat();
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "too many managed replicas and deleted groups"));
    }
    Ok(bytes)
}

fn decode(bytes: &[u8]) -> Option<Records> {
    let (magic, rest) = bytes.split_first_chunk()?;
    let (sum, body) = rest.split_first_chunk()?;
    if crc::crc32c(0, body) != u32::from_le_bytes(*sum) {
        return None;
    }
    let (records, rest) = postcard::take_from_bytes(body).ok()?;
    let (remains, rest) = match *magic {
        MAGIC_1 => (BTreeMap::new(), rest),
        MAGIC_2 => postcard::take_from_bytes(rest).ok()?,
        _ => return None,
    };
    rest.is_empty().then_some(Records { remains, ..records })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIXTURE: &[u8] = include_bytes!("../../../tests/fixtures/placement-1");
    const FIXTURE_2: &[u8] = include_bytes!("../../../tests/fixtures/placement-2");

    #[test]
    fn the_first_version_is_read_and_written_unchanged() {
        let managed = |replica, witness, deleting| Managed {
            replica: ReplicaId(replica),
            machine: "kv".to_owned(),
            witness,
            deleting,
        };
        let records = Records {
            replicas: [(GroupId(1), managed(4, false, None)), (GroupId(300), managed(3, true, Some(GroupEpoch(1))))]
                .into(),
            deleted: [(GroupId(7), DeletedGroup { history: 1, hosts: [HostId(1), HostId(2)].into() })].into(),
            remains: BTreeMap::new(),
        };
        assert_eq!(encode(&records).expect("encodes"), FIXTURE);
        assert_eq!(decode(FIXTURE), Some(records));
    }

    #[test]
    fn the_second_version_is_read_and_written_unchanged() {
        let records = Records {
            replicas: BTreeMap::new(),
            deleted: [(GroupId(7), DeletedGroup { history: 1, hosts: [ANY_HOST, HostId(2)].into() })].into(),
            remains: [(GroupId(7), Remains::new((Index(9), Index(10)), b"abc".to_vec()))].into(),
        };
        assert_eq!(encode(&records).expect("encodes"), FIXTURE_2);
        assert_eq!(decode(FIXTURE_2), Some(records));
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

    #[test]
    fn a_changed_or_truncated_file_is_refused() {
        for at in 0..FIXTURE.len() {
            let mut changed = FIXTURE.to_vec();
            changed[at] ^= 1;
            assert_eq!((decode(&changed), decode(&FIXTURE[..at])), (None, None), "byte {at}");
        }
    }
}
