//! Offline recovery from quorum loss: an exported snapshot replaces a replica's entire state.
//!
//! Every new member imports the same export on its own host. The group continues in a later *epoch*, so replicas of the
//! old membership are rejected and stop if they return.
//!
//! Invariants:
//! - No group's stored state changes until every export of the call has been verified and staged.
//! - A later crash leaves each replica unchanged, empty and without members, or fully imported. Repeating the call
//!   completes the import, unless the host was opened in between.
//! - An on-disk state machine's storage is marked stale before any record of the new epoch is written.

mod epochs;
mod export;

use crate::config::NodeHostConfig;
use crate::group::members::{self, InitialMembers, MemberInfo};
pub(crate) use epochs::{UsedEpochs, end_deletions, outlives_deletion};
pub use export::{ExportError, Exported, export_latest_snapshot, export_snapshot};
pub use longboat_cluster::backup::ImportError;
use longboat_cluster::ownership::KeySpace;
use longboat_engine::host::FORGOTTEN;
use longboat_engine::{PeerFile, PeerStores, PlacementFile, STORE_NOT_KNOWN, mark_replaced};
use longboat_io::{NamedDisk, RealDisk, SharedDisk};
use longboat_logdb::{
    Bootstrap, GroupState, LogDb, LogError, Opened, Record, SharedLog, SharedLogConfig, SnapshotRecord, Update,
};
use longboat_raft::{
    Fingerprint, GroupEpoch, GroupId, HardState, HostId, Index, Membership, ReplicaId, ReplicaKind, SnapshotMeta,
    stable_hash,
};
use longboat_rsm::lineage::{SplitChild, SplitParent};
use longboat_rsm::snapshot::{
    SnapshotError, SnapshotHeader, SnapshotStore, StagedImport, export_descriptor, export_digest, inspect_export,
};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The number of groups per journal batch.
pub(crate) const BATCH_GROUPS: usize = 256;
/// The last file written when a log store is created (docs/internals/log-format.md). Without it, there is no store.
const STORE_FILE: &str = "store";

/// A replica to restore with [`import_snapshots`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    dir: PathBuf,
    replica: ReplicaId,
    members: InitialMembers,
    epoch: Option<GroupEpoch>,
    /// Stands for the export in the group's fingerprint, in place of its digest.
    origin: Option<u64>,
    /// The header of an export that is written only after the import has been validated.
    header: Option<SnapshotHeader>,
}

impl Import {
    /// The highest group epoch, 65,535. Client session IDs contain the epoch and cannot hold a larger one.
    pub const EPOCH_MAX: u64 = longboat_engine::EPOCH_MAX.0;

    /// Creates an import of the export in `dir` as the local `replica`. Use the same export and `members` on all hosts.
    pub fn new(dir: impl Into<PathBuf>, replica: ReplicaId, members: InitialMembers) -> Self {
        Self { dir: dir.into(), replica, members, epoch: None, origin: None, header: None }
    }

    /// Sets the group's new epoch, which must be the same on all hosts and higher than any the group has used.
    ///
    /// The default is one above the export's epoch. A group with no member on another host also skips the epoch in which
    /// it was deleted. Set this if an earlier import or a recovery has already used that epoch.
    #[must_use]
    pub fn in_epoch(self, epoch: GroupEpoch) -> Self {
        Self { epoch: Some(epoch), ..self }
    }

    /// Identifies the export by `origin`. The caller must verify the export, since that of a witness is then not read.
    pub(crate) fn with_origin(self, origin: u64) -> Self {
        Self { origin: Some(origin), ..self }
    }

    pub(crate) fn with_header(self, header: SnapshotHeader) -> Self {
        Self { header: Some(header), ..self }
    }

    /// A hash of everything but the export's location.
    pub(crate) fn digest(&self) -> u64 {
        let fingerprint = Fingerprint::of(&self.members.membership, self.origin);
        stable_hash([fingerprint.bits(), self.replica.0, self.epoch.map_or(0, |epoch| epoch.0)])
    }
}

