//! Surveys the cluster for executors and the controller, and keeps the state that they need from one survey to the
//! next.
//!
//! Each survey begins by exchanging the table of decommissions. The exchange is cheap, and shows which hosts are up.

use super::{RebalanceError, now, sizes};
use crate::Node;
use crate::catalog::{Catalog, HostState};
use crate::fenced::ListReports;
use crate::identity::Departures;
use crate::placement::Basis;
use crate::planner::{Goal, HostLayout, Layout, MemberLayout, MemberState, PlanError, SkipReason, Skipped};
use crate::rpc::{FanOut, HostEntry};
use crate::survey::service::{Answer, CALL_TIMEOUT, Call, call};
use crate::survey::{Arrangement, Consult, Copies, Marks, Scope, Sighting, Survey};
use crate::timing::CONNECT_GRACE;
use longboat_engine::calls::CallError;
use longboat_engine::{HealthCause, HostHealth};
use longboat_raft::{GroupId, HostId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The pause before repeating a call to a host that has not answered.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a disk counts as slow after its host has reported it. Once the moves to that host stop, the host may write
/// too little to notice that the disk is still slow.
const SLOW_DISK_MEMORY: Duration = Duration::from_secs(300);
/// How long a host's step workers may take to examine its replicas.
const EXAMINATION: Duration = Duration::from_millis(500);
/// How long an executor waits for the catalog's list of groups.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(5);

/// Surveys a cluster, and remembers what it needs between surveys.
pub struct Surveyor {
    pub(super) node: Arc<Node>,
    /// The table of decommissions, merged from all hosts that have answered.
    marks: Marks,
    /// The hosts whose last call failed. Calls to these hosts are not retried.
    down: BTreeSet<HostId>,
    /// When each host last reported a slow disk.
    slow_at: BTreeMap<HostId, Duration>,
}

/// A survey, and what the planner needs of it.
pub(crate) struct Surveyed {
    pub(crate) survey: Survey,
    pub(crate) found: Arrangement,
}

impl Surveyed {
    /// Requests the deletion of up to `count` removed replicas that are `due`. A leftover replica keeps its group from
    /// placing a new replica on that host.
    pub(crate) fn delete_leftovers(&self, node: &Node, count: usize, mut due: impl FnMut(GroupId, ReplicaId) -> bool) {
        let Arrangement { layout, leftovers, .. } = &self.found;
        let managed = leftovers.iter().filter(|(group, _)| layout.groups[group].machine_type.is_some());
        for &(group, replica) in managed.filter(|(group, replica)| due(*group, *replica)).take(count) {
            // In another epoch, a current member may have the same replica ID.
            let basis = Basis { epoch: Some(layout.groups[&group].epoch), change_id: None };
            drop(node.placement().remove_replica(group, replica, basis, CALL_TIMEOUT));
        }
    }

    /// The missing groups that concern `goal`. A decommission checks for missing groups separately, before it retires
    /// the host.
    pub(super) fn skipped(&self, goal: Goal) -> impl Iterator<Item = Skipped> {
        let is_left_out = move |hosts: &[HostId]| match goal {
            Goal::Repair(host) => hosts.contains(&host),
            _ => goal == Goal::Rebalance,
        };
        let missing = self.found.missing.iter().filter(move |(_, hosts)| is_left_out(hosts));
        missing.map(|(group, _)| Skipped { group: *group, reason: SkipReason::NoQuorum })
    }

    /// The catalog's group, if a member that concerns `goal` is in `state`. An executor's plan never includes the
    /// catalog, because only the controller changes the catalog's members.
    pub(super) fn catalog_with(&self, goal: Goal, state: MemberState) -> Option<GroupId> {
        let (group, catalog) = self.found.catalog.as_ref()?;
        let is_meant = |member: &MemberLayout| match goal {
            Goal::Repair(host) => member.host == host,
            Goal::Rebalance => {
                state != MemberState::Lost && member.change.is_none() && self.survey.ready(member.host).is_some()
            }
            _ => false,
        };
        catalog.members.iter().any(|member| member.state == state && is_meant(member)).then_some(*group)
    }

    /// The hosts that `goal` is about, and that may have lost a group which only the unavailable catalog knows.
    pub(super) fn unconfirmed(&self, goal: Goal) -> impl Iterator<Item = HostId> {
        self.survey.unconfirmed().into_iter().filter(move |host| [Goal::Rebalance, Goal::Repair(*host)].contains(&goal))
    }

    /// Explains why a survey that found no replica does not show that `goal` is reached. A host that has lost its data
    /// does not know which other hosts exist.
    pub(super) fn doubt(&self, goal: Goal) -> Option<String> {
        let awaits_seed = self.survey.awaited_seeds.as_ref().is_some_and(|seeds| !seeds.may_be_first);
        let expects_groups = matches!(goal, Goal::Repair(_)) || (goal == Goal::Rebalance && awaits_seed);
        (expects_groups && self.survey.sightings().next().is_none()).then(|| {
            "no host that answers has any replica; start the hosts that have the data, check this host's seeds or \
             peers, and repeat this"
                .to_owned()
        })
    }

    /// Describes the evidence that a group of the repaired host has started again from scratch: a replica outside the
    /// group's quorum ignores a member that serves.
    pub(super) async fn dispute(&self, node: &Node, repaired: HostId) -> Option<String> {
        let Layout { hosts, groups, .. } = &self.found.layout;
        // Skip the repaired host's own replica: `accept_data_loss` decides whether it is kept.
        let dissents = |it: &Sighting<'_>| {
            it.host != repaired && groups.get(&it.row.group).is_some_and(|of| of.dissenters.contains(&it.host))
        };
        let mut fences = Vec::new();
        for Sighting { host: by, row, shape } in self.survey.sightings().filter(dissents) {
            let fenced = shape.members.hosts.iter().filter(|(id, _)| shape.fenced.contains(id));
            fences.extend(fenced.map(|(id, member)| (by, member.host, (row.group, row.epoch()), *id)));
        }
        // The fenced hosts also know the reports of peers that are down, or are no longer members.
        let up = hosts.iter().filter(|(_, host)| host.up).map(|(id, _)| *id);
        for (host, reply) in node.rpc().call_all(up, &ListReports { except: repaired }, CALL_TIMEOUT).all().await {
            let reports = match reply {
                Ok(reports) => reports,
                Err(error) => return Some(format!("host {host} has not said whether it is fenced: {error}")),
            };
            fences.extend(
                reports.into_iter().map(|(by, it)| (by, host, (it.life().group, it.life().epoch()), it.replica)),
            );
        }
        let removed = self.survey.sightings().map(|it| ((it.host, it.row.group), &it.shape.members.removed));
        let removed = BTreeMap::from_iter(removed);
        fences.into_iter().find_map(|(by, host, (group, epoch), replica)| {
            let members = &groups.get(&group).filter(|found| found.epoch == epoch)?.members;
            members.iter().find(|it| it.host == repaired)?;
            // If the group has restarted from scratch, its member on that host may have a different replica ID.
            let there = members.iter().filter(|it| it.host == host).max_by_key(|it| it.replica == replica)?;
            let mut removals = members.iter().filter_map(|it| removed.get(&(it.host, group)));
            if there.state != MemberState::Running || removals.any(|ids| ids.contains(&replica)) {
                return None;
            }
            Some(format!(
                "host {by} ignores members that serve group {group}, and may have the only copy of some writes; start \
                 it if it is down, and `longboat cluster health` then has the remedy"
            ))
        })
    }

    /// The hosts that may have a group which the survey lacks. A repaired host may have lost that group's last member.
    pub(super) fn unsurveyed(&self, goal: Goal) -> Vec<HostId> {
        Vec::from_iter(self.survey.hiding(Copies::Members { lost: usize::from(matches!(goal, Goal::Repair(_))) }))
    }
}

