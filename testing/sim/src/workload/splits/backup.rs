//! An operator who backs up the cluster at random hosts with the shipped code, resumes backups that were cancelled,
//! interrupted or incomplete, and checks the exports of each finished backup.

use super::context::RunningHost;
use super::{Client, Context, MILLI, both, next_poll};
use crate::check::backups::BackupOracle;
use crate::check::splits::Lengths;
use crate::machines::shard::Append;
use longboat::driven::BackupSource;
use longboat::{BackupError, BackupManifest, BackupOptions, BackupProgress, BackupReport};
use longboat_cluster::backup::BackupDir;
use longboat_io::sim::SimDisk;
use longboat_raft::{GroupId, HostId};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::error::Error;
use std::io::Read;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The mean time between two attempts. Two backups are five times as far apart.
const PAUSE_NANOS: u64 = 200 * MILLI;
const ATTEMPTS_MAX: usize = 4;
/// How many of 1,000 backup attempts are cancelled, and the most progress reports that come before the cancellation.
const CANCEL_PERMILLE: u32 = 300;
const CANCEL_REPORTS_MAX: u64 = 16;
/// The most writes that follow each other without a pause during one attempt.
const CHAINED_WRITES_MAX: usize = 100;

type Progress<'a> = &'a mut dyn FnMut(BackupProgress) -> ControlFlow<()>;

/// A finished backup, copied off its host.
pub struct Backup {
    /// What it holds.
    pub manifest: BackupManifest,
    pub(super) files: Files,
}

/// A copy of a directory.
#[derive(Clone)]
pub(super) struct Files {
    pub(super) dir: PathBuf,
    contents: Vec<(PathBuf, Vec<u8>)>,
}

impl Context {
    pub(super) async fn take_backups(self) {
        while !self.is_stopped() {
            self.pause(5 * PAUSE_NANOS).await;
            let Some(host) = self.pick(&self.hosts()).map(|host| host.shared.config.host) else { continue };
            let dir = PathBuf::from(format!("/backup-{}", self.fresh_number()));
            if let Err(error) = self.run_backup(host, &dir).await {
                self.oracle.violate(format!("the backup at host {host} in {}: {error}", dir.display()));
            }
            self.remove_backup(host, &dir);
        }
    }

    /// Deletes a backup from a host's disk, unless a fault prevents the deletion.
    pub fn remove_backup(&self, host: HostId, dir: &Path) {
        let _ = self.disk(host).0.process().remove_dir_all(dir);
    }

    async fn run_backup(&self, id: HostId, dir: &Path) -> Result<(), Box<dyn Error>> {
        let oracle = BackupOracle::begin(&self.oracle);
        for _ in 0..ATTEMPTS_MAX {
            let backup = match self.host(id).filter(|_| !self.is_stopped()) {
                Some(host) => self.beside_chained_writes(self.attempt(host, dir)).await,
                None => None,
            };
            if !oracle.applies() {
                break;
            }
            if let Some(backup) = backup {
                self.check_exports(&backup, &oracle)?;
                self.outcomes.borrow_mut().exports += backup.manifest.groups.len() as u64;
                if backup.manifest.skipped.is_empty() {
                    break;
                }
            }
            self.pause(PAUSE_NANOS).await;
        }
        Ok(())
    }

    /// Runs `task` while a client begins each write once its last write has ended. A backup that does not reflect a
    /// single point in time is then likely to have one of these writes but lack an earlier one.
    async fn beside_chained_writes<T>(&self, task: impl Future<Output = T>) -> T {
        let mut output = None;
        let is_done = Cell::new(self.is_extension);
        let run = async {
            output = Some(task.await);
            is_done.set(true);
        };
        let write = async {
            let client = Client::new(self.clone());
            for _ in (0..CHAINED_WRITES_MAX).take_while(|_| !is_done.get()) {
                let command = Append { key: self.any_key(), serial: self.fresh_number() };
                if client.send(self.oracle.owner(command.key), None, command).await.is_err() {
                    next_poll().await;
                }
            }
        };
        both(run, write).await;
        output.expect("the task has ended")
    }

