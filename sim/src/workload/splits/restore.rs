//! Restores the running cluster from a backup, as the runbooks say: on empty disks, or in place if it has a catalog. The
//! cluster then lives on, and the reference history continues from the backup.

use super::backup::Backup;
use super::catalog::RETRY_NANOS;
use super::context::until;
use super::{Context, MILLI};
use crate::check::backups::BackupOracle;
use crate::check::splits::Lengths;
use crate::workload::mixed::Feature;
use longboat::{BackupError, RestoreOptions};
use longboat_io::sim::SimDisk;
use longboat_logdb::{GroupState, SharedLog};
use longboat_raft::HostId;
use longboat_rsm::lineage::LINEAGE_LEVEL;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// Without a catalog, a backup is complete only if one host has every group. That may never be so.
const BACKUP_ATTEMPTS_MAX: usize = 6;
/// The mean length of the history that a restore undoes.
const UNDONE_NANOS: u64 = 400 * MILLI;

impl Context {
    pub(super) async fn restore_cluster(&self) {
        self.await_initializations().await;
        let Some((backup, lengths)) = self.take_complete_backup().await else { return };
        self.pause(UNDONE_NANOS).await;
        let hosts = (1..=self.host_count).map(HostId);
        self.hold(hosts.clone()).await;
        self.pause_requests().await;
        let mut options = RestoreOptions::default();
        options.remove_unknown_groups = self.has(Feature::Catalog) && self.rng().chance(500);
        if !options.remove_unknown_groups {
            self.facts.to_wipe.replace(hosts.clone().collect());
            until(|| self.facts.to_wipe.borrow().is_empty()).await;
        }
        let mut stores = BTreeMap::new();
        for host in hosts.clone() {
            stores.insert(host, self.restore_host(host, &backup, &options).await);
        }
        self.oracle.roll_back(&backup.manifest, &lengths, &stores);
        // A restore takes no simulated time, but no frame outlasts a real one.
        hosts.clone().for_each(|one| (1..one.0).for_each(|other| self.network.reset(one, HostId(other))));
        self.facts.held.take();
        self.await_restored_catalog().await;
        self.outcomes.borrow_mut().restores += 1;
        self.resume_requests();
    }

    async fn take_complete_backup(&self) -> Option<(Backup, Lengths)> {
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
                Ok(true) => return Some((backup, oracle.lengths)),
                Ok(false) => {}
                Err(error) => self.oracle.violate(format!("the backup for the cluster's restore: {error}")),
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
                if !self.has(Feature::Catalog) {
                    // A real new store is marked with its feature level, and so keeps lineage. A seeded one is not.
                    let store = SharedLog::open(disk.process(), log.clone())?.store;
                    longboat_logdb::finalize(&disk.process(), &log.data_dir, host, store, LINEAGE_LEVEL)?;
                }
                match backup.restore(&disk, &log, options) {
                    Ok(()) => Ok(SharedLog::open(disk.process(), log.clone())?.groups),
                    Err(BackupError::NothingToRestore(_)) if !self.has(Feature::Catalog) => Ok(Vec::new()),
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
