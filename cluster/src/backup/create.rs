//! Takes or resumes a backup of the cluster, and accounts for each of its groups.
//!
//! By default the backup is one moment, which `consistent` takes. The rest of this comment is about backups that are
//! not one moment.
//!
//! A pass surveys the hosts, exports the known groups, and then the children that those exports name. If a later survey
//! finds a new group that no export names as a child, any export may predate that group's split and still contain its
//! keys. So all exports are taken again before the new group is exported.
//!
//! Invariant: an attempt finishes only if each export that is not stale covers a read barrier of that attempt.
//!
//! A backup of selected groups makes a single pass, and lists the other known groups as skipped.
//!
//! The backup is a future that uses only the host's clock and calls, so that the simulator can run it.

mod consistent;

use super::contents::{Contents, Export};
use super::continuity::{SeenStores, Verdict, superseded};
use super::directory::{BackupDir, ExportName};
use super::exports::{ExportSpec, Exporter, Task, at_once};
use super::inventory::Inventory;
use super::manifest::{ClusterGroup, ClusterManifest};
use super::progress::Reporter;
use super::remote::{Sources, nowhere};
use super::scope::{ClusterScope, check_cluster};
use super::wait::{TICK, Waiter, check_running, deadline};
use super::{
    BackupError, BackupGroup, BackupLocation, BackupManifest, BackupPhase, BackupProgress, SkipCause, SkippedGroup,
    barrier,
};
use crate::catalog::GroupRecord;
use crate::identity::ClusterId;
use crate::{ClusterError, Node};
use longboat_io::{DiskLock, SharedDisk};
use longboat_raft::{GroupId, HostId, Index};
use longboat_rsm::snapshot::SnapshotError;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The most passes of one attempt. Groups that appear after the last pass are skipped.
const PASSES_MAX: usize = 3;
/// The ticks for which a backup waits for a directory's lock. A cancelled backup keeps the lock for about a second.
const LOCK_TICKS: usize = 30;
/// The highest [`BackupOptions::pause_max`].
const PAUSE_LIMIT: Duration = Duration::from_secs(60);

/// Options for [`Cluster::backup`](crate::Cluster::backup).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupOptions {
    /// The groups to back up, without the children that they have split off. Default: all.
    ///
    /// The manifest lists the other groups as [not selected](SkippedGroup::is_unselected), and the backup needs neither
    /// those groups nor their hosts. Check [`has_all_selected`](BackupManifest::has_all_selected) afterwards. Such a
    /// backup is not complete, so founding a cluster from it needs `allow_partial`.
    pub groups: Option<BTreeSet<GroupId>>,
    /// How long each group may take to pass its read barrier. Default: 30 seconds.
    pub barrier_timeout: Duration,
    /// How long each group's export may take. After that, the replica's snapshots are aborted. Default: 1 hour.
    pub export_timeout: Duration,
    /// Whether a group whose read barrier times out is exported anyway, and marked as
    /// [stale](super::BackupGroup::stale). Use this to save what is left of a group without a quorum.
    /// Implies [`allow_inconsistent`](Self::allow_inconsistent). Default: `false`.
    pub allow_stale: bool,
    /// Whether the groups may be exported at different times, instead of all as of the same moment. No write pauses
    /// then, and a group that cannot be exported is [skipped](BackupManifest::skipped). **Data that moves between
    /// groups during such a backup may be missing from it.** Default: `false`.
    pub allow_inconsistent: bool,
    /// How long writes may pause, up to a minute, while the backup tries to capture all groups at the same moment. A
    /// backup makes up to five such tries. A pause usually takes a small part of this time. Default: 5 seconds.
    pub pause_max: Duration,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self {
            groups: None,
            barrier_timeout: Duration::from_secs(30),
            export_timeout: Duration::from_secs(3600),
            allow_stale: false,
            allow_inconsistent: false,
            pause_max: Duration::from_secs(5),
        }
    }
}

