//! The mistakes of a cluster's restore: a minority of the hosts miss it, or get other options. They run beside the restored
//! cluster for a while, and the operator then follows the runbook.
//!
//! Checked: each is told; the restored cluster exchanges nothing with it; and its record of a deletion that the restore
//! has undone does not hit a new group with that ID.

use super::backup::Backup;
use super::catalog::{LEDGER, RETRY_NANOS, SUBJECT};
use super::{Context, SECOND};
use crate::check::timelines::Outsider;
use crate::workload::mixed::Feature;
use longboat::{ClusterManifest, GroupEpoch, NewGroup, RestoreOptions, TimelineId, TimelineState};
use longboat_io::sim::SimDisk;
use longboat_logdb::SharedLog;
use longboat_raft::{GroupId, HostId, Membership};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;

/// How far the epoch of a mistaken restore is above the right one.
const OTHER_EPOCH_STEP: u64 = 1_000;
/// The attempts at a request that may be impossible, because the outsiders are a quorum of the catalog.
const ATTEMPTS_MAX: usize = 3;
/// The mean time for which the outsiders keep running after they were told. Hosts report to the catalog every second.
const LINGER_NANOS: u64 = SECOND;

impl Context {
    pub(super) fn draw_outsiders(&self, backup: &Backup) -> BTreeMap<HostId, Outsider> {
        let kinds = [(Feature::AbsentHosts, Outsider::Absent), (Feature::OtherPlans, Outsider::OtherPlan)];
        let kinds = Vec::from_iter(kinds.into_iter().filter(|(feature, _)| self.has(*feature)).map(|(_, kind)| kind));
        // A minority of all hosts may be a majority of fewer. A plan leaves out the idle hosts if they are most.
        let names_all_hosts = |cluster: &ClusterManifest| {
            let used = BTreeSet::from_iter(cluster.groups.iter().flat_map(|group| &group.hosts)).len();
            cluster.hosts.len() as u64 == self.host_count && 2 * used > cluster.hosts.len()
        };
        if !backup.manifest.cluster.as_ref().is_some_and(names_all_hosts) {
            return BTreeMap::new();
        }
        let count = self.rng().between(1, (self.host_count - 1) / 2);
        self.draw_hosts(count).into_iter().filter_map(|host| Some((host, self.pick(&kinds)?))).collect()
    }

    /// The options without their zones, or with another epoch if the host would get the same replicas.
    pub(super) fn other_options(&self, host: HostId, backup: &Backup, options: &RestoreOptions) -> RestoreOptions {
        let mut other = options.clone();
        other.zones.clear();
        let right_epoch = options.epoch.max(backup.manifest.cluster.as_ref().map(|cluster| cluster.catalog_epoch));
        let other_epoch = GroupEpoch(right_epoch.unwrap_or_default().0 + OTHER_EPOCH_STEP);
        match [options, &other].map(|options| self.preview(host, backup, options)) {
            [Ok(meant), Ok(mistaken)] => other.epoch = if meant == mistaken { Some(other_epoch) } else { other.epoch },
            failed => self.oracle.violate(format!("host {host} cannot be restored on an empty disk: {failed:?}")),
        }
        other
    }

    /// The members of the groups that a restore gives to a host.
    fn preview(
        &self,
        host: HostId,
        backup: &Backup,
        options: &RestoreOptions,
    ) -> Result<BTreeMap<GroupId, Membership>, Box<dyn Error>> {
        let (disk, log) = (SimDisk::new(0, self.swarm.disk()), self.swarm.store(host, 0));
        backup.copy_to(&disk)?;
        backup.restore(&disk, &log, options)?;
        let groups = SharedLog::open(disk.process(), log)?.groups.into_iter();
        Ok(groups.filter_map(|state| Some((state.group, state.snapshot?.meta.membership))).collect())
    }

    /// Leaves records of a deletion in the history that is to be undone.
    pub(super) async fn create_and_delete_subject(&self) {
        self.try_to_create_subject(&self.draw_hosts(3)).await;
        self.delete_for_good(SUBJECT).await;
    }

