//! Loses hosts for good under load, and recovers as the runbook says: under faults, at two hosts at once, and with a
//! lost host that returns. The hosts then come back empty, and the controller must regrow every group.

use super::outages::MAJORITY;
use super::{Context, LONG_TIMEOUT, RETRY_NANOS, RunningHost};
use crate::machines::shard::KEYS;
use crate::workload::mixed::Feature;
use crate::workload::splits::Client;
use crate::workload::splits::context::both;
use longboat::{RecoverOptions, RecoveryOutcome, RecoveryReport};
use longboat_engine::config::FIRST_EPOCH;
use longboat_raft::{GroupId, HostId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// The groups that a recovery has not reported as `Whole`, or that the operator has had to delete.
type Impaired = RefCell<BTreeSet<GroupId>>;

impl Context {
    /// Loses some hosts for good, recovers the cluster, and returns the lost hosts. Operators pause meanwhile, and
    /// clients do not.
    pub(crate) async fn lose_and_recover(&self) -> BTreeSet<HostId> {
        self.await_catalog_voters().await;
        let backup = if self.features.with_catalog(Feature::OnlineRestores) {
            self.back_up_before_a_split().await
        } else {
            None
        };
        self.export_hand_groups().await;
        let lost = self.lose_hosts().await;
        if self.features.with_catalog(Feature::Wipes) {
            self.run_wiped(&lost).await;
        }
        self.facts.lost.replace(lost.clone());
        self.expect_recovery();
        self.oracle.begin_recovery(lost.clone());
        let catalog = self.facts.record.get().map(|record| record.group);
        let is_saved = |group| backup.as_ref().is_some_and(|backup| backup.history.has(group));
        let restore = async |group| self.restore_or_delete(backup.as_ref().expect("it has the group"), group).await;
        let impaired = self.recover_from(&lost, &is_saved, &restore).await;
        let is_complete = catalog.is_some_and(|catalog| !impaired.contains(&catalog));
        while let Err(what) = self.check_recovered((&impaired, is_complete)).await {
            self.awaits(format!("after the recovery: {what}"));
            self.pause(RETRY_NANOS).await;
        }
        self.facts.created.borrow_mut().retain(|group, _| is_complete && !impaired.contains(group));
        if !is_complete {
            self.forget_deletions();
            self.forget_with_catalog(&impaired);
        }
        self.resume_after_recovery().await;
        if self.has(Feature::Catalog) && self.has(Feature::Restore) {
            // The backup is taken while the recovered groups have yet to regain their voters.
            self.take_complete_backup().await;
        }
        self.restart_empty(&lost).await;
        self.facts.lost.take();
        lost
    }

    /// Waits until the root group exists and any catalog has enough voters to survive the loss of a host.
    pub async fn await_catalog_voters(&self) {
        self.awaits("the catalog does not get its voters".to_owned());
        self.wait_until(|| self.can_lose_victim()).await;
        self.await_initializations().await;
    }

    /// Stops two or three hosts for good, pauses the operators, and returns those hosts.
    pub async fn lose_hosts(&self) -> BTreeSet<HostId> {
        let lost = self.draw_lost_hosts();
        // Wait until a surviving host knows of the catalog. If all survivors had just started on empty directories,
        // they could not tell that the cluster ever had one.
        self.awaits(format!("only the hosts {lost:?} know of the catalog"));
        let knows_catalog =
            |host: &RunningHost| !lost.contains(&host.shared.config.host) && host.cluster().record().is_some();
        self.wait_until(|| !self.has(Feature::Catalog) || self.hosts().iter().any(knows_catalog)).await;
        self.facts.rejoining.borrow_mut().retain(|host| !lost.contains(host));
        self.hold(lost.clone()).await;
        self.pause_requests().await;
        lost
    }

    /// Recovers at two hosts at once, and lets a lost host return. Gone groups are deleted, unless a backup has them:
    /// then they are passed to `restore`. Returns the groups that were not reported as `Whole`, or had to be deleted.
    pub async fn recover_from(
        &self,
        lost: &BTreeSet<HostId>,
        is_saved: &impl Fn(GroupId) -> bool,
        restore: &impl AsyncFn(GroupId),
    ) -> BTreeSet<GroupId> {
        let impaired = Impaired::default();
        let recover = || self.recover(lost, is_saved, restore, &impaired);
        both(recover(), recover()).await;
        if let Some(host) = self.pick(&Vec::from_iter(lost.clone())) {
            self.awaits(format!("host {host} returns, and is to learn that it is lost"));
            self.facts.held.borrow_mut().remove(&host);
            self.wait_until(|| self.facts.refused.borrow().contains(&host) || self.is_like_new(host, lost)).await;
            // Stop the returned host again. Its groups have no quorum, and must be given up like those of the other
            // lost hosts. If it is empty, it would be given voters, and lose them when it is wiped again.
            if self.host(host).is_some_and(|host| self.is_mixed || !host.shared.registry.groups().is_empty()) {
                self.hold(lost.clone()).await;
            }
        }
        impaired.into_inner()
    }

    /// Sets the policy, which a recovered catalog may have lost, and lets the operators go on.
    pub async fn resume_after_recovery(&self) {
        if self.has(Feature::Catalog) {
            self.set_policy().await;
        }
        self.resume_requests();
    }

    /// Brings the lost hosts back with empty directories.
    pub async fn restart_empty(&self, lost: &BTreeSet<HostId>) {
        self.facts.to_wipe.replace(lost.clone());
        self.facts.held.take();
        self.wait_until(|| self.facts.to_wipe.borrow().is_empty()).await;
    }

    /// Picks the hosts to lose. Hosts of ordinary groups are spared. If the run can restore groups online, all hosts of
    /// one group are often picked.
    fn draw_lost_hosts(&self) -> BTreeSet<HostId> {
        if self.features.with_catalog(Feature::OnlineRestores) && self.rng().chance(500) {
            let voters = self.voter_hosts(self.any_group());
            if (2..=MAJORITY.len()).contains(&voters.len()) {
                return voters.into_iter().collect();
            }
        }
        let spared = self.rng().below(2 * MAJORITY.len() as u64) as usize;
        let lost: BTreeSet<_> = MAJORITY.into_iter().filter(|host| MAJORITY.get(spared) != Some(host)).collect();
        if self.has(Feature::Repeats) { self.draw_hosts(lost.len() as u64) } else { lost }
    }

    /// Whether the cluster cannot tell a lost host's store from a new one. That is so if no survivor has seen the
    /// store, and none of the host's groups can have revealed its ID. A group cannot reveal the ID if it was restored
    /// and its membership names no store, or if it was lost entirely in a cluster without a catalog.
    fn is_like_new(&self, host: HostId, lost: &BTreeSet<HostId>) -> bool {
        let Some(RunningHost { shared, .. }) = self.host(host) else { return false };
        let ban = (host, shared.incarnations.store());
        let had_not_seen = |survivor: RunningHost| !survivor.shared.stores.recoveries.bans().contains(&ban);
        let mut survivors = self.all_hosts().filter(|id| !lost.contains(id));
        let is_unrecorded = |group| {
            let Some((_, members)) = shared.registry.membership(group) else { return false };
            let is_named = members.hosts.values().any(|member| (member.host, member.store) == ban);
            let is_lost = members.hosts.values().all(|member| lost.contains(&member.host));
            !is_named || (is_lost && !self.has(Feature::Catalog))
        };
        shared.registry.groups().into_iter().all(is_unrecorded)
            && survivors.all(|id| self.host(id).is_some_and(had_not_seen))
    }

    /// Repeats the recovery, and follows its remedies, until every group serves.
    async fn recover(
        &self,
        lost: &BTreeSet<HostId>,
        is_saved: &impl Fn(GroupId) -> bool,
        restore: &impl AsyncFn(GroupId),
        impaired: &Impaired,
    ) {
        let options = RecoverOptions::new(lost.clone()).timeout(LONG_TIMEOUT);
        loop {
            let report = self.insist("the recovery", |host| host.cluster().recover(options.clone())).await;
            self.awaits(format!("the recovery gave {report:?}"));
            let is_impaired = |outcome| matches!(outcome, RecoveryOutcome::MayHaveLostWrites | RecoveryOutcome::Gone);
            impaired.borrow_mut().extend(report.groups.iter().filter(|g| is_impaired(g.outcome)).map(|g| g.group));
            // Judge by the groups alone, since a group that was given up leaves a gap in the key space.
            let all_serve = report.groups.iter().all(|group| group.reason.is_none());
            if all_serve && report.used_catalog == self.has(Feature::Catalog) {
                let recoveries = &mut self.outcomes.borrow_mut().recoveries;
                *recoveries = (*recoveries).max(report.groups.len() as u64);
                return;
            }
            self.follow_remedies(&report, is_saved, restore, impaired).await;
        }
    }

    async fn follow_remedies(
        &self,
        report: &RecoveryReport,
        is_saved: &impl Fn(GroupId) -> bool,
        restore: &impl AsyncFn(GroupId),
        impaired: &Impaired,
    ) {
        let reasons = || report.groups.iter().filter_map(|group| group.reason.as_deref());
        if reasons().any(|reason| reason.contains("init --rebuild")) {
            return self.rebuild(report.lost.iter().copied().collect()).await;
        }
        // Deleting a group needs the catalog, so wait until the catalog itself is recovered.
        if report.groups.iter().any(|group| Some(group.group) == report.catalog && group.reason.is_some()) {
            return;
        }
        let named = |reason: &str| reason.split_once("delete-group ")?.1.split_once('`')?.0.parse().ok().map(GroupId);
        let is_restorable = |group| {
            let is_gone = report.groups.iter().any(|it| it.group == group && it.outcome == RecoveryOutcome::Gone);
            is_gone && is_saved(group)
        };
        // First delete the groups that the backup lacks, because their restored parents will own their keys again.
        let mut groups = Vec::from_iter(reasons().filter_map(named));
        groups.sort_by_key(|group| is_restorable(*group));
        for group in groups {
            impaired.borrow_mut().insert(group);
            self.oracle.forfeit(group);
            match is_restorable(group) {
                true => restore(group).await,
                false => self.delete_for_good(group).await,
            }
        }
    }

    /// Reads every group, and has the oracle compare the result with what was acknowledged.
    async fn check_recovered(&self, reported: (&BTreeSet<GroupId>, bool)) -> Result<(), String> {
        let (children, lasts, hosts) = (self.oracle.children(), self.oracle.last_writes(), self.hosts());
        let is_away =
            |host: &HostId| self.facts.held.borrow().contains(host) || self.facts.refused.borrow().contains(host);
        if hosts.len() != (1..=self.host_count).map(HostId).filter(|host| !is_away(host)).count() {
            return Err("a survivor is down".to_owned());
        }
        let is_stored = |group: &GroupId| hosts.iter().any(|host| host.shared.hosted_replica(*group).is_some());
        let groups: Vec<_> = self.oracle.groups().into_iter().filter(is_stored).collect();
        let (client, mut found, mut recovered) = (Client::new(self.clone()), BTreeMap::new(), BTreeMap::new());
        for group in groups {
            let lengths = client.look_up(group, 0..KEYS).await.ok_or(format!("group {group} answers no read"))?;
            found.insert(group, (0..KEYS).zip(lengths).filter_map(|(key, len)| Some((key, len.0?))).collect());
            let renewed: Vec<_> = self.replicas(group).into_iter().filter(|r| r.epoch() > FIRST_EPOCH).collect();
            for replica in renewed {
                let children: &mut BTreeSet<_> = recovered.entry(group).or_default();
                children.extend(replica.lineage().children().iter().map(|split| split.child));
            }
        }
        let is_same =
            |host: &RunningHost| self.hosts().iter().any(|now| std::sync::Arc::ptr_eq(&now.shared, &host.shared));
        if children != self.oracle.children() || !hosts.iter().all(is_same) {
            return Err("the groups or the hosts still change".to_owned());
        }
        self.oracle.end_recovery((&found, &lasts), &recovered, reported)
    }
}