/// A replica restored by [`import_snapshots`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Imported {
    /// The group's ID.
    pub group: GroupId,
    /// The local replica's ID.
    pub replica: ReplicaId,
    /// The log index of the imported snapshot.
    pub index: Index,
    /// The group's new epoch.
    pub epoch: GroupEpoch,
    /// Whether an earlier call had already imported this replica, whose group has taken no request since.
    pub was_done: bool,
}

/// A validated import.
pub(crate) struct Planned {
    dir: PathBuf,
    record: SnapshotRecord,
    bootstrap: Bootstrap,
    /// The term and vote that the replica may have persisted after an interrupted import.
    promised: HardState,
    /// The copied snapshot file, which no record references yet.
    staged: Option<StagedImport>,
    group: GroupId,
    witness: bool,
    was_done: bool,
    /// The local replica being replaced, if its ID differs.
    former: Option<ReplicaId>,
    /// That replica or a removed one, whose state machine may still have storage.
    replaced: Option<ReplicaId>,
}

/// Restores groups that have lost their quorum by importing snapshots into a stopped host's data directory.
///
/// This replaces all local state of those groups. **Writes acknowledged after the export are lost**, so clients must
/// discard any results they received after that point.
///
/// The call blocks, and opens the store once for all imports. Afterwards, start the replicas with
/// [`ReplicaStart::Restart`](crate::ReplicaStart::Restart) or [`NodeHost::resume_all`](crate::NodeHost::resume_all).
///
/// # Errors
/// If any export, group or replica is rejected, nothing is imported. After a write failure, repeat the same call to
/// complete the import.
pub fn import_snapshots(
    config: &NodeHostConfig,
    imports: impl IntoIterator<Item = Import>,
) -> Result<Vec<Imported>, ImportError> {
    import_on(Arc::new(RealDisk), config, imports)
}

fn import_on(
    disk: SharedDisk,
    config: &NodeHostConfig,
    imports: impl IntoIterator<Item = Import>,
) -> Result<Vec<Imported>, ImportError> {
    config.validate()?;
    let disk = NamedDisk::wrap(&disk);
    let imports: Vec<Import> = imports.into_iter().collect();
    if !has_store(&disk, config)? {
        // Validate before creating a store, which would bind the directory to a possibly mistaken host ID.
        plan_all(&disk, config.host_id, &BTreeMap::new(), imports.iter().cloned())?;
    }
    import_into_host(open_store(config, &disk)?, &disk, config, imports)
}

/// Imports into a stopped host's open store, within the epochs that its directory allows.
pub(crate) fn import_into_host(
    opened: Opened<SharedLog>,
    disk: &SharedDisk,
    config: &NodeHostConfig,
    mut imports: Vec<Import>,
) -> Result<Vec<Imported>, ImportError> {
    let store = SnapshotStore::new(Arc::clone(disk), config.data_dir.join("snapshots"));
    let file = PeerFile::new(Arc::clone(disk), &config.data_dir);
    let placement = PlacementFile::open(file.clone()).map_err(longboat_logdb::OpenError::Io)?;
    let peers = PeerStores::open(file).map_err(longboat_logdb::OpenError::Io)?;
    for import in &imports {
        let group = read_header(disk, &import.dir)?.group;
        let factory = placement.replica(group).map(|managed| managed.machine);
        let unreadable = |source| ImportError::Snapshot { dir: import.dir.clone(), source };
        if may_have_grown(disk, &import.dir, factory.as_deref()).map_err(unreadable)? {
            return Err(ImportError::RangeNeedsCluster(group));
        }
    }
    UsedEpochs { host: config.host_id, placement: &placement, peers: &peers }.assign(disk, &mut imports)?;
    import_into(opened, &store, disk, config.host_id, imports)
}

/// Whether the export in `dir` is of a range of the range store. No lineage shows whether that has merged with another since.
pub(crate) fn may_have_grown(disk: &SharedDisk, dir: &Path, factory: Option<&str>) -> Result<bool, SnapshotError> {
    Ok(factory.is_some_and(|name| name.starts_with(KeySpace::FACTORY_PREFIX))
        && export_descriptor(disk, dir)?.is_some())
}

