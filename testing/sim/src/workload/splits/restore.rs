//! Deletes all directories, and founds a new cluster from a backup.
//!
//! Checked: the new cluster continues exactly from the backup, although callers and hosts fail meanwhile.

use super::backup::Backup;
use super::catalog::{LONG_TIMEOUT, RETRY_NANOS};
use super::context::{both, until};
use super::{Context, MILLI};
use crate::check::backups::BackupOracle;
use crate::check::splits::Checkpoint;
use longboat::OnlineRestoreError;
use longboat_raft::HostId;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;

/// The most attempts to take a complete backup. The limit is needed because faults may make every attempt incomplete.
const BACKUP_ATTEMPTS_MAX: usize = 6;
/// The mean time between a backup and its restore. The restore undoes the writes of that time.
pub(super) const UNDONE_NANOS: u64 = 400 * MILLI;

/// A complete backup, and the oracle's reference history as of that backup.
pub(crate) struct SavedBackup {
    pub(super) backup: Backup,
    pub(super) history: Checkpoint,
}

impl Context {
    pub(super) async fn found_from_backup(&self) -> Option<()> {
        self.await_catalog_voters().await;
        let saved = self.take_complete_backup().await?;
        let roll_back = || {
            self.oracle.begin_founding(&saved.history);
            self.expect_founding(&saved.backup);
            // The recorded backups belong to the old cluster.
            self.facts.backups.take();
        };
        self.found_anew(&saved.backup, roll_back).await;
        self.oracle.end_restore();
        Some(())
    }

    /// Calls `roll_back` while all hosts are down.
    pub(super) async fn found_anew(&self, backup: &Backup, roll_back: impl FnOnce()) {
        self.pause(UNDONE_NANOS).await;
        self.hold(self.all_hosts()).await;
        self.pause_requests().await;
        self.wipe(self.all_hosts().collect()).await;
        roll_back();
        self.drop_frames();
        self.facts.held.take();
        both(self.insist_on_founding(backup), self.insist_on_founding(backup)).await;
        self.await_restored_catalog().await;
        self.outcomes.borrow_mut().foundings += 1;
        self.resume_requests();
    }

    async fn insist_on_founding(&self, backup: &Backup) {
        loop {
            self.pause(RETRY_NANOS).await;
            let Some(host) = self.any_host() else { continue };
            let id = host.shared.config.host;
            if backup.files.write_to(&self.disk(id).0).is_err() {
                continue;
            }
            let outcome =
                self.on(&host.shared, host.cluster().init_from_backup(&backup.files.dir, LONG_TIMEOUT, |_| {})).await;
            self.awaits(format!("host {id}: the founding from a backup gave {outcome:?}"));
            if matches!(outcome, Some(Ok(_) | Err(OnlineRestoreError::AlreadyRestored))) {
                return;
            }
        }
    }

    /// Drops all frames in flight. Offline work on a stopped host takes no simulated time, but in reality it takes
    /// longer than any frame stays in flight.
    pub(super) fn drop_frames(&self) {
        self.all_hosts().for_each(|one| (1..one.0).for_each(|other| self.network.reset(one, HostId(other))));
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
            let Some(host) = self.pick(&self.hosts()) else { continue };
            let oracle = BackupOracle::begin(&self.oracle);
            let backup = self.attempt(host, &PathBuf::from(format!("/backup-{}", self.fresh_number()))).await;
            let Some(backup) = backup.filter(|backup| backup.manifest.is_complete()) else { continue };
            match self.check_exports(&backup, &oracle) {
                Ok(lengths) => {
                    let history = self.oracle.checkpoint(&backup.manifest, lengths);
                    let saved = Rc::new(SavedBackup { backup, history });
                    self.facts.backups.borrow_mut().push(Rc::clone(&saved));
                    return Some(saved);
                }
                Err(error) => self.oracle.violate(format!("the backup for a later restore: {error}")),
            }
        }
        None
    }
}
