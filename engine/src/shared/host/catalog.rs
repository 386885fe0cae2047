//! The `placement` file: the factory of each managed replica, and the groups that were deleted.
//!
//! Invariants: a replica is recorded before its first journal record, and stays recorded until its state machine's
//! storage is deleted. A change counts only once [`Catalog::flush`] has returned.

use crate::shared::PeerFile;
use longboat_raft::{GroupEpoch, GroupId, HostId, ReplicaId, crc};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

const FILE: &str = "placement";
const MAGIC: [u8; 8] = *b"LBPLACE1";
/// Enough for more than half a million groups with the longest names.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// A replica that a factory manages.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Managed {
    pub(crate) replica: ReplicaId,
    pub(crate) machine: String,
    pub(crate) witness: bool,
    /// The replica of this epoch is being deleted, and must not be restarted.
    pub(crate) deleting: Option<GroupEpoch>,
}

/// A group that was deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeletedGroup {
    /// The bits of its last history.
    pub(crate) history: u64,
    /// The hosts that had its members or replicas.
    pub(crate) hosts: BTreeSet<HostId>,
}

/// The file's body. Its format depends on the order of the fields.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Records {
    replicas: BTreeMap<GroupId, Managed>,
    deleted: BTreeMap<GroupId, DeletedGroup>,
}

#[derive(Default)]
struct State {
    records: Records,
    version: u64,
}

/// The contents of the `placement` file.
pub struct Catalog {
    file: PeerFile,
    state: Mutex<State>,
    /// The durable version. Locked during a write, so that concurrent changes share the next one.
    written: Mutex<u64>,
}

impl Catalog {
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

    /// The groups that have a managed replica, sorted.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.state.lock().records.replicas.keys().copied().collect()
    }

    pub(crate) fn deleted(&self, group: GroupId) -> Option<DeletedGroup> {
        self.state.lock().records.deleted.get(&group).cloned()
    }

    pub(crate) fn set_replica(&self, group: GroupId, replica: Option<Managed>) {
        let mut state = self.state.lock();
        state.version += u64::from(set(&mut state.records.replicas, group, replica));
    }

    pub(crate) fn set_deleted(&self, group: GroupId, deleted: Option<DeletedGroup>) {
        let mut state = self.state.lock();
        state.version += u64::from(set(&mut state.records.deleted, group, deleted));
    }

    /// Makes all changes durable. Blocks on the disk.
    pub(crate) fn flush(&self) -> io::Result<()> {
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

impl std::fmt::Debug for Catalog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Catalog").finish_non_exhaustive()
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
    let body = postcard::to_extend(records, Vec::new()).map_err(|error| io::Error::other(error.to_string()))?;
    let bytes = [&MAGIC[..], &crc::crc32c(0, &body).to_le_bytes(), &body].concat();
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "too many managed replicas and deleted groups"));
    }
    Ok(bytes)
}

fn decode(bytes: &[u8]) -> Option<Records> {
    let (sum, body) = bytes.strip_prefix(&MAGIC)?.split_first_chunk::<4>()?;
    if crc::crc32c(0, body) != u32::from_le_bytes(*sum) {
        return None;
    }
    postcard::take_from_bytes(body).ok().and_then(|(records, rest)| rest.is_empty().then_some(records))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIXTURE: &[u8] = include_bytes!("../../../tests/fixtures/placement-1");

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
        };
        assert_eq!(encode(&records).expect("encodes"), FIXTURE);
        assert_eq!(decode(FIXTURE), Some(records));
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
