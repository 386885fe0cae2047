//! Restores a backup into the data directory of a stopped host, as a series of imports.
//!
//! Invariant: from before the first import until the last is durable, the data directory holds a marker, an empty file
//! named after a hash of the whole restore. It keeps hosts and other restores out.

use super::BackupDir;
use super::Reporter;
use super::cluster::{Layout, WholeCluster, read_intact_record, record_factories, take_led};
use super::overlap::{Overlap, record_ancestors, record_unchecked};
use super::placement::{Placer, without_newcomers};
use super::{
    BackupError, BackupGroup, BackupManifest, BackupPhase, BackupProgress, RestorePlacement, SkipCause, unrestored,
};
use crate::host::discovery::read_table;
use crate::ops::import::{self, Planned, UsedEpochs};
use crate::{Import, ImportError, Imported, NodeHostConfig};
use longboat_cluster::backup::check_cluster;
use longboat_cluster::legacy::unchecked::{ID_LISTS, KEPT};
use longboat_engine::{PeerFile, PeerStores, PlacementFile, STORE_NOT_KNOWN};
use longboat_io::{Clock, MonotonicClock, NamedDisk, RealDisk, SharedDisk};
use longboat_logdb::{GroupState, LogDb, LogReader, Opened, ReadOnlyLog, SharedLog, SharedLogConfig};
use longboat_raft::{Fingerprint, GroupEpoch, GroupId, HostId, Membership, StoreId, stable_hash};
use longboat_rsm::snapshot::SnapshotStore;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MARKER_PREFIX: &str = "restoring-";
/// A batch is committed once it has this many bytes. A crash loses at most one batch of work.
const BATCH_BYTES: u64 = 256 << 20;

/// Options for [`restore_backup`]. Hosts that share a group must use the same `placement`, `zones` and `epoch`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// The members of the restored groups. Default: those in the backup.
    pub placement: RestorePlacement,
    /// The groups' new epoch, at most [`Import::EPOCH_MAX`]. Default: each group's epoch in the backup plus one.
    /// A group with no member on another host also skips the epoch in which it was deleted. Set a higher one if the group
    /// has been restored or recovered since.
    pub epoch: Option<GroupEpoch>,
    /// The groups to restore. Default: all.
    pub groups: Option<BTreeSet<GroupId>>,
    /// Whether to restore a backup that [skipped](BackupManifest::skipped) some groups, or
    /// [may lack](BackupManifest::unreachable) some. Implied by `groups`. Default: `false`.
    pub allow_partial: bool,
    /// Whether to keep groups that the backup does not know, even if the data directory cannot show that they were not
    /// split off a restored group. A known child is refused regardless. Default: `false`.
    pub allow_unknown_groups: bool,
    /// Whether the restore of a cluster backup removes the groups that the backup does not know, **with their data**.
    /// Otherwise it refuses a data directory that has any. Default: `false`.
    pub remove_unknown_groups: bool,
    /// The zones of hosts of [`RestorePlacement::Onto`]. The other hosts have the zones that a cluster backup records.
    pub zones: BTreeMap<HostId, String>,
    /// Whether to make every check, and report what would be restored, without changing anything. Default: `false`.
    pub dry_run: bool,
}

/// The result of [`restore_backup`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestoreReport {
    /// The backup's manifest.
    pub manifest: BackupManifest,
    /// The replicas on this host, sorted by group ID, including those that an earlier attempt restored.
    pub restored: Vec<Imported>,
    /// The selected groups that have no member on this host.
    pub elsewhere: Vec<GroupId>,
    /// The groups that this or an earlier backup knows and that have no replica here, sorted. The host
    /// [refuses to bootstrap them](crate::NodeHost::unrestored_groups).
    pub unrestored: Vec<GroupId>,
    /// The groups that the backup does not know and that were [removed](RestoreOptions::remove_unknown_groups), sorted.
    pub removed: Vec<GroupId>,
    /// The groups of [`Self::elsewhere`] whose replicas in this directory were deleted, sorted.
    pub moved_away: Vec<GroupId>,
    /// The hosts on which to run the restore of a whole cluster. Empty for any other restore.
    pub hosts: Vec<HostId>,
}

