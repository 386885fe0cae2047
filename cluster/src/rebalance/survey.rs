//! Asks every host for its zone, decommissions and replicas, and derives the planner's layout from the answers.
//!
//! The answers are not from one instant. Each group is described by the newest membership that any replica knows.

use super::marks::Marks;
use super::service::{Answer, CALL_TIMEOUT, Call, call};
use super::{Decommissions, RebalanceError, now, sizes};
use crate::Node;
use crate::catalog::{Catalog, HostState};
use crate::placement::{Basis, Placement, PlacementError};
use crate::planner::{Goal, GroupLayout, HostLayout, Layout, MemberChange, MemberLayout, MemberState, PlanError};
use crate::rpc::{HostEntry, Rpc};
use longboat_engine::{HealthCause, HostHealth, HostShared, HostedReplica, HostedState, STORE_NOT_KNOWN};
use longboat_raft::{GroupEpoch, GroupId, HostId, Membership, ReplicaId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a host that is not known to be down may fail to answer, because it may be connecting or starting.
const GRACE: Duration = Duration::from_secs(3);
/// The pause before asking such a host again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a disk counts as slow after its host has said so. Without the moves to it, it may have too few writes to tell.
const SLOW_DISK_MEMORY: Duration = Duration::from_secs(300);
/// The most replicas that one host is asked about tombstones in one survey: about 2 MiB.
const TOMBSTONES_MAX: usize = 50_000;

/// Surveys a cluster, and remembers what it needs between surveys.
pub struct Surveyor {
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

/// The result of a survey.
pub(crate) struct Survey {
    pub(crate) layout: Layout,
    /// Removed replicas that still have data.
    pub(crate) leftovers: Vec<(GroupId, ReplicaId)>,
    /// The hosts that any running member's membership names, even if that is stale.
    pub(super) named: BTreeSet<HostId>,
    /// The hosts that did not answer, and are neither retired nor declared lost.
    silent: Vec<HostId>,
}

impl Survey {
    /// Has a removed replica deleted. Another epoch may have a member with its ID.
    pub(crate) fn delete_leftover(&self, placement: &Arc<Placement>, (group, replica): (GroupId, ReplicaId)) {
        let basis = Basis { epoch: Some(self.layout.groups[&group].epoch), change_id: None };
        drop(placement.remove_replica(group, replica, basis, CALL_TIMEOUT));
    }

    /// The hosts that did not answer, if they are enough to hold a whole group, which the survey would then lack.
    /// The smallest group that it has found is the measure. A repaired host may have lost that group's last member.
    pub(super) fn unsurveyed(&self, goal: Goal) -> Vec<HostId> {
        let smallest = self.layout.groups.values().map(|group| group.members.len()).min().unwrap_or(1);
        let hides_group = self.silent.len() + usize::from(matches!(goal, Goal::Repair(_))) >= smallest;
        if hides_group { self.silent.clone() } else { Vec::new() }
    }
}

/// What the replicas of one group have reported.
struct Reports {
    newest: HostedReplica,
    machine: Option<String>,
    fenced: Vec<(GroupEpoch, ReplicaId)>,
    replicas: Vec<Report>,
}

struct Report {
    host: HostId,
    epoch: GroupEpoch,
    replica: ReplicaId,
    is_running: bool,
    is_managed: bool,
    names: Vec<HostId>,
}

impl Surveyor {
    /// Creates a surveyor that asks from `node`.
    pub fn new(node: &Node) -> Self {
        let (host, placement) = (Arc::clone(node.host()), Arc::clone(node.placement()));
        Self {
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
        Ok(self.survey(false).await?.layout)
    }

    /// Ends the decommission of `host`, if it has one.
    pub async fn undo(mut self, host: HostId) -> Result<(), RebalanceError> {
        if self.rpc.directory().iter().any(|known| known.host == host && known.retired) {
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

    /// With `spread`, also updates the hosts that have missed a decommission.
    pub(crate) async fn survey(&mut self, spread: bool) -> Result<Survey, RebalanceError> {
        let mut hosts = self.exchange(spread).await?;
        let (stores, groups) = self.list(&mut hosts).await?;
        let sizes = sizes::collect(&self.rpc, stores.keys().copied().collect()).await;
        let silent = self.rpc.directory().into_iter().filter(|known| !known.retired && self.down.contains(&known.host));
        let silent = silent.map(|known| known.host).filter(|host| !self.host.is_banned(*host)).collect();
        let mut survey = Survey { layout: Layout::default(), leftovers: Vec::new(), named: BTreeSet::new(), silent };
        survey.layout.hosts = hosts;
        let mut absent = BTreeMap::<HostId, Vec<_>>::new();
        for (id, reports) in groups {
            let group = GroupLayout { size: sizes.get(&id).copied(), ..reports.layout(&stores) };
            for member in &group.members {
                survey.layout.hosts.entry(member.host).or_default();
                if member.state == MemberState::Unavailable && stores.contains_key(&member.host) {
                    absent.entry(member.host).or_default().push((id, member.replica));
                }
            }
            for report in reports.replicas.iter().filter(|report| report.epoch == reports.newest.epoch) {
                if reports.newest.membership.removed.contains(&report.replica) {
                    survey.leftovers.push((id, report.replica));
                } else if report.is_running {
                    survey.named.extend(&report.names);
                }
            }
            survey.layout.groups.insert(id, group);
        }
        self.find_deleted(absent, &mut survey.layout).await;
        Ok(survey)
    }

    /// Exchanges the table of decommissions with each host, and so finds out which are up.
    pub(crate) async fn exchange(&mut self, spread: bool) -> Result<BTreeMap<HostId, HostLayout>, RebalanceError> {
        let request = Call::Exchange(if spread { self.marks.clone() } else { Marks::default() });
        let known = self.rpc.directory().into_iter();
        let mut hosts: BTreeMap<_, _> = known
            .map(|HostEntry { host, zone, retired }| {
                (host, HostLayout { zone, leaving: retired || self.host.is_banned(host), ..HostLayout::default() })
            })
            .collect();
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

    /// Reads the listings of the hosts that are up, a page of each at a time. Also returns their stores.
    async fn list(
        &mut self,
        hosts: &mut BTreeMap<HostId, HostLayout>,
    ) -> Result<(BTreeMap<HostId, StoreId>, BTreeMap<GroupId, Reports>), RebalanceError> {
        let (mut stores, mut groups) = (BTreeMap::new(), BTreeMap::<GroupId, Reports>::new());
        let grace = |host: &HostShared| now(host) + GRACE;
        let up = hosts.iter().filter(|(_, host)| host.up);
        let mut waiting: Vec<_> = up.map(|(id, _)| (*id, None, grace(&self.host))).collect();
        while !waiting.is_empty() {
            let ask = |(to, after, until)| (to, after, until, self.placement.list_replicas(to, after, CALL_TIMEOUT));
            let (calls, mut has_failed) = (waiting.drain(..).map(ask).collect::<Vec<_>>(), false);
            for (to, after, until, page) in calls {
                let host = hosts.get_mut(&to).expect("it was listed");
                match page.await {
                    Ok(page) => {
                        waiting.extend(page.next.map(|next| (to, Some(next), grace(&self.host))));
                        host.machine_types = page.machines.into_iter().filter(|_| !page.refuses_new_replicas).collect();
                        stores.insert(to, page.store);
                        page.replicas.into_iter().for_each(|replica| Reports::add(&mut groups, to, replica));
                    }
                    Err(error) if self.may_retry(to, !matches!(error, PlacementError::Closed), until)? => {
                        waiting.push((to, after, until));
                        has_failed = true;
                    }
                    Err(_) => {
                        host.up = false;
                        stores.remove(&to);
                    }
                }
            }
            if has_failed {
                self.pause().await?;
            }
        }
        groups.retain(|_, reports| !reports.newest.membership.hosts.is_empty());
        Ok((stores, groups))
    }

    /// Marks the members whose data was deleted as lost. A failed call leaves them unavailable.
    async fn find_deleted(&self, absent: BTreeMap<HostId, Vec<(GroupId, ReplicaId)>>, layout: &mut Layout) {
        let ask = |(to, mut replicas): (HostId, Vec<_>)| {
            replicas.truncate(TOMBSTONES_MAX);
            call(&self.host, to, &Call::Deleted(replicas))
        };
        let calls: Vec<_> = absent.into_iter().map(ask).collect();
        for answer in calls {
            let Ok(Ok(answer)) = answer.await else { continue };
            for (group, replica) in answer.deleted {
                let members = layout.groups.get_mut(&group).into_iter().flat_map(|group| &mut group.members);
                members.filter(|member| member.replica == replica).for_each(|member| member.state = MemberState::Lost);
            }
        }
    }

    /// Handles a failed call. Unless it may be repeated, its host is down.
    fn may_retry(&mut self, to: HostId, is_transient: bool, until: Duration) -> Result<bool, RebalanceError> {
        if self.host.lifecycle.is_closing() || self.host.lifecycle.has_failed() {
            return Err(RebalanceError::Closed);
        }
        if is_transient && !self.down.contains(&to) && now(&self.host) < until {
            return Ok(true);
        }
        if to == self.host.config.host {
            return Err(RebalanceError::HostFailed { host: to, reason: "it does not answer its own calls".to_owned() });
        }
        self.down.insert(to);
        Ok(false)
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

impl Reports {
    fn add(groups: &mut BTreeMap<GroupId, Self>, host: HostId, replica: HostedReplica) {
        let new = || Self { newest: replica.clone(), machine: None, fenced: Vec::new(), replicas: Vec::new() };
        let reports = groups.entry(replica.group).or_insert_with(new);
        let (epoch, is_running) = (replica.epoch, replica.state == HostedState::Running);
        let names = replica.membership.hosts.values().map(|member| member.host).collect();
        reports.replicas.push(Report {
            host,
            epoch,
            replica: replica.replica,
            is_running,
            is_managed: replica.machine.is_some(),
            names,
        });
        reports.fenced.extend(replica.fenced.iter().map(|fenced| (epoch, *fenced)));
        reports.machine = reports.machine.take().or_else(|| replica.machine.clone());
        let age = |of: &HostedReplica| (!of.membership.hosts.is_empty(), of.epoch, of.membership.change_id);
        if age(&replica) > age(&reports.newest) {
            reports.newest = replica;
        }
    }

    fn layout(&self, stores: &BTreeMap<HostId, StoreId>) -> GroupLayout {
        let (membership, epoch) = (&self.newest.membership, self.newest.epoch);
        let member = |replica| {
            let (kind, member) = (membership.kind(replica)?, membership.hosts.get(&replica)?);
            let is_it = |report: &Report| (report.host, report.replica, report.epoch) == (member.host, replica, epoch);
            // A peer that has yet to meet a host's new store takes the members of that store for fenced.
            let is_in_the_way = |report: &Report| {
                let is_other = report.replica != replica && membership.contains(report.replica);
                report.host == member.host && report.epoch == epoch && is_other
            };
            let is_lost = match stores.get(&member.host) {
                // A new member cannot start while its host runs the one that it replaces.
                Some(_)
                    if membership.promotions.get(&replica).is_some_and(Option::is_some)
                        && self.replicas.iter().any(is_in_the_way) =>
                {
                    true
                }
                Some(store) if !member.store.is_zero() && member.store != STORE_NOT_KNOWN => member.store != *store,
                // Without a recorded store, it cannot be invited either.
                Some(_) if !self.replicas.iter().any(is_it) => true,
                _ => self.fenced.contains(&(epoch, replica)),
            };
            let state = match self.replicas.iter().any(|report| is_it(report) && report.is_running) {
                _ if is_lost => MemberState::Lost,
                true => MemberState::Running,
                false => MemberState::Unavailable,
            };
            Some(MemberLayout { replica, host: member.host, kind, state, change: change_of(membership, replica) })
        };
        let members: Vec<_> = membership.replicas().filter_map(member).collect();
        // A move deletes a removed replica itself, and one that has never had members goes by itself.
        let is_stray = |report: &&Report| {
            let is_leftover =
                report.epoch == epoch && report.is_managed && membership.removed.contains(&report.replica);
            !is_leftover && !report.names.is_empty() && members.iter().all(|member| member.host != report.host)
        };
        let strays = self.replicas.iter().filter(is_stray).map(|report| report.host).collect();
        GroupLayout {
            machine_type: self.machine.clone(),
            epoch,
            change_id: membership.change_id,
            members,
            strays,
            ..GroupLayout::default()
        }
    }
}

fn change_of(membership: &Membership, replica: ReplicaId) -> Option<MemberChange> {
    let stays = [&membership.voters, &membership.learners, &membership.learners_next];
    match membership.promotions.get(&replica) {
        Some(replaced) => Some(MemberChange::Promotion(*replaced)),
        None => stays.iter().all(|members| !members.contains(&replica)).then_some(MemberChange::Removal),
    }
}
