//! An operator who backs up random hosts of the sharded store, or its cluster, with the shipped code, resumes backups that were cancelled,
//! interrupted or incomplete, and restores each finished one: into a new data directory, with a crash on the way, and a
//! little later in place on every host.
//!
//! Invariant: a restore works on a copy of a disk, so the run goes on undisturbed.

use super::context::RunningHost;
use super::{Context, MILLI};
use crate::check::backups::{BackupOracle, stored_shards};
use crate::swarm::Swarm;
use crate::workload::mixed::Feature;
use longboat::driven::{BackupSource, restore_into};
use longboat::{
    BackupError, BackupManifest, BackupOptions, GroupEpoch, InitialMembers, NodeHostConfig, RestoreOptions,
    RestorePlacement,
};
use longboat_io::sim::SimDisk;
use longboat_logdb::{GroupState, SharedLogConfig};
use longboat_raft::{HostId, ReplicaId};
use std::collections::BTreeSet;
use std::error::Error;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The mean time between two backups, two attempts, and a backup and its restore in place.
const PAUSE_NANOS: u64 = 200 * MILLI;
const ATTEMPTS_MAX: usize = 4;
/// Attempts in 1,000 that are cancelled, and the most progress reports before that.
const CANCEL_PERMILLE: u32 = 300;
const CANCEL_REPORTS_MAX: u64 = 16;
/// The most changes of the disk before a restore crashes. Many restores need fewer.
const CRASH_CHANGES_MAX: u64 = 200;
/// The epoch of a cluster's restore in place. It is above those of the run's imports.
const IN_PLACE_EPOCH: GroupEpoch = GroupEpoch(9);
/// The host and replica ID of a restore into a new data directory. No membership has used it.
const NEW_ID: u64 = 1 << 20;

/// A finished backup, copied off its host.
pub struct Backup {
    pub(super) dir: PathBuf,
    /// What it holds.
    pub manifest: BackupManifest,
    files: Vec<(PathBuf, Vec<u8>)>,
}

impl Context {
    pub(super) async fn back_up_and_restore(self) {
        while !self.is_stopped() {
            self.pause(if self.has(Feature::Catalog) || self.is_mixed { 5 * PAUSE_NANOS } else { PAUSE_NANOS }).await;
            let Some(host) = self.pick(&self.hosts()).map(|host| host.shared.config.host) else { continue };
            let dir = PathBuf::from(format!("/backup-{}", self.fresh_number()));
            if let Err(error) = self.run_backup(&self.swarm, host, &dir).await {
                self.oracle.violate(format!("the backup of host {host} in {}: {error}", dir.display()));
            }
            self.remove_backup(host, &dir);
        }
    }

    /// Deletes a backup from a host's disk, unless a fault prevents that.
    pub fn remove_backup(&self, host: HostId, dir: &Path) {
        let _ = self.disk(host).0.process().remove_dir_all(dir);
    }

    async fn run_backup(&self, swarm: &Swarm, id: HostId, dir: &Path) -> Result<(), Box<dyn Error>> {
        let mut oracle = BackupOracle::begin(&self.oracle);
        for _ in 0..ATTEMPTS_MAX {
            let backup = match self.host(id).filter(|_| !self.is_stopped()) {
                Some(host) => self.attempt(host, dir).await,
                None => None,
            };
            if !oracle.applies() {
                break;
            }
            let is_restored = match &backup {
                Some(backup) => self.restore_anew(swarm, backup, &mut oracle)?,
                None => false,
            };
            self.pause(PAUSE_NANOS).await;
            let Some(backup) = backup.filter(|_| is_restored) else { continue };
            // A mixed run rolls back the cluster itself.
            if !self.is_mixed {
                self.restore_in_place(swarm, &backup, &oracle)?;
            }
            self.outcomes.borrow_mut().exports += backup.manifest.groups.len() as u64;
            if backup.manifest.skipped.iter().all(|skipped| skipped.cause.needs_other_host()) {
                break;
            }
        }
        Ok(())
    }

    /// Begins or resumes a backup at `host`, and sometimes cancels it. Returns it if it has finished.
    pub async fn attempt(&self, host: RunningHost, dir: &Path) -> Option<Backup> {
        let id = host.shared.config.host;
        let (disk, new_id) = (self.disk(id).0, self.rng().next());
        let source = BackupSource {
            host: Arc::clone(&host.shared),
            store: host.shared.replica_page(None).store,
            placement: Arc::clone(host.node.placement()),
            unrestored: Vec::new(),
            disk: disk.process(),
            new_id,
            unix_s: || 0,
        };
        let mut options = BackupOptions::default();
        (options.barrier_timeout, options.export_timeout) = (self.timeout(), 2 * self.timeout());
        options.allow_stale = self.rng().chance(200);
        let cancels = self.rng().chance(CANCEL_PERMILLE);
        let mut reports = 0..if cancels { self.rng().below(CANCEL_REPORTS_MAX) } else { u64::MAX };
        let mut progress = |_| reports.next().map_or(ControlFlow::Break(()), |_| ControlFlow::Continue(()));
        let outcome = match self.has(Feature::Catalog) {
            true => self.on(&host.shared, source.back_up_cluster(&host.node, dir, &options, &mut progress)).await?,
            false => self.on(&host.shared, source.back_up(dir, &options, &mut progress)).await?,
        };
        self.say(format!("host {id}: the backup in {} gave {outcome:?}", dir.display()));
        let manifest = outcome.ok()?.manifest;
        let paths = disk.files().into_iter().filter(|path| path.starts_with(dir));
        let files = paths.map(|path| Some((path.clone(), disk.contents(&path).ok()?))).collect::<Option<_>>()?;
        Some(Backup { dir: dir.to_owned(), manifest, files })
    }

