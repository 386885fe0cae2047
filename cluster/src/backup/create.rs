//! Takes or resumes a backup of a running host, and accounts for each group of its cluster.
//!
//! A pass surveys the hosts, exports the known groups that are here, and then the children that those exports name. If
//! a later survey finds a group that nothing names, any export may still hold its keys, so all are taken again first.
//!
//! The backup is a future that uses only the host's clock and calls, so that the simulator can run it.

use super::contents::{Contents, Export};
use super::directory::BackupDir;
use super::exports::{Exporter, Task};
use super::progress::Reporter;
use super::survey::Survey;
use super::wait::{TICK, Waiter, check_running, deadline};
use super::{
    BackupError, BackupManifest, BackupPhase, BackupProgress, LINEAGE_LEVEL, SkipCause, SkippedGroup, barrier,
};
use crate::placement::Placement;
use longboat_engine::{GroupShared, HostShared, HostedState};
use longboat_io::SharedDisk;
use longboat_raft::{GroupId, HostId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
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
    /// The number of exports that were kept from earlier attempts.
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
    /// Lists the replicas of other hosts.
    pub placement: Arc<Placement>,
    /// Lists the cluster's hosts.
    pub hosts: Box<dyn Fn() -> Vec<HostId>>,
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
        let unnamed =
            |error: std::io::Error| std::io::Error::new(error.kind(), format!("invalid path {path:?}: {error}"));
        let dir = &BackupDir::new(&self.disk, &std::path::absolute(path).map_err(unnamed)?);
        let _lock = dir.lock()?;
        let manifest = self.begin(dir)?;
        let mut waiter = Waiter::new(&self.host, Reporter::new(progress));
        let contents = Contents::resume(&manifest, self.earlier_exports(dir, &mut waiter.reporter)?);
        // The others must not be found again once their groups are known.
        dir.remove_unlisted(contents.entries().chain(manifest.groups.iter().copied()))?;
        let earlier: Vec<_> = contents.entries().collect();
        let mut attempt = Attempt { source: self, options, dir, waiter, manifest, contents, failures: BTreeMap::new() };
        let survey = attempt.run().await?;
        let groups_reused = earlier.into_iter().filter(|old| attempt.contents.entry(old.group) == Some(*old)).count();
        Ok(BackupReport { manifest: attempt.finish(&survey)?, groups_reused, unreachable: survey.silent() })
    }

    /// Claims the directory with an unfinished manifest, or returns the manifest of the backup to resume. That one stays
    /// in place, so that an incomplete backup remains usable if this attempt fails.
    fn begin(&self, dir: &BackupDir) -> Result<BackupManifest, BackupError> {
        let (host, store) = (self.host.config.host, self.store);
        if !dir.has_manifest()? {
            dir.write_manifest(&BackupManifest {
                id: self.new_id,
                host,
                store,
                started_unix_s: (self.unix_s)(),
                finished_unix_s: None,
                groups: Vec::new(),
                skipped: Vec::new(),
                unreachable: Vec::new(),
                lineage: self.host.finalized_level() >= LINEAGE_LEVEL,
            })?;
        }
        let manifest = dir.read_manifest()?;
        if manifest.is_final() {
            return Err(BackupError::AlreadyFinished(dir.path().to_owned()));
        }
        if (manifest.host, manifest.store) != (host, store) {
            let reason = format!("it was taken from another data directory, of host {}", manifest.host);
            return Err(BackupError::CannotResume { dir: dir.path().to_owned(), reason });
        }
        dir.sync_exports()?;
        Ok(manifest)
    }

    /// Verifies the exports of earlier attempts, deletes the corrupt ones, and returns the best of each group.
    fn earlier_exports(
        &self,
        dir: &BackupDir,
        reporter: &mut Reporter<'_>,
    ) -> Result<BTreeMap<GroupId, Export>, BackupError> {
        let mut names = dir.list_exports()?;
        names.sort_unstable_by_key(|name| (name.group, !name.stale, name.index));
        reporter.begin(BackupPhase::Verify, names.len())?;
        let mut found = BTreeMap::new();
        for name in names {
            let read = Export::read(dir, name);
            let bytes = read.as_ref().map_or(0, |export| export.entry.bytes);
            match read {
                Ok(export) if self.host.group(name.group).is_some_and(|here| here.epoch() != export.entry.epoch) => {
                    let reason = format!("group {} has been imported or restored since it began", name.group);
                    return Err(BackupError::CannotResume { dir: dir.path().to_owned(), reason });
                }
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

    /// The group's running replica, unless that is a witness.
    fn exportable(&self, group: GroupId) -> Option<Arc<GroupShared>> {
        self.host.group(group).filter(|replica| !replica.witness && !replica.is_closed())
    }

    /// Whether a group that once existed no longer did at the time of the survey.
    fn is_gone(&self, survey: &Survey, group: GroupId) -> bool {
        let is_nowhere = || survey.is_exhaustive() && self.unrestored.binary_search(&group).is_err();
        let is_absent = !survey.has(group) && self.host.hosted_replica(group).is_none();
        is_absent && (self.host.factories.is_deleted(group) || is_nowhere())
    }
}

impl std::fmt::Debug for BackupSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupSource").field("host", &self.host.config.host).finish_non_exhaustive()
    }
}

