//! Takes or resumes a backup of a running host or of its cluster, and accounts for each group of the cluster.
//!
//! A pass surveys the hosts, exports the known groups that are here, and then the children that those exports name. If
//! a later survey finds a group that nothing names, any export may still hold its keys, so all are taken again first.
//!
//! Invariant: an attempt finishes only if each export that is not stale covers a read barrier of that attempt.
//!
//! A cluster backup differs only in its [scope](ClusterScope): the catalog lists groups too, and any host exports.
//!
//! The backup is a future that uses only the host's clock and calls, so that the simulator can run it.

use super::contents::{Contents, Export};
use super::continuity::{SeenStores, Verdict, superseded};
use super::directory::BackupDir;
use super::exports::{ExportSpec, Exporter, Site, Task};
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
use crate::placement::Placement;
use crate::survey::loaded;
use crate::{ClusterError, Node};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{GroupShared, HostShared, HostedState};
use longboat_io::SharedDisk;
use longboat_raft::{GroupId, HostId, Index, StoreId};
use longboat_rsm::lineage::Lineage;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The most passes of one attempt. Groups that appear after the last are skipped.
const PASSES_MAX: usize = 3;

/// Options for `NodeHost::backup`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupOptions {
    /// How long each group may take to pass its read barrier, and how long the backup waits for the replica of a
    /// split's child or of a new member. Default: 30 seconds.
    pub barrier_timeout: Duration,
    /// How long each group's export may take. After that, the replica's snapshots are aborted. Default: 1 hour.
    pub export_timeout: Duration,
    /// Whether a group whose read barrier times out is exported anyway, and marked as
    /// [stale](super::BackupGroup::stale). Use this to save what a surviving host has after a loss of quorum.
    /// Default: `false`.
    pub allow_stale: bool,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self { barrier_timeout: Duration::from_secs(30), export_timeout: Duration::from_secs(3600), allow_stale: false }
    }
}

/// The result of `NodeHost::backup`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "groups may have been skipped; check `manifest.is_complete()`"]
pub struct BackupReport {
    /// The manifest that was written.
    pub manifest: BackupManifest,
    /// The number of exports that were kept from earlier attempts, because their groups have not changed since.
    pub groups_reused: usize,
    /// The hosts that did not list their groups. They make the backup incomplete only if they
    /// [could hide a group](BackupManifest::unreachable).
    pub unreachable: Vec<HostId>,
}

/// A running host, as a backup needs it.
pub struct BackupSource {
    /// The host.
    pub host: Arc<HostShared>,
    /// The ID of its store.
    pub store: StoreId,
    /// Its way to the other hosts.
    pub placement: Arc<Placement>,
    /// The groups that a restore has left out, sorted.
    pub unrestored: Vec<GroupId>,
    /// The disk of the backup directory.
    pub disk: SharedDisk,
    /// The backup's ID, unless it is resumed.
    pub new_id: u64,
    /// Returns the seconds since 1970.
    pub unix_s: fn() -> u64,
}

impl BackupSource {
    /// The source of a cluster backup.
    pub fn of_node(node: &Arc<Node>, disk: SharedDisk, new_id: u64, unix_s: fn() -> u64) -> Self {
        let (host, placement) = (Arc::clone(node.host()), Arc::clone(node.placement()));
        let store = host.incarnations.store();
        Self { host, store, placement, unrestored: Vec::new(), disk, new_id, unix_s }
    }

    /// Runs one attempt at a backup of the cluster.
    ///
    /// # Errors
    /// See [`PendingBackup::wait`](super::PendingBackup::wait).
    pub async fn back_up_cluster(
        &self,
        node: &Arc<Node>,
        path: &Path,
        options: &BackupOptions,
        progress: &mut dyn FnMut(BackupProgress) -> ControlFlow<()>,
    ) -> Result<BackupReport, BackupError> {
        check_running(&self.host)?;
        let mut waiter = Waiter::new(&self.host, Reporter::new(progress));
        let cluster = waiter.one(ClusterScope::open(node, self.new_id, options.barrier_timeout)).await??;
        let report = self.attempt(Some(cluster), path, options, waiter).await?;
        if report.manifest.is_complete() {
            node.monitor().note_backup((self.unix_s)());
        }
        Ok(report)
    }