    /// Returns whether the backup was restored.
    pub(super) fn restore_anew(
        &self,
        swarm: &Swarm,
        backup: &Backup,
        oracle: &mut BackupOracle,
    ) -> Result<bool, Box<dyn Error>> {
        let Some((disk, log)) = self.restore_on_new_disk(swarm, backup)? else { return Ok(false) };
        oracle.restored(&backup.manifest, &disk.process(), log).map(|()| true)
    }

    /// Returns `None` if the backup is rightly refused.
    pub(super) fn restore_on_new_disk(
        &self,
        swarm: &Swarm,
        backup: &Backup,
    ) -> Result<Option<(SimDisk, SharedLogConfig)>, Box<dyn Error>> {
        let seed = self.rng().next();
        let (disk, log) = (SimDisk::new(seed, swarm.disk()), swarm.store(HostId(NEW_ID), seed));
        let mut options = RestoreOptions::default();
        options.allow_partial = true;
        options.placement = RestorePlacement::Members(InitialMembers::voters([(ReplicaId(NEW_ID), HostId(NEW_ID))]));
        backup.copy_to(&disk)?;
        disk.stop_after(self.rng().below(CRASH_CHANGES_MAX));
        let _ = backup.restore(&disk, &log, &options);
        disk.power_loss();
        backup.copy_to(&disk)?;
        match backup.restore(&disk, &log, &options) {
            Ok(()) => Ok(Some((disk, log))),
            Err(BackupError::NothingToRestore(_)) if backup.manifest.groups.is_empty() => Ok(None),
            // A replica without a quorum may lag behind a split whose child has invited its host.
            Err(BackupError::SplitSinceBackup(_)) if backup.manifest.groups.iter().any(|g| g.stale) => Ok(None),
            Err(error) => Err(format!("its restore failed: {error}").into()),
        }
    }

    /// Cuts the power of a copy of the cluster, and restores the backup over each host's data.
    fn restore_in_place(&self, swarm: &Swarm, backup: &Backup, oracle: &BackupOracle) -> Result<(), Box<dyn Error>> {
        let (mut everywhere, mut is_refused) = (BTreeSet::new(), false);
        let mut options = RestoreOptions::default();
        options.allow_partial = true;
        if self.has(Feature::Catalog) {
            (options.remove_unknown_groups, options.epoch) = (true, Some(IN_PLACE_EPOCH));
        }
        for id in (1..=self.host_count).map(HostId) {
            let (disk, seed) = self.disk(id);
            let (disk, log) = (disk.fork(), swarm.store(id, seed));
            disk.power_loss();
            backup.copy_to(&disk)?;
            let outcome = backup.restore(&disk, &log, &options);
            self.say(format!("host {id}: the restore of {} in place gave {outcome:?}", backup.dir.display()));
            if !matches!(outcome, Ok(()) | Err(BackupError::NothingToRestore(_))) {
                if self.has(Feature::Catalog)
                    && !matches!(
                        outcome,
                        Err(BackupError::SplitOffSkipped(_)
                            | BackupError::PartialRanges(_)
                            | BackupError::TimelineMismatch(_))
                    )
                {
                    return Err(format!("host {id} refuses the restore of its cluster: {outcome:?}").into());
                }
                is_refused = true;
                continue;
            }
            let is_restored = |state: &GroupState| backup.manifest.groups.iter().any(|g| g.group == state.group);
            let kept = stored_shards(&disk.process(), log)?.into_iter().filter(|s| has_keys(s) && !is_restored(s));
            let kept = kept.map(|state| state.group).collect();
            if outcome.is_ok() {
                oracle.kept(&kept).map_err(|error| format!("host {id}: {error}"))?;
            }
            everywhere.extend(kept);
        }
        if is_refused { Ok(()) } else { oracle.kept(&everywhere) }
    }
}

impl Backup {
    /// Also ends the disk's faults and delays, since nothing else runs on it.
    pub(super) fn copy_to(&self, disk: &SimDisk) -> std::io::Result<()> {
        disk.clear_faults();
        disk.lift_limits();
        disk.set_delays(0, 0);
        disk.set_now(disk.now().plus_nanos(3_600_000 * MILLI));
        self.write_to(disk)
    }

    pub(super) fn write_to(&self, disk: &SimDisk) -> std::io::Result<()> {
        let disk = disk.process();
        disk.remove_dir_all(&self.dir)?;
        for (path, bytes) in &self.files {
            disk.create_dir_all(path.parent().expect("it is below the backup directory"))?;
            disk.create(path)?.write_all_at(bytes, 0)?;
        }
        Ok(())
    }

    pub(super) fn restore(
        &self,
        disk: &SimDisk,
        log: &SharedLogConfig,
        options: &RestoreOptions,
    ) -> Result<(), BackupError> {
        let config = NodeHostConfig { data_dir: log.data_dir.clone(), host_id: log.host_id, ..Default::default() };
        let mut progress = |_| ControlFlow::Continue(());
        restore_into(&disk.process(), &config, log.clone(), disk.now().0, &self.dir, options, &mut progress).map(drop)
    }
}

/// Whether a child's replica has state. A witness or an invited replica has none.
fn has_keys(state: &GroupState) -> bool {
    state.snapshot.as_ref().is_some_and(|snapshot| !snapshot.meta.membership.is_witness(state.bootstrap.replica))
}