impl Surveyor {
    /// Creates a surveyor that asks from `node`.
    pub fn new(node: &Arc<Node>) -> Self {
        Self { node: Arc::clone(node), marks: Marks::default(), down: BTreeSet::new(), slow_at: BTreeMap::new() }
    }

    /// Returns the layout, and changes nothing.
    pub async fn layout(mut self) -> Result<Layout, RebalanceError> {
        let (hosts, scope) =
            (self.exchange(false).await?, Scope::new(CALL_TIMEOUT, Consult::IfSilent(CATALOG_TIMEOUT)));
        Ok(self.survey_among(hosts, scope).await?.found.layout)
    }

    /// Ends the decommission of `host`, if it has one.
    pub async fn undo(mut self, host: HostId) -> Result<(), RebalanceError> {
        if Departures::known_to(self.node.rpc()).is_retired(host) {
            return Err(RebalanceError::Retired(host));
        }
        self.exchange(false).await?.get(&host).ok_or(PlanError::UnknownHost(host))?;
        if let Some(catalog) = self.catalog().await? {
            catalog.set_host_state(host, HostState::Active, CALL_TIMEOUT).await?;
        }
        self.mark(host, false).await
    }

    /// The catalog, if the cluster has one.
    pub(super) async fn catalog(&self) -> Result<Option<Catalog>, RebalanceError> {
        Ok(self.node.catalog_among(&self.node.hosts() - &self.down, CALL_TIMEOUT).await?)
    }