    /// Begins or resumes a backup at `host`, and sometimes cancels it. Returns the backup if it has finished.
    pub async fn attempt(&self, host: RunningHost, dir: &Path) -> Option<Backup> {
        let mut options = BackupOptions::default();
        (options.barrier_timeout, options.export_timeout) = (self.timeout(), 2 * self.timeout());
        options.allow_stale = self.rng().chance(150);
        options.allow_inconsistent = self.rng().chance(100);
        // Sometimes use a tiny limit: a backup that claims to be consistent must be so even if the hosts resume writes
        // too early.
        options.pause_max = self.timeout() / if self.rng().chance(200) { 100 } else { 2 };
        let cancels = self.rng().chance(CANCEL_PERMILLE);
        let mut reports = 0..if cancels { self.rng().below(CANCEL_REPORTS_MAX) } else { u64::MAX };
        let mut progress = |_| reports.next().map_or(ControlFlow::Break(()), |_| ControlFlow::Continue(()));
        let manifest = self.back_up(&host, dir, &options, &mut progress).await?.ok()?.manifest;
        Some(Backup { manifest, files: Files::read(&self.disk(host.shared.config.host).0, dir).ok()? })
    }

    /// Takes a new backup beside chained writes, and checks it if it finishes. Returns `None` if the host stops.
    pub(crate) async fn checked_backup(
        &self,
        id: HostId,
        options: &BackupOptions,
        progress: Progress<'_>,
    ) -> Option<Result<BackupReport, BackupError>> {
        let host = self.host(id)?;
        let oracle = BackupOracle::begin(&self.oracle);
        let dir = PathBuf::from(format!("/backup-{}", self.fresh_number()));
        let outcome = self.beside_chained_writes(self.back_up(&host, &dir, options, progress)).await?;
        if let Ok(report) = &outcome {
            let backup = Backup { manifest: report.manifest.clone(), files: Files::read(&self.disk(id).0, &dir).ok()? };
            if let Err(error) = self.check_exports(&backup, &oracle) {
                self.oracle.violate(format!("the backup at host {id} in {}: {error}", dir.display()));
            }
        }
        Some(outcome)
    }

    async fn back_up(
        &self,
        host: &RunningHost,
        dir: &Path,
        options: &BackupOptions,
        progress: Progress<'_>,
    ) -> Option<Result<BackupReport, BackupError>> {
        let id = host.shared.config.host;
        let new_id = self.rng().next();
        let source =
            BackupSource { node: Arc::clone(&host.node), disk: self.disk(id).0.process(), new_id, unix_s: || 0 };
        let outcome = self.on(&host.shared, source.back_up(dir, options, progress)).await?;
        self.say(format!("host {id}: the backup in {} gave {outcome:?}", dir.display()));
        Some(outcome)
    }

    pub(super) fn check_exports(&self, backup: &Backup, oracle: &BackupOracle) -> Result<Lengths, Box<dyn Error>> {
        oracle.check(&backup.manifest, &self.exported_states(backup)?)
    }

    /// The saved state of each group in a backup.
    pub(super) fn exported_states(&self, backup: &Backup) -> Result<BTreeMap<GroupId, Vec<u8>>, Box<dyn Error>> {
        let disk = SimDisk::new(0, self.swarm.disk());
        disk.lift_limits();
        disk.set_delays(0, 0);
        backup.files.write_to(&disk)?;
        let (dir, mut states) = (BackupDir::new(&disk.process(), &backup.files.dir), BTreeMap::new());
        for export in &dir.read_finished_manifest()?.groups {
            let mut reader = dir.open(export)?;
            reader.sessions()?;
            reader.read_to_end(states.entry(export.group).or_default())?;
        }
        Ok(states)
    }
}

impl Files {
    pub(super) fn read(disk: &SimDisk, dir: &Path) -> std::io::Result<Self> {
        let paths = disk.files().into_iter().filter(|path| path.starts_with(dir));
        let contents = paths.map(|path| Ok((path.clone(), disk.contents(&path)?))).collect::<std::io::Result<_>>()?;
        Ok(Self { dir: dir.to_owned(), contents })
    }

    /// The copy of a subdirectory.
    pub(super) fn within(&self, dir: PathBuf) -> Self {
        Self { contents: self.contents.iter().filter(|(path, _)| path.starts_with(&dir)).cloned().collect(), dir }
    }

    pub(super) fn write_to(&self, disk: &SimDisk) -> std::io::Result<()> {
        let disk = disk.process();
        disk.remove_dir_all(&self.dir)?;
        for (path, bytes) in &self.contents {
            disk.create_dir_all(path.parent().expect("it is below the directory"))?;
            disk.create(path)?.write_all_at(bytes, 0)?;
        }
        Ok(())
    }
}