    /// Runs one attempt.
    ///
    /// # Errors
    /// See `NodeHost::backup`.
    pub async fn back_up(
        &self,
        path: &Path,
        options: &BackupOptions,
        progress: &mut dyn FnMut(BackupProgress) -> ControlFlow<()>,
    ) -> Result<BackupReport, BackupError> {
        check_running(&self.host)?;
        if self.host.awaits_cluster() {
            return Err(ClusterError::NotFounded.into());
        } else if self.host.factories.names().iter().any(|name| self.host.factories.merges(name)) {
            return Err(BackupError::RangeStoreNeedsCluster);
        }
        self.attempt(None, path, options, Waiter::new(&self.host, Reporter::new(progress))).await
    }

    async fn attempt(
        &self,
        cluster: Option<ClusterScope>,
        path: &Path,
        options: &BackupOptions,
        mut waiter: Waiter<'_>,
    ) -> Result<BackupReport, BackupError> {
        let dir = &self.target(path, cluster.as_ref())?;
        let _lock = dir.lock()?;
        let manifest = self.begin(dir, cluster.as_ref())?;
        let contents = Contents::resume(&manifest, self.earlier_exports(dir, cluster.as_ref(), &mut waiter.reporter)?);
        // The others must not be found again once their groups are known.
        dir.remove_unlisted(contents.entries().chain(manifest.groups.iter().copied()))?;
        let earlier: Vec<_> = contents.entries().collect();
        let stores = if earlier.is_empty() { SeenStores::default() } else { SeenStores::read(dir)? };
        let (failures, factories) = Default::default();
        let mut attempt =
            Attempt { source: self, cluster, options, dir, waiter, manifest, contents, stores, failures, factories };
        let survey = attempt.run().await?;
        let added = attempt.added(&survey);
        attempt.read_catalog().await?;
        let groups_reused = earlier.into_iter().filter(|old| attempt.contents.entry(old.group) == Some(*old)).count();
        Ok(BackupReport { manifest: attempt.finish(&survey, added)?, groups_reused, unreachable: survey.silent() })
    }

    /// Only a cluster backup can go to a bucket, because only that has its exports spooled.
    fn target(&self, path: &Path, cluster: Option<&ClusterScope>) -> io::Result<BackupDir> {
        if cluster.is_some() && BackupLocation::of(path)? == BackupLocation::Bucket {
            return Ok(BackupDir::at(path)?.wrapped(|bucket| self.host.watch_disk(bucket)));
        }
        longboat_io::check_local_path(path)?;
        let unnamed = |error: io::Error| io::Error::new(error.kind(), format!("invalid path {path:?}: {error}"));
        Ok(BackupDir::new(&self.disk, &std::path::absolute(path).map_err(unnamed)?))
    }

