//! Reads and verifies the data directory of a stopped host.
//!
//! Invariant: no file is created, changed or repaired. All access goes through a disk that refuses writes, and a
//! read-only RocksDB.

use crate::group::members::{self, MemberInfo};
use bytes::Bytes;
use longboat_cluster::epochs::List;
use longboat_engine::{Incarnations, PeerFile, stored_lineage};
use longboat_io::ReadOnlyDisk;
use longboat_logdb::{GroupState, OpenError, REPLICA_NOT_KNOWN, ReadError, ReadOnlyLog};
use longboat_raft::{
    Change, ChangeKind, ConfigChange, EntryKind, EntryRef, GroupEpoch, GroupId, HostId, Index, Promotion, ReplicaId,
    Run, SessionCall, StoreId, Term,
};
use longboat_rsm::lineage::SplitChild;
use longboat_rsm::snapshot::{Content, SnapshotStore};
use longboat_rsm::{MachineKind, packed};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes of entries that are read at once.
const READ_BYTES: usize = 1 << 20;

/// A stopped host's data directory, open for reading. All methods block.
///
/// The reader shows the state that the host would recover, and never changes or repairs a file. The host cannot start
/// until the reader is dropped. Several readers can share a directory.
pub struct StoreReader {
    log: ReadOnlyLog,
    snapshots: SnapshotStore,
    peer_files: PeerFile,
}

/// The error returned by [`StoreReader`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreReaderError {
    /// The directory does not exist or contains no log store.
    #[error("{} is not a Longboat data directory: no log store found; check the path", .0.display())]
    NoStore(PathBuf),
    /// A host holds the directory's lock.
    #[error("{} is in use by a running host; stop the host first", .0.display())]
    Running(PathBuf),
    /// The store is corrupt, unreadable or has an unsupported format.
    #[error(transparent)]
    Store(OpenError),
    /// The store has no replica of the group.
    #[error("group {0} has no replica in this data directory")]
    NoGroup(GroupId),
    /// An entry cannot be read.
    #[error("cannot read entry {index} of group {group}: {source}")]
    #[non_exhaustive]
    Entry {
        /// The group's ID.
        group: GroupId,
        /// The entry's index.
        index: Index,
        /// The cause.
        source: ReadError,
    },
}

/// The identity and the journal of a store, returned by [`StoreReader::info`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreInfo {
    /// The host that owns the directory.
    pub host: HostId,
    /// The store ID.
    pub store: StoreId,
    /// The feature level below which builds refuse the store. If the store has an earlier format, this field is the
    /// level that the store gets when a host opens it.
    pub finalized_level: u32,
    /// The last journal record that has been checkpointed, which means recorded in the log store's database.
    pub checkpoint_record: u64,
    /// The last complete journal record.
    pub last_record: u64,
    /// Whether an incomplete write follows `last_record`. Such a write is normal after a crash, and was never
    /// acknowledged.
    pub torn_tail: bool,
    /// The number of journal files (*segments*) in use.
    pub segments: u64,
    /// The number of checkpointed segments that are kept because they hold log entries which are still needed.
    pub archived_segments: u64,
}

/// The durable state of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredGroup {
    /// The group's ID.
    pub group: GroupId,
    /// The replica's ID, or `None` if the record that stored the ID is corrupt.
    pub replica: Option<ReplicaId>,
    /// Whether the replica was removed. Only its ID is then known.
    pub removed: bool,
    /// The number of the corrupt journal record, if the replica is quarantined. Only the replica's ID is then known.
    pub quarantined: Option<u64>,
    /// The group's epoch.
    pub epoch: GroupEpoch,
    /// The current term.
    pub term: Term,
    /// The vote in that term.
    pub vote: Option<ReplicaId>,
    /// The durable commit index. Later entries may be committed too.
    pub commit: Index,
    /// The index of the first entry retained in the log.
    pub first_index: Index,
    /// The index of the last entry. It is before `first_index` if the log is empty.
    pub last_index: Index,
    /// The index of the latest snapshot, or 0 if there is none.
    pub snapshot_index: Index,
    /// The members as of the latest snapshot, or the initial members if there is no snapshot. Later changes are in the
    /// log.
    pub members: Vec<MemberInfo>,
}

