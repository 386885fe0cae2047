//! The controller's loop during one term of the catalog: when to probe, when to survey, and what to publish.

use super::decide::{self, Decision, Inputs};
use super::history::{History, Incarnation};
use super::interrupted::Interrupted;
use super::{ControllerStatus, ControllerWait, Trouble, failed, pace};
use crate::Node;
use crate::catalog::{Catalog, Policy};
use crate::identity::Departures;
use crate::planner::{Hindrance, HostLayout, MemberLayout, MemberState, SkipReason};
use crate::rebalance::{RebalanceOptions, Steps, Surveyed, Surveyor, TICK, now};
use crate::survey::{Arrangement, CatalogAccess, Consult, Difference, Fault, Scope, service};
use crate::timing::CALL_TIMEOUT;
use longboat_engine::Problem;
use longboat_engine::group::admin::AdminRequest;
use longboat_io::Spawner;
use longboat_raft::{HostId, ReplicaKind, Term};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of a read of all groups.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(30);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The result of a probe, which is a quick check of the policy and the hosts. A full survey is due whenever this result
/// changes.
#[derive(PartialEq)]
struct Probe {
    policy: Policy,
    hosts: BTreeMap<HostId, HostLayout>,
    incarnations: BTreeMap<HostId, Incarnation>,
    overdue: BTreeSet<HostId>,
}

pub(super) struct Controller {
    node: Arc<Node>,
    catalog: Catalog,
    surveyor: Surveyor,
    steps: Steps,
    /// The last plan had work, so a step that has failed will be tried again.
    has_work: bool,
    /// The probe before the last survey.
    surveyed: Option<Probe>,
    survey_due: Duration,
    /// The interval after the last survey, if that survey found nothing to do or wait for. Otherwise zero.
    idle_interval: Duration,
    /// The interval between surveys while there is work, derived from the last survey's duration.
    busy_interval: Duration,
    history: History,
    /// The hosts that answered the last survey only through other hosts. These hosts fail every probe, but are not
    /// down.
    cut_off: BTreeSet<HostId>,
    /// The hosts that have left or are leaving, as of the last probe.
    departures: Departures,
    interrupted: Interrupted,
    /// The status entries for interrupted decommissions, as of the last probe.
    decommissions: Vec<ControllerWait>,
    status: ControllerStatus,
}

impl Controller {
    pub(super) fn new(node: Arc<Node>, catalog: Catalog, pool: Arc<dyn Spawner>) -> Self {
        let history = std::mem::take(&mut *node.controller.history.lock());
        Self {
            surveyor: Surveyor::new(&node),
            interrupted: Interrupted::new(Arc::clone(&node), pool),
            decommissions: Vec::new(),
            node,
            catalog,
            steps: Steps::default(),
            has_work: false,
            surveyed: None,
            survey_due: Duration::ZERO,
            idle_interval: Duration::ZERO,
            busy_interval: Duration::ZERO,
            history,
            cut_off: BTreeSet::new(),
            departures: Departures::default(),
            status: ControllerStatus::default(),
        }
    }