/// Restores the backup in `dir` into the data directory of a new or stopped host. Blocks until that is done.
///
/// Run this with the same backup and options on every member's host, then open the hosts and call
/// [`resume_all`](crate::NodeHost::resume_all). The groups continue in a later epoch, and **writes acknowledged after
/// the backup are lost**. Replicas restored from another backup are rejected as an
/// [origin mismatch](crate::ReplicaEvent::OriginMismatch). Other groups in the data directory are left alone.
///
/// The restore is refused if a group has been [split since](BackupError::SplitSinceBackup), or has changed since an earlier
/// restore in the same [epoch](RestoreOptions::epoch). So is that of [single ranges](BackupError::RangeNeedsCluster).
///
/// A [cluster backup](crate::Cluster::backup) also brings back the factories and, unless only some
/// [groups](RestoreOptions::groups) are restored, the catalog. Its restore removes the replicas that no longer belong on
/// this host, and refuses [groups that it does not know](RestoreOptions::remove_unknown_groups). It starts a new
/// [timeline](crate::TimelineStatus): the hosts serve once a majority of [them](RestoreReport::hosts) have started from
/// the same backup and options, and they refuse any host that has missed the restore.
///
/// `progress` is called after each group, and cancels the restore by returning `Break`.
///
/// # Errors
/// If the backup is corrupt or a group is rejected, nothing is restored. After a write failure, a cancellation or a
/// crash, repeat the call to resume; until then the host [does not open](crate::OpenError::RestoreInterrupted).
pub fn restore_backup(
    config: &NodeHostConfig,
    dir: impl AsRef<Path>,
    options: RestoreOptions,
    mut progress: impl FnMut(BackupProgress) -> ControlFlow<()>,
) -> Result<RestoreReport, BackupError> {
    restore_on(&(Arc::new(RealDisk) as SharedDisk), config, dir.as_ref(), &options, &mut progress)
}

/// Restores on `disk`. Crash tests pass their own.
///
/// # Errors
/// See [`restore_backup`].
pub fn restore_on(
    disk: &SharedDisk,
    config: &NodeHostConfig,
    path: &Path,
    options: &RestoreOptions,
    progress: &mut dyn FnMut(BackupProgress) -> ControlFlow<()>,
) -> Result<RestoreReport, BackupError> {
    restore_into(disk, config, config.log(), MonotonicClock::new().unix_nanos(), path, options, progress)
}

/// Restores into the log store that `log` describes, at the date `unix_nanos`. The simulator passes its own.
///
/// # Errors
/// See [`restore_backup`].
pub fn restore_into(
    disk: &SharedDisk,
    config: &NodeHostConfig,
    log: SharedLogConfig,
    unix_nanos: u64,
    path: &Path,
    options: &RestoreOptions,
    progress: &mut dyn FnMut(BackupProgress) -> ControlFlow<()>,
) -> Result<RestoreReport, BackupError> {
    let (disk, dir, reporter) = (NamedDisk::wrap(disk), BackupDir::new(disk, path), Reporter::new(progress));
    let mut restore = Restore { disk, config, options, unix_nanos, dir, reporter };
    config.validate().map_err(|error| restore.failed(error))?;
    let manifest = restore.dir.read_finished_manifest()?;
    let file = PeerFile::new(Arc::clone(&restore.disk), &config.data_dir);
    let record = read_intact_record(&file)?;
    record.iter().try_for_each(|record| check_cluster(&manifest, record.cluster))?;
    // An unreadable table is reported when the host opens.
    let table = read_table(&file).unwrap_or_default();
    let selection = select(&restore.dir, &manifest, options, config, record.is_some(), table.retired())?;
    let Outcome { restored, unrestored, removed, deleted } = restore.run(log, &manifest, &selection)?;
    if !options.dry_run {
        tracing::info!(dir = %path.display(), groups = restored.len(), "backup restored");
    }
    let elsewhere = Vec::from_iter(selection.elsewhere.iter().map(|export| export.group));
    let moved_away = elsewhere.iter().copied().filter(|group| deleted.contains(group)).collect();
    let hosts = selection.whole.into_iter().flat_map(|whole| whole.hosts).collect();
    Ok(RestoreReport { manifest, restored, elsewhere, unrestored, removed, moved_away, hosts })
}