/// A log entry, as read by [`StoreReader::read_entries`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredEntry {
    /// The entry's index.
    pub index: Index,
    /// The entry's term.
    pub term: Term,
    /// The entry's kind.
    pub kind: EntryKind,
    /// The decompressed payload. Witnesses do not store command payloads.
    pub payload: Bytes,
    /// The entry's membership change or client session operation, as text for people.
    pub description: Option<String>,
}

/// The result of [`StoreReader::verify_group`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifiedGroup {
    /// The number of intact entries, up to the first unreadable one.
    pub entries: u64,
    /// Whether the replica has a snapshot file, and it is intact.
    pub snapshot: bool,
    /// What is corrupt or missing, as text for people. Empty if the replica is intact.
    pub problems: Vec<String>,
}

impl StoreReader {
    /// Opens a data directory and replays its journal in memory. Pass the host's
    /// [`journal_dir`](crate::NodeHostConfig::journal_dir), if it has one.
    ///
    /// # Errors
    /// Fails if there is no store, its host is running, or it is too corrupt for a host to open.
    pub fn open(data_dir: &Path, journal_dir: Option<&Path>) -> Result<Self, StoreReaderError> {
        let log = ReadOnlyLog::open(data_dir, journal_dir).map_err(|error| match error {
            OpenError::Locked(dir) => StoreReaderError::Running(dir),
            error => StoreReaderError::Store(error),
        })?;
        Ok(Self {
            log: log.ok_or_else(|| StoreReaderError::NoStore(data_dir.to_owned()))?,
            snapshots: SnapshotStore::new(Arc::new(ReadOnlyDisk), data_dir.join("snapshots")),
            peer_files: PeerFile::new(Arc::new(ReadOnlyDisk), data_dir),
        })
    }

    /// Returns the store's identity and the state of its journal.
    pub fn info(&self) -> StoreInfo {
        let log = &self.log;
        StoreInfo {
            host: log.host,
            store: log.store,
            finalized_level: log.finalized_level,
            checkpoint_record: log.checkpoint,
            last_record: log.last_record,
            torn_tail: log.torn,
            segments: log.segments,
            archived_segments: log.archived_segments,
        }
    }

    /// Returns all replicas, including removed and quarantined ones, sorted by group ID.
    pub fn groups(&self) -> impl Iterator<Item = StoredGroup> {
        self.log.groups.iter().map(StoredGroup::of)
    }

    /// Returns the replica of `group`.
    ///
    /// # Errors
    /// Fails if the store has none.
    pub fn group(&self, group: GroupId) -> Result<StoredGroup, StoreReaderError> {
        self.state(group).map(StoredGroup::of)
    }

    /// Returns the group's children, oldest first, as recorded in the replica's latest snapshot and log. A split whose
    /// outcome is not in the log counts as accepted. See also [`Replica::children`](crate::Replica::children).
    ///
    /// # Errors
    /// Fails if the store has no replica of `group`, or its snapshot or log cannot be read.
    pub fn children(&self, group: GroupId) -> Result<Vec<SplitChild>, StoreReaderError> {
        let lineage = stored_lineage(&self.snapshots, &*self.log.reader, self.state(group)?);
        Ok(lineage.map_err(|error| StoreReaderError::Store(OpenError::Io(error)))?.children().to_vec())
    }

    /// Returns the kind of state machine that wrote the replica's latest snapshot, if the snapshot has a readable file.
    pub fn snapshot_kind(&self, group: GroupId) -> Option<MachineKind> {
        let state = self.state(group).ok()?;
        let file = self.snapshots.open(group, state.bootstrap.replica, state.snapshot.as_ref()?.meta.pos.index);
        Some(file.ok()?.header().kind)
    }

    /// Returns whether the replica may depend on storage that its state machine keeps by itself.
    ///
    /// The result is `false` in these cases:
    ///
    /// - The replica is absent or removed.
    /// - The replica's snapshot comes from a witness or an in-memory state machine.
    /// - An import or a restore has yet to replace the storage.
    ///
    /// When in doubt, as after a read error, the result is `true`.
    pub fn needs_own_storage(&self, group: GroupId) -> bool {
        let Some(state) = self.state(group).ok().filter(|state| !state.removed) else { return false };
        let Some(snapshot) = &state.snapshot else { return true };
        let replica = state.bootstrap.replica;
        let is_in_memory = self.snapshot_kind(group).is_some_and(|kind| kind != MachineKind::OnDisk);
        let is_replaced = self.snapshots.distrusts_storage(group, replica, state.bootstrap.epoch).unwrap_or(false);
        !(snapshot.meta.membership.is_witness(replica) || is_in_memory || is_replaced)
    }

