//! The episodes of a run, and its backups.
//!
//! A recovery or the rollback of a range may leave a transaction half present. So the history is checked up to such an
//! event, and begins anew with whatever the event has left. A restored backup of one moment has whole transactions.

use super::workload::Workload;
use longboat::HostId;
use longboat_range_sim::{MILLI, RETRY_NANOS};
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::{Backup, Episode, both};
use std::collections::BTreeSet;

/// The mean time between two backups that nobody restores.
const BACKUP_PAUSE_NANOS: u64 = 1_000 * MILLI;
/// The mean length of the history that a restore undoes.
const UNDONE_NANOS: u64 = 400 * MILLI;

/// A complete backup.
struct Saved {
    backup: Backup,
    began: u64,
    ended: u64,
}

impl Workload {
    /// Returns the hosts whose directories the episode has emptied.
    pub(super) async fn run_episode(&self, episode: Episode) -> BTreeSet<HostId> {
        self.sim.say(format!("-- {episode:?} --"));
        self.busy_since.set(self.now());
        match episode {
            // To a transaction, the online restore of a range is like the rollback of that range.
            Episode::Lag | Episode::OnlineRestore => _ = self.lag(async { _ = self.read_all_keys().await }).await,
            Episode::Rollback => self.roll_back().await,
            Episode::Rebuild => self.count("rejoined hosts", self.sim.rebuild_and_rejoin().await),
            Episode::Restore => self.restore_cluster().await,
            Episode::Recovery => return self.lose_and_recover().await,
        }
        BTreeSet::new()
    }

    pub(super) async fn run_backups(&self) {
        while self.sim.has(Feature::Backups) && !self.sim.is_stopped() {
            self.rest(BACKUP_PAUSE_NANOS).await;
            self.count("backups", u64::from(self.try_backup().await.is_some()));
        }
    }

    /// Takes a backup, some of whose ranges may have split or merged when the call returns.
    async fn outdated_backup(&self) -> Saved {
        loop {
            if let Some((backup, began)) = self.try_backup().await {
                let saved = Saved { backup, began, ended: self.now() };
                self.count("backups", 1);
                both(self.change_boundary(), self.sim.pause(UNDONE_NANOS)).await;
                return saved;
            }
        }
    }

    async fn restore_cluster(&self) {
        self.sim.await_catalog_voters().await;
        let Saved { backup, began, ended } = self.outdated_backup().await;
        let roll_back = || {
            self.end_history();
            self.is_paused.set(true);
        };
        self.sim.found_cluster_from(&backup, roll_back).await;
        let restored = self.read_all_keys().await;
        if backup.manifest.consistent {
            let verdict = self.history.borrow().check_restored(began, ended, &restored);
            verdict.unwrap_or_else(|error| panic!("the restored backup of {began}..{ended}: {error}"));
            self.count("restores of one moment", 1);
        }
        self.history.borrow_mut().restart(restored);
        self.is_paused.set(false);
        self.count("restores", 1);
    }

    async fn roll_back(&self) {
        let Saved { backup, .. } = self.outdated_backup().await;
        let saved = self.sim.saved_states(&backup).unwrap();
        let mut groups = self.sim.live_groups();
        groups.retain(|group| saved.contains_key(group));
        let Some(group) = self.sim.pick(&groups) else { return };
        self.end_history();
        // A rollback that is refused takes nothing from the history.
        if self.sim.roll_back_range(&backup, group).await.is_some() {
            self.begin_history("rollbacks").await;
        }
    }

    async fn lose_and_recover(&self) -> BTreeSet<HostId> {
        self.sim.await_catalog_voters().await;
        self.end_history();
        let lost = self.sim.lose_hosts().await;
        self.sim.recover_from(&lost, &|_| false, &async |_| {}).await;
        self.sim.resume_after_recovery().await;
        self.sim.restart_empty(&lost).await;
        self.fill_gaps(|| self.first_groups.borrow().clone()).await;
        self.sim.pause(RETRY_NANOS).await;
        self.begin_history("recoveries").await;
        lost
    }

    fn end_history(&self) {
        self.history.borrow().check(self.now()).unwrap();
        self.busy_since.set(self.now());
    }

    async fn begin_history(&self, event: &'static str) {
        let start = self.read_all_keys().await;
        self.history.borrow_mut().restart(start);
        self.busy_since.set(self.now());
        self.count(event, 1);
    }
}
