//! Restores the running cluster from a backup, as the runbooks say: on empty disks, or in place if it has a catalog.
//! The cluster then keeps running, and the reference history continues from the backup.

use super::backup::Backup;
use super::catalog::RETRY_NANOS;
use super::context::until;
use super::{Context, MILLI};
use crate::check::backups::BackupOracle;
use crate::check::splits::Checkpoint;
use crate::check::timelines::Outsider;
use crate::workload::mixed::Feature;
use longboat::{BackupError, GroupEpoch, ImportError, RestoreOptions, RestorePlacement};
use longboat_io::sim::SimDisk;
use longboat_logdb::{GroupState, SharedLog};
use longboat_raft::HostId;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// Without a catalog, a backup is complete only if one host has every group. That may never be so.
const BACKUP_ATTEMPTS_MAX: usize = 6;
/// The mean length of the history that a restore undoes.
pub(super) const UNDONE_NANOS: u64 = 400 * MILLI;
/// Each restore in place of an earlier backup names an epoch that is at least this much higher.
const EPOCH_STEP: u64 = 50;

/// The replicas that each host has after a restore.
type Stores = BTreeMap<HostId, Vec<GroupState>>;

/// A complete backup, and the reference history that it has.
pub(crate) struct SavedBackup {
    pub(super) backup: Backup,
    pub(super) history: Checkpoint,
}

impl Context {
    /// Returns the hosts that may lack members, because their directories were emptied after the others had started.
    pub(super) async fn restore_cluster(&self) -> BTreeSet<HostId> {
        self.await_initializations().await;
        let earlier = self.earlier_backup();
        let is_earlier = earlier.is_some();
        let Some(saved) = (if is_earlier { earlier } else { self.take_complete_backup().await }) else {
            return BTreeSet::new();
        };
        let roll_back = |stores: &Stores| {
            self.oracle.roll_back(&saved.history, stores);
            self.note_crowded(stores);
            let at = self.facts.backups.borrow().iter().position(|other| Rc::ptr_eq(other, &saved));
            self.facts.backups.borrow_mut().truncate(at.map_or(0, |at| at + 1));
        };
        self.restore_hosts(&saved.backup, is_earlier, roll_back).await
    }

    /// Calls `roll_back` while all hosts are down. `is_earlier` says that groups may have begun epochs since the backup.
    pub(super) async fn restore_hosts(
        &self,
        backup: &Backup,
        is_earlier: bool,
        roll_back: impl FnOnce(&Stores),
    ) -> BTreeSet<HostId> {
        let outsiders = self.draw_outsiders(backup);
        let absent = BTreeSet::from_iter(outsiders.keys().copied().filter(|host| outsiders[host] == Outsider::Absent));
        if !absent.is_empty() {
            self.create_and_delete_subject().await;
        }
        self.pause(UNDONE_NANOS).await;
        self.hold(self.all_hosts()).await;
        self.pause_requests().await;
        let (options, present) = (self.draw_options(backup, is_earlier), &self.all_hosts().collect() - &absent);
        if !options.remove_unknown_groups {
            self.wipe(present.clone()).await;
        }
        let mut stores = BTreeMap::new();
        for host in present {
            if outsiders.contains_key(&host) {
                let mut other = self.other_options(host, backup, &options);
                self.raise_epoch([host], backup, &mut other);
                self.restore_host(host, backup, &other).await;
            } else {
                stores.insert(host, self.restore_host(host, backup, &options).await);
            }
        }
        roll_back(&stores);
        self.oracle.timelines().begin(outsiders.clone());
        self.drop_frames();
        self.facts.held.replace(absent);
        self.await_restored_catalog().await;
        self.outcomes.borrow_mut().restores += 1;
        self.resume_requests();
        self.keep_out_and_replace(&outsiders, backup, &options).await
    }

    /// Work on a stopped host takes no simulated time, but no frame outlasts the real work.
    pub(super) fn drop_frames(&self) {
        self.all_hosts().for_each(|one| (1..one.0).for_each(|other| self.network.reset(one, HostId(other))));
    }

    fn draw_options(&self, backup: &Backup, is_earlier: bool) -> RestoreOptions {
        let mut options = RestoreOptions::default();
        options.remove_unknown_groups = self.has(Feature::Catalog) && self.rng().chance(500);
        if options.remove_unknown_groups && is_earlier {
            options.epoch = Some(GroupEpoch(EPOCH_STEP * (self.outcomes.borrow().restores + 1)));
        }
        if self.has(Feature::Catalog) && self.has(Feature::OtherPlans) {
            options.placement = RestorePlacement::Onto(self.all_hosts().collect());
            options.zones = self.all_hosts().map(|host| (host, self.rng().below(3).to_string())).collect();
        }
        if options.epoch.is_some() {
            self.raise_epoch(self.all_hosts(), backup, &mut options);
        }
        options
    }