/// The result of [`Cluster::backup`](crate::Cluster::backup).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "groups may have been skipped; check `manifest.is_complete()`"]
pub struct BackupReport {
    /// The manifest that was written.
    pub manifest: BackupManifest,
    /// Whether all groups were captured at the same moment. Until an upgrade from release 0.1.4 is finalized, the
    /// manifest stays readable by that release, and so does not [say so](BackupManifest::consistent).
    pub consistent: bool,
    /// The number of exports that were kept from earlier attempts, because their groups have not changed since.
    pub groups_reused: usize,
    /// The hosts that did not list their groups. These hosts make the backup incomplete only if they
    /// [could hide a group](BackupManifest::unreachable).
    pub unreachable: Vec<HostId>,
}

/// A running host, as a backup needs it.
pub struct BackupSource {
    /// The host that takes the backup.
    pub node: Arc<Node>,
    /// The disk of the backup directory.
    pub disk: SharedDisk,
    /// The backup's ID, unless it is resumed.
    pub new_id: u64,
    /// Returns the seconds since 1970.
    pub unix_s: fn() -> u64,
}

impl BackupSource {
    /// Runs one attempt.
    ///
    /// # Errors
    /// See [`PendingBackup::wait`](super::PendingBackup::wait).
    pub async fn back_up(
        &self,
        path: &Path,
        options: &BackupOptions,
        progress: &mut dyn FnMut(BackupProgress) -> ControlFlow<()>,
    ) -> Result<BackupReport, BackupError> {
        check_running(self.node.host())?;
        if options.groups.as_ref().is_some_and(BTreeSet::is_empty) {
            return Err(ClusterError::Invalid("the list of groups to back up is empty".to_owned()).into());
        }
        if options.pause_max > PAUSE_LIMIT {
            let text = format!("the pause of {:?} exceeds the limit of {PAUSE_LIMIT:?}", options.pause_max);
            return Err(ClusterError::Invalid(text).into());
        }
        let mut waiter = Waiter::new(self.node.host(), Reporter::new(progress));
        let cluster = waiter.one(ClusterScope::open(&self.node, self.new_id, options.barrier_timeout)).await??;
        let report = self.attempt(cluster, path, options, waiter).await?;
        if report.manifest.is_complete() {
            self.node.monitor().note_backup((self.unix_s)());
        }
        Ok(report)
    }

    async fn attempt(
        &self,
        cluster: ClusterScope,
        path: &Path,
        options: &BackupOptions,
        mut waiter: Waiter<'_>,
    ) -> Result<BackupReport, BackupError> {
        let dir = &self.target(path)?;
        dir.expect_uploads(at_once(self.node.host()));
        let _lock = self.lock(dir, &mut waiter).await?;
        let manifest = self.begin(dir, &cluster)?;
        let contents = Contents::resume(&manifest, earlier_exports(dir, &cluster, &mut waiter.reporter)?);
        // Delete the exports that were not kept. Otherwise a later attempt, which may know their groups, would reuse
        // them.
        dir.remove_unlisted(contents.entries().chain(manifest.groups.iter().copied()))?;
        let earlier: Vec<_> = contents.entries().collect();
        let stores = if earlier.is_empty() { SeenStores::default() } else { SeenStores::read(dir)? };
        let (failures, factories) = Default::default();
        let selected = options.groups.as_ref().filter(|groups| cluster.live().any(|group| !groups.contains(&group)));
        let mut attempt = Attempt {
            source: self,
            cluster,
            options,
            selected,
            dir,
            waiter,
            manifest,
            contents,
            stores,
            failures,
            factories,
        };
        let consistent = !options.allow_inconsistent && !options.allow_stale;
        let survey = if consistent { attempt.run_consistent().await? } else { attempt.run().await? };
        let mut added = attempt.added(&survey);
        // A consistent backup has already accounted for every group of its moment, so it reports no group as added.
        added.retain(|_| !consistent);
        attempt.manifest.consistent = consistent && self.node.host().require_level(consistent::MOMENT_LEVEL).is_ok();
        attempt.read_catalog().await?;
        let groups_reused = earlier.into_iter().filter(|old| attempt.contents.entry(old.group) == Some(*old)).count();
        let manifest = attempt.finish(&survey, added)?;
        Ok(BackupReport { manifest, consistent, groups_reused, unreachable: survey.silent() })
    }

