//! Checks the cluster's health report once the faults have healed. It must report a group exactly if the group lacks
//! voters, is badly spread over zones, or has a replica without state. The true state is read from the hosts' memory,
//! and not from their reports.

use super::Context;
use super::catalog::RETRY_NANOS;
use super::context::RunningHost;
use crate::workload::mixed::Feature;
use longboat::Cluster;
use longboat::view::{CatalogAccess, Condition, Finding, FindingKind, Health, HostCondition, HostView, Severity};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, Membership, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const ZONES: u64 = 3;
const TIMEOUT: Duration = Duration::from_secs(2);

/// A voter that does not run or has no state, with the membership that names it, and its host.
type Flaw = (GroupId, GroupEpoch, Index, ReplicaId, Option<HostId>);

/// The zone of a host in a run that has zones. Any three consecutive hosts are in three different zones.
pub(super) fn zone_of(host: HostId) -> String {
    format!("zone-{}", host.0 % ZONES)
}

impl Context {
    /// Checks the health report once while the cluster repairs itself. A flaw that exists both before and after the
    /// call must be in the report's findings.
    pub(super) async fn check_flaws_are_reported(&self) -> Option<()> {
        self.pause(RETRY_NANOS).await;
        let before = Some(self.flaws()).filter(|flaws| !flaws.is_empty())?;
        let closing = self.closing_hosts();
        let health = self.health(&self.pick(&self.hosts())?).await?;
        let is_reported =
            |group| errors(&health).any(|finding| finding.groups.contains(group)) || self.is_hidden(&health, *group);
        let mut lasting = &before & &self.flaws();
        lasting.retain(|(.., host)| host.is_none_or(|host| !closing.contains(&host)));
        let missed =
            lasting.iter().find(|(group, ..)| !is_reported(group) && health.groups[&Condition::Changing] == 0)?;
        self.oracle.violate(format!("health does not report {missed:?}: {:?}", health.findings));
        Some(())
    }

    /// Checks the health report once while the cluster repairs itself. A group that lacks voters, or is no longer
    /// spread over all zones, must be reported as an error.
    pub(super) async fn check_shortfalls_are_reported(&self) -> Option<()> {
        self.pause(RETRY_NANOS).await;
        let (before, host) = (self.settled_members(), self.pick(&self.hosts())?);
        let is_spread = |members: &Membership| {
            BTreeSet::from_iter(members.hosts.values().map(|member| zone_of(member.host))).len() as u64 == ZONES
        };
        if before.values().all(|(_, members)| is_spread(members)) {
            return None;
        }
        let recorded = self.on(&host.shared, host.cluster().catalog(TIMEOUT)).await?.ok()?.groups;
        let health = self.health(&host).await?;
        if health.coverage.catalog != CatalogAccess::Available || health.groups[&Condition::Changing] > 0 {
            return None;
        }
        let lasting = self.settled_members().into_iter().filter(|(group, now)| before.get(group) == Some(now));
        for (group, (epoch, members)) in lasting {
            // Take the required number of voters from the catalog's record. That record lags briefly after a recovery
            // or a split, so use it only if it matches the current epoch and membership.
            let lacks_voters = recorded.get(&group).is_some_and(|record| {
                (record.epoch, record.change_id) == (epoch, members.change_id)
                    && usize::from(record.voters) > members.voters.len()
            });
            let has_lost_spread = members.voters.len() as u64 == ZONES
                && !members.removed.is_empty()
                && self.is_crowded(&host, &health, group);
            if !lacks_voters && !has_lost_spread {
                continue;
            }
            let flaw = format!("group {group} {}", if lacks_voters { "lacks voters" } else { "has lost its spread" });
            match errors(&health).any(|finding| finding.groups.contains(&group)) {
                true => self.say(format!("health reports that {flaw}")),
                false => self.oracle.violate(format!("health hides that {flaw}: {members:?}, {:?}", health.findings)),
            }
        }
        Some(())
    }

    /// The epoch and members of each group of the store whose running replicas are exactly its voters, with no witness.
    fn settled_members(&self) -> BTreeMap<GroupId, (GroupEpoch, Membership)> {
        let settled = |group| {
            let replicas = self.replicas(group);
            let newest = replicas.iter().max_by_key(|own| (own.epoch(), own.membership().change_id))?;
            let (members, ids) = (newest.membership(), BTreeSet::from_iter(replicas.iter().map(|own| own.replica)));
            let is_settled = ids == members.voters && ids.len() == members.hosts.len() && members.witnesses.is_empty();
            is_settled.then(|| (group, (newest.epoch(), Membership::clone(&members))))
        };
        self.oracle.live_groups().into_iter().filter_map(settled).collect()
    }