    /// Tries the restore on a copy of each stopped host, and takes the epoch that a refusal advises, as the runbook says. An
    /// online restore may have skipped thousands of epochs.
    fn raise_epoch(&self, hosts: impl IntoIterator<Item = HostId>, backup: &Backup, options: &mut RestoreOptions) {
        for host in hosts {
            let (disk, seed) = self.disk(host);
            let copy = disk.fork();
            while backup.copy_to(&copy).is_ok()
                && let Err(BackupError::Import { source, .. }) =
                    backup.restore(&copy, &self.swarm.store(host, seed), options)
                && let ImportError::EpochTaken { found, .. } = *source
                && options.epoch <= Some(found)
            {
                options.epoch = Some(GroupEpoch(found.0 + 1));
            }
        }
    }

    /// Gives stopped hosts empty directories.
    pub(super) async fn wipe(&self, hosts: BTreeSet<HostId>) {
        self.facts.to_wipe.replace(hosts);
        until(|| self.facts.to_wipe.borrow().is_empty()).await;
    }

    /// Draws the backup of an earlier episode, or none.
    pub(super) fn earlier_backup(&self) -> Option<Rc<SavedBackup>> {
        self.pick(&self.facts.backups.borrow()).filter(|_| self.rng().chance(600))
    }

    pub(super) async fn take_complete_backup(&self) -> Option<Rc<SavedBackup>> {
        for _ in 0..BACKUP_ATTEMPTS_MAX {
            self.pause(RETRY_NANOS / 2).await;
            let (groups, mut hosts) = (self.oracle.live_groups(), self.hosts());
            hosts.retain(|host| self.has(Feature::Catalog) || groups.iter().all(|id| host.shared.group(*id).is_some()));
            let Some(host) = self.pick(&hosts) else { continue };
            let mut oracle = BackupOracle::begin(&self.oracle);
            let backup = self.attempt(host, &PathBuf::from(format!("/backup-{}", self.fresh_number()))).await;
            let Some(backup) = backup.filter(|backup| backup.manifest.is_complete() && backup.manifest.lineage) else {
                continue;
            };
            match self.restore_anew(&self.swarm, &backup, &mut oracle) {
                Ok(true) => {
                    let history = self.oracle.checkpoint(&backup.manifest, oracle.lengths);
                    let saved = Rc::new(SavedBackup { backup, history });
                    self.facts.backups.borrow_mut().push(Rc::clone(&saved));
                    return Some(saved);
                }
                Ok(false) => {}
                Err(error) => self.oracle.violate(format!("the backup for a later restore: {error}")),
            }
        }
        None
    }

    /// Repeats the restore on a stopped host until it succeeds, and returns the replicas that its store then has.
    pub(super) async fn restore_host(
        &self,
        host: HostId,
        backup: &Backup,
        options: &RestoreOptions,
    ) -> Vec<GroupState> {
        let is_listed = backup.manifest.cluster.as_ref().is_some_and(|cluster| cluster.hosts.contains(&host));
        loop {
            let ((disk, seed), delays) = (self.disk(host), self.swarm.disk());
            // A restore blocks on the disk while nothing else runs, so its operations must complete at once.
            disk.clear_faults();
            disk.set_now(self.now());
            disk.set_delays(0, 0);
            let log = self.swarm.store(host, seed);
            let restore = || -> Result<_, Box<dyn std::error::Error>> {
                check_prompt(&disk)?;
                backup.write_to(&disk)?;
                match backup.restore(&disk, &log, options) {
                    Ok(()) => Ok(SharedLog::open(disk.process(), log.clone())?.groups),
                    Err(BackupError::NothingToRestore(_)) if !is_listed => Ok(Vec::new()),
                    Err(error) => Err(error.into()),
                }
            };
            let outcome = restore();
            disk.kill();
            disk.set_delays(delays.latency_nanos, delays.jitter_nanos);
            self.awaits(format!("host {host}: its restore gave {:?}", outcome.as_ref().map(Vec::len)));
            if let Ok(groups) = outcome {
                return groups;
            }
            self.pause(RETRY_NANOS).await;
        }
    }
}

/// Fails if the disk is stalled.
fn check_prompt(disk: &SimDisk) -> io::Result<()> {
    let copy = disk.fork();
    let mut file = copy.process().create(Path::new("/probe"))?;
    file.submit_write_sync(0, &[b"probe"]);
    file.poll_write_sync().unwrap_or(Err(io::ErrorKind::WouldBlock.into()))
}