    /// Records on every host that answers whether `host` is leaving. Call this after a survey.
    pub(super) async fn mark(&mut self, host: HostId, leaving: bool) -> Result<(), RebalanceError> {
        self.marks.set(host, leaving);
        self.exchange(true).await.map(drop)
    }

    /// Takes an executor's survey. With `spread`, also updates the hosts that have missed a decommission.
    pub(super) async fn survey(&mut self, spread: bool) -> Result<Surveyed, RebalanceError> {
        let (hosts, scope) = (self.exchange(spread).await?, Scope::new(CALL_TIMEOUT, Consult::Always(CATALOG_TIMEOUT)));
        self.survey_among(hosts, scope).await
    }

    /// Surveys the hosts that `exchange` has just found up. If `scope` allows relays, also surveys the other hosts
    /// through them.
    pub(crate) async fn survey_among(
        &mut self,
        mut hosts: BTreeMap<HostId, HostLayout>,
        scope: Scope,
    ) -> Result<Surveyed, RebalanceError> {
        let foreign = self.node.foreign_hosts(CALL_TIMEOUT).await?;
        if let Some(host) = foreign.into_iter().find(|id| hosts.get(id).is_some_and(|host| host.up)) {
            let reason = "it belongs to another cluster, so nothing is moved; see `longboat cluster health`".to_owned();
            return Err(RebalanceError::HostFailed { host, reason });
        }
        let down = hosts.iter().filter(|(_, host)| !host.up).map(|(id, _)| *id).collect();
        let leaving = self.marks.leaving().collect();
        let scope =
            Scope { grace: CONNECT_GRACE, examination: Some(EXAMINATION), down, leaving, checks_links: true, ..scope };
        let survey = Survey::take(&self.node, &scope).await?;
        for (id, host) in &mut hosts {
            let HostLayout { up, leaving, machine_types, refuses_new_replicas, is_front_end, health, .. } =
                survey.host_layout(*id);
            if host.up && !up {
                self.give_up(*id)?;
            }
            // A host that answers only through other hosts keeps its replicas. It gets no new replica, because a step
            // from this host could not reach it.
            host.refuses_new_replicas = refuses_new_replicas || (up && !host.up);
            (host.machine_types, host.health) =
                if host.up { (machine_types, host.health) } else { (BTreeSet::new(), health) };
            (host.up, host.leaving, host.is_front_end) = (up, host.leaving || leaving, is_front_end);
        }
        // The catalog lists a host until the host is decommissioned, even if its address was dropped.
        for &id in survey.listing.hosts.keys().filter(|id| !survey.departures.is_retired(**id)) {
            let HostLayout { zone, leaving, .. } = survey.host_layout(id);
            hosts.entry(id).or_insert(HostLayout { zone, leaving, ..HostLayout::default() });
        }
        let mut found = survey.arrange(hosts).await;
        sizes::collect(self.node.rpc(), &mut found.layout).await;
        Ok(Surveyed { survey, found })
    }