    /// Runs until the local replica no longer leads in `term`. Steps that have started finish by themselves.
    pub(super) async fn run(mut self, term: Term) {
        let (options, mut probe_due, mut failure) = (RebalanceOptions::default(), Duration::ZERO, None);
        loop {
            let has_progressed = !self.steps.collect(now(self.node.host())).is_empty();
            self.status.done += self.steps.take_done().len();
            if has_progressed && self.steps.is_idle() {
                (probe_due, self.survey_due) = (Duration::ZERO, Duration::ZERO);
            }
            if self.now() >= probe_due {
                failure = self.review().await.err().map(|error| error.to_string());
                probe_due = self.now() + self.node.timing().tick;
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
            let pause = if self.steps.is_idle() { self.node.timing().tick } else { TICK };
            if self.node.sleep(pause).await.is_err() {
                break;
            }
        }
        *self.node.controller.status.lock() = ControllerStatus::default();
        self.history.is_running = false;
        *self.node.controller.history.lock() = self.history;
    }

    /// Probes, and then surveys and plans if that is due.
    async fn review(&mut self) -> Outcome<()> {
        let mut probe = self.probe().await?;
        let is_unchanged = self.surveyed.as_ref() == Some(&probe);
        if is_unchanged && self.now() < self.survey_due {
            self.count_down(&probe.policy);
            return Ok(());
        }
        let (started, last_interval) = (self.now(), std::mem::take(&mut self.idle_interval));
        let scope = Scope::new(service::CALL_TIMEOUT, Consult::Always(CATALOG_TIMEOUT));
        let scope = Scope { relays: true, ..scope };
        let surveyed = self.surveyor.survey_among(probe.hosts.clone(), scope).await?;
        let cut_off = probe.hosts.iter().filter(|(id, host)| !host.up && surveyed.found.layout.hosts[id].up);
        self.cut_off = cut_off.map(|(id, _)| *id).collect();
        self.make_way(&surveyed.found);
        if surveyed.survey.listing.access != CatalogAccess::Available {
            return Err("the catalog did not list its groups".into());
        }
        // A survey takes time. Balancing that was turned off meanwhile must not act on what the survey has found since.
        if probe.policy.balance && !self.catalog.summary(CALL_TIMEOUT).await?.policy.balance {
            return Ok(());
        }
        // If a host answered the probe but not the survey, the next probe must see that host as changed.
        probe.hosts.iter_mut().for_each(|(id, host)| host.up &= surveyed.found.layout.hosts[id].up);
        let on_live_host = |host| probe.hosts.get(&host).is_some_and(|host| host.up);
        let awaits_replica =
            surveyed.found.differences.values().flatten().filter_map(|one| one.host()).any(on_live_host);
        let Decision { plan, replacing, discards, waiting, is_outage, .. } = self.plan(surveyed, &probe.policy)?;
        self.history.is_running = !is_outage;
        if replacing != self.status.replacing && !replacing.is_empty() {
            tracing::warn!(hosts = ?replacing, "rebuilding the replicas that these hosts have lost or cannot run");
        }
        let may_change = |reason| matches!(reason, SkipReason::StrayReplica | SkipReason::NoQuorum);
        let awaits_replica = awaits_replica || self.history.failures().next().is_some();
        let awaits_group =
            awaits_replica || !self.cut_off.is_empty() || plan.skipped.iter().any(|skipped| may_change(skipped.reason));
        (self.status.surveyed, self.status.replacing, self.status.waiting) = (true, replacing, waiting);
        let (elapsed, progress) = (self.now() - started, self.steps.progress());
        self.busy_interval = pace::busy(self.node.timing(), self.busy_interval, elapsed);
        self.survey_due = match progress.running + progress.remaining + discards.len() {
            _ if is_outage => started,
            // Survey again soon, because a probe cannot detect an election, a change of a replica, the removal of a
            // stray replica or the death of a host that is cut off.
            0 if awaits_group => self.now() + self.node.timing().survey_interval.max(self.busy_interval),
            0 => {
                self.idle_interval =
                    pace::idle(self.node.timing(), if is_unchanged { last_interval } else { Duration::ZERO }, elapsed);
                self.now() + self.idle_interval
            }
            _ => self.now() + self.busy_interval,
        };
        // Delete a failed replica only if few steps are queued for its host, so that its replacement starts soon.
        let mut waiting = BTreeMap::new();
        for (host, discard) in &discards {
            let waiting = waiting.entry(*host).or_insert_with(|| self.steps.queued_for(*host));
            if *waiting < RebalanceOptions::default().concurrent_moves_per_host {
                *waiting += 1;
                self.steps.targets.note_rebuilt(discard.0.group, *host, started);
                drop(self.node.rpc().ask(*host, discard, CALL_TIMEOUT));
            }
        }
        self.surveyed = Some(probe);
        Ok(())
    }

    /// Hands the catalog's leadership to a voter without broken links, if this host has a broken link. The controller's
    /// steps need calls to the groups' hosts.
    fn make_way(&self, Arrangement { layout, catalog, .. }: &Arrangement) {
        let is_linked = |host| layout.hosts.get(&host).is_some_and(|it| it.cut_off.is_empty());
        let can_lead = |member: &&MemberLayout| {
            let is_ready = member.kind == ReplicaKind::Voter && member.state == MemberState::Running;
            is_ready && is_linked(member.host) && !self.cut_off.contains(&member.host)
        };
        if !self.cut_off.is_empty()
            && let Some(successor) = catalog.iter().flat_map(|(_, group)| &group.members).find(can_lead)
            && let Some(own) = self.node.host().group(self.catalog.id()).filter(|_| !is_linked(self.node.rpc().id()))
        {
            tracing::info!(hosts = ?self.cut_off, to = %successor.host, "handing over the controller, which is cut off");
            let transfer = |reply| AdminRequest::Transfer(successor.replica, reply);
            drop(own.request(self.node.rpc().after(CALL_TIMEOUT), transfer));
        }
    }

    async fn probe(&mut self) -> Outcome<Probe> {
        let summary = self.catalog.summary(CALL_TIMEOUT).await?;
        let mut hosts = self.surveyor.exchange(false).await?;
        self.decommissions = self.interrupted.review(&summary, &hosts, self.history.is_running).await;
        self.departures = Departures::known_to(self.node.rpc());
        self.departures.add_recorded(&summary.hosts);
        // A move would revoke the pin of a running backup.
        let balance = summary.policy.balance && self.node.pin_stats().moments == 0;
        let (policy, time, mut incarnations) = (Policy { balance, ..summary.policy }, self.now(), BTreeMap::new());
        let delay = delay_of(&policy);
        self.history.tick(time, delay);
        self.status.troubles.clear();
        for (&id, host) in &mut hosts {
            // A host that answers a probe may still not serve. Only a survey can tell.
            let has_served = self.surveyed.as_ref().is_none_or(|last| last.hosts.get(&id).is_none_or(|host| host.up));
            let is_certain = if host.up { has_served } else { !self.cut_off.contains(&id) };
            if is_certain {
                self.history.note_host(id, host.up, delay);
            }
            if let Some(known) = self.node.host().stores.standing(id) {
                incarnations.insert(id, (known.store, known.incarnation));
                if self.history.note_incarnation(id, incarnations[&id], self.node.host().calls.last_closed(id), delay) {
                    self.steps.targets.retain(|other| other != id);
                }
            }
            let (crashing, is_off) = (self.history.crashing_for(id, delay), policy.repair_after.is_none());
            host.record.is_unsettled = if is_off { !policy.balance } else { !self.history.is_stable(id, delay) };
            host.record.is_crashing = crashing.is_some_and(|elapsed| decide::is_overdue(&policy, elapsed));
            if crashing.is_some() && self.departures.stays(id) {
                self.status.troubles.push(Trouble::Crashing(id));
            }
        }
        self.steps.targets.retain(|id| self.departures.stays(id));
        self.steps.targets.mark(&mut hosts, time);
        let downtimes = self.history.downtimes(&self.departures).into_iter();
        let overdue = downtimes.filter(|(_, time)| decide::is_overdue(&policy, *time)).map(|(id, _)| id).collect();
        Ok(Probe { policy, hosts, incarnations, overdue })
    }

    /// Decides, and queues the steps.
    fn plan(&mut self, mut surveyed: Surveyed, policy: &Policy) -> Outcome<Decision> {
        surveyed.delete_leftovers(&self.node, RebalanceOptions::default().concurrent_moves, |_, _| true);
        let (Surveyed { survey, found }, time) = (&mut surveyed, self.now());
        let layout = &mut found.layout;
        layout.groups.extend(found.catalog.take());
        self.history.tick(time, delay_of(policy));
        // A survey also finds the hosts that only a membership names.
        self.history.retain(|host| layout.hosts.contains_key(&host));
        for (id, host) in &mut layout.hosts {
            self.history.note_host(*id, host.up, delay_of(policy));
            let is_unprobed = !host.up || self.cut_off.contains(id);
            host.zone = host.zone.take().or_else(|| survey.zone(*id).filter(|_| is_unprobed).map(str::to_owned));
        }
        let progress_timeout = self.node.timing().progress_timeout;
        // Wait for a member that has not started yet: it can start and vote even if its group has no quorum, whereas a
        // replacement needs a quorum. However, the member's host may never start it.
        let patience = delay_of(policy).max(progress_timeout);
        for (id, replica) in &found.late {
            let members = layout.groups.get_mut(id).into_iter().flat_map(|group| &mut group.members);
            members
                .filter(|member| member.replica == *replica && self.history.failed_for(*id, member.host) < patience)
                .for_each(|member| member.state = MemberState::Unavailable);
        }
        self.history.note_joiners(layout, |hindrance| match hindrance {
            Some(Hindrance::Machine | Hindrance::Link) => policy.repair_after,
            Some(Hindrance::Waiting) | None => policy.repair_after.map(|delay| delay.max(progress_timeout)),
        });
        let (downtimes, mut unseen) = (self.history.downtimes(&self.departures), survey.unseen());
        let is_awaited = |host| downtimes.get(host).is_some_and(|downtime| *downtime < Duration::MAX);
        unseen.retain(|group, hosts| !layout.groups.contains_key(group) && hosts.iter().any(is_awaited));
        let (catalog, differences) = (self.catalog.id(), &found.differences);
        // This must precede the overlay, which shows the running moves as finished.
        let outage = decide::outage(layout, catalog, &downtimes, &unseen);
        self.steps.overlay(layout);
        self.steps.targets.mark_evicted(layout, time);
        let failed =
            differences.iter().flat_map(|(id, all)| all.iter().filter_map(|one| Some((*id, one.failing_host()?))));
        let stuck = failed::stuck(layout, differences);
        // A host that was too busy to examine its replicas has not shown that they work again.
        let is_busy = |host| survey.report(host).is_some_and(|report| report.facts.unexamined > 0);
        let unexamined = Vec::from_iter(self.history.failures().filter(|(_, host)| is_busy(*host)));
        let failures = self.history.note_failures(failed.chain(stuck).chain(unexamined));
        let inputs = Inputs { policy, catalog, differences, downtimes, failures, progress_timeout, unseen, outage };
        let decision = decide::decide(layout, &inputs)?;
        for (group, host) in &decision.failed {
            self.steps.targets.note_failed_replica(
                *host,
                layout.groups[group].machine_type.clone().unwrap_or_default(),
                time,
            );
        }
        for (id, all) in differences {
            let evicted = layout.groups.get(id).into_iter().flat_map(|group| &group.evicted);
            // Remember these hosts. A move back would succeed, because a stall or machine failure shows only with a
            // later command.
            let may_recur = |host: HostId| {
                all.contains(&Difference::Reported(host, Problem::MachineStalled))
                    || all.contains(&Difference::Failed(host, Fault::Machine))
            };
            for host in evicted.filter(|host| may_recur(**host)) {
                self.steps.targets.note_evicted(*id, *host, time);
            }
        }
        if !decision.is_outage {
            self.steps.handovers.review(&self.node, layout, time);
        }
        self.steps.follow(&decision.plan, layout, time);
        self.has_work = !decision.plan.steps.is_empty() || !decision.plan.pending.is_empty();
        Ok(decision)
    }

    /// Updates the remaining repair delays that the status shows.
    fn count_down(&mut self, policy: &Policy) {
        let downtimes = self.history.downtimes(&self.departures);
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
        let problem = failure.or(progress.problem.filter(|_| self.has_work || progress.running > 0));
        (self.status.running, self.status.remaining, self.status.problem) =
            (progress.running, progress.remaining, problem);
        let mut status = self.status.clone();
        status.waiting.extend_from_slice(&self.decommissions);
        status.problem = status.problem.or_else(|| self.interrupted.problem());
        let failing = self.steps.targets.failing();
        status
            .troubles
            .extend(failing.map(|(host, machine, error)| Trouble::Failing(host, machine.into(), error.into())));
        *self.node.controller.status.lock() = status;
    }

    fn now(&self) -> Duration {
        now(self.node.host())
    }
}

/// The repair delay, or else the default one: a host that keeps crashing is reported also while repair is off.
fn delay_of(policy: &Policy) -> Duration {
    policy.repair_after.or(Policy::default().repair_after).unwrap_or_default()
}
