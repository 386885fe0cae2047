//! Takes surveys for executors and the controller, and remembers what they need in between.
//!
//! Each begins with an exchange of the table of decommissions, which is cheap and shows which hosts are up.

use super::{Decommissions, RebalanceError, now, sizes};
use crate::Node;
use crate::catalog::{Catalog, HostState};
use crate::placement::{Basis, Placement};
use crate::planner::{Goal, HostLayout, Layout, PlanError};
use crate::rpc::{HostEntry, Rpc};
use crate::survey::service::{Answer, CALL_TIMEOUT, Call, call};
use crate::survey::{Arrangement, Consult, Copies, Departures, Marks, Scope, Survey};
use longboat_engine::{HealthCause, HostHealth, HostShared};
use longboat_raft::{GroupId, HostId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long a host that is not known to be down may fail to answer, because it may be connecting or starting.
const GRACE: Duration = Duration::from_secs(3);
/// The pause before asking such a host again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a disk counts as slow after its host has said so. Without the moves to it, it may have too few writes to tell.
const SLOW_DISK_MEMORY: Duration = Duration::from_secs(300);
/// How long an executor waits for the catalog to say what the hosts that are down may hide.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(5);

/// Surveys a cluster, and remembers what it needs between surveys.
pub struct Surveyor {
    node: Weak<Node>,
    host: Arc<HostShared>,
    placement: Arc<Placement>,
    rpc: Rpc,
    decommissions: Decommissions,
    /// The merged table of all hosts that have answered.
    marks: Marks,
    /// The hosts that failed their last call. They get no grace.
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
    /// Has a removed replica deleted. Another epoch may have a member with its ID.
    pub(crate) fn delete_leftover(&self, placement: &Arc<Placement>, (group, replica): (GroupId, ReplicaId)) {
        let basis = Basis { epoch: Some(self.found.layout.groups[&group].epoch), change_id: None };
        drop(placement.remove_replica(group, replica, basis, CALL_TIMEOUT));
    }

    /// The hosts that may have a group which the survey lacks. A repaired host may have lost that group's last member.
    pub(super) fn unsurveyed(&self, goal: Goal) -> Vec<HostId> {
        Vec::from_iter(self.survey.hiding(Copies::Members { lost: usize::from(matches!(goal, Goal::Repair(_))) }))
    }
}

impl Surveyor {
    /// Creates a surveyor that asks from `node`.
    pub fn new(node: &Arc<Node>) -> Self {
        let (host, placement) = (Arc::clone(node.host()), Arc::clone(node.placement()));
        Self {
            node: Arc::downgrade(node),
            host,
            placement,
            rpc: node.rpc().clone(),
            decommissions: node.decommissions.clone(),
            marks: Marks::default(),
            down: BTreeSet::new(),
            slow_at: BTreeMap::new(),
        }
    }

    pub(super) fn host(&self) -> &Arc<HostShared> {
        &self.host
    }

    pub(super) fn placement(&self) -> &Arc<Placement> {
        &self.placement
    }

    pub(super) fn decommissions(&self) -> &Decommissions {
        &self.decommissions
    }

    /// Returns the layout, and changes nothing.
    pub async fn layout(mut self) -> Result<Layout, RebalanceError> {
        Ok(self.survey(false).await?.found.layout)
    }

    /// Ends the decommission of `host`, if it has one.
    pub async fn undo(mut self, host: HostId) -> Result<(), RebalanceError> {
        if Departures::known_to(&self.rpc).is_retired(host) {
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
        let hosts = &self.rpc.hosts() - &self.down;
        Ok(self.placement.catalog_among(hosts, CALL_TIMEOUT).await.map_err(crate::ClusterError::from)?)
    }

    /// Records on every host that answers whether `host` is leaving. Call this after a survey.
    pub(super) async fn mark(&mut self, host: HostId, leaving: bool) -> Result<(), RebalanceError> {
        self.marks.set(host, leaving);
        self.exchange(true).await.map(drop)
    }

    /// Takes an executor's survey. With `spread`, also updates the hosts that have missed a decommission.
    pub(super) async fn survey(&mut self, spread: bool) -> Result<Surveyed, RebalanceError> {
        let hosts = self.exchange(spread).await?;
        self.survey_among(hosts, Consult::IfSilent(CATALOG_TIMEOUT), None).await
    }

    /// Surveys the hosts that an exchange has just found up.
    pub(crate) async fn survey_among(
        &mut self,
        mut hosts: BTreeMap<HostId, HostLayout>,
        catalog: Consult,
        examination: Option<Duration>,
    ) -> Result<Surveyed, RebalanceError> {
        let down = hosts.iter().filter(|(_, host)| !host.up).map(|(id, _)| *id).collect();
        let leaving = self.marks.leaving().collect();
        let scope =
            Scope { grace: GRACE, examination, down, leaving, checks_links: true, ..Scope::new(CALL_TIMEOUT, catalog) };
        let survey = Survey::take(&self.node.upgrade().ok_or(RebalanceError::Closed)?, &scope).await?;
        for (id, host) in &mut hosts {
            let HostLayout { up, leaving, machine_types, .. } = survey.host_layout(*id);
            if host.up && !up {
                self.give_up(*id)?;
            }
            (host.up, host.leaving, host.machine_types) = (up, host.leaving || leaving, machine_types);
        }
        let up = hosts.iter().filter(|(_, host)| host.up).map(|(id, _)| *id).collect();
        let (sizes, mut found) = (sizes::collect(&self.rpc, up).await, survey.arrange(hosts).await);
        found.layout.groups.iter_mut().for_each(|(id, group)| group.size = sizes.get(id).copied());
        Ok(Surveyed { survey, found })
    }

    /// Exchanges the table of decommissions with each host, and so finds out which are up.
    pub(crate) async fn exchange(&mut self, spread: bool) -> Result<BTreeMap<HostId, HostLayout>, RebalanceError> {
        let request = Call::Exchange(if spread { self.marks.clone() } else { Marks::default() });
        let departures = Departures::known_to(&self.rpc);
        let describe = |HostEntry { host, zone, .. }| {
            (host, HostLayout { zone, leaving: departures.has_left(host), ..HostLayout::default() })
        };
        let mut hosts: BTreeMap<_, _> = self.rpc.directory().into_iter().map(describe).collect();
        let mut waiting: Vec<_> = hosts.iter().filter(|(_, host)| !host.leaving).map(|(id, _)| *id).collect();
        let until = now(&self.host) + GRACE;
        while !waiting.is_empty() {
            let calls: Vec<_> = waiting.drain(..).map(|to| (to, call(&self.host, to, &request))).collect();
            for (to, answer) in calls {
                match answer.await {
                    Ok(Ok(Answer { zone, health, marks, .. })) => {
                        self.marks.merge(&marks);
                        self.down.remove(&to);
                        let health = self.remember(to, serde_json::from_value(health).unwrap_or_default());
                        hosts.insert(to, HostLayout { zone, up: true, health, ..HostLayout::default() });
                    }
                    Ok(Err(reason)) if to == self.host.config.host => {
                        return Err(RebalanceError::HostFailed { host: to, reason });
                    }
                    // It may be unable to store the table, as on a full disk. Then it should get no replica either.
                    Ok(Err(reason)) => tracing::warn!(host = %to, reason, "host failed a survey, and counts as down"),
                    Err(error) => waiting.extend(self.may_retry(to, error.is_transient(), until)?.then_some(to)),
                }
            }
            if !waiting.is_empty() {
                self.pause().await?;
            }
        }
        self.marks.leaving().for_each(|id| hosts.entry(id).or_default().leaving = true);
        Ok(hosts)
    }

    /// Returns the health to plan with, for a host that has reported `health`.
    fn remember(&mut self, host: HostId, health: HostHealth) -> HostHealth {
        let time = now(&self.host);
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

    /// Handles a failed call. Unless it may be repeated, its host is down.
    fn may_retry(&mut self, to: HostId, is_transient: bool, until: Duration) -> Result<bool, RebalanceError> {
        let is_serving = !self.host.lifecycle.is_closing() && !self.host.lifecycle.has_failed();
        if is_serving && is_transient && !self.down.contains(&to) && now(&self.host) < until {
            return Ok(true);
        }
        self.give_up(to).map(|()| false)
    }

    /// Counts a host as down, unless the fault is this host's.
    fn give_up(&mut self, host: HostId) -> Result<(), RebalanceError> {
        if self.host.lifecycle.is_closing() || self.host.lifecycle.has_failed() {
            return Err(RebalanceError::Closed);
        }
        if host == self.host.config.host {
            return Err(RebalanceError::HostFailed { host, reason: "it does not answer its own calls".to_owned() });
        }
        self.down.insert(host);
        Ok(())
    }

    async fn pause(&self) -> Result<(), RebalanceError> {
        self.host.calls.sleep(RETRY_PAUSE).await.map_err(|_| RebalanceError::Closed)
    }
}

impl std::fmt::Debug for Surveyor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Surveyor").field("down", &self.down).finish_non_exhaustive()
    }
}