    /// Exchanges the table of decommissions with each host, and so finds out which hosts are up.
    pub(crate) async fn exchange(&mut self, spread: bool) -> Result<BTreeMap<HostId, HostLayout>, RebalanceError> {
        let request = Call::Exchange(if spread { self.marks.clone() } else { Marks::default() });
        let departures = Departures::known_to(self.node.rpc());
        let describe = |HostEntry { host, zone, .. }| {
            (host, HostLayout { zone, leaving: departures.has_left(host), ..HostLayout::default() })
        };
        let mut hosts: BTreeMap<_, _> = self.node.rpc().directory().into_iter().map(describe).collect();
        let asked = Vec::from_iter(hosts.iter().filter(|(_, host)| !host.leaving).map(|(id, _)| *id));
        for (to, answer) in FanOut::new(asked, |to| self.ask(to, &request)).all().await {
            match answer {
                Ok(Ok(Answer { zone, health, marks, .. })) => {
                    self.marks.merge(&marks);
                    self.down.remove(&to);
                    let health = self.remember(to, serde_json::from_value(health).unwrap_or_default());
                    hosts.insert(to, HostLayout { zone, up: true, health, ..HostLayout::default() });
                }
                Ok(Err(reason)) if to == self.node.rpc().id() => {
                    return Err(RebalanceError::HostFailed { host: to, reason });
                }
                // The host may be unable to store the table, as on a full disk. Such a host should get no replica
                // either.
                Ok(Err(reason)) => tracing::warn!(host = %to, reason, "host failed a survey, and counts as down"),
                Err(_) => self.give_up(to)?,
            }
        }
        self.marks.leaving().for_each(|id| hosts.entry(id).or_default().leaving = true);
        Ok(hosts)
    }

    /// Returns the health to plan with, for a host that has reported `health`.
    fn remember(&mut self, host: HostId, health: HostHealth) -> HostHealth {
        let time = now(self.node.host());
        let was_slow = self.slow_at.get(&host).is_some_and(|at| time < *at + SLOW_DISK_MEMORY);
        match health {
            HostHealth::Degraded(HealthCause::SlowDisk) => {
                self.slow_at.insert(host, time);
                health
            }
            // A stall that has ended keeps leaders away for a while, but does not hinder a move.
            HostHealth::Fit | HostHealth::Degraded(HealthCause::DiskStalled | HealthCause::WorkerStalled) => {
                if was_slow { HostHealth::Degraded(HealthCause::SlowDisk) } else { HostHealth::Fit }
            }
            _ => health,
        }
    }

    /// Calls a host until it answers, or `CONNECT_GRACE` has passed.
    async fn ask(&self, to: HostId, request: &Call) -> Result<Result<Answer, String>, CallError> {
        let (rpc, until) = (self.node.rpc(), self.node.rpc().after(CONNECT_GRACE));
        loop {
            let answer = call(rpc.host(), to, request).await;
            let may_retry = answer.as_ref().is_err_and(CallError::is_transient) && !self.down.contains(&to);
            if !may_retry || rpc.now() >= until || self.node.sleep(RETRY_PAUSE).await.is_err() {
                return answer;
            }
        }
    }

    /// Counts a host as down, unless the fault is this host's.
    fn give_up(&mut self, host: HostId) -> Result<(), RebalanceError> {
        if self.node.host().lifecycle.is_closing() || self.node.host().lifecycle.has_failed() {
            return Err(RebalanceError::Closed);
        }
        if host == self.node.rpc().id() {
            return Err(RebalanceError::HostFailed { host, reason: "it does not answer its own calls".to_owned() });
        }
        self.down.insert(host);
        Ok(())
    }
}

impl std::fmt::Debug for Surveyor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Surveyor").field("down", &self.down).finish_non_exhaustive()
    }
}
