//! The controller's loop during one term of the catalog: when to probe, when to survey, and what to publish.

use super::decide::{self, Decision, Downtimes, Unseen};
use super::interrupted::Interrupted;
use super::{ControllerStatus, ControllerWait};
use crate::catalog::{Catalog, GroupState, Policy};
use crate::planner::{HostLayout, Layout, SkipReason};
use crate::rebalance::{RebalanceOptions, Steps, Survey, Surveyor, TICK, now};
use crate::{ClusterError, Node, PendingCluster};
use longboat_io::Spawner;
use longboat_raft::{HostId, StoreId, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The time between two probes of the hosts and the policy, which cost a few small calls.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// While there is work, surveys take at most one part in this many of the time, unless the steps have run out.
const BUSY_SHARE: u32 = 10;
/// The same without work. A probe that finds a change starts a survey at once.
const IDLE_SHARE: u32 = 100;
/// The bounds of the time between two surveys without work.
const IDLE_INTERVAL_MIN: Duration = Duration::from_secs(5);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// The timeout of a read of the policy.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a read of all groups, and of the changes to the catalog's own members. They are then repeated.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(30);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// What a probe finds. A survey is due whenever it changes.
#[derive(PartialEq)]
struct Probe {
    policy: Policy,
    hosts: BTreeMap<HostId, HostLayout>,
    stores: Vec<Option<(StoreId, u64)>>,
    overdue: BTreeSet<HostId>,
}

pub(super) struct Controller {
    node: Arc<Node>,
    catalog: Catalog,
    surveyor: Surveyor,
    steps: Steps,
    /// The probe before the last survey.
    surveyed: Option<Probe>,
    survey_due: Duration,
    /// When each host that does not answer was first missed.
    down_since: BTreeMap<HostId, Duration>,
    /// The last known zone of each host. One that is down cannot tell.
    zones: BTreeMap<HostId, String>,
    /// The change of the catalog's own members that is under way.
    placing: Option<PendingCluster<usize>>,
    /// Why the last one failed.
    catalog_problem: Option<String>,
    interrupted: Interrupted,
    /// The waits for interrupted decommissions, as of the last probe.
    decommissions: Vec<ControllerWait>,
    status: ControllerStatus,
}

impl Controller {
    pub(super) fn new(node: Arc<Node>, catalog: Catalog, pool: Arc<dyn Spawner>) -> Self {
        Self {
            surveyor: Surveyor::new(&node),
            interrupted: Interrupted::new(Arc::clone(&node), pool),
            decommissions: Vec::new(),
            node,
            catalog,
            steps: Steps::default(),
            surveyed: None,
            survey_due: Duration::ZERO,
            down_since: BTreeMap::new(),
            zones: BTreeMap::new(),
            placing: None,
            catalog_problem: None,
            status: ControllerStatus::default(),
        }
    }

    /// Runs until the local replica no longer leads in `term`. Steps that have started finish by themselves.
    pub(super) async fn run(mut self, term: Term) {
        let (options, mut probe_due, mut failure) = (RebalanceOptions::default(), Duration::ZERO, None);
        loop {
            let has_progressed = self.steps.collect();
            self.status.done += self.steps.take_done().len();
            if has_progressed && self.steps.is_idle() {
                (probe_due, self.survey_due) = (Duration::ZERO, Duration::ZERO);
            }
            if self.now() >= probe_due {
                failure = self.review().await.err().map(|error| error.to_string());
                probe_due = self.now() + PROBE_INTERVAL;
                if failure.is_some() {
                    self.steps.clear();
                    self.surveyed = None;
                }
            }
            if self.catalog.leader_term() != Some(term) {
                break;
            }
            self.steps.start(self.node.placement(), &options, now(self.node.host()));
            self.publish(failure.clone());
            let pause = if self.steps.is_idle() { PROBE_INTERVAL } else { TICK };
            if self.node.sleep(pause).await.is_err() {
                break;
            }
        }
        *self.node.controller.status.lock() = ControllerStatus::default();
    }

    /// Probes, and then surveys and plans if that is due.
    async fn review(&mut self) -> Outcome<()> {
        self.collect_placing();
        let mut probe = self.probe().await?;
        if self.surveyed.as_ref() == Some(&probe) && self.now() < self.survey_due {
            self.count_down(&probe.policy);
            return Ok(());
        }
        let started = self.now();
        let mut survey = self.surveyor.survey(false).await?;
        self.note_hosts(&mut survey.layout);
        // A host that answered only the probe must count as a change in the next one.
        probe.hosts.iter_mut().for_each(|(id, host)| host.up &= !self.down_since.contains_key(id));
        let unseen = self.consult_catalog(&mut survey.layout).await?;
        self.prepare(&mut survey);
        let Decision { plan, replacing, waiting, is_outage } =
            decide::decide(&mut survey.layout, &probe.policy, &self.downtimes(), &unseen)?;
        self.steps.follow(&plan, &survey.layout);
        if is_outage {
            // After an outage the hosts return one by one, and each gets the whole delay.
            self.down_since.clear();
        } else {
            self.place_catalog(probe.overdue.clone());
        }
        if replacing != self.status.replacing && !replacing.is_empty() {
            tracing::warn!(hosts = ?replacing, "rebuilding the replicas of hosts that are down or have lost them");
        }
        (self.status.surveyed, self.status.replacing, self.status.waiting) = (true, replacing, waiting);
        let (elapsed, progress) = (self.now() - started, self.steps.progress());
        let may_change = |reason| matches!(reason, SkipReason::StrayReplica | SkipReason::NoQuorum);
        let awaits_group = plan.skipped.iter().any(|skipped| may_change(skipped.reason));
        self.survey_due = match progress.running + progress.remaining {
            _ if is_outage => started,
            // No probe shows that a group has elected a leader, or that an operator has removed a stray.
            0 if awaits_group => self.now() + IDLE_INTERVAL_MIN.max(elapsed * BUSY_SHARE),
            0 => self.now() + (elapsed * IDLE_SHARE).clamp(IDLE_INTERVAL_MIN, IDLE_INTERVAL_MAX),
            _ => self.now() + elapsed * BUSY_SHARE,
        };
        self.surveyed = Some(probe);
        Ok(())
    }

    async fn probe(&mut self) -> Outcome<Probe> {
        let summary = self.catalog.summary(READ_TIMEOUT).await?;
        let hosts = self.surveyor.exchange(false).await?;
        self.decommissions = self.interrupted.review(&summary, &hosts).await;
        self.zones.extend(summary.hosts.into_iter().filter_map(|(id, host)| Some((id, host.zone?))));
        for (id, host) in &hosts {
            self.note_host(*id, host.up);
        }
        let standing = |host: &HostId| self.node.host().stores.standing(*host);
        let stores = hosts.keys().map(|host| standing(host).map(|known| (known.store, known.incarnation))).collect();
        let (policy, downtimes) = (summary.policy, self.downtimes().into_iter());
        let overdue = downtimes.filter(|(_, time)| decide::is_overdue(&policy, *time)).map(|(id, _)| id).collect();
        Ok(Probe { policy, hosts, stores, overdue })
    }

    fn note_host(&mut self, host: HostId, is_up: bool) {
        if is_up {
            self.down_since.remove(&host);
        } else {
            self.down_since.entry(host).or_insert(now(self.node.host()));
        }
    }

    /// A survey also finds the hosts that only a membership names.
    fn note_hosts(&mut self, layout: &mut Layout) {
        self.down_since.retain(|host, _| layout.hosts.contains_key(host));
        for (id, host) in &mut layout.hosts {
            self.note_host(*id, host.up);
            if !host.up && host.zone.is_none() {
                host.zone = self.zones.get(id).cloned();
            }
        }
    }

    fn downtimes(&self) -> Downtimes {
        let downtime = |host: HostId, since: Duration| match is_declared_lost(&self.node, host) {
            true => Duration::MAX,
            false => self.now().saturating_sub(since),
        };
        self.down_since.iter().map(|(host, since)| (*host, downtime(*host, *since))).collect()
    }

    /// Sets the voters that recovered groups and their children must regain. Returns the groups that no answering host has.
    async fn consult_catalog(&self, layout: &mut Layout) -> Outcome<Unseen> {
        let mut unseen = Unseen::new();
        let is_awaited = |host: &HostId| self.down_since.contains_key(host) && !is_declared_lost(&self.node, *host);
        let awaited: BTreeSet<_> = layout.hosts.keys().copied().filter(is_awaited).collect();
        let records = self.catalog.contents(CATALOG_TIMEOUT).await?.groups;
        for (id, record) in records.into_iter().filter(|(_, record)| record.state == GroupState::Live) {
            match layout.groups.get_mut(&id) {
                Some(group) if record.is_regrowing || record.epoch < group.epoch => {
                    group.voters_min = record.former_voters().map_or(0, usize::from);
                }
                None if record.hosts.iter().any(|host| awaited.contains(host)) => drop(unseen.insert(id, record.hosts)),
                _ => {}
            }
        }
        Ok(unseen)
    }

    /// Adds the running steps, and has removed replicas deleted, which would keep their hosts from their groups.
    fn prepare(&self, survey: &mut Survey) {
        self.steps.overlay(&mut survey.layout);
        let managed = survey.leftovers.iter().filter(|(group, _)| survey.layout.groups[group].machine_type.is_some());
        for leftover in managed.take(RebalanceOptions::default().concurrent_moves) {
            survey.delete_leftover(self.node.placement(), *leftover);
        }
    }

    fn place_catalog(&mut self, overdue: BTreeSet<HostId>) {
        if self.placing.is_none() {
            let catalog = self.catalog.clone();
            self.placing = Some(self.node.run(async move { catalog.place_voters(&overdue, CATALOG_TIMEOUT).await }));
        }
    }

    fn collect_placing(&mut self) {
        let Some(placing) = &mut self.placing else { return };
        let Poll::Ready(outcome) = Pin::new(placing).poll(&mut Context::from_waker(Waker::noop())) else { return };
        // The cluster may have changed meanwhile.
        if outcome != Ok(0) {
            self.survey_due = self.survey_due.min(self.now() + IDLE_INTERVAL_MIN);
        }
        let describe = |error: ClusterError| format!("failed to place the catalog's voters: {error}");
        (self.placing, self.catalog_problem) = (None, outcome.err().map(describe));
    }

    /// Updates the delays in the status.
    fn count_down(&mut self, policy: &Policy) {
        let downtimes = self.downtimes();
        for wait in &mut self.status.waiting {
            if let ControllerWait::RepairDelay { host, remaining_s } = wait
                && let Some((delay, downtime)) = policy.repair_after.zip(downtimes.get(host))
            {
                *remaining_s = delay.saturating_sub(*downtime).as_secs();
            }
        }
    }

    fn publish(&mut self, failure: Option<String>) {
        let progress = self.steps.progress();
        let of_steps = progress.problem.filter(|_| progress.running + progress.remaining > 0);
        let problem = failure.or(of_steps).or_else(|| self.catalog_problem.clone());
        (self.status.running, self.status.remaining, self.status.problem) =
            (progress.running, progress.remaining, problem);
        let waiting = [&self.status.waiting[..], &self.decommissions].concat();
        *self.node.controller.status.lock() = ControllerStatus { waiting, ..self.status.clone() };
    }

    fn now(&self) -> Duration {
        now(self.node.host())
    }
}

/// Whether an operator has said that the host will not return.
fn is_declared_lost(node: &Node, host: HostId) -> bool {
    node.host().is_banned(host) || node.rpc().directory().iter().any(|entry| entry.host == host && entry.retired)
}