/// One call's work on a backup.
struct Attempt<'a> {
    source: &'a BackupSource,
    options: &'a BackupOptions,
    dir: &'a BackupDir,
    waiter: Waiter<'a>,
    manifest: BackupManifest,
    contents: Contents,
    /// The last failure of each group's barrier or export.
    failures: BTreeMap<GroupId, SkippedGroup>,
}

impl Attempt<'_> {
    /// Returns the last survey.
    async fn run(&mut self) -> Result<Survey, BackupError> {
        let (source, host) = (self.source, &self.source.host);
        self.waiter.reporter.expect(BackupPhase::Barrier, host.registry.running().len());
        let (mut tried, mut passes) = (BTreeSet::new(), 0);
        loop {
            let has_lineage = host.finalized_level() >= LINEAGE_LEVEL;
            let survey = Survey::run(source, self.options.barrier_timeout, &mut self.waiter).await?;
            // Every export precedes this survey, so a child that it lacks is not yet to come.
            self.contents.add_children(|_, split| source.is_gone(&survey, split.child));
            let added = self.added(&survey);
            if passes == PASSES_MAX || (passes > 0 && added.is_empty()) {
                return Ok(survey);
            }
            // A group that is deleted during an attempt makes that attempt incomplete. Its keys may have been moved.
            let is_gone = |group: &GroupId| passes == 0 && source.is_gone(&survey, *group);
            let gone: Vec<_> = self.contents.lacking().filter(is_gone).collect();
            let is_accepted = self.accept(&added, &gone, &mut tried).await?;
            self.export_known(&survey, &mut tried).await?;
            // No group splits before the first finalization.
            let names_all_children = has_lineage || host.finalized_level() == 0;
            let is_placed = |group| self.explain(&survey, group).cause != SkipCause::Missing;
            if !is_accepted || (names_all_children && survey.is_conclusive() && self.contents.lacking().all(is_placed))
            {
                return Ok(survey);
            }
            passes += 1;
        }
    }

    /// The groups that exist and are not known, sorted.
    fn added(&self, survey: &Survey) -> Vec<GroupId> {
        let existing: BTreeSet<_> = survey.groups().chain(self.source.unrestored.iter().copied()).collect();
        existing.into_iter().filter(|group| !self.contents.is_known(*group)).collect()
    }

    /// Changes the known groups if every export can be renewed first. Returns whether it could.
    async fn accept(
        &mut self,
        added: &[GroupId],
        gone: &[GroupId],
        tried: &mut BTreeSet<GroupId>,
    ) -> Result<bool, BackupError> {
        if added.is_empty() && gone.is_empty() {
            return Ok(true);
        }
        let exported: Vec<_> = self.contents.entries().map(|entry| entry.group).collect();
        tried.extend(&exported);
        let is_renewed = self.export(&exported).await?;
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
    async fn export_known(&mut self, survey: &Survey, tried: &mut BTreeSet<GroupId>) -> Result<(), BackupError> {
        let (source, host) = (self.source, &self.source.host);
        let (mut children, mut wait_until) = (BTreeSet::new(), None);
        loop {
            children.extend(self.contents.add_children(|parent, split| {
                split.index <= survey.applied(parent) && source.is_gone(survey, split.child)
            }));
            let needs_export = |group: &GroupId| self.contents.entry(*group).is_none_or(|entry| entry.stale);
            let wanted = self.contents.known().filter(|group| !tried.contains(group)).filter(needs_export);
            let (here, absent): (Vec<_>, Vec<_>) = wanted.partition(|group| source.exportable(*group).is_some());
            if !here.is_empty() {
                tried.extend(&here);
                self.export(&here).await?;
                wait_until = None;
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

    /// Brings the exports of `groups` up to a new barrier. Returns whether that succeeded for all.
    async fn export(&mut self, groups: &[GroupId]) -> Result<bool, BackupError> {
        let replicas = groups.iter().filter_map(|group| self.source.exportable(*group)).collect();
        let (mut tasks, mut current) = (Vec::new(), 0);
        for (replica, barrier) in barrier::run(replicas, self.options.barrier_timeout, &mut self.waiter).await? {
            let earlier = self.contents.entry(replica.group);
            match barrier {
                Ok(index) if earlier.is_some_and(|entry| !entry.stale && entry.index >= index) => current += 1,
                Ok(index) => tasks.push(Task { replica, barrier: Some(index) }),
                Err(SkippedGroup { cause: SkipCause::NoQuorum | SkipCause::Lagging, .. })
                    if self.options.allow_stale && earlier.is_none_or(|entry| entry.stale) =>
                {
                    tasks.push(Task { replica, barrier: None });
                }
                Err(skipped) => drop(self.failures.insert(skipped.group, skipped)),
            }
        }
        let exporter = Exporter::new(self.dir, self.options.export_timeout);
        for result in exporter.run(tasks, self.source.host.config.snapshot_saves_max, &mut self.waiter).await? {
            match result {
                Ok(export) => {
                    self.contents.insert(export);
                    current += 1;
                }
                Err(skipped) => drop(self.failures.insert(skipped.group, skipped)),
            }
        }
        Ok(current == groups.len())
    }

    /// Says why a known group has no export.
    fn explain(&self, survey: &Survey, group: GroupId) -> SkippedGroup {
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

    fn finish(self, survey: &Survey) -> Result<BackupManifest, BackupError> {
        let reason = "it appeared during the backup, and the earlier exports could not be renewed; repeat the backup";
        let added = self.added(survey).into_iter().map(|group| SkippedGroup::new(group, SkipCause::Added, reason));
        let mut skipped: Vec<_> = self.contents.lacking().map(|g| self.explain(survey, g)).chain(added).collect();
        skipped.sort_unstable_by_key(|skipped| skipped.group);
        // A closing host may have listed only some of its groups.
        check_running(&self.source.host)?;
        let manifest = BackupManifest {
            finished_unix_s: Some((self.source.unix_s)()),
            groups: self.contents.entries().collect(),
            skipped,
            unreachable: survey.unreachable(),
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

fn log(dir: &BackupDir, manifest: &BackupManifest) {
    let (dir, groups, skipped) = (dir.path().display(), manifest.groups.len(), manifest.skipped.len());
    if manifest.is_complete() {
        tracing::info!(%dir, groups, bytes = manifest.bytes(), "backup finished");
    } else {
        let stale = manifest.groups.iter().filter(|group| group.stale).count();
        tracing::warn!(%dir, groups, skipped, stale, "backup is incomplete; its manifest lists the affected groups");
    }
}