/// Imports into an open store. The simulator calls this with its own stores and disks.
///
/// # Errors
/// See [`import_snapshots`].
pub fn import_into(
    opened: Opened<SharedLog>,
    store: &SnapshotStore,
    disk: &SharedDisk,
    host: HostId,
    imports: impl IntoIterator<Item = Import>,
) -> Result<Vec<Imported>, ImportError> {
    let Opened { mut log, groups, .. } = opened;
    let found = by_group(groups);
    let mut planned = plan_all(disk, host, &found, imports)?;
    for plan in planned.iter_mut().filter(|p| !p.was_done) {
        stage(store, disk, plan)?;
    }
    // Every export is verified and staged. Stored state changes from here on.
    for plans in planned.chunks_mut(BATCH_GROUPS) {
        write(&mut log, plans).map_err(|error| ImportError::Interrupted(Box::new(error)))?;
    }
    log.close()?;
    for p in &planned {
        let (group, replica, index) = (p.group, p.bootstrap.replica, p.record.meta.pos.index);
        tracing::info!(%group, %replica, %index, epoch = %p.bootstrap.epoch, "snapshot imported");
    }
    Ok(planned.iter().map(Planned::done).collect())
}

/// Validates the imports against their headers and the stored state.
pub(crate) fn plan_all(
    disk: &SharedDisk,
    host: HostId,
    found: &BTreeMap<GroupId, GroupState>,
    imports: impl IntoIterator<Item = Import>,
) -> Result<Vec<Planned>, ImportError> {
    let mut planned: Vec<Planned> = Vec::new();
    let (mut asked, mut taken) = (BTreeSet::new(), Vec::new());
    for import in imports {
        let header = import.header.clone().map_or_else(|| read_header(disk, &import.dir), Ok)?;
        if !asked.insert(header.group) {
            return Err(ImportError::Twice(header.group));
        }
        match plan(import, &header, host, found.get(&header.group)) {
            Err(ImportError::EpochTaken { group, found, asked, .. }) => taken.push((group, found, asked)),
            plan => planned.push(plan?),
        }
    }
    // The epoch after the highest suits all of them.
    let Some(&(group, found, asked)) = taken.iter().rev().max_by_key(|(_, found, _)| *found) else {
        return Ok(planned);
    };
    let others = taken.into_iter().map(|(other, ..)| other).filter(|other| *other != group).collect();
    Err(ImportError::EpochTaken { group, found, asked, others })
}

/// Returns whether the data directory has a log store. Opening it to find out would create one.
pub(crate) fn has_store(disk: &SharedDisk, config: &NodeHostConfig) -> Result<bool, longboat_logdb::OpenError> {
    Ok(disk.exists(&config.data_dir.join(STORE_FILE))?)
}

pub(crate) fn open_store(
    config: &NodeHostConfig,
    disk: &SharedDisk,
) -> Result<Opened<SharedLog>, longboat_logdb::OpenError> {
    SharedLog::open(Arc::clone(disk), config.log())
}

/// Reads an export's header. The body is verified during staging, before anything is replaced.
fn read_header(disk: &SharedDisk, dir: &Path) -> Result<SnapshotHeader, ImportError> {
    let opened = longboat_rsm::snapshot::open_export(disk, dir);
    let reader = opened.map_err(|source| ImportError::Snapshot { dir: dir.to_owned(), source })?;
    Ok(reader.header().clone())
}