/// Returns the marker of an interrupted restore in `data_dir`, if there is one.
pub(crate) fn find_restore_marker(disk: &SharedDisk, data_dir: &Path) -> io::Result<Option<PathBuf>> {
    let mut names = NamedDisk::wrap(disk).list(data_dir)?.into_iter();
    Ok(names.find(|name| name.to_string_lossy().starts_with(MARKER_PREFIX)).map(|name| data_dir.join(name)))
}

/// The groups to restore. `exports` and `imports` are parallel.
#[derive(Default)]
struct Selection {
    exports: Vec<BackupGroup>,
    imports: Vec<Import>,
    elsewhere: Vec<BackupGroup>,
    /// Those of `elsewhere` that had no member on this host at their export either.
    foreign: Vec<BackupGroup>,
    /// The hosts of each group that is to rejoin a running cluster with its former members.
    rejoining: Vec<(GroupId, BTreeSet<HostId>)>,
    whole: Option<WholeCluster>,
    /// The stores that the exports record of this host, unless its directory names a cluster.
    stores: Option<BTreeSet<StoreId>>,
}

fn select(
    dir: &BackupDir,
    manifest: &BackupManifest,
    options: &RestoreOptions,
    config: &NodeHostConfig,
    is_in_cluster: bool,
    retired: &BTreeSet<HostId>,
) -> Result<Selection, BackupError> {
    let host = config.host_id;
    let is_absent = |group: &&GroupId| manifest.groups.binary_search_by_key(*group, |export| export.group).is_err();
    if let Some(&group) = options.groups.iter().flatten().find(is_absent) {
        return Err(BackupError::NoSuchGroup(group));
    }
    let allows_partial = options.allow_partial || options.groups.is_some();
    if !allows_partial && !manifest.skipped.is_empty() {
        return Err(BackupError::Partial(manifest.skipped.clone()));
    }
    if let Some(fault) = manifest.ownership_faults.first().filter(|_| !allows_partial) {
        return Err(BackupError::KeyOwnership(fault.clone()));
    }
    // Whoever asked for stale exports has accepted that hosts are lost.
    if !allows_partial && !manifest.unreachable.is_empty() && manifest.groups.iter().all(|export| !export.stale) {
        return Err(BackupError::Unreachable(manifest.unreachable.clone()));
    }
    let is_selected = |export: &&BackupGroup| options.groups.as_ref().is_none_or(|only| only.contains(&export.group));
    let mut selection = Selection::default();
    let exports: Vec<_> = manifest.groups.iter().filter(is_selected).collect();
    let membership = |export: &&BackupGroup| Ok(dir.open(export)?.header().meta.membership.clone());
    let memberships = exports.iter().map(membership).collect::<Result<Vec<_>, BackupError>>()?;
    let own = memberships.iter().flat_map(|members| members.hosts.values()).filter(|member| member.host == host);
    selection.stores = (!is_in_cluster).then(|| own.map(|member| member.store).collect());
    // Other backups keep the members that earlier releases give them, so that all hosts of a restore agree.
    let described = manifest.cluster.iter().flat_map(|cluster| &cluster.groups);
    let regrowing = BTreeSet::from_iter(described.filter(|one| one.regrows_to.is_some()).map(|one| one.group));
    let settled = Vec::from_iter(exports.iter().zip(&memberships).map(|(export, members)| {
        if regrowing.contains(&export.group) { without_newcomers(members) } else { members.clone() }
    }));
    let mut placer = Placer::new(&options.placement, zones(manifest, options)?, &settled);
    let (mut layout, mut members_digest) = (Layout::new(), 0);
    for ((export, exported), settled) in exports.into_iter().zip(&memberships).zip(&settled) {
        let (group, members) = (export.group, placer.members(export.group, settled)?);
        if manifest.cluster.is_some() {
            // Every host refuses a placement that fails on any.
            let hosts = check_members(config, group, &members.membership, exported)?;
            if hosts.iter().any(|host| retired.contains(host)) {
                let hosts = hosts.into_iter().filter(|host| retired.contains(host)).collect();
                return Err(BackupError::LostMembers { group, hosts });
            }
            layout.insert(group, (options.epoch.unwrap_or(GroupEpoch(export.epoch.0.saturating_add(1))), hosts));
            members_digest = stable_hash([members_digest, Fingerprint::of(&members.membership, None).bits()]);
        }
        if options.groups.is_some() && options.placement == RestorePlacement::SameHosts {
            selection.rejoining.push((group, members.membership.hosts.values().map(|member| member.host).collect()));
        }
        let Some((&replica, _)) = members.membership.hosts.iter().find(|(_, member)| member.host == host) else {
            selection.elsewhere.push(*export);
            selection.foreign.extend(exported.hosts.values().all(|member| member.host != host).then_some(*export));
            continue;
        };
        let origin = stable_hash([manifest.id, export.group.0, export.index.0, export.bytes, export.checksum.into()]);
        let import = Import::new(export.export_dir(dir.path()), replica, members).with_origin(origin);
        selection.imports.push(options.epoch.into_iter().fold(import, Import::in_epoch));
        selection.exports.push(*export);
    }
    if let Some(cluster) = manifest.cluster.as_ref().filter(|_| options.groups.is_none()) {
        let idle = options.placement.hosts(&cluster.hosts);
        let whole = WholeCluster::new(config, (manifest.id, cluster), (layout, members_digest), idle, options);
        // A host that has joined since the backup must lose its replicas. The old hosts of a restore on new ones keep theirs.
        let is_replaced = cluster.hosts.contains(&host) && !cluster.hosts.iter().any(|old| whole.hosts.contains(old));
        if !whole.hosts.contains(&host) && (!is_in_cluster || is_replaced) {
            return Err(BackupError::NothingToRestore(host));
        }
        return Ok(Selection { whole: Some(whole), ..selection });
    }
    // A host that had only groups which the backup lacks still needs the record of them.
    let has_other_hosts = manifest.skipped.iter().any(|skipped| skipped.cause == SkipCause::Elsewhere);
    if selection.imports.is_empty() && !(options.allow_partial && has_other_hosts) {
        return Err(BackupError::NothingToRestore(host));
    }
    Ok(selection)
}