    /// Locks the directory, once a cancelled backup has had the time to end. The lock of a bucket has its own wait.
    async fn lock(&self, dir: &BackupDir, waiter: &mut Waiter<'_>) -> Result<Box<dyn DiskLock>, BackupError> {
        for _ in 0..LOCK_TICKS {
            match dir.lock() {
                Err(BackupError::InUse(_)) if !dir.is_bucket() => waiter.reporter.tick()?,
                outcome => return outcome,
            }
            drop(waiter.one(self.node.sleep(TICK)).await?);
        }
        dir.lock()
    }

    fn target(&self, path: &Path) -> io::Result<BackupDir> {
        if BackupLocation::of(path)? == BackupLocation::Bucket {
            return Ok(BackupDir::at(path)?.wrapped(|bucket| self.node.host().watch_disk(bucket)));
        }
        longboat_io::check_local_path(path)?;
        let unnamed = |error: io::Error| io::Error::new(error.kind(), format!("invalid path {path:?}: {error}"));
        Ok(BackupDir::new(&self.disk, &std::path::absolute(path).map_err(unnamed)?))
    }

    /// Claims the directory with an unfinished manifest, or returns the manifest of the backup to resume. An existing
    /// manifest stays in place, so that an incomplete backup remains usable if this attempt fails.
    fn begin(&self, dir: &BackupDir, cluster: &ClusterScope) -> Result<BackupManifest, BackupError> {
        let own = cluster.manifest(Vec::new(), BTreeSet::new());
        let (host, id) = (self.node.host(), ClusterId(own.id));
        let new = BackupManifest {
            id: self.new_id,
            host: host.config.host,
            store: host.incarnations.store(),
            started_unix_s: (self.unix_s)(),
            finished_unix_s: None,
            consistent: false,
            groups: Vec::new(),
            skipped: Vec::new(),
            unreachable: Vec::new(),
            ownership_faults: Vec::new(),
            lineage: true,
            cluster: Some(own),
        };
        let started_unix_s = new.started_unix_s;
        if !dir.has_manifest()? {
            dir.write_manifest(&new)?;
        }
        let mut manifest = dir.read_manifest()?;
        check_cluster(&manifest, id)?;
        if manifest.is_final() {
            return Err(BackupError::AlreadyFinished(dir.path().to_owned()));
        }
        let Some(earlier) = &manifest.cluster else {
            return Err(dir.cannot_resume(format!("it is a backup of host {} alone", manifest.host)));
        };
        if cluster.has_operated_since(earlier) {
            if manifest.finished_unix_s.is_some() {
                return Err(dir.cannot_resume("keys may have moved between groups since it began".to_owned()));
            }
            // Start the backup afresh. It was unfinished, so nothing usable is lost. Delete the old exports before
            // writing the new manifest, which would otherwise make them look valid.
            dir.sync_exports()?;
            dir.remove_unlisted(std::iter::empty())?;
            dir.sync_exports()?;
            dir.write_manifest(&new)?;
            manifest = new;
        }
        dir.sync_exports()?;
        Ok(BackupManifest { started_unix_s, ..manifest })
    }

    /// Whether a group that once existed no longer did at the time of the survey.
    fn is_gone(&self, cluster: &ClusterScope, survey: &Inventory, group: GroupId) -> bool {
        let (host, recorded) = (self.node.host(), cluster.record(group).map(|record| record.identity(group)));
        if survey.has(group) {
            return false;
        } else if recorded.is_some_and(|life| cluster.is_deleted(life)) {
            return true;
        }
        let is_deleted =
            host.deleted_life(group).is_some_and(|deleted| recorded.is_none_or(|life| life.ends_with(deleted)));
        let is_nowhere = survey.is_exhaustive() && !cluster.is_live(group);
        host.hosted_replica(group).is_none() && (is_deleted || is_nowhere)
    }

    /// Like [`Self::is_gone`], for a child that an export names. The catalog keeps no record of a merged range. The
    /// exports' descriptors show whether such a range is in fact missing.
    fn is_child_gone(&self, cluster: &ClusterScope, survey: &Inventory, parent: &Export, child: GroupId) -> bool {
        let is_unrecorded = cluster.record(child).is_none();
        (parent.state().is_some() && is_unrecorded && !survey.has(child)) || self.is_gone(cluster, survey, child)
    }
}