/// Validates one import.
fn plan(
    import: Import,
    header: &SnapshotHeader,
    host: HostId,
    found: Option<&GroupState>,
) -> Result<Planned, ImportError> {
    let Import { dir, replica, members, epoch, origin, .. } = import;
    let group = header.group;
    let membership = new_membership(group, &members.membership, &header.meta.membership)?;
    if membership.host_of(replica) != Some(host) {
        return Err(ImportError::NotAMember { group, replica, host });
    }
    if found.is_some_and(|s| s.quarantined.is_some()) {
        return Err(ImportError::Quarantined(group));
    }
    let (mut former, mut promised) = (None, HardState::default());
    let mut gone = found.map(|s| s.bootstrap.gone.clone()).unwrap_or_default();
    if gone.contains(&replica) {
        return Err(ImportError::Removed { group, replica });
    }
    let epoch = epoch.unwrap_or_else(|| GroupEpoch(header.epoch.0.saturating_add(1)));
    if epoch.0 > Import::EPOCH_MAX {
        return Err(ImportError::EpochTooHigh { group, asked: epoch });
    }
    let witness = membership.kind(replica) == Some(ReplicaKind::Witness);
    // Without an origin, staging computes the fingerprint.
    let fingerprint = origin.map(|origin| Fingerprint::of(&membership, Some(origin)));
    let meta = SnapshotMeta { pos: header.meta.pos, membership };
    let was_done = found.is_some_and(|s| {
        s.bootstrap.replica == replica
            && s.bootstrap.epoch == epoch
            && fingerprint.is_none_or(|fingerprint| fingerprint == s.bootstrap.fingerprint)
            && s.snapshot.as_ref().map(|s| &s.meta) == Some(&meta)
            // Each leader begins its term with an empty entry. Any other entry may have changed the state.
            && s.last.index.0 - meta.pos.index.0 == s.terms.iter().filter(|first| first.index > meta.pos.index).count() as u64
    });
    if let Some(state) = found.filter(|s| !s.removed && !was_done) {
        // An empty replica in this epoch is left over from an interrupted import.
        let begun = state.bootstrap.replica == replica && state.snapshot.is_none() && state.last.index.is_zero();
        let taken = state.bootstrap.epoch > epoch || (state.bootstrap.epoch == epoch && !begun);
        if taken {
            return Err(ImportError::EpochTaken {
                group,
                found: state.bootstrap.epoch,
                asked: epoch,
                others: Vec::new(),
            });
        }
        if begun {
            promised = HardState { commit: Index::ZERO, ..state.hard_state };
        }
        if state.bootstrap.replica != replica {
            gone.insert(state.bootstrap.replica);
            former = Some(state.bootstrap.replica);
        }
    }
    if epoch <= header.epoch {
        return Err(ImportError::EpochTaken { group, found: header.epoch, asked: epoch, others: Vec::new() });
    }
    // With no members, the replica cannot elect a leader or commit before its snapshot record is written.
    let bootstrap = Bootstrap {
        replica,
        epoch,
        fingerprint: fingerprint.unwrap_or(Fingerprint::UNKNOWN),
        gone,
        ..Bootstrap::default()
    };
    let record = SnapshotRecord { meta, bytes: 0, resets_log: true };
    Ok(Planned {
        dir,
        record,
        bootstrap,
        promised,
        staged: None,
        group,
        witness,
        was_done,
        former,
        replaced: found.map(|state| state.bootstrap.replica).filter(|other| *other != replica),
    })
}

/// Builds the new membership. Old members that it omits are removed permanently.
pub(crate) fn new_membership(group: GroupId, new: &Membership, old: &Membership) -> Result<Membership, ImportError> {
    let wrong = |why: String| ImportError::Members { group, why };
    let mut membership = new.clone();
    membership.change_id = old.change_id;
    membership.removed = old.removed.clone();
    // The members' stores may be new, or not yet known to their peers.
    membership.hosts.values_mut().for_each(|member| member.store = STORE_NOT_KNOWN);
    if let Some(replica) = new.replicas().find(|r| old.removed.contains(r)) {
        return Err(ImportError::Removed { group, replica });
    }
    for replica in old.replicas() {
        if !new.contains(replica) {
            membership.removed.insert(replica);
            continue;
        }
        let (was, is) = (old.host_of(replica), new.host_of(replica));
        if was != is {
            let on = |host: Option<HostId>| host.unwrap_or_default();
            let why =
                format!("replica {replica} cannot move from host {} to host {}; use a new replica ID", on(was), on(is));
            return Err(wrong(why));
        }
        if old.is_witness(replica) != new.is_witness(replica) {
            return Err(wrong(format!("replica {replica} cannot change to or from a witness; use a new replica ID")));
        }
    }
    if membership.hosts.values().any(|m| m.host.is_zero()) || !membership.is_consistent() {
        return Err(wrong("members must include a voter and use nonzero replica and host IDs".to_owned()));
    }
    if membership.voters.is_subset(&membership.witnesses) {
        return Err(wrong("all voters are witnesses, which cannot lead; add a full voter".to_owned()));
    }
    membership.check_distinct_hosts().map_err(wrong)?;
    Ok(membership)
}

