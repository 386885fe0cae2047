//! The episodes of a run, in which an operator follows the runbooks while the clients go on.

use super::backups::Saved;
use super::checker::Start;
use super::losses::Losses;
use super::owners::Owners;
use super::workload::Workload;
use longboat::{GroupId, HostId, OnlineRestoreError, OnlineRestoreOptions, RangeState};
use longboat_range_sim::{MILLI, RETRY_NANOS};
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::{Episode, both};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

/// The mean length of the history that a restore undoes.
const UNDONE_NANOS: u64 = 400 * MILLI;

impl Workload {
    /// Returns the hosts whose directories the episode has emptied.
    pub(super) async fn run_episode(&self, episode: Episode) -> BTreeSet<HostId> {
        self.sim.say(format!("-- {episode:?} --"));
        self.busy_since.set(self.now());
        match episode {
            Episode::Lag => _ = self.lag(self.write_all_keys()).await,
            Episode::OnlineRestore => self.delete_and_restore().await,
            Episode::Rollback => self.roll_back().await,
            Episode::Rebuild => self.count("rejoined hosts", self.sim.rebuild_and_rejoin().await),
            Episode::Restore => self.restore_cluster().await,
            Episode::Recovery => return self.lose_and_recover().await,
        }
        BTreeSet::new()
    }

    /// Returns a backup, some of whose ranges may have split or merged since.
    async fn outdated_backup(&self) -> Rc<Saved> {
        let saved = self.draw_backup().await;
        both(self.change_boundary(), self.sim.pause(UNDONE_NANOS)).await;
        saved
    }

    async fn restore_cluster(&self) {
        self.sim.await_catalog_voters().await;
        let saved = self.outdated_backup().await;
        let roll_back = || {
            let now = self.begin_disturbance();
            for (key, contents) in saved.contents.iter().enumerate() {
                self.checker.borrow_mut().restart(key, (now, now), Start::Exactly(contents.clone())).unwrap();
            }
            self.owners.replace(Owners::default());
            // The backups belong to the old cluster.
            self.backups.take();
        };
        self.sim.found_cluster_from(&saved.backup, roll_back).await;
        self.end_disturbance("restores").await;
    }

    /// Deletes a range, and any ranges that are in the way, and restores at two hosts at once.
    async fn delete_and_restore(&self) {
        let saved = self.outdated_backup().await;
        let losses = Losses::begin(self, Some(&saved));
        let mut groups = self.sim.live_groups();
        groups.retain(|group| saved.spans.contains_key(group) || self.chance(200));
        let mut obstacle = self.sim.pick(&groups).or_else(|| Some(self.sim.any_group()));
        while let Some(group) = obstacle {
            losses.delete(group).await;
            let found = Cell::new(None);
            let restore = async || found.set(self.restore_all(&saved, &losses).await.or(found.get()));
            both(restore(), restore()).await;
            obstacle = found.get();
        }
        self.fill_gaps(|| self.take_ranges()).await;
        losses.end();
        self.end_disturbance("online restores").await;
    }

    /// Restores the ranges that are deleted. Returns a range that has some of their keys, if such a range prevents the
    /// restore.
    async fn restore_all(&self, saved: &Saved, losses: &Losses<'_>) -> Option<GroupId> {
        let mut options = OnlineRestoreOptions::default();
        loop {
            let live = self.sim.live_groups();
            saved.spans.keys().filter(|group| !live.contains(group)).for_each(|group| losses.expect_restore(*group));
            match self.sim.restore_at_any_host(&saved.backup, std::mem::take(&mut options)).await {
                Some(Err(OnlineRestoreError::OnlyDeleted(deleted))) => options = options.groups(deleted),
                Some(Ok(report)) if !report.deleted.is_empty() => options = options.groups(report.deleted),
                Some(Ok(_) | Err(OnlineRestoreError::NothingToRestore | OnlineRestoreError::RangeHasShrunk { .. })) => {
                    return None;
                }
                Some(Err(OnlineRestoreError::KeysOwned { owner, .. })) => return Some(owner),
                _ => self.sim.pause(4 * RETRY_NANOS).await,
            }
        }
    }

    /// Rolls a range back, which also replaces the ranges that it has split off since the backup.
    async fn roll_back(&self) {
        let saved = self.outdated_backup().await;
        let mut groups = self.sim.live_groups();
        groups.retain(|group| saved.spans.contains_key(group));
        let Some(group) = self.sim.pick(&groups) else { return };
        let losses = Losses::begin(self, Some(&saved));
        let is_done = losses.roll_back(&saved, group).await;
        losses.end();
        self.end_disturbance(if is_done { "rollbacks" } else { "refused rollbacks" }).await;
    }

    async fn lose_and_recover(&self) -> BTreeSet<HostId> {
        self.sim.await_catalog_voters().await;
        let saved = if self.sim.has(Feature::OnlineRestores) { Some(self.outdated_backup().await) } else { None };
        let losses = Losses::begin(self, saved.as_deref());
        let lost = self.sim.lose_hosts().await;
        let at_risk = losses.lose_hosts(&lost);
        let is_saved = |group| saved.as_ref().is_some_and(|saved| saved.spans.contains_key(&group));
        let restore = async |group| {
            losses.expect_restore(group);
            let (backup, options) = (&saved.as_ref().unwrap().backup, OnlineRestoreOptions::default().groups([group]));
            if let Some(Err(OnlineRestoreError::KeysOwned { .. })) = self.sim.restore_at_any_host(backup, options).await
            {
                losses.delete(group).await;
            }
        };
        let impaired = self.sim.recover_from(&lost, &is_saved, &restore).await;
        losses.accept_report(at_risk, &impaired);
        self.sim.resume_after_recovery().await;
        self.sim.restart_empty(&lost).await;
        self.owners.borrow_mut().set_lost(BTreeSet::new());
        self.fill_gaps(|| self.take_ranges()).await;
        losses.end();
        self.end_disturbance("recoveries").await;
        lost
    }

    /// Forgets all ranges, and returns their groups.
    fn take_ranges(&self) -> Vec<GroupId> {
        std::mem::take(&mut self.owners.borrow_mut().ranges).into_keys().collect()
    }

    /// Checks what has happened so far, and returns the time.
    pub(super) fn begin_disturbance(&self) -> u64 {
        let contents = self.checker.borrow().check().unwrap();
        self.subscription.take().map(|subscription| subscription.lacks(&contents));
        self.undisturbed_since.set(None);
        self.busy_since.set(self.now());
        self.now()
    }

    /// Returns once every key is served again, and checks the keys.
    async fn end_disturbance(&self, event: &'static str) {
        self.look_at_owners();
        let before = self.owners.borrow().ranges.clone();
        let listed = self.insist("the list of ranges", async |host| host.handle.list(..).await).await;
        self.look_at_owners();
        for (group, range) in before.iter().filter(|(_, range)| range.state != RangeState::Retired) {
            let mut owners = self.owners.borrow_mut();
            let now = &owners.ranges[group];
            let is_unchanged = (now.epoch, now.generation) == (range.epoch, range.generation);
            if is_unchanged && !owners.is_stored(*group) && listed.iter().all(|it| it.group != *group) {
                owners.end(*group);
            }
        }
        self.read_all_keys().await;
        self.checker.borrow().check().unwrap();
        self.look_at_owners();
        self.owners.borrow().assert_disjoint();
        self.undisturbed_since.set(Some(self.now()));
        self.count(event, 1);
    }
}