/// The zones in the backup, and those that the options add or change.
fn zones(manifest: &BackupManifest, options: &RestoreOptions) -> Result<BTreeMap<HostId, String>, BackupError> {
    let is_target = |host: &HostId| matches!(&options.placement, RestorePlacement::Onto(hosts) if hosts.contains(host));
    if let Some(host) = options.zones.keys().find(|host| !is_target(host)) {
        return Err(BackupError::HostMap(format!(
            "host {host} has a zone, but is not among the hosts to restore onto"
        )));
    }
    let recorded = manifest.cluster.iter().flat_map(|cluster| cluster.zones.clone());
    Ok(recorded.chain(options.zones.clone()).collect())
}

/// Refuses members on the hosts that this directory knows to be lost.
fn check_lost(stores: &PeerStores, own: HostId, groups: &[(GroupId, BTreeSet<HostId>)]) -> Result<(), BackupError> {
    groups.iter().try_for_each(|(group, hosts)| {
        let hosts = Vec::from_iter(hosts.iter().copied().filter(|host| *host != own && stores.is_banned(*host)));
        if hosts.is_empty() { Ok(()) } else { Err(BackupError::LostMembers { group: *group, hosts }) }
    })
}

/// Validates a group's new members, and returns their hosts.
fn check_members(
    config: &NodeHostConfig,
    group: GroupId,
    new: &Membership,
    old: &Membership,
) -> Result<Vec<HostId>, BackupError> {
    let hosts: BTreeSet<_> = new.hosts.values().map(|member| member.host).collect();
    let needed = new.hosts.len() + usize::from(new.voters.is_subset(&new.witnesses));
    if hosts.len() < needed {
        return Err(BackupError::TooFewHosts { group, needed, found: hosts.len() });
    }
    import::new_membership(group, new, old).map_err(|error| super::import_failed(config, error))?;
    Ok(Vec::from_iter(hosts))
}

struct Restore<'a> {
    disk: SharedDisk,
    config: &'a NodeHostConfig,
    options: &'a RestoreOptions,
    unix_nanos: u64,
    dir: BackupDir,
    reporter: Reporter<'a>,
}