/// Verifies and copies the snapshot file without publishing it.
pub(crate) fn stage(store: &SnapshotStore, disk: &SharedDisk, plan: &mut Planned) -> Result<(), ImportError> {
    let failed = |source| ImportError::Snapshot { dir: plan.dir.clone(), source };
    if plan.bootstrap.fingerprint == Fingerprint::UNKNOWN {
        // This also verifies the export for a witness, which stores only the log position.
        let digest = export_digest(disk, &plan.dir).map_err(failed)?;
        plan.bootstrap.fingerprint = Fingerprint::of(&plan.record.meta.membership, Some(digest));
    }
    plan.replaced.into_iter().try_for_each(|former| mark_replaced(store, plan.group, former)).map_err(failed)?;
    if plan.witness {
        return Ok(());
    }
    let (epoch, membership) = (plan.bootstrap.epoch, plan.record.meta.membership.clone());
    let change = |header: &mut SnapshotHeader| {
        header.epoch = epoch;
        header.meta.membership = membership;
    };
    plan.staged = Some(store.import(&plan.dir, plan.bootstrap.replica, change).map_err(failed)?);
    Ok(())
}

/// Marks on-disk state as stale, resets each replica, then publishes and records its snapshot. In this order, a file
/// replaces an older one of the same name only after no record references the older one.
pub(crate) fn write(log: &mut SharedLog, planned: &mut [Planned]) -> Result<(), ImportError> {
    for plan in planned.iter() {
        let marked = plan.staged.as_ref().map_or(Ok(()), StagedImport::distrust_storage);
        marked.map_err(|source| ImportError::Snapshot { dir: plan.dir.clone(), source })?;
    }
    let plans = || planned.iter().filter(|p| !p.was_done);
    let update = |p: &Planned, record| Update { group: p.group, record: Some(Box::new(record)), ..Update::default() };
    // Tombstone the previous replica explicitly. Otherwise, if the group's only new frame is corrupt, the store
    // attributes the group to that replica.
    let removed = plans().filter_map(|p| Some(update(p, Record::Removed { replica: p.former? })));
    let begun = plans().map(|p| Update { hard_state: p.promised, ..update(p, Record::Bootstrap(p.bootstrap.clone())) });
    submit(log, removed.chain(begun).collect())?;
    for plan in planned.iter_mut() {
        let Some(staged) = plan.staged.take() else { continue };
        let published = staged.publish();
        plan.record.bytes = published.map_err(|source| ImportError::Snapshot { dir: plan.dir.clone(), source })?.bytes;
    }
    let plans = || planned.iter().filter(|p| !p.was_done);
    let stands = plans().map(|p| {
        let pos = p.record.meta.pos;
        let known = if p.promised.term < pos.term { HardState::default() } else { p.promised };
        let hard_state = HardState { term: known.term.max(pos.term), commit: pos.index, ..known };
        Update {
            group: p.group,
            hard_state,
            record: Some(Box::new(Record::Snapshot(p.record.clone()))),
            ..Update::default()
        }
    });
    Ok(submit(log, stands.collect())?)
}

/// Removes replicas and tombstones, so that their IDs and those of their groups can be used again.
pub(crate) fn forget(log: &mut SharedLog, states: &[GroupState]) -> Result<(), LogError> {
    let updates = |state: &GroupState| {
        let (group, blank) = (state.group, Bootstrap { replica: FORGOTTEN, ..Bootstrap::default() });
        // A removal keeps the earlier tombstones, and a bootstrap drops them.
        [
            Record::Removed { replica: state.bootstrap.replica },
            Record::Bootstrap(blank),
            Record::Removed { replica: FORGOTTEN },
        ]
        .map(|record| Update { group, record: Some(Box::new(record)), ..Update::default() })
    };
    states.chunks(BATCH_GROUPS).try_for_each(|states| submit(log, states.iter().flat_map(updates).collect()))
}