    /// Returns the indexes that [`DiskMachine::open`](crate::DiskMachine::open) can return if the replica's storage is
    /// intact. These indexes start at the last command that the replica's snapshot cannot restore, and ends at the end
    /// of the replica's log.
    ///
    /// Returns `None` if the replica is quarantined, does not [need its storage](Self::needs_own_storage), or awaits a
    /// snapshot that replaces the storage. Note that a split in place creates a child's storage before the child has a
    /// log.
    pub fn storage_bounds(&self, group: GroupId) -> Option<RangeInclusive<Index>> {
        let state = self.state(group).ok().filter(|state| state.quarantined.is_none())?;
        let replica = state.bootstrap.replica;
        let is_replaced = self.snapshots.distrusts_storage(group, replica, state.bootstrap.epoch).unwrap_or(true);
        let needed = match &state.snapshot {
            None => Index::ZERO,
            // A snapshot is stored without a file only if its index is that of a command and it has nothing else to
            // record. So its index is the last command's index.
            Some(snapshot) if snapshot.bytes == 0 => snapshot.meta.pos.index,
            Some(snapshot) => match self.snapshots.open(group, replica, snapshot.meta.pos.index) {
                Ok(file) if file.header().content == Content::Metadata => file.header().last_command,
                _ => Index::ZERO,
            },
        };
        (!is_replaced && self.needs_own_storage(group)).then_some(needed..=state.last.index)
    }

    /// Passes the entries in `range`, committed or not, to `visit` in order, after verifying their checksums.
    ///
    /// # Errors
    /// Stops at the first error of `visit`, or at the first entry that is corrupt or outside the retained log.
    pub fn read_entries<E: From<StoreReaderError>>(
        &self,
        group: GroupId,
        range: RangeInclusive<Index>,
        mut visit: impl FnMut(StoredEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let (mut next, last) = range.into_inner();
        let failed = |index, source| StoreReaderError::Entry { group, index, source };
        while next <= last {
            let runs = self.log.reader.entries(group, next, last, READ_BYTES).map_err(|source| failed(next, source))?;
            next = runs.last().ok_or_else(|| failed(next, ReadError::Unavailable))?.last().next();
            for run in &runs {
                for entry in run.entries() {
                    visit(StoredEntry::of(run, &entry).map_err(|source| failed(entry.index, source))?)?;
                }
            }
        }
        Ok(())
    }

    /// Reads a replica's whole log and latest snapshot, and reports what is corrupt or missing.
    ///
    /// # Errors
    /// Fails if the store has no replica of `group`.
    pub fn verify_group(&self, group: GroupId) -> Result<VerifiedGroup, StoreReaderError> {
        let (state, mut found) = (self.state(group)?, VerifiedGroup::default());
        if let Some(record) = state.quarantined {
            found.problems.push(format!("journal record {record} is corrupt; replace the quarantined replica"));
        }
        if state.removed || state.quarantined.is_some() {
            return Ok(found);
        }
        let read = self.read_entries(group, state.start.index.next()..=state.last.index, |_| {
            found.entries += 1;
            Ok::<_, StoreReaderError>(())
        });
        found.problems.extend(read.err().map(|error| error.to_string()));
        // Skip snapshots without a file. A witness's snapshots never have a file, and those of an on-disk state machine
        // may have none.
        if let Some(index) = state.snapshot.as_ref().filter(|s| s.bytes > 0).map(|s| s.meta.pos.index) {
            match self.snapshots.verify(group, state.bootstrap.replica, index) {
                Ok(_) => found.snapshot = true,
                Err(error) => found.problems.push(format!("cannot read the snapshot at index {index}: {error}")),
            }
        }
        Ok(found)
    }

    /// Verifies the files that record the peers' stores, this host's incarnations, the hosts known from gossip, the
    /// decommissions, the managed replicas, the cluster, its timeline, recoveries, restores and the factories'
    /// versions.
    ///
    /// # Errors
    /// Returns the error that opening the host would return.
    pub fn verify_host_files(&self) -> Result<(), StoreReaderError> {
        let peers = self.peer_files.check().map_err(OpenError::Io);
        let hosts = crate::host::discovery::read_table(&self.peer_files).map(drop);
        let hosts = hosts.and(longboat_cluster::rebalance::verify_marks(&self.peer_files));
        let placement = longboat_engine::PlacementFile::open(self.peer_files.clone()).map(drop).map_err(OpenError::Io);
        let cluster = self.verify_cluster_files().map_err(OpenError::Io);
        let all = peers.and(Incarnations::check(&self.peer_files)).and(hosts).and(placement).and(cluster);
        all.map_err(StoreReaderError::Store)
    }

    fn verify_cluster_files(&self) -> std::io::Result<()> {
        let file = &self.peer_files;
        longboat_cluster::identity::read_record(file)?;
        longboat_cluster::versions::verify(file)?;
        longboat_engine::Recoveries::open(file.clone())?;
        List::ALL.into_iter().try_for_each(|list| list.read(file).map(drop))
    }

    fn state(&self, group: GroupId) -> Result<&GroupState, StoreReaderError> {
        let at = self.log.groups.binary_search_by_key(&group, |state| state.group);
        at.map(|at| &self.log.groups[at]).map_err(|_| StoreReaderError::NoGroup(group))
    }
}

impl std::fmt::Debug for StoreReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreReader").field("host", &self.log.host).finish_non_exhaustive()
    }
}