    /// Claims the directory with an unfinished manifest, or returns the manifest of the backup to resume. That one stays
    /// in place, so that an incomplete backup remains usable if this attempt fails.
    fn begin(&self, dir: &BackupDir, cluster: Option<&ClusterScope>) -> Result<BackupManifest, BackupError> {
        // A host's backup has no other field that could show its timeline, and release 0.1.4 refuses new fields.
        let timeline = self.host.timeline_status().id.filter(|id| cluster.is_none() && id.bits() != 0);
        let new = BackupManifest {
            id: timeline.map_or(self.new_id, |timeline| timeline.bits().wrapping_add(self.new_id >> 32)),
            host: self.host.config.host,
            store: self.store,
            started_unix_s: (self.unix_s)(),
            finished_unix_s: None,
            groups: Vec::new(),
            skipped: Vec::new(),
            unreachable: Vec::new(),
            ownership_faults: Vec::new(),
            lineage: true,
            cluster: cluster.map(|cluster| cluster.manifest(Vec::new(), BTreeSet::new())),
        };
        let started_unix_s = new.started_unix_s;
        if !dir.has_manifest()? {
            dir.write_manifest(&new)?;
        }
        let mut manifest = dir.read_manifest()?;
        new.cluster.iter().try_for_each(|own| check_cluster(&manifest, ClusterId(own.id)))?;
        if manifest.is_final() {
            return Err(BackupError::AlreadyFinished(dir.path().to_owned()));
        }
        let refusal = match (&manifest.cluster, cluster) {
            (None, None) if (manifest.host, manifest.store) != (new.host, new.store) => {
                Some(format!("it was taken from another data directory, of host {}", manifest.host))
            }
            (None, Some(_)) => Some(format!("it is a backup of host {} alone", manifest.host)),
            (Some(_), None) => {
                Some("it is a backup of the cluster, which `longboat cluster backup` resumes".to_owned())
            }
            (Some(earlier), Some(cluster)) if cluster.has_operated_since(earlier) => {
                if manifest.finished_unix_s.is_none() {
                    // Nothing usable is lost. The exports must be deleted before the manifest vouches for them.
                    dir.sync_exports()?;
                    dir.remove_unlisted(std::iter::empty())?;
                    dir.sync_exports()?;
                    dir.write_manifest(&new)?;
                    manifest = new;
                }
                manifest.finished_unix_s.map(|_| "keys may have moved between groups since it began".to_owned())
            }
            _ => None,
        };
        if let Some(reason) = refusal {
            return Err(dir.cannot_resume(reason));
        }
        dir.sync_exports()?;
        Ok(BackupManifest { started_unix_s, ..manifest })
    }

    /// Verifies the exports of earlier attempts, deletes the corrupt ones, and returns the best of each group.
    fn earlier_exports(
        &self,
        dir: &BackupDir,
        cluster: Option<&ClusterScope>,
        reporter: &mut Reporter<'_>,
    ) -> Result<BTreeMap<GroupId, Export>, BackupError> {
        let mut names = dir.list_exports()?;
        names.sort_unstable_by_key(|name| (name.group, !name.stale, name.index));
        reporter.begin(BackupPhase::Verify, names.len())?;
        let mut found = BTreeMap::new();
        for name in names {
            let read = Export::read(dir, name);
            let bytes = read.as_ref().map_or(0, |export| export.entry.bytes);
            let is_superseded = |epoch| match cluster {
                Some(cluster) => {
                    cluster.record(name.group).is_some_and(|record| record.epoch > epoch && !record.is_displaced())
                }
                None => self.host.group(name.group).is_some_and(|here| here.epoch() != epoch),
            };
            let restored = match &read {
                Ok(export) if is_superseded(export.entry.epoch) => Some(name.group),
                Ok(_) if cluster.is_none() && self.host.group(name.group).is_none() => {
                    let lineage = dir.lineage(name).map_err(|error| dir.unusable(name, error))?;
                    self.ancestor_without_split(name.group, &lineage)
                }
                _ => None,
            };
            if let Some(group) = restored {
                return Err(dir.cannot_resume(superseded(group)));
            }
            match read {
                Ok(export) => drop(found.insert(name.group, export)),
                Err(error) if error.is_unusable() => {
                    tracing::warn!(dir = %dir.export(name).display(), %error, "removing a corrupt export from the backup");
                    // An older export may predate the split of a known group.
                    found.remove(&name.group);
                    dir.remove_export(name)?;
                }
                Err(error) => return Err(dir.unusable(name, error)),
            }
            reporter.group_done(bytes)?;
        }
        Ok(found)
    }

    /// An ancestor of `group` that runs here in an incarnation from before the split towards `group`, and so has taken
    /// its keys back.
    fn ancestor_without_split(&self, group: GroupId, lineage: &Lineage) -> Option<GroupId> {
        lineage.descent(group).find_map(|(split, child)| {
            let here = loaded(&self.host, split.parent).filter(|here| !here.witness && here.epoch() > FIRST_EPOCH)?;
            (!here.lineage().has_split(split, child)).then_some(split.parent)
        })
    }

    /// The group's running replica, unless that is a witness.
    fn exportable(&self, group: GroupId) -> Option<Arc<GroupShared>> {
        self.host.group(group).filter(|replica| !replica.witness && !replica.is_closed())
    }