/// The stored groups by ID, without the [forgotten](forget) ones.
pub(crate) fn by_group(groups: Vec<GroupState>) -> BTreeMap<GroupId, GroupState> {
    groups.into_iter().filter(|s| s.bootstrap.replica != FORGOTTEN).map(|s| (s.group, s)).collect()
}

/// Writes `batch` and blocks until it is durable.
fn submit(log: &mut SharedLog, batch: Vec<Update>) -> Result<(), LogError> {
    if batch.is_empty() {
        return Ok(());
    }
    let seq = log.submit(batch);
    while log.poll()?.durable_through < seq {}
    // Run checkpoints inline: no host is driving this store.
    while let Some(mut job) = log.background_job() {
        loop {
            match job.step(longboat_io::STEP_BYTES) {
                longboat_io::JobState::Again => {}
                longboat_io::JobState::Done => break,
                // The batch is durable, and the next host repeats the checkpoint.
                longboat_io::JobState::Blocked => return Ok(()),
            }
        }
    }
    Ok(())
}

impl Planned {
    pub(crate) fn is_witness(&self) -> bool {
        self.witness
    }

    pub(crate) fn done(&self) -> Imported {
        Imported {
            group: self.group,
            replica: self.bootstrap.replica,
            index: self.record.meta.pos.index,
            epoch: self.bootstrap.epoch,
            was_done: self.was_done,
        }
    }
}

impl NodeHostConfig {
    /// Returns the log store's configuration.
    pub(crate) fn log(&self) -> SharedLogConfig {
        SharedLogConfig {
            journal_dir: self.journal_dir.clone(),
            segment_bytes: self.journal_segment_bytes,
            journal_bytes_max: self.journal_bytes_max,
            ballast_bytes: if self.disk_reserve_bytes == 0 { 0 } else { self.journal_segment_bytes / 4 },
            ..SharedLogConfig::new(&self.data_dir, self.host_id)
        }
    }
}

/// A description of an exported snapshot, returned by [`inspect_snapshot`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// The group's ID.
    pub group: GroupId,
    /// The group's epoch when the snapshot was taken.
    pub epoch: GroupEpoch,
    /// The snapshot's log position and the membership at that position.
    pub meta: SnapshotMeta,
    /// The kind of state machine that wrote the snapshot.
    pub kind: longboat_rsm::MachineKind,
    /// The block compression: `none`, `lz4` or `zstd`.
    pub compression: &'static str,
    /// The size of the snapshot file.
    pub file_bytes: u64,
    /// The uncompressed size of the state.
    pub state_bytes: u64,
    /// The number of client sessions.
    pub sessions: usize,
    /// The ID and size in bytes of each file that the state machine attached.
    pub files: Vec<(u64, u64)>,
    /// The group that this one split off.
    pub parent: Option<SplitParent>,
    /// The groups that had split off this one, and whose parts the snapshot lacks.
    pub children: Vec<SplitChild>,
}

impl SnapshotInfo {
    /// Returns the group's members at the snapshot's index, sorted by replica ID.
    pub fn members(&self) -> Vec<MemberInfo> {
        members::infos(&self.meta.membership)
    }
}

/// Verifies and describes the exported snapshot in `dir`. Blocks while it reads the entire snapshot.
///
/// # Errors
/// Fails if the export is unreadable, is corrupt or has an unsupported version.
pub fn inspect_snapshot(dir: &Path) -> Result<SnapshotInfo, SnapshotError> {
    let disk: SharedDisk = Arc::new(RealDisk);
    let found = inspect_export(&disk, dir)?;
    let header = found.header;
    Ok(SnapshotInfo {
        group: header.group,
        epoch: header.epoch,
        meta: header.meta,
        kind: header.kind,
        compression: match header.compression {
            longboat_rsm::snapshot::Compression::None => "none",
            longboat_rsm::snapshot::Compression::Lz4 => "lz4",
            longboat_rsm::snapshot::Compression::Zstd => "zstd",
        },
        file_bytes: found.file_bytes,
        state_bytes: found.state_bytes,
        sessions: found.sessions,
        parent: found.lineage.parent(),
        children: found.lineage.children().to_vec(),
        files: found.files.into_iter().map(|f| (f.id, f.bytes)).collect(),
    })
}

#[cfg(test)]
mod tests;
