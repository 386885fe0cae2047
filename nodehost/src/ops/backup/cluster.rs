//! The part of a restore that only a cluster backup has: the catalog, the factories, and the removal of other replicas.
//!
//! Invariant: a directory that is restored in place ends up with the replicas that an empty one would get, and with no
//! tombstone of a later move, split or deletion. Only the groups that a partial backup has skipped are left alone.

use super::{BackupError, BackupManifest, ClusterManifest, RestoreOptions, RestorePlacement};
use crate::ops::import::Planned;
use crate::{Import, ImportError, Imported, InitialMembers, NodeHostConfig};
use longboat_cluster::backup::{SPOOL_DIR, restored_catalog};
use longboat_cluster::catalog;
use longboat_cluster::identity::{self, ClusterRecord};
use longboat_engine::{PeerFile, PlacementFile, RestorePlan, mark_replaced};
use longboat_io::JobState;
use longboat_logdb::GroupState;
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, LogPos, ReplicaId, SnapshotMeta, Term, stable_hash};
use longboat_rsm::MachineKind;
use longboat_rsm::snapshot::{Content, SnapshotError, SnapshotHeader, SnapshotStore, export_path};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

/// The position of a restored catalog's snapshot.
const CATALOG_POS: LogPos = LogPos { term: Term(1), index: Index(1) };

/// The new epoch and hosts of each restored group.
pub(super) type Layout = BTreeMap<GroupId, (GroupEpoch, Vec<HostId>)>;

/// The restore of a whole cluster, on one host.
pub(super) struct WholeCluster {
    record: ClusterRecord,
    state: Vec<u8>,
    header: SnapshotHeader,
    spool: PathBuf,
    layout: Layout,
    pub(super) plan: RestorePlan,
    /// The hosts to restore. The plan may leave out those without replicas.
    pub(super) hosts: BTreeSet<HostId>,
    /// The catalog's replica on this host.
    pub(super) catalog: Option<Import>,
}

impl WholeCluster {
    /// `members_digest` covers every group's members. `idle` are hosts that belong to the cluster even if they get no replica.
    pub(super) fn new(
        config: &NodeHostConfig,
        (backup, cluster): (u64, &ClusterManifest),
        (layout, members_digest): (Layout, u64),
        idle: BTreeSet<HostId>,
        options: &RestoreOptions,
    ) -> Self {
        let mut cluster = cluster.clone();
        if matches!(options.placement, RestorePlacement::Members(_)) {
            cluster.groups.iter_mut().for_each(|group| group.regrows_to = None);
        }
        // All releases that restore a cluster together must derive the same origin.
        let is_regrowing = cluster.groups.iter().any(|group| group.regrows_to.is_some());
        let origin = if is_regrowing { stable_hash([backup]) } else { backup };
        let used: BTreeSet<_> = layout.values().flat_map(|(_, hosts)| hosts).copied().collect();
        // A host without replicas may have been dead when the backup was taken.
        let candidates = if used.is_empty() { &idle } else { &used };
        let count = [5, 3].into_iter().find(|count| candidates.len() >= *count).unwrap_or(1);
        let members = InitialMembers::voters(candidates.iter().take(count).map(|host| (ReplicaId(host.0), *host)));
        let header = SnapshotHeader {
            group: cluster.catalog,
            epoch: cluster.catalog_epoch,
            meta: SnapshotMeta { pos: CATALOG_POS, membership: (*members.membership).clone() },
            session_bytes: 0,
            kind: MachineKind::Exclusive,
            compression: Default::default(),
            content: Content::Full,
            last_command: Index::ZERO,
        };
        let (spool, replica) = (config.data_dir.join(SPOOL_DIR), ReplicaId(config.host_id.0));
        let epoch = options.epoch.unwrap_or_default().max(GroupEpoch(header.epoch.0.saturating_add(1)));
        let catalog = members.membership.contains(replica).then(|| {
            let import = Import::new(export_path(&spool, header.group, CATALOG_POS.index), replica, members);
            import.with_origin(origin).with_header(header.clone()).in_epoch(epoch)
        });
        let (record, state) = restored_catalog(&cluster, &layout);
        let hosts = &used | &idle;
        let epochs = layout.iter().flat_map(|(group, (epoch, _))| [group.0, epoch.0]);
        let words = [backup, origin, epoch.0, members_digest].into_iter().chain(epochs);
        let digest = stable_hash(words.chain(hosts.iter().map(|host| host.0)));
        // Hosts that only the backup names may no longer exist, so the hosts with replicas must be a majority without
        // them.
        let are_outvoted = options.placement == RestorePlacement::SameHosts && 2 * used.len() <= hosts.len();
        let voters = if are_outvoted && !used.is_empty() { used } else { hosts.clone() };
        let plan = RestorePlan { cluster: cluster.id, backup, digest, hosts: voters, flags: super::flags::of(options) };
        Self { record, state, header, spool, layout, plan, hosts, catalog }
    }

