//! Takes or resumes a backup of a running host, and accounts for each of its groups.

use super::directory::BackupDir;
use super::exports::{Exporter, Task};
use super::progress::Reporter;
use super::{BackupError, BackupGroup, BackupManifest, BackupPhase, BackupProgress, SkipCause, SkippedGroup, barrier};
use crate::{NodeHost, Replica};
use longboat_io::SharedDisk;
use longboat_raft::GroupId;
use longboat_rsm::{RequestError, Stage};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Options for [`NodeHost::backup`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupOptions {
    /// How long each group may take to pass its read barrier. Default: 30 seconds.
    pub barrier_timeout: Duration,
    /// How long each group's export may take. After that, the replica's snapshots are aborted. Default: 1 hour.
    pub export_timeout: Duration,
    /// Whether a group whose read barrier times out is exported anyway, and marked as [stale](BackupGroup::stale). Use
    /// this to save what a surviving host has after a loss of quorum. Default: `false`.
    pub allow_stale: bool,
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self { barrier_timeout: Duration::from_secs(30), export_timeout: Duration::from_secs(3600), allow_stale: false }
    }
}

/// The result of [`NodeHost::backup`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "groups may have been skipped; check `manifest.is_complete()`"]
pub struct BackupReport {
    /// The manifest that was written.
    pub manifest: BackupManifest,
    /// The number of exports that were kept from earlier attempts.
    pub groups_reused: usize,
}

impl NodeHost {
    /// Backs up every group of this host to `dir`, while the host keeps serving. Blocks until that is done.
    ///
    /// Each group passes a read barrier and is then exported and read back, so the backup holds every write that was
    /// acknowledged before it began. Groups are exported at different moments. A group that cannot be backed up does not
    /// fail the call: it is listed in [`BackupManifest::skipped`], so check [`BackupManifest::is_complete`].
    ///
    /// `dir` must be new or empty, and its parent must exist. If it holds an interrupted or incomplete backup of this
    /// host, that backup is resumed: its intact exports are kept, so it dates from its first attempt.
    ///
    /// `progress` is called on this thread after each group and while waiting. Returning `Break` cancels the backup, and
    /// aborts the snapshots of the replicas that are being exported.
    ///
    /// # Errors
    /// Fails if `dir` cannot be used, the host stops, or the backup is cancelled. Repeat the call to resume.
    pub fn backup(
        &self,
        dir: impl AsRef<Path>,
        options: BackupOptions,
        mut progress: impl FnMut(BackupProgress) -> ControlFlow<()>,
    ) -> Result<BackupReport, BackupError> {
        backup_on(self, &self.snapshot_disk(), dir.as_ref(), &options, &mut progress)
    }
}

/// Backs up with `disk` for everything but the exports. Crash tests pass their own.
///
/// # Errors
/// See [`NodeHost::backup`].
pub fn backup_on(
    host: &NodeHost,
    disk: &SharedDisk,
    path: &Path,
    options: &BackupOptions,
    progress: &mut dyn FnMut(BackupProgress) -> ControlFlow<()>,
) -> Result<BackupReport, BackupError> {
    let check_host = || if host.is_shutting_down() { Err(BackupError::HostStopped) } else { Ok(()) };
    check_host()?;
    let unnamed = |error: std::io::Error| std::io::Error::new(error.kind(), format!("invalid path {path:?}: {error}"));
    let dir = BackupDir::new(disk, &std::path::absolute(path).map_err(unnamed)?);
    let _lock = dir.lock()?;
    let mut manifest = begin(host, &dir)?;
    let reporter = &mut Reporter::new(progress);
    let mut exported = reusable_exports(host, &dir, reporter)?;
    let mut groups_reused = exported.len();

    let (mut replicas, mut skipped) = survey(host);
    replicas.retain(|replica| exported.get(&replica.id()).is_none_or(|export| export.stale));
    let mut tasks = Vec::new();
    for (replica, barrier) in barrier::run(replicas, options.barrier_timeout, reporter)? {
        match barrier.map_err(|error| barrier_failed(replica.id(), &error)) {
            Ok(index) => tasks.push(Task { replica, barrier: Some(index) }),
            Err(SkippedGroup { group, cause: SkipCause::NoQuorum | SkipCause::Lagging, .. })
                if options.allow_stale && !exported.contains_key(&group) =>
            {
                tasks.push(Task { replica, barrier: None });
            }
            Err(group) => skipped.push(group),
        }
    }
    for result in Exporter::new(&dir, options.export_timeout).run(tasks, host.saves_at_once(), reporter)? {
        match result {
            Ok(export) => groups_reused -= usize::from(exported.insert(export.group, export).is_some()),
            Err(group) => skipped.push(group),
        }
    }
    // A closing host may have listed only some of its groups.
    check_host()?;

    skipped.retain(|skipped| !exported.contains_key(&skipped.group));
    skipped.sort_unstable_by_key(|skipped| skipped.group);
    (manifest.groups, manifest.skipped) = (exported.into_values().collect(), skipped);
    manifest.finished_unix_s = Some(unix_s());
    dir.write_manifest(&manifest)?;
    if let Err(error) = dir.remove_unlisted(&manifest) {
        tracing::warn!(%error, "cannot remove an unused export from the backup");
    }
    log(&dir, &manifest);
    Ok(BackupReport { manifest, groups_reused })
}