    /// Returns whether the group has acknowledged a write. A backup may already have it as deleted.
    async fn try_to_create_subject(&self, hosts: &BTreeSet<HostId>) -> bool {
        for _ in 0..ATTEMPTS_MAX {
            self.pause(RETRY_NANOS).await;
            let Some(host) = self.any_host() else { continue };
            let new = NewGroup::new(SUBJECT, LEDGER, hosts.iter().copied());
            let outcome = self.on(&host.shared, host.node.placement().create_group(new, self.timeout())).await;
            self.say(format!("group {SUBJECT}: its creation on {hosts:?} gave {outcome:?}"));
            if matches!(outcome, Some(Ok(_))) && self.write_subject().await.is_some() {
                return true;
            }
        }
        false
    }

    /// Starts the absent hosts, and waits until every outsider knows. Then each gets an empty directory, and the restore
    /// that it has missed unless the others can do without it. Returns them: even a restored one lacks its members of the children that
    /// have been split off meanwhile.
    pub(super) async fn keep_out_and_replace(
        &self,
        outsiders: &BTreeMap<HostId, Outsider>,
        backup: &Backup,
        options: &RestoreOptions,
    ) -> BTreeSet<HostId> {
        let hosts = BTreeSet::from_iter(outsiders.keys().copied());
        if hosts.is_empty() {
            return hosts;
        }
        // Otherwise they return while the others still agree on their timeline.
        let reuses_id = outsiders.values().any(|kind| *kind == Outsider::Absent) && self.rng().chance(600);
        let living = self.all_hosts().filter(|host| !hosts.contains(host)).take(3).collect();
        let has_write = reuses_id && self.try_to_create_subject(&living).await;
        self.facts.held.take();
        for (host, kind) in outsiders {
            self.awaits(format!("host {host} is to learn that it is no part of the restored cluster: {kind:?}"));
            self.wait_until(|| self.is_told(*host, *kind, options.remove_unknown_groups)).await;
        }
        self.pause(LINGER_NANOS).await;
        self.outcomes.borrow_mut().outsiders += hosts.len() as u64;

        self.hold(hosts.clone()).await;
        self.wipe(hosts.clone()).await;
        // A group that was backed up with two voters needs both.
        let mut groups = backup.manifest.cluster.iter().flat_map(|cluster| &cluster.groups);
        let stays_empty = hosts.len() == 1 && self.rng().chance(500) && groups.all(|group| group.regrows_to.is_none());
        for host in hosts.iter().filter(|_| !stays_empty) {
            self.oracle.restored_late(*host, &self.restore_host(*host, backup, options).await);
        }
        self.oracle.timelines().begin(BTreeMap::new());
        self.facts.held.take();
        while has_write && self.read_subject().await.is_none_or(|writes| writes == 0) {
            self.awaits(format!(
                "group {SUBJECT} has the ID of one that an absent host had deleted, and lacks its write"
            ));
            self.pause(RETRY_NANOS).await;
        }
        if reuses_id {
            self.delete_for_good(SUBJECT).await;
        }
        hosts
    }

    fn is_told(&self, host: HostId, kind: Outsider, is_in_place: bool) -> bool {
        let Some(status) = self.outsider(host).map(|host| host.shared.timeline_status()) else {
            return kind == Outsider::Absent && self.facts.refused.borrow().contains(&host);
        };
        let may_keep_running = match kind {
            Outsider::Absent if status.state == TimelineState::Replaced => return true,
            // Empty directories do not know which timeline they replace, unless it is the first.
            Outsider::Absent => !is_in_place && status.id != Some(TimelineId::ZERO),
            Outsider::OtherPlan => status.state == TimelineState::Waiting && status.problem.is_some(),
            Outsider::Unmounted => false,
        };
        let is_serving = self.hosts().iter().any(|host| host.shared.timeline_status().state == TimelineState::Serving);
        may_keep_running && is_serving && !status.refused.is_empty()
    }
}