/// Verifies the exports of earlier attempts, deletes the corrupt exports, and returns the best export of each group.
fn earlier_exports(
    dir: &BackupDir,
    cluster: &ClusterScope,
    reporter: &mut Reporter<'_>,
) -> Result<BTreeMap<GroupId, Export>, BackupError> {
    let mut names = dir.list_exports()?;
    names.sort_unstable_by_key(|name| (name.group, !name.stale, name.index));
    reporter.begin(BackupPhase::Verify, names.len())?;
    let mut found = BTreeMap::new();
    // The sizes decide how many downloads fit into memory. An export that does not open fails again below.
    let mut sized = Vec::with_capacity(names.len());
    if dir.is_bucket() {
        let size = |&name: &ExportName| dir.open_export(name).map_or(u64::MAX, |reader| reader.file_bytes());
        let note = |&name: &ExportName, bytes: u64| {
            sized.push((name, bytes));
            reporter.tick()
        };
        dir.read_each(&names, |_| 0, size, note)?;
    } else {
        sized.extend(names.iter().map(|&name| (name, 0)));
    }
    let done = |&(name, _): &(ExportName, u64), read: Result<Export, SnapshotError>| {
        let bytes = read.as_ref().map_or(0, |export| export.entry.bytes);
        let record = cluster.record(name.group).filter(|record| !record.is_displaced());
        match read {
            Ok(export) if record.is_some_and(|record| record.epoch > export.entry.epoch) => {
                return Err(dir.cannot_resume(superseded(name.group)));
            }
            Ok(export) => drop(found.insert(name.group, export)),
            Err(error) if error.is_unusable() => {
                tracing::warn!(dir = %dir.export(name).display(), %error, "removing a corrupt export from the backup");
                // Discard the group's older export too, because that export may predate a split whose child the backup
                // knows.
                found.remove(&name.group);
                dir.remove_export(name)?;
            }
            Err(error) => return Err(dir.unusable(name, error)),
        }
        reporter.group_done(bytes)
    };
    dir.read_each(&sized, |&(_, bytes)| bytes, |&(name, _)| Export::read(dir, name), done)?;
    Ok(found)
}

impl std::fmt::Debug for BackupSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupSource").field("host", &self.node.rpc().id()).finish_non_exhaustive()
    }
}

/// One call's work on a backup.
struct Attempt<'a, 'w> {
    source: &'a BackupSource,
    cluster: ClusterScope,
    options: &'a BackupOptions,
    /// The groups to export, unless they include every group that the catalog lists.
    selected: Option<&'a BTreeSet<GroupId>>,
    dir: &'a BackupDir,
    waiter: Waiter<'w>,
    manifest: BackupManifest,
    contents: Contents,
    stores: SeenStores,
    /// The last failure of each group's barrier or export.
    failures: BTreeMap<GroupId, SkippedGroup>,
    /// The factories that other hosts have named, in a survey or with their barriers.
    factories: BTreeMap<GroupId, String>,
}