    /// Whether the health report cannot know of the group: it says that the catalog is missing or unavailable, and that
    /// none of the group's hosts is up.
    fn is_hidden(&self, health: &Health, group: GroupId) -> bool {
        let kinds = [FindingKind::NoCatalog, FindingKind::NoCluster, FindingKind::CatalogUnavailable];
        let is_up = |id| health.hosts.iter().any(|host| host.host == id && host.condition == HostCondition::Up);
        health.findings.iter().any(|finding| kinds.contains(&finding.kind))
            && !self.replicas(group).iter().any(|replica| is_up(replica.host.config.host))
    }

    /// Checks a cluster whose groups all have their voters and their state.
    pub(super) async fn check_health_is_clean(&self) -> Result<(), String> {
        let host = self.pick(&self.hosts()).ok_or("no host runs")?;
        let (health, groups) = (self.health(&host).await.ok_or("health gives no answer")?, self.checked_groups());
        let concerns_store = |finding: &&Finding| match finding.groups.is_empty() {
            true => finding.hosts.iter().all(|host| self.host(*host).is_some()),
            false => finding.groups.iter().any(|group| groups.contains(group)),
        };
        if let Some(finding) = errors(&health).find(concerns_store) {
            return Err(format!("health is not clean: {finding:?}"));
        }
        let warnings = health.findings.iter().filter(|finding| finding.kind == FindingKind::ZoneCrowded);
        let reported: BTreeSet<_> =
            warnings.flat_map(|finding| &finding.groups).filter(|id| groups.contains(id)).collect();
        let crowded: BTreeSet<_> = groups.iter().filter(|group| self.is_crowded(&host, &health, **group)).collect();
        if reported != crowded {
            return Err(format!("health reports {reported:?} as crowded, but {crowded:?} are"));
        }
        if crowded.is_empty() { Ok(()) } else { Err(format!("groups {crowded:?} have not regained their spread")) }
    }

    async fn health(&self, host: &RunningHost) -> Option<Health> {
        self.on(&host.shared, Cluster::new(Arc::clone(&host.node)).health(TIMEOUT)).await?.ok()
    }

    /// The groups of the store, and the catalog.
    fn checked_groups(&self) -> BTreeSet<GroupId> {
        let catalog = self.hosts().first().and_then(|host| host.node.catalog_record()).map(|record| record.group);
        self.oracle.live_groups().into_iter().chain(catalog.filter(|_| self.has(Feature::Catalog))).collect()
    }

    fn flaws(&self) -> BTreeSet<Flaw> {
        let mut flaws = BTreeSet::new();
        for group in self.checked_groups() {
            let replicas = self.replicas(group);
            let Some(newest) = replicas.iter().max_by_key(|own| (own.epoch(), own.membership().change_id)) else {
                continue;
            };
            let members = newest.membership();
            let serves = |id| replicas.iter().any(|own| own.replica == id && !own.published.needs_snapshot());
            let failing = members.voters.iter().filter(|id| !serves(**id));
            flaws.extend(failing.map(|id| (group, newest.epoch(), members.change_id, *id, members.host_of(*id))));
        }
        flaws
    }

    /// Whether the group could be spread better: some running host without a replica is in a zone that has at least two
    /// fewer of its voters than another zone.
    fn is_crowded(&self, asked: &RunningHost, health: &Health, group: GroupId) -> bool {
        if asked.node.rpc().directory().iter().all(|entry| entry.zone.is_none()) {
            return false;
        }
        let own = BTreeSet::from_iter(self.replicas(group).iter().map(|replica| replica.host.config.host));
        let mut counts = BTreeMap::<String, usize>::new();
        own.iter().for_each(|host| *counts.entry(zone_of(*host)).or_default() += 1);
        let most = counts.values().copied().max().unwrap_or(0);
        let is_up = |host: &&HostView| host.condition == HostCondition::Up;
        let mut free = health.hosts.iter().filter(is_up).filter(|host| !own.contains(&host.host));
        free.any(|host| counts.get(&zone_of(host.host)).copied().unwrap_or(0) + 1 < most)
    }
}

fn errors(health: &Health) -> impl Iterator<Item = &Finding> {
    health.findings.iter().filter(|finding| finding.severity == Severity::Error)
}