    /// Whether a group that once existed no longer did at the time of the survey.
    fn is_gone(&self, cluster: Option<&ClusterScope>, survey: &Inventory, group: GroupId) -> bool {
        let recorded = cluster.and_then(|cluster| cluster.record(group)).map(|record| record.identity(group));
        if cluster.zip(recorded).is_some_and(|(cluster, life)| cluster.is_deleted(life)) && !survey.has(group) {
            return true;
        }
        let is_deleted = |deleted| recorded.is_none_or(|life| life.ends_with(deleted));
        let is_listed = self.unrestored.binary_search(&group).is_ok() || cluster.is_some_and(|c| c.is_live(group));
        let is_nowhere = || survey.is_exhaustive() && !is_listed && !survey.unseen().contains(&group);
        self.is_absent(survey, group) && (self.host.deleted_life(group).is_some_and(is_deleted) || is_nowhere())
    }

    fn is_absent(&self, survey: &Inventory, group: GroupId) -> bool {
        !survey.has(group) && self.host.hosted_replica(group).is_none()
    }

    /// Like [`Self::is_gone`], for a child that an export names. The catalog keeps no record of a merged range, and the
    /// descriptors of the exports show if it is missing after all.
    fn is_child_gone(
        &self,
        cluster: Option<&ClusterScope>,
        survey: &Inventory,
        parent: &Export,
        child: GroupId,
    ) -> bool {
        let is_unrecorded = cluster.is_some_and(|cluster| cluster.record(child).is_none());
        (parent.state().is_some() && is_unrecorded && !survey.has(child)) || self.is_gone(cluster, survey, child)
    }
}

impl std::fmt::Debug for BackupSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupSource").field("host", &self.host.config.host).finish_non_exhaustive()
    }
}