impl Attempt<'_, '_> {
    /// Returns the last survey.
    async fn run(&mut self) -> Result<Inventory, BackupError> {
        let (source, host) = (self.source, self.source.node.host());
        self.waiter.reporter.expect(BackupPhase::Barrier, host.registry.running().len());
        // A backup of selected groups does not wait for silent hosts here. Each group's read barrier waits for that
        // group's hosts, and the other hosts do not matter.
        let patience = if self.selected.is_some() { Duration::ZERO } else { self.options.barrier_timeout };
        let (mut tried, mut passes) = (BTreeSet::new(), 0);
        loop {
            let survey = Inventory::run(&source.node, &self.cluster, patience, &mut self.waiter).await?;
            // Every export precedes this survey, so a child that the survey lacks cannot appear later.
            self.contents
                .add_children(|parent, split| source.is_child_gone(&self.cluster, &survey, parent, split.child));
            if passes == 0 {
                self.check_earlier_exports(&survey).await?;
            }
            let added = self.added(&survey);
            if passes == PASSES_MAX || (passes > 0 && added.is_empty()) {
                return Ok(survey);
            }
            // A group that is deleted during an attempt makes that attempt incomplete. Its keys may have been moved.
            let is_gone = |group: &GroupId| passes == 0 && source.is_gone(&self.cluster, &survey, *group);
            let gone: Vec<_> = self.contents.lacking().filter(is_gone).collect();
            // In the first pass only the stale exports are outdated, since `check_earlier_exports` has renewed the
            // others.
            let outdated = self.contents.entries().filter(|entry| passes > 0 || entry.stale);
            let outdated = Vec::from_iter(outdated.map(|entry| entry.group));
            let is_accepted = self.accept(&survey, &added, &gone, &outdated, &mut tried).await?;
            self.export_known(&survey, &mut tried).await?;
            let is_placed = |group| self.explain(group).cause != SkipCause::Missing;
            if !is_accepted
                || self.selected.is_some()
                || (survey.is_conclusive() && self.contents.lacking().all(is_placed))
            {
                return Ok(survey);
            }
            passes += 1;
            self.read_catalog().await?;
        }
    }

    /// Confirms or replaces each export of an earlier attempt, unless it is stale. Fails if an export may lack a write,
    /// or may not be of the group that runs now. That export is kept, since it may be the only copy of its group.
    async fn check_earlier_exports(&mut self, survey: &Inventory) -> Result<(), BackupError> {
        let doubtful = self.judge_earlier_exports(survey)?;
        let earlier = Vec::from_iter(self.contents.entries().filter(|entry| !entry.stale).map(|entry| entry.group));
        if earlier.is_empty() {
            return Ok(());
        }
        let current = self.export(survey, &earlier).await?;
        let outdated = earlier.into_iter().find(|group| !current.contains(group));
        let kept = doubtful.into_iter().find(|old| self.contents.entry(old.group) == Some(*old));
        let Some(group) = outdated.or(kept.map(|old| old.group)) else { return Ok(()) };
        if self.source.is_gone(&self.cluster, survey, group) {
            return Err(self.deleted_since(group));
        }
        Err(self.unconfirmed(group, self.failures.get(&group)))
    }

    /// Returns the exports that must not be kept. Fails if an export may not be of the group that runs now.
    fn judge_earlier_exports(&mut self, survey: &Inventory) -> Result<Vec<BackupGroup>, BackupError> {
        self.stores.observe(self.source.node.host(), survey);
        let mut doubtful = Vec::new();
        for export in self.contents.exports() {
            match self.stores.judge(export, survey) {
                Verdict::Keep => {}
                Verdict::Renew => doubtful.push(export.entry),
                Verdict::Refuse(reason) => return Err(self.dir.cannot_resume(reason)),
            }
        }
        Ok(doubtful)
    }

    fn deleted_since(&self, group: GroupId) -> BackupError {
        self.dir.cannot_resume(format!("group {group} has been deleted since its export"))
    }

    fn unconfirmed(&self, group: GroupId, failure: Option<&SkippedGroup>) -> BackupError {
        let cause = failure.map(|failure| format!(" ({})", failure.reason)).unwrap_or_default();
        self.dir.cannot_resume(format!("the export of group {group} can be neither confirmed nor renewed{cause}"))
    }

    /// Reads the catalog again, and checks that the backup has not lost its lock to an operation.
    async fn read_catalog(&mut self) -> Result<(), BackupError> {
        let read = self.waiter.one(self.cluster.read_again()).await??;
        self.cluster.update(read);
        match self.manifest.cluster.as_ref().is_some_and(|earlier| self.cluster.has_operated_since(earlier)) {
            true => Err(ClusterError::LockLost.into()),
            false => Ok(()),
        }
    }

    fn is_selected(&self, group: GroupId) -> bool {
        self.selected.is_none_or(|groups| groups.contains(&group))
    }

    /// The groups that the survey has found, or that the catalog lists.
    fn existing(&self, survey: &Inventory) -> BTreeSet<GroupId> {
        let listed = self.cluster.live().filter(|group| !self.source.is_gone(&self.cluster, survey, *group));
        survey.groups().chain(listed).collect()
    }