impl StoredGroup {
    fn of(state: &GroupState) -> Self {
        let snapshot = state.snapshot.as_ref().map(|snapshot| &snapshot.meta);
        Self {
            group: state.group,
            replica: Some(state.bootstrap.replica).filter(|replica| *replica != REPLICA_NOT_KNOWN),
            removed: state.removed,
            quarantined: state.quarantined,
            epoch: state.bootstrap.epoch,
            term: state.hard_state.term,
            vote: Some(state.hard_state.vote).filter(|vote| !vote.is_zero()),
            commit: state.hard_state.commit,
            first_index: state.start.index.next(),
            last_index: state.last.index,
            snapshot_index: snapshot.map_or(Index::ZERO, |meta| meta.pos.index),
            members: members::infos(snapshot.map_or(&state.bootstrap.membership, |meta| &meta.membership)),
        }
    }
}

impl StoredEntry {
    fn of(run: &Run, entry: &EntryRef<'_>) -> Result<Self, ReadError> {
        let unpacked = if run.is_stripped() { Ok(None) } else { packed::unpack(entry) };
        let payload = unpacked.map_err(|error| ReadError::Damaged(error.to_string()))?;
        let payload = payload.unwrap_or_else(|| Bytes::copy_from_slice(entry.payload));
        let description = match entry.kind {
            EntryKind::Config => Some(describe_change(&payload)?),
            _ => entry.session.map(describe_session),
        };
        Ok(Self { index: entry.index, term: entry.term, kind: entry.kind, payload, description })
    }
}

fn describe_change(payload: &[u8]) -> Result<String, ReadError> {
    let change = ConfigChange::decode(payload).map_err(|error| ReadError::Damaged(error.to_string()))?;
    let step = |Change { kind, replica, member, promotion }: &Change| {
        let host = member.host;
        match (kind, promotion) {
            (ChangeKind::AddVoter, _) => format!("add voter {replica} on host {host}"),
            (ChangeKind::AddLearner, Promotion::Replacing(old)) => format!("replace {old} by {replica} on host {host}"),
            (ChangeKind::AddLearner, _) => format!("add non-voting member {replica} on host {host}"),
            (ChangeKind::AddWitness, _) => format!("add witness {replica} on host {host}"),
            (ChangeKind::Remove, _) => format!("remove {replica}"),
            (ChangeKind::Update, _) => format!("update {replica} on host {host}"),
        }
    };
    let steps: Vec<_> = change.changes.iter().map(step).collect();
    Ok(if change.leaves_joint() { "leave the joint configuration".to_owned() } else { steps.join(", ") })
}

fn describe_session(call: SessionCall) -> String {
    match call {
        SessionCall::Propose { session, series, .. } => format!("session {session}, series {series}"),
        SessionCall::Register { .. } => "register a session".to_owned(),
        SessionCall::Close { session } => format!("close session {session}"),
    }
}