/// One call's work on a backup.
struct Attempt<'a, 'w> {
    source: &'a BackupSource,
    /// `None` in a backup of one host.
    cluster: Option<ClusterScope>,
    options: &'a BackupOptions,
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
        let (source, host) = (self.source, &self.source.host);
        self.waiter.reporter.expect(BackupPhase::Barrier, host.registry.running().len());
        let (mut tried, mut passes) = (BTreeSet::new(), 0);
        loop {
            let survey =
                Inventory::run(source, self.cluster.as_ref(), self.options.barrier_timeout, &mut self.waiter).await?;
            // Every export precedes this survey, so a child that it lacks is not yet to come.
            self.contents.add_children(|parent, split| {
                source.is_child_gone(self.cluster.as_ref(), &survey, parent, split.child)
            });
            if passes == 0 {
                self.check_earlier_exports(&survey).await?;
            }
            let added = self.added(&survey);
            if passes == PASSES_MAX || (passes > 0 && added.is_empty()) {
                return Ok(survey);
            }
            // A group that is deleted during an attempt makes that attempt incomplete. Its keys may have been moved.
            let is_gone = |group: &GroupId| passes == 0 && source.is_gone(self.cluster.as_ref(), &survey, *group);
            let gone: Vec<_> = self.contents.lacking().filter(is_gone).collect();
            // The check of the earlier exports has renewed those that are not stale.
            let outdated = self.contents.entries().filter(|entry| passes > 0 || entry.stale);
            let outdated = Vec::from_iter(outdated.map(|entry| entry.group));
            let is_accepted = self.accept(&survey, &added, &gone, &outdated, &mut tried).await?;
            self.export_known(&survey, &mut tried).await?;
            let is_placed = |group| self.explain(&survey, group).cause != SkipCause::Missing;
            if !is_accepted || (survey.is_conclusive() && self.contents.lacking().all(is_placed)) {
                return Ok(survey);
            }
            passes += 1;
            self.read_catalog().await?;
        }
    }

    /// Confirms or replaces each export of an earlier attempt, unless it is stale. Fails if an export may lack a write,
    /// or may not be of the group that runs now. That export is kept, since it may be the only copy of its group.
    async fn check_earlier_exports(&mut self, survey: &Inventory) -> Result<(), BackupError> {
        self.stores.observe(&self.source.host, survey);
        let (exporter, mut doubtful) = (self.cluster.is_none().then_some(self.manifest.host), Vec::new());
        for export in self.contents.exports() {
            match self.stores.judge(export, exporter, survey) {
                Verdict::Keep => {}
                Verdict::Renew => doubtful.push(export.entry),
                Verdict::Refuse(reason) => return Err(self.dir.cannot_resume(reason)),
            }
        }
        let earlier = Vec::from_iter(self.contents.entries().filter(|entry| !entry.stale).map(|entry| entry.group));
        if earlier.is_empty() {
            return Ok(());
        }
        let current = self.export(survey, &earlier).await?;
        let outdated = earlier.into_iter().find(|group| !current.contains(group));
        let kept = doubtful.into_iter().find(|old| self.contents.entry(old.group) == Some(*old));
        let Some(group) = outdated.or(kept.map(|old| old.group)) else { return Ok(()) };
        if self.source.is_gone(self.cluster.as_ref(), survey, group) {
            return Err(self.dir.cannot_resume(format!("group {group} has been deleted since its export")));
        }
        let cause = self.failures.get(&group).map(|failure| format!(" ({})", failure.reason)).unwrap_or_default();
        Err(self.dir.cannot_resume(format!("the export of group {group} can be neither confirmed nor renewed{cause}")))
    }

    /// Reads the catalog again, and checks that the backup has not lost its lock to an operation.
    async fn read_catalog(&mut self) -> Result<(), BackupError> {
        let Some((cluster, earlier)) = self.cluster.as_mut().zip(self.manifest.cluster.as_ref()) else { return Ok(()) };
        let read = self.waiter.one(cluster.read_again()).await??;
        cluster.update(read);
        if cluster.has_operated_since(earlier) { Err(ClusterError::LockLost.into()) } else { Ok(()) }
    }

    /// The groups that exist and are not known, sorted.
    fn added(&self, survey: &Inventory) -> Vec<GroupId> {
        let listed = self.cluster.iter().flat_map(ClusterScope::live).chain(survey.unseen().iter().copied());
        let listed = listed.filter(|group| !self.source.is_gone(self.cluster.as_ref(), survey, *group));
        let existing: BTreeSet<_> =
            survey.groups().chain(self.source.unrestored.iter().copied()).chain(listed).collect();
        existing.into_iter().filter(|group| !self.contents.is_known(*group)).collect()
    }

    /// Changes the known groups if the `outdated` exports, whose barriers precede the survey, can be renewed first.
    /// Returns whether it could.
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

    /// Lists the known groups in an unfinished manifest, so that a later attempt can tell which ones are new.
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
        let (source, host) = (self.source, &self.source.host);
        let (mut children, mut wait_until, mut settle_until) = (BTreeSet::new(), None, None);
        loop {
            children.extend(self.contents.add_children(|export, split| {
                let parent = export.entry.group;
                // Hosts report at different times, so a child that is on none of them may have begun in between.
                let is_recorded = self
                    .cluster
                    .as_ref()
                    .is_some_and(|cluster| cluster.record(split.child).is_some_and(GroupRecord::is_deleted));
                let has_record = is_recorded || host.deleted_life(split.child).is_some();
                let surveyed = if has_record { survey.applied(parent) } else { survey.applied_by_all(parent) };
                split.index <= surveyed && source.is_child_gone(self.cluster.as_ref(), survey, export, split.child)
            }));
            let needs_export = |group: &GroupId| self.contents.entry(*group).is_none_or(|entry| entry.stale);
            let wanted = self.contents.known().filter(|group| !tried.contains(group)).filter(needs_export);
            let (here, absent): (Vec<_>, Vec<_>) =
                wanted.partition(|group| self.cluster.is_some() || source.exportable(*group).is_some());
            if !here.is_empty() {
                tried.extend(&here);
                self.export(survey, &here).await?;
                wait_until = None;
                continue;
            }
            // A merge whose driver has failed ends without the lock, and a check needs none.
            let mut unsettled = self.contents.unsettled();
            unsettled.retain(|group| self.cluster.is_some() && !self.failures.contains_key(group));
            if !unsettled.is_empty()
                && host.clock.now() < *settle_until.get_or_insert_with(|| deadline(host, self.options.barrier_timeout))
            {
                drop(self.waiter.one(host.calls.sleep(TICK)).await?);
                self.export(survey, &unsettled).await?;
                continue;
            }
            // A factory starts a member that has skipped its split, or was added, once the group invites it.
            let is_expected = |group: &GroupId| {
                let is_new_child = children.contains(group) && !survey.has(*group);
                (is_new_child || survey.has_member_on(*group, host.config.host))
                    && host.hosted_replica(*group).is_none()
                    && host.registry.stored(*group).is_none()
                    && !host.factories.is_deleted(*group)
            };
            let until = *wait_until.get_or_insert_with(|| deadline(host, self.options.barrier_timeout));
            if host.factories.names().is_empty() || host.clock.now() >= until || !absent.iter().any(is_expected) {
                return Ok(());
            }
            drop(self.waiter.one(host.calls.sleep(TICK)).await?);
        }
    }

    /// Brings the exports of `groups` up to a new barrier. Returns the groups for which that succeeded.
    async fn export(&mut self, survey: &Inventory, groups: &[GroupId]) -> Result<BTreeSet<GroupId>, BackupError> {
        let (source, options, cluster) = (self.source, self.options, self.cluster.as_ref());
        self.factories.extend(groups.iter().filter_map(|group| Some((*group, survey.factory(*group)?))));
        let barriers = groups.iter().filter_map(|&group| {
            let site = match cluster {
                Some(cluster) => {
                    let holders = survey.holders(group, source.host.config.host, false);
                    let excluded = survey.excluded(group).into_keys().collect();
                    Site::Cluster(&cluster.remote, Sources { holders, excluded, life: cluster.life(group) })
                }
                None => Site::Local(source.exportable(group)?),
            };
            let epoch = survey.epoch(group).max(cluster.and_then(|c| Some(c.record(group)?.epoch))).unwrap_or_default();
            let (barrier_timeout, timeout) = (options.barrier_timeout, options.export_timeout);
            Some(pass(Task { spec: ExportSpec { group, epoch, barrier: None, barrier_timeout, timeout }, site }))
        });
        let mut tasks = Vec::new();
        let mut current = BTreeSet::new();
        for (mut task, barrier) in barrier::run(barriers.collect(), &mut self.waiter).await? {
            let (group, earlier) = (task.spec.group, self.contents.entry(task.spec.group));
            let is_unchecked =
                survey.is_unchecked(group) || (cluster.is_none() && source.host.registry.unchecked.contains(group));
            let excluded = survey.excluded(group).remove(&source.host.config.host);
            let is_excluded = || source.host.group(group).is_some_and(|own| Some(own.replica) == excluded);
            match survey.dispute(group).map_or(barrier, Err) {
                Ok(_) if cluster.is_none() && is_excluded() => {
                    let reason = "the group has removed or fenced the replica on this host; back up another host";
                    self.failures.insert(group, SkippedGroup::new(group, SkipCause::Elsewhere, reason));
                }
                Ok((index, factory)) => {
                    self.factories.extend(factory.map(|factory| (group, factory)));
                    task.spec.barrier = Some(index);
                    match earlier.is_some_and(|e| !e.stale && (e.epoch, e.index) >= (task.spec.epoch, index)) {
                        true => drop(current.insert(group)),
                        false => tasks.push(task),
                    }
                }
                Err(SkippedGroup { cause: SkipCause::NoQuorum | SkipCause::Lagging, .. })
                    if options.allow_stale && !is_unchecked && earlier.is_none_or(|entry| entry.stale) =>
                {
                    if let Site::Cluster(_, sources) = &mut task.site {
                        sources.holders = survey.holders(group, source.host.config.host, true);
                    }
                    tasks.push(task);
                }
                Err(skipped) => drop(self.failures.insert(skipped.group, skipped)),
            }
        }
        self.stores.observe(&source.host, survey);
        self.stores.save(self.dir)?;
        let exporter = Exporter::new(&source.host, self.dir);
        for result in exporter.run(tasks, source.host.config.snapshot_saves_max, &mut self.waiter).await? {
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
    fn explain(&self, survey: &Inventory, group: GroupId) -> SkippedGroup {
        if let Some(cluster) = &self.cluster {
            if cluster.record(group).is_some_and(|record| record.is_displaced() && record.parent.is_some()) {
                return SkippedGroup::new(group, SkipCause::Missing, SkippedGroup::DISPLACED);
            }
            if cluster.left_out.contains(&group) && !survey.has(group) {
                let reason = "a restore left it out; restore it from another backup, or delete it";
                return SkippedGroup::new(group, SkipCause::Missing, reason);
            }
            return self.failures.get(&group).cloned().unwrap_or_else(|| nowhere(group));
        }
        let host = &self.source.host;
        let (cause, reason) = match (host.hosted_replica(group), host.group(group), self.failures.get(&group)) {
            (None, ..) if !survey.has(group) && self.source.unrestored.binary_search(&group).is_ok() => {
                (SkipCause::Missing, "a restore left it out; restore it from another backup, or abandon it")
            }
            (None, ..) => return survey.explain(group, host.config.host),
            (_, _, Some(failure)) => return failure.clone(),
            (_, Some(replica), _) if replica.witness => {
                (SkipCause::Witness, "the replica is a witness and has no state; back up a full member's host")
            }
            (Some(hosted), ..) => match hosted.state {
                HostedState::Running => (SkipCause::Lagging, "the replica started too late; repeat the backup"),
                HostedState::Stopped if !host.registry.failed().contains(&group) => {
                    (SkipCause::Stopped, "the replica is not running; start it, or remove its data")
                }
                _ => (SkipCause::Failed, "the replica has failed or is quarantined; repair it or back up another host"),
            },
        };
        SkippedGroup::new(group, cause, reason)
    }

    /// The silent hosts, if they could hide a group. Without a catalog, the quorums of the reported groups prove nothing
    /// after a recovery, which leaves groups with one voter, or once an export's parent is missing.
    fn unreachable(&self, survey: &Inventory) -> Vec<HostId> {
        let host = &self.source.host;
        let has_recovered = !host.stores.recoveries.bans().is_empty() || !host.stores.recoveries.groups().is_empty();
        let is_missing = |parent| !survey.has(parent) && !host.factories.is_deleted(parent);
        let is_doubtful = has_recovered || self.contents.exports().filter_map(Export::parent).any(is_missing);
        survey.unreachable(is_doubtful && self.cluster.is_none())
    }

    fn cluster_manifest(&self, cluster: &ClusterScope, survey: &Inventory) -> ClusterManifest {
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
        let merges = |group| factory(group).is_some_and(|name| self.source.host.factories.merges(&name));
        let mut merged = self.contents.merged(merges);
        merged.retain(|group| !survey.has(*group));
        cluster.manifest(self.contents.exports().map(describe).collect(), merged)
    }

    /// Fails if an exported incarnation has ended, and another export may have got its keys by a restore. No lock keeps
    /// restores away from a host's backup.
    fn check_lives(&self, survey: &Inventory) -> Result<(), BackupError> {
        if let Some((_, ancestor)) = self.contents.undone_splits().find(|(group, _)| !survey.has(*group)) {
            return Err(self.dir.cannot_resume(superseded(ancestor)));
        }
        let is_over = |entry: BackupGroup| {
            self.source.is_absent(survey, entry.group) || survey.epoch(entry.group) > Some(entry.epoch)
        };
        let Some((over, heir)) = self.contents.possible_heir(is_over) else { return Ok(()) };
        let reason = format!("group {over} has ended since its export, and group {heir} may have its keys");
        Err(self.dir.cannot_resume(reason))
    }

    fn finish(mut self, survey: &Inventory, added: Vec<GroupId>) -> Result<BackupManifest, BackupError> {
        let reason = "it appeared during the backup, and the earlier exports could not be renewed; repeat the backup, \
                      in a new directory if one of those groups is gone";
        let added = added.into_iter().map(|group| SkippedGroup::new(group, SkipCause::Added, reason));
        if let Some(cluster) = &self.cluster {
            let (named, factories) = (&self.factories, &self.source.host.factories);
            let factory = |group| named.get(&group).cloned().or_else(|| cluster.record(group)?.factory.clone());
            self.contents.remove_retired();
            self.contents.remove_covered(|group| factory(group).filter(|name| factories.merges(name)));
        }
        let mut skipped: Vec<_> = self.contents.lacking().map(|g| self.explain(survey, g)).chain(added).collect();
        // A host's backup keeps two groups that exist and share keys, and its restore takes either. That of a cluster
        // must be restorable as a whole.
        if let Some(cluster) = &self.cluster {
            let recorded_parent = |group| cluster.record(group)?.parent;
            for (group, ancestor) in self.contents.remove_overlapping(recorded_parent, |group| survey.has(group)) {
                let reason = format!("the export of group {ancestor} predates its split, and still holds its keys");
                skipped.push(SkippedGroup::new(group, SkipCause::Added, reason));
            }
        } else {
            self.check_lives(survey)?;
            // They may share keys with an export, so they become known only once they serve and that is renewed.
            let held_back = survey.held_back().iter().filter(|group| !self.contents.is_known(**group));
            let reason = "its offline restore is refused or waits; see `longboat cluster health`";
            skipped.extend(held_back.map(|group| SkippedGroup::new(*group, SkipCause::Added, reason)));
        }
        skipped.sort_by_key(|skipped| skipped.group);
        skipped.dedup_by_key(|skipped| skipped.group);
        // A skipped group explains a gap, and a host's backup has only some groups.
        let mut faults = if self.cluster.is_some() { self.contents.ownership_faults() } else { Vec::new() };
        let cluster = self.cluster.as_ref().map(|cluster| self.cluster_manifest(cluster, survey));
        let described = self.cluster.iter().zip(&cluster);
        faults.extend(described.flat_map(|(scope, cluster)| survey.lacking_spaces(scope, &cluster.groups)));
        faults.retain(|fault| skipped.is_empty() || !fault.owners.is_empty());
        let unsettled = self.contents.unsettled().into_iter().filter(|_| self.cluster.is_some());
        let unsettled = unsettled.map(|group| format!("group {group} was merging, or checking its keys"));
        let faults = faults.iter().map(|fault| crate::envelope::printable(&fault.to_string()));
        let faults = faults.chain(unsettled).chain(self.contents.lineage_faults(self.cluster.is_some()));
        // A closing host may have listed only some of its groups.
        check_running(&self.source.host)?;
        let manifest = BackupManifest {
            finished_unix_s: Some((self.source.unix_s)()),
            groups: self.contents.entries().collect(),
            skipped,
            unreachable: self.unreachable(survey),
            ownership_faults: faults.take(crate::ownership::FAULTS_MAX).collect(),
            cluster,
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

/// Runs the task's barrier, and aims the task at the replica that has passed it. Returns the read index and the factory.
async fn pass(mut task: Task<'_>) -> (Task<'_>, Result<(Index, Option<String>), SkippedGroup>) {
    let Task { spec, site } = &mut task;
    let outcome = match site {
        Site::Local(replica) => {
            spec.epoch = replica.epoch();
            barrier::pass(replica, spec.barrier_timeout).await.map(|index| (index, None))
        }
        Site::Cluster(remote, sources) => {
            remote.barrier((spec.group, spec.epoch), sources, spec.barrier_timeout).await.map(|(host, passed)| {
                sources.holders.retain(|other| *other != host);
                sources.holders.insert(0, host);
                spec.epoch = passed.epoch;
                (passed.index, passed.factory)
            })
        }
    };
    (task, outcome)
}

fn log(dir: &BackupDir, manifest: &BackupManifest) {
    let (dir, groups, skipped) = (dir.path().display(), manifest.groups.len(), manifest.skipped.len());
    if manifest.is_complete() {
        tracing::info!(%dir, groups, bytes = manifest.bytes(), "backup finished");
    } else {
        let stale = manifest.groups.iter().filter(|group| group.stale).count();
        tracing::warn!(%dir, groups, skipped, stale, "backup is incomplete; its manifest lists the affected groups");
    }
}