/// A restore that has passed its checks.
struct Plan {
    /// Parallel to the selection's exports.
    groups: Vec<Planned>,
    /// The catalog's replica, if it has yet to be imported.
    catalog: Vec<Planned>,
    leftovers: Vec<GroupState>,
    /// The groups among them that the backup does not know.
    removed: Vec<GroupId>,
    unrestored: BTreeSet<GroupId>,
    placement: PlacementFile,
    peers: PeerStores,
    marker: PathBuf,
    is_resumed: bool,
    /// It restores a whole cluster, and is no repeat that changes nothing.
    is_new: bool,
}

impl Plan {
    fn outcome(&self) -> Outcome {
        let restored = self.groups.iter().map(Planned::done).collect();
        let unrestored = self.unrestored.iter().copied().collect();
        let deleted = self.leftovers.iter().filter(|state| !state.removed).map(|state| state.group).collect();
        Outcome { restored, unrestored, removed: self.removed.clone(), deleted }
    }
}

/// What a plan makes of the directory.
struct Outcome {
    restored: Vec<Imported>,
    unrestored: Vec<GroupId>,
    removed: Vec<GroupId>,
    /// All groups that lose a replica.
    deleted: BTreeSet<GroupId>,
}

/// The log store of a directory that has one.
struct Stored {
    id: StoreId,
    groups: Vec<GroupState>,
    reader: Arc<dyn LogReader>,
}