    /// The groups that exist and are not known, sorted.
    fn added(&self, survey: &Inventory) -> Vec<GroupId> {
        self.existing(survey).into_iter().filter(|group| !self.contents.is_known(*group)).collect()
    }

    /// Changes the known groups if the `outdated` exports, whose barriers precede the survey, can be renewed first.
    /// Returns whether the renewal succeeded.
    async fn accept(
        &mut self,
        survey: &Inventory,
        added: &[GroupId],
        gone: &[GroupId],
        outdated: &[GroupId],
        tried: &mut BTreeSet<GroupId>,
    ) -> Result<bool, BackupError> {
        if added.is_empty() && gone.is_empty() {
            return Ok(true);
        }
        tried.extend(outdated);
        let is_renewed = self.export(survey, outdated).await?.len() == outdated.len();
        if is_renewed {
            self.contents.update(added, gone);
            self.record_known()?;
        }
        Ok(is_renewed)
    }

    /// Lists the known groups in an unfinished manifest, so that a later attempt can tell which groups are new.
    fn record_known(&mut self) -> Result<(), BackupError> {
        if self.manifest.finished_unix_s.is_some() {
            return Ok(());
        }
        let pending = |group| SkippedGroup::new(group, SkipCause::Missing, "the backup is unfinished");
        self.manifest.skipped = self.contents.known().map(pending).collect();
        self.dir.write_manifest(&self.manifest)
    }

    /// Tries each known group that needs an export once, and then the children that the new exports name.
    async fn export_known(&mut self, survey: &Inventory, tried: &mut BTreeSet<GroupId>) -> Result<(), BackupError> {
        let (source, host) = (self.source, self.source.node.host());
        let mut settle_until = None;
        loop {
            self.contents.add_children(|export, split| {
                let parent = export.entry.group;
                // Hosts report at different times, so a child that no host has reported may have begun between two
                // reports.
                let is_recorded = self.cluster.record(split.child).is_some_and(GroupRecord::is_deleted);
                let has_record = is_recorded || host.deleted_life(split.child).is_some();
                let surveyed = if has_record { survey.applied(parent) } else { survey.applied_by_all(parent) };
                split.index <= surveyed && source.is_child_gone(&self.cluster, survey, export, split.child)
            });
            let needs_export = |group: &GroupId| self.contents.entry(*group).is_none_or(|entry| entry.stale);
            let untried = self.contents.known().filter(|group| self.is_selected(*group) && !tried.contains(group));
            let wanted = Vec::from_iter(untried.filter(needs_export));
            if !wanted.is_empty() {
                tried.extend(&wanted);
                self.export(survey, &wanted).await?;
                continue;
            }
            // Wait for the ranges that are merging or checking their keys. The backup's catalog lock excludes neither:
            // a merge whose driver has failed finishes without the lock, and a check never takes it.
            let mut unsettled = self.contents.unsettled();
            unsettled.retain(|group| !self.failures.contains_key(group));
            if unsettled.is_empty()
                || host.clock.now() >= *settle_until.get_or_insert_with(|| deadline(host, self.options.barrier_timeout))
            {
                return Ok(());
            }
            drop(self.waiter.one(host.calls.sleep(TICK)).await?);
            self.export(survey, &unsettled).await?;
        }
    }