    /// Takes the replicas and tombstones that must go out of `found`. Returns them, and the unknown groups among them.
    pub(super) fn take_leftovers(
        &self,
        config: &NodeHostConfig,
        manifest: &BackupManifest,
        options: &RestoreOptions,
        placement: &PlacementFile,
        found: &mut BTreeMap<GroupId, GroupState>,
    ) -> Result<(Vec<GroupState>, Vec<GroupId>), BackupError> {
        let (known, mut unknown, mut leftovers) = (manifest.known_groups(), Vec::new(), Vec::new());
        // A split in place creates its child's storage before the replica, and the restored parent will not finish it.
        let unstarted = placement.groups().into_iter().filter(|group| !found.contains_key(group));
        unstarted.for_each(|group| placement.discard(group, None));
        for (group, mut state) in std::mem::take(found) {
            let restored = self.layout.get(&group);
            let is_here = restored.is_some_and(|(_, hosts)| hosts.contains(&config.host_id))
                || (group == self.record.group && self.catalog.is_some());
            if is_here && !state.removed && state.quarantined.is_none() {
                // The new epoch may use the IDs of replicas that were removed after the backup.
                state.bootstrap.gone.clear();
                found.insert(group, state);
                continue;
            }
            match restored {
                _ if state.removed => {}
                Some(&(asked, _)) if !is_here && state.bootstrap.epoch >= asked => {
                    let taken =
                        ImportError::EpochTaken { group, found: state.bootstrap.epoch, asked, others: Vec::new() };
                    return Err(super::import_failed(config, taken));
                }
                None if known.contains(&group) => {
                    found.insert(group, state);
                    continue;
                }
                None if group != self.record.group && !placement.is_catalog(group) => unknown.push(group),
                _ => {}
            }
            leftovers.push(state);
        }
        if unknown.is_empty() || options.remove_unknown_groups {
            Ok((leftovers, unknown))
        } else {
            Err(BackupError::NotInBackup(unknown))
        }
    }

    /// Writes the export from which the catalog is imported.
    pub(super) fn export_catalog(&self, store: &SnapshotStore) -> Result<(), ImportError> {
        let write = || -> Result<(), SnapshotError> {
            store.export_disk().remove_dir_all(&self.spool)?;
            store.export_disk().create_dir_all(&self.spool)?;
            let mut writer = store.begin_export(&self.spool, self.header.clone(), ReplicaId(1), Arc::default())?;
            writer.write_all(&self.state)?;
            let mut publication = writer.finish()?;
            while !matches!(publication.step()?, JobState::Done) {}
            Ok(())
        };
        write().map_err(|source| ImportError::Snapshot { dir: self.spool.clone(), source })
    }

    /// A restore that `is_new` to the directory exceeds its generation, so that a host which misses it can tell without
    /// a timeline, also if the same backup was restored before.
    pub(super) fn write_record(&self, file: &PeerFile, is_new: bool) -> io::Result<()> {
        let mut record = self.record;
        if let Some(earlier) = read_intact_record(file)? {
            record.generation = record.generation.max(earlier.generation.saturating_add(is_new.into()));
        }
        identity::write_record(file, &record)
    }
}

/// Takes the replicas out of `found` that need no import, but have had a leader since theirs. Its entries must not reach
/// another timeline.
pub(super) fn take_led(
    imported: impl Iterator<Item = Imported>,
    found: &mut BTreeMap<GroupId, GroupState>,
) -> Vec<GroupState> {
    let mut led = Vec::new();
    for Imported { group, index, .. } in imported.filter(|imported| imported.was_done) {
        if found.get(&group).is_some_and(|state| state.last.index != index) {
            led.extend(found.remove(&group));
        }
    }
    led
}

/// The directory's cluster record. A corrupt one is a reason to restore, and counts as none.
pub(super) fn read_intact_record(file: &PeerFile) -> io::Result<Option<ClusterRecord>> {
    let record = identity::read_record(file);
    record.or_else(|error| if error.kind() == io::ErrorKind::InvalidData { Ok(None) } else { Err(error) })
}

/// Records the factories of the restored replicas, and has those of the `leftovers` delete their storage.
pub(super) fn record_factories<'a>(
    (placement, snapshots): (&PlacementFile, &SnapshotStore),
    cluster: &ClusterManifest,
    is_whole: bool,
    planned: impl IntoIterator<Item = &'a Planned>,
    leftovers: &[GroupState],
) -> io::Result<()> {
    let factory = |group| match cluster.groups.binary_search_by_key(&group, |g| g.group) {
        Ok(at) => cluster.groups[at].factory.clone(),
        Err(_) => (group == cluster.catalog).then(|| catalog::FACTORY.to_owned()),
    };
    for state in leftovers {
        placement.discard(
            state.group,
            factory(state.group).filter(|_| !state.removed).map(|name| (state.bootstrap.replica, name)),
        );
    }
    if is_whole {
        let deleted: BTreeSet<_> = cluster.deleted_groups().collect();
        placement.retain_deletions(|group| deleted.contains(&group));
        placement.forget_merged();
    }
    for plan in planned {
        let done = plan.done();
        if let Some(former) = placement.replica(done.group).filter(|former| former.replica != done.replica) {
            mark_replaced(snapshots, done.group, former.replica).map_err(io::Error::other)?;
        }
        placement.restore(done.group, done.replica, factory(done.group), plan.is_witness());
    }
    placement.flush()
}