impl Restore<'_> {
    fn run(
        &mut self,
        log: SharedLogConfig,
        manifest: &BackupManifest,
        selection: &Selection,
    ) -> Result<Outcome, BackupError> {
        let is_new = !import::has_store(&self.disk, self.config).map_err(|error| self.failed(error))?;
        if is_new && BackupDir::new(&self.disk, &self.config.data_dir).read_finished_manifest().is_ok() {
            let why = format!("{} holds a backup; restore into another directory", self.config.data_dir.display());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why).into());
        }
        // Before creating a store, which would bind the directory to a possibly mistaken host ID.
        if is_new || self.options.dry_run {
            let stored = if is_new { None } else { self.read_store()? };
            let plan = self.plan(stored, manifest, selection)?;
            self.verify(&selection.exports, &plan)?;
            if self.options.dry_run {
                return Ok(plan.outcome());
            }
        }
        let opened = SharedLog::open(Arc::clone(&self.disk), log).map_err(|error| self.failed(error))?;
        let Opened { mut log, groups, store, .. } = opened;
        let plan = self.plan(Some(Stored { id: store, groups, reader: log.reader() }), manifest, selection)?;
        if !is_new {
            self.verify(&selection.exports, &plan)?;
        }
        let outcome = plan.outcome();
        self.write((&mut log, store), manifest, selection, plan)?;
        log.close().map_err(|error| self.failed(error))?;
        Ok(outcome)
    }

    /// Opens the store without repairing it.
    fn read_store(&self) -> Result<Option<Stored>, BackupError> {
        let log = ReadOnlyLog::open(&self.config.data_dir, self.config.journal_dir.as_deref());
        let log = log.map_err(|error| self.failed(error))?;
        let expected = self.config.host_id;
        if let Some(found) = log.as_ref().map(|log| log.host).filter(|found| *found != expected) {
            return Err(self.failed(longboat_logdb::OpenError::HostMismatch { expected, found }));
        }
        Ok(log.map(|ReadOnlyLog { store, groups, reader, .. }| Stored { id: store, groups, reader }))
    }

    /// Reads every file that the restore will change, and makes every check except that of the exports' contents.
    fn plan(
        &self,
        stored: Option<Stored>,
        manifest: &BackupManifest,
        selection: &Selection,
    ) -> Result<Plan, BackupError> {
        let Selection { exports, imports, elsewhere, foreign, rejoining, whole, stores } = selection;
        let (disk, host, data_dir) = (&self.disk, self.config.host_id, &self.config.data_dir);
        let digest = stable_hash(imports.iter().map(Import::digest).chain(whole.as_ref().map(|_| manifest.id)));
        let marker = data_dir.join(format!("{MARKER_PREFIX}{digest:016x}"));
        let store = stored.as_ref().map(|stored| stored.id);
        let (found_marker, mut found, reader) = match stored {
            Some(Stored { groups, reader, .. }) => {
                (find_restore_marker(disk, data_dir)?, import::by_group(groups), Some(reader))
            }
            None => (None, BTreeMap::new(), None),
        };
        if let Some(other) = found_marker.as_ref().filter(|found| **found != marker) {
            return Err(BackupError::RestoreMismatch(other.clone()));
        }
        let (file, is_resumed) = (self.file(), found_marker.is_some());
        let (placement, peers) = (PlacementFile::open(file.clone())?, PeerStores::open(file.clone())?);
        let (mut leftovers, removed) = match whole {
            Some(whole) => whole.take_leftovers(self.config, manifest, self.options, &placement, &mut found)?,
            None => Default::default(),
        };
        let overlap = Overlap {
            disk,
            dir: &self.dir,
            manifest,
            exports: exports.iter().chain(elsewhere).map(|export| (export.group, export)).collect(),
            found: &found,
            store: &self.snapshots(),
            reader: reader.as_deref(),
            placement: &placement,
            recoveries: &peers.recoveries,
        };
        let (mut imports, mut unrestored) = (imports.clone(), BTreeSet::new());
        if whole.is_some() {
            let may_be_this = |named: &StoreId| Some(*named) == store || named.is_zero() || *named == STORE_NOT_KNOWN;
            if !is_resumed && stores.as_ref().is_some_and(|stores| !stores.iter().any(may_be_this)) {
                overlap.check_foreign()?;
            }
            let gaps = overlap.check_exports()?;
            if !is_resumed {
                overlap.check_gaps(&gaps)?;
            }
            overlap.check_kept_timeline(&peers)?;
            overlap.check_removals(leftovers.iter().filter(|state| removed.binary_search(&state.group).is_ok()))?;
        } else {
            unrestored = unrestored::read(&file)?;
            ID_LISTS.into_iter().try_for_each(|list| list.read(&file).map(drop))?;
            if !is_resumed {
                check_lost(&peers, host, rejoining)?;
                overlap.check(self.options.allow_unknown_groups)?;
                overlap.check_moves(foreign)?;
            }
            let used = UsedEpochs { host, placement: &placement, peers: &peers };
            used.assign(disk, &mut imports).map_err(|error| self.failed(error))?;
        }
        let plan_all = |found: &BTreeMap<GroupId, GroupState>| {
            let groups = import::plan_all(disk, host, found, imports.iter().cloned())?;
            Ok((groups, import::plan_all(disk, host, found, whole.iter().filter_map(|whole| whole.catalog.clone()))?))
        };
        let (mut groups, mut catalog) = plan_all(&found).map_err(|error: ImportError| self.failed(error))?;
        let imported = groups.iter().chain(&catalog).map(Planned::done);
        let has_changes = imported.clone().any(|one| !one.was_done) || leftovers.iter().any(|state| !state.removed);
        let is_lost = peers.recoveries.bans().iter().any(|ban| (ban.0, Some(ban.1)) == (host, store));
        let is_new =
            whole.as_ref().is_some_and(|whole| has_changes || is_lost || !peers.timeline.has_plan(&whole.plan));
        let will_wait = whole.is_some() && (is_new || peers.timeline.is_waiting());
        let led = if will_wait { take_led(imported, &mut found) } else { Vec::new() };
        if !led.is_empty() {
            leftovers.extend(led);
            (groups, catalog) = plan_all(&found).map_err(|error| self.failed(error))?;
        }
        catalog.retain(|plan| !plan.done().was_done);
        // The catalog of a running cluster knows its other groups better than a backup, which may be of another
        // timeline.
        if self.options.groups.is_some() && stores.is_none() {
            unrestored.extend(elsewhere.iter().map(|export| export.group));
        } else {
            unrestored.extend(manifest.known_groups());
        }
        unrestored.retain(|group| found.get(group).is_none_or(|state| state.removed));
        unrestored.retain(|group| exports.binary_search_by_key(group, |export| export.group).is_err());
        Ok(Plan { groups, catalog, leftovers, removed, unrestored, placement, peers, marker, is_resumed, is_new })
    }

    fn write(
        &mut self,
        (log, store): (&mut SharedLog, StoreId),
        manifest: &BackupManifest,
        Selection { exports, elsewhere, whole, .. }: &Selection,
        Plan { groups, mut catalog, leftovers, unrestored, placement, peers, marker, is_resumed, is_new, .. }: Plan,
    ) -> Result<(), BackupError> {
        let (file, data_dir) = (self.file(), &self.config.data_dir);
        if !is_resumed {
            self.disk.create(&marker)?.sync_data()?;
        }
        self.disk.sync_dir(data_dir)?;
        unrestored::write(&file, &unrestored)?;
        record_unchecked(&file, &self.dir, manifest, whole.is_some(), self.options, &groups)?;
        record_ancestors(&file, &self.dir, exports.iter().chain(elsewhere))?;
        if let Some(cluster) = &manifest.cluster {
            let files = (&placement, &self.snapshots());
            record_factories(files, cluster, whole.is_some(), groups.iter().chain(&catalog), &leftovers)?;
        }
        let remaining = Vec::from_iter(exports.iter().zip(groups).filter(|(_, plan)| !plan.done().was_done));
        if let Some(whole) = whole {
            if is_new {
                peers.recoveries.lift_bans(&whole.hosts)?;
                if let Some(record) = read_intact_record(&file)? {
                    peers.timeline.bind(record.cluster.0);
                }
                peers.timeline.restore(store, whole.plan.clone())?;
            }
            // Also in a repeat, which says that the operator still wants this restore.
            peers.timeline.decide(self.unix_nanos)?;
            whole.write_record(&file, is_new)?;
            let skipped = BTreeSet::from_iter(manifest.skipped.iter().map(|skipped| skipped.group));
            KEPT.write(&file, &skipped)?;
            peers.recoveries.forget_orders(&skipped)?;
            import::forget(log, &leftovers).map_err(|error| self.failed(error))?;
            for plan in &mut catalog {
                let staged = whole.export_catalog(&self.snapshots());
                staged.and_then(|()| import::stage(&self.snapshots(), &self.disk, plan)).map_err(|e| self.failed(e))?;
            }
            import::write(log, &mut catalog).map_err(|error| self.failed(error))?;
        }
        self.import(log, remaining)?;
        self.disk.remove_file(&marker)?;
        Ok(self.disk.sync_dir(data_dir)?)
    }

    fn file(&self) -> PeerFile {
        PeerFile::new(Arc::clone(&self.disk), &self.config.data_dir)
    }

    fn snapshots(&self) -> SnapshotStore {
        SnapshotStore::new(Arc::clone(&self.disk), self.config.data_dir.join("snapshots"))
    }

    /// Verifies the exports that have yet to be imported.
    fn verify(&mut self, exports: &[BackupGroup], plan: &Plan) -> Result<(), BackupError> {
        let remaining = exports.iter().zip(&plan.groups).filter(|(_, planned)| !planned.done().was_done);
        let exports = Vec::from_iter(remaining.map(|(export, _)| export));
        self.reporter.begin(BackupPhase::Verify, exports.len())?;
        for export in exports {
            self.dir.verify(export)?;
            self.reporter.group_done(export.bytes)?;
        }
        Ok(())
    }

    fn import(&mut self, log: &mut SharedLog, remaining: Vec<(&BackupGroup, Planned)>) -> Result<(), BackupError> {
        self.reporter.begin(BackupPhase::Import, remaining.len())?;
        let store = self.snapshots();
        let (mut batch, mut batch_bytes) = (Vec::new(), 0);
        for (export, mut plan) in remaining {
            import::stage(&store, &self.disk, &mut plan).map_err(|error| self.failed(error))?;
            batch.push(plan);
            batch_bytes += export.bytes;
            if batch.len() == import::BATCH_GROUPS || batch_bytes >= BATCH_BYTES {
                import::write(log, &mut std::mem::take(&mut batch)).map_err(|error| self.failed(error))?;
                batch_bytes = 0;
            }
            self.reporter.group_done(export.bytes)?;
        }
        import::write(log, &mut batch).map_err(|error| self.failed(error))
    }

    fn failed(&self, error: impl Into<ImportError>) -> BackupError {
        super::import_failed(self.config, error)
    }
}