/// Claims the directory with an unfinished manifest, or returns the manifest of the backup to resume. That one stays in
/// place, so that an incomplete backup remains usable if this attempt fails.
fn begin(host: &NodeHost, dir: &BackupDir) -> Result<BackupManifest, BackupError> {
    let info = host.info();
    if !dir.has_manifest()? {
        dir.write_manifest(&BackupManifest {
            id: u64::from_le_bytes(longboat_io::random()?),
            host: info.host,
            store: info.store,
            started_unix_s: unix_s(),
            finished_unix_s: None,
            groups: Vec::new(),
            skipped: Vec::new(),
        })?;
    }
    let manifest = dir.read_manifest()?;
    if manifest.is_final() {
        return Err(BackupError::AlreadyFinished(dir.path().to_owned()));
    }
    if (manifest.host, manifest.store) != (info.host, info.store) {
        let reason = format!("it was taken from another data directory, of host {}", manifest.host);
        return Err(BackupError::CannotResume { dir: dir.path().to_owned(), reason });
    }
    dir.sync_exports()?;
    Ok(manifest)
}

/// Verifies the exports of earlier attempts, deletes the corrupt ones, and returns the best of each group.
fn reusable_exports(
    host: &NodeHost,
    dir: &BackupDir,
    reporter: &mut Reporter<'_>,
) -> Result<BTreeMap<GroupId, BackupGroup>, BackupError> {
    let mut names = dir.list_exports()?;
    names.sort_unstable_by_key(|name| (name.group, !name.stale, name.index));
    reporter.begin(BackupPhase::Verify, names.len())?;
    let mut reusable = BTreeMap::new();
    for name in names {
        let described = dir.describe(name);
        let bytes = described.as_ref().map_or(0, |export| export.bytes);
        match described {
            Ok(export) if host.replica(name.group).is_ok_and(|replica| replica.shared.epoch() != export.epoch) => {
                let reason = format!("group {} has been imported or restored since it began", name.group);
                return Err(BackupError::CannotResume { dir: dir.path().to_owned(), reason });
            }
            Ok(export) => drop(reusable.insert(name.group, export)),
            Err(error) if error.is_unusable() => {
                tracing::warn!(dir = %dir.export(name).display(), %error, "removing a corrupt export from the backup");
                dir.remove_export(name)?;
            }
            Err(error) => return Err(dir.unusable(name, error)),
        }
        reporter.group_done(bytes)?;
    }
    Ok(reusable)
}

/// Divides all groups of the host into replicas that may be exported, and the others.
fn survey(host: &NodeHost) -> (Vec<Replica>, Vec<SkippedGroup>) {
    let running = || host.shared_groups().into_iter().map(|shared| shared.group);
    let mut groups: BTreeSet<GroupId> = running().collect();
    groups.extend(host.stopped_groups());
    let mut failed: BTreeSet<GroupId> = host.failed_groups().into_iter().collect();
    failed.extend(host.info().quarantined.iter().map(|replica| replica.group));
    // The running ones again, for those that started in between.
    groups.extend(running().chain(failed.iter().copied()));
    let (mut replicas, mut skipped) = (Vec::new(), Vec::new());
    for group in groups {
        let (cause, reason) = match host.replica(group) {
            Ok(replica) if !replica.shared.witness => {
                replicas.push(replica);
                continue;
            }
            Ok(_) => (SkipCause::Witness, "the replica is a witness and has no state; back up a full member's host"),
            Err(_) if failed.contains(&group) => {
                (SkipCause::Failed, "the replica has failed or is quarantined; repair it or back up another host")
            }
            Err(_) => (SkipCause::Stopped, "the replica is not running; start it, or remove its data"),
        };
        skipped.push(SkippedGroup::new(group, cause, reason));
    }
    (replicas, skipped)
}

fn barrier_failed(group: GroupId, error: &RequestError) -> SkippedGroup {
    let cause = match error {
        RequestError::Timeout { stage: Stage::NoLeader | Stage::Quorum, .. } => SkipCause::NoQuorum,
        RequestError::NoLeader | RequestError::Dropped => SkipCause::NoQuorum,
        RequestError::Timeout { .. } | RequestError::Busy | RequestError::OutcomeUnknown => SkipCause::Lagging,
        RequestError::Stopped | RequestError::Removed => SkipCause::Stopped,
        _ => SkipCause::Failed,
    };
    SkippedGroup::new(group, cause, format_args!("the read barrier failed: {error}"))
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

fn unix_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}