    /// Brings the exports of `groups` up to a new barrier. Returns the groups for which that succeeded.
    async fn export(&mut self, survey: &Inventory, groups: &[GroupId]) -> Result<BTreeSet<GroupId>, BackupError> {
        let (host, options, cluster) = (self.source.node.host(), self.options, &self.cluster);
        self.factories.extend(groups.iter().filter_map(|group| Some((*group, survey.factory(*group)?))));
        let barriers = groups.iter().map(|&group| {
            let holders = survey.holders(group, host.config.host, false);
            let sources =
                Sources { holders, excluded: survey.excluded(group), life: cluster.life(group), pinned: None };
            let epoch = survey.epoch(group).max(cluster.record(group).map(|record| record.epoch)).unwrap_or_default();
            let (barrier_timeout, timeout) = (options.barrier_timeout, options.export_timeout);
            let spec = ExportSpec { group, epoch, barrier: None, barrier_timeout, timeout };
            pass(Task { spec, remote: &cluster.remote, sources })
        });
        let mut tasks = Vec::new();
        let mut current = BTreeSet::new();
        for (mut task, barrier) in barrier::run(barriers.collect(), &mut self.waiter).await? {
            let (group, earlier) = (task.spec.group, self.contents.entry(task.spec.group));
            match survey.dispute(group).map_or(barrier, Err) {
                Ok((index, factory)) => {
                    self.factories.extend(factory.map(|factory| (group, factory)));
                    task.spec.barrier = Some(index);
                    match earlier.is_some_and(|e| !e.stale && (e.epoch, e.index) >= (task.spec.epoch, index)) {
                        true => drop(current.insert(group)),
                        false => tasks.push(task),
                    }
                }
                Err(SkippedGroup { cause: SkipCause::NoQuorum | SkipCause::Lagging, .. })
                    if options.allow_stale && earlier.is_none_or(|entry| entry.stale) =>
                {
                    task.sources.holders = survey.holders(group, host.config.host, true);
                    tasks.push(task);
                }
                Err(skipped) => drop(self.failures.insert(skipped.group, skipped)),
            }
        }
        self.stores.observe(host, survey);
        self.stores.save(self.dir)?;
        let exporter = Exporter::new(host, self.dir);
        for result in exporter.run(tasks, &mut self.waiter).await? {
            match result {
                Ok(export) => {
                    current.insert(export.entry.group);
                    self.contents.insert(export);
                }
                Err(skipped) => drop(self.failures.insert(skipped.group, skipped)),
            }
        }
        Ok(current)
    }

    /// Says why a known group has no export.
    fn explain(&self, group: GroupId) -> SkippedGroup {
        if !self.is_selected(group) {
            SkippedGroup::new(group, SkipCause::Elsewhere, SkippedGroup::UNSELECTED)
        } else {
            self.displaced(group).or_else(|| self.failures.get(&group).cloned()).unwrap_or_else(|| nowhere(group))
        }
    }

    fn displaced(&self, group: GroupId) -> Option<SkippedGroup> {
        let record = self.cluster.record(group).filter(|record| record.is_displaced() && record.parent.is_some());
        record.map(|_| SkippedGroup::new(group, SkipCause::Missing, SkippedGroup::DISPLACED))
    }

    /// The group's factory, if its groups merge.
    fn merging_factory(&self, group: GroupId) -> Option<String> {
        let named = self.factories.get(&group).cloned().or_else(|| self.cluster.record(group)?.factory.clone());
        named.filter(|name| self.source.node.host().factories.merges(name))
    }

    /// Leaves out the ranges whose keys other exports hold.
    fn leave_out_merged(&mut self) {
        self.contents.remove_retired();
        let factories = self.contents.known().filter_map(|group| Some((group, self.merging_factory(group)?)));
        let factories = BTreeMap::from_iter(factories);
        self.contents.remove_covered(|group| factories.get(&group).cloned());
    }

    fn cluster_manifest(&self, survey: &Inventory) -> ClusterManifest {
        let cluster = &self.cluster;
        let earlier = self.manifest.cluster.as_ref().map_or(&[][..], |earlier| &earlier.groups);
        let factory = |group: GroupId| {
            let kept = || earlier[earlier.binary_search_by_key(&group, |g| g.group).ok()?].factory.clone();
            let reported = self.factories.get(&group).cloned().or_else(|| survey.factory(group));
            reported.or_else(|| cluster.record(group)?.factory.clone()).or_else(kept)
        };
        let describe = |export: &Export| {
            let (group, parent) = (export.entry.group, export.parent());
            let hosts = BTreeSet::from_iter(export.members.hosts.values().map(|member| member.host));
            ClusterGroup {
                group,
                factory: factory(group).or_else(|| factory(parent?)),
                parent,
                hosts: Vec::from_iter(hosts),
                regrows_to: cluster.voters_to_regain(export),
            }
        };
        let merges = |group| factory(group).is_some_and(|name| self.source.node.host().factories.merges(&name));
        let mut merged = self.contents.merged(merges);
        merged.retain(|group| !survey.has(*group));
        cluster.manifest(self.contents.exports().map(describe).collect(), merged)
    }

    fn finish(mut self, survey: &Inventory, added: Vec<GroupId>) -> Result<BackupManifest, BackupError> {
        let reason = "it appeared during the backup, and the earlier exports could not be renewed; repeat the backup, \
                      in a new directory if one of those groups is gone";
        let added = added.into_iter().map(|group| SkippedGroup::new(group, SkipCause::Added, reason));
        self.leave_out_merged();
        let cluster = &self.cluster;
        let mut skipped: Vec<_> = self.contents.lacking().map(|g| self.explain(g)).chain(added).collect();
        // Drop each export whose keys are also in an ancestor's export, so that all exports can be restored together.
        let recorded_parent = |group| cluster.record(group)?.parent;
        for (group, ancestor) in self.contents.remove_overlapping(recorded_parent, |group| survey.has(group)) {
            let reason = format!("the export of group {ancestor} predates its split, and still holds its keys");
            skipped.push(SkippedGroup::new(group, SkipCause::Added, reason));
        }
        let unknown = self.options.groups.iter().flatten().filter(|group| !self.contents.is_known(**group));
        skipped.extend(
            unknown.map(|group| SkippedGroup::new(*group, SkipCause::Missing, "the cluster has no such group")),
        );
        skipped.sort_by_key(|skipped| skipped.group);
        skipped.dedup_by_key(|skipped| skipped.group);
        // A backup of selected groups lists no unreachable hosts, since it knows its groups without asking those hosts.
        let unreachable =
            if skipped.iter().any(SkippedGroup::is_unselected) { Vec::new() } else { survey.unreachable() };
        let described = self.cluster_manifest(survey);
        let mut faults = self.contents.ownership_faults();
        faults.extend(survey.lacking_spaces(cluster, &described.groups));
        // If groups were skipped, keys without an owner are expected, so report only the overlaps.
        faults.retain(|fault| skipped.is_empty() || !fault.owners.is_empty());
        let unsettled = self.contents.unsettled().into_iter();
        let unsettled = unsettled.map(|group| format!("group {group} was merging, or checking its keys"));
        let faults = faults.iter().map(|fault| crate::envelope::printable(&fault.to_string()));
        let faults = faults.chain(unsettled).chain(self.contents.lineage_faults());
        // A closing host may have listed only some of its groups.
        check_running(self.source.node.host())?;
        let manifest = BackupManifest {
            finished_unix_s: Some((self.source.unix_s)()),
            groups: self.contents.entries().collect(),
            skipped,
            unreachable,
            ownership_faults: faults.take(crate::ownership::FAULTS_MAX).collect(),
            cluster: Some(described),
            ..self.manifest
        };
        self.dir.write_manifest(&manifest)?;
        if let Err(error) = self.dir.remove_unlisted(self.contents.entries()) {
            tracing::warn!(%error, "cannot remove an unused export from the backup");
        }
        log(self.dir, &manifest);
        Ok(manifest)
    }
}

/// Runs the task's barrier, and aims the task at the replica that has passed it. Returns the read index and the
/// factory.
async fn pass(mut task: Task<'_>) -> (Task<'_>, Result<(Index, Option<String>), SkippedGroup>) {
    let Task { spec, remote, sources } = &mut task;
    let outcome =
        remote.barrier((spec.group, spec.epoch), sources, spec.barrier_timeout).await.map(|(host, passed)| {
            sources.holders.retain(|other| *other != host);
            sources.holders.insert(0, host);
            spec.epoch = passed.epoch;
            (passed.index, passed.factory)
        });
    (task, outcome)
}

fn log(dir: &BackupDir, manifest: &BackupManifest) {
    let (dir, groups, skipped) = (dir.path().display(), manifest.groups.len(), manifest.skipped.len());
    if manifest.has_all_selected() {
        tracing::info!(%dir, groups, bytes = manifest.bytes(), "backup finished");
    } else {
        let stale = manifest.groups.iter().filter(|group| group.stale).count();
        tracing::warn!(%dir, groups, skipped, stale, "backup is incomplete; its manifest lists the affected groups");
    }
}
