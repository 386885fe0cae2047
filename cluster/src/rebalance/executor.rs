//! The executor's loop: when to survey, when to give up, and when a host may be retired.

use super::report::{self, HostState};
use super::steps::{Steps, TICK};
use super::surveyor::{Surveyed, Surveyor};
use super::{Joiners, RebalanceError, RebalanceOptions, RebalanceProgress, RebalanceReport};
use super::{now, patience_within};
use crate::ClusterError;
use crate::catalog::{self, Catalog};
use crate::planner::{Goal, Hindrance, Layout, MemberState, Plan, PlanError, PlanOptions, Reason, SkipReason};
use crate::survey::CatalogAccess;
use crate::survey::service::{CALL_TIMEOUT, Call, call};
use longboat_engine::HostShared;
use longboat_raft::{GroupId, HostId, ReplicaId, Rng};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

/// The pause between surveys while no step runs. It doubles up to `SURVEY_INTERVAL` while nothing progresses.
const BACKOFF_MIN: Duration = Duration::from_millis(40);
/// The time between surveys while steps run, unless surveys are slow.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// While steps run, surveys take at most 1/`SURVEY_SHARE` of the time.
const SURVEY_SHARE: u32 = 10;
/// How long to wait for what often resolves by itself: a member that is starting, a host that is restarting, or a
/// removed replica that is deleting its data.
const SETTLE: Duration = Duration::from_secs(5);
/// The longest time between two progress reports, and so the delay of a cancellation outside a survey.
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// One rebalance, decommission or repair.
pub struct Executor {
    host: Arc<HostShared>,
    surveyor: Surveyor,
    goal: Goal,
    options: RebalanceOptions,
    /// Whether the executor only continues a decommission that the catalog records.
    is_resuming: bool,
    /// Whether the executor's decommission is recorded in a catalog.
    is_recorded: bool,
    steps: Steps,
    joiners: Joiners,
    /// The leftover replicas whose deletion was requested.
    cleaned: BTreeSet<(GroupId, ReplicaId)>,
    /// The least work that any survey has found. A lower amount counts as progress, even if another executor did the
    /// work.
    least_work: usize,
    progressed: Duration,
    backoff: Duration,
    /// Since when the work has been finished or impossible.
    settling: Option<Duration>,
    /// Whether the previous survey found no work.
    was_done: bool,
    /// A description of what the executor was waiting for after the last survey, for the error if it stalls.
    awaited: String,
    /// The evidence that a group on the repaired host may have restarted from an empty log, as of the last survey.
    dispute: Option<String>,
}

impl Executor {
    /// Creates an executor that runs on the surveyor's host.
    pub fn new(surveyor: Surveyor, goal: Goal, options: RebalanceOptions) -> Self {
        let host = Arc::clone(surveyor.node.host());
        Self {
            progressed: now(&host),
            host,
            surveyor,
            goal,
            steps: Steps::towards(goal, &options),
            options,
            joiners: Joiners::default(),
            is_resuming: false,
            is_recorded: false,
            cleaned: BTreeSet::new(),
            least_work: usize::MAX,
            backoff: BACKOFF_MIN,
            settling: None,
            was_done: false,
            awaited: String::new(),
            dispute: None,
        }
    }

    /// Makes a decommission fail with [`RebalanceError::Undone`] if the catalog records that its host stays.
    pub(crate) fn resuming(self) -> Self {
        Self { is_resuming: true, ..self }
    }

    /// Runs until the goal is reached.
    ///
    /// # Errors
    /// See [`RebalanceError`].
    pub async fn run(
        mut self,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()>,
    ) -> Result<RebalanceReport, RebalanceError> {
        self.options.validate()?;
        if self.leaving() == Some(self.host.config.host) {
            return Err(RebalanceError::LocalHost(self.host.config.host));
        }
        let _entry =
            self.leaving().filter(|_| !self.options.dry_run).map(|host| self.surveyor.node.decommissions.enter(host));
        let mut survey = self.survey(false).await?;
        // Refuse a decommission before the cluster is founded, because the host would still be marked as leaving
        // afterwards.
        if self.leaving().is_some() && self.host.awaits_cluster() && survey.survey.sightings().next().is_none() {
            return Err(ClusterError::NotFounded.into());
        }
        self.check_policy().await?;
        if let Some(host) = self.leaving().filter(|_| !self.options.dry_run) {
            self.check_copies(host, &survey)?;
        }
        let before = survey.found.layout.replica_counts();
        let mut plan = self.admit(&mut survey.found.layout).await?;
        if self.options.dry_run {
            plan.steps.iter().for_each(|step| survey.found.layout.apply(step));
        } else {
            if let Some(host) = self.leaving() {
                self.surveyor.mark(host, true).await?;
            }
            (survey, plan) = self.execute(progress).await?;
            plan.steps = self.steps.take_done();
        }
        Ok(self.report(&before, &survey, plan))
    }

    /// Takes a survey whose layout leaves the [kept](Self::kept) replicas alone.
    async fn survey(&mut self, spread: bool) -> Result<Surveyed, RebalanceError> {
        let mut survey = self.surveyor.survey(spread).await?;
        self.joiners.mark(&mut survey.found.layout, now(&self.host), |hindrance| match hindrance {
            Some(Hindrance::Link) => Some(Duration::ZERO),
            // A recovery may take the whole timeout.
            Some(Hindrance::Machine) => None,
            Some(Hindrance::Waiting) | None => {
                Some(patience_within(self.surveyor.node.timing(), self.options.stall_timeout))
            }
        });
        for (host, group) in self.kept(&survey) {
            survey.found.layout.groups.entry(group).and_modify(|group| group.dissenters.retain(|it| *it != host));
        }
        if let Goal::Repair(host) = self.goal {
            self.dispute = survey.dispute(&self.surveyor.node, host).await;
        }
        Ok(survey)
    }

    /// The members on the repaired host that may have the only copy of some writes, unless their loss is accepted.
    fn kept(&self, survey: &Surveyed) -> Vec<(HostId, GroupId)> {
        let is_kept = |host| self.goal == Goal::Repair(host) && !self.options.accept_data_loss;
        survey.found.outvoted.iter().copied().filter(|(host, _)| is_kept(*host)).collect()
    }

    fn check_none_kept(&self, survey: &Surveyed) -> Result<(), RebalanceError> {
        self.kept(survey).first().map_or(Ok(()), |&(host, group)| Err(RebalanceError::OnlyCopy { host, group }))
    }

    /// Refuses a replica count that the controller would undo. The check passes while the catalog has no quorum,
    /// because the controller does not run then.
    async fn check_policy(&self) -> Result<(), RebalanceError> {
        if let Some(asked) = self.options.plan.replicas
            && let Some(catalog) = self.surveyor.catalog().await?
            && let Ok(summary) = catalog.summary(CALL_TIMEOUT).await
            && let Some(policy) = summary.policy.replicas.filter(|policy| *policy != asked)
        {
            return Err(RebalanceError::AgainstPolicy { asked, policy });
        }
        Ok(())
    }

    /// Makes the first plan. A decommission begins only if the catalog confirms that the plan accounts for all other
    /// leaving hosts.
    async fn admit(&mut self, layout: &mut Layout) -> Result<Plan, RebalanceError> {
        if let Some(host) = self.leaving()
            && let Some(catalog) = self.surveyor.catalog().await?
        {
            self.is_recorded = true;
            loop {
                let summary = catalog.summary(CALL_TIMEOUT).await?;
                // Another decommission may have begun since the survey, and may even have retired its host.
                for (id, record) in &summary.hosts {
                    let has_left = record.state != catalog::HostState::Active;
                    layout.hosts.entry(*id).and_modify(|other| other.leaving |= has_left);
                }
                let leaving = summary.leaving();
                let plan = layout.plan_for(self.goal, &self.options.plan)?;
                if self.is_resuming {
                    return if leaving.contains(&host) { Ok(plan) } else { Err(RebalanceError::Undone(host)) };
                }
                self.check_others(host, &leaving, layout)?;
                if self.options.dry_run || catalog.begin_leaving(host, leaving, CALL_TIMEOUT).await? {
                    return Ok(plan);
                }
            }
        }
        Ok(layout.plan_for(self.goal, &self.options.plan)?)
    }

    /// Fails if one of the hosts that are `leaving` can be emptied only while `host` stays.
    fn check_others(&self, host: HostId, leaving: &BTreeSet<HostId>, layout: &Layout) -> Result<(), PlanError> {
        if leaving.is_empty() || leaving.contains(&host) {
            return Ok(());
        }
        let (options, mut without) = (PlanOptions { balance: false, ..self.options.plan.clone() }, layout.clone());
        without.hosts.entry(host).or_default().leaving = true;
        let mut possible = leaving.iter().filter(|other| layout.plan_decommission(**other, &options).is_ok());
        possible.try_for_each(|other| without.plan_decommission(*other, &options).map(drop))
    }

    /// Returns the final survey, and its empty plan.
    async fn execute(
        &mut self,
        mut report: impl FnMut(&RebalanceProgress) -> ControlFlow<()>,
    ) -> Result<(Surveyed, Plan), RebalanceError> {
        // Jitter keeps two executors from always planning at the same moments.
        let mut rng = Rng::new(self.host.config.host.0 ^ self.host.clock.now().0);
        let (mut idle_survey, mut busy_survey) = (Duration::ZERO, Duration::ZERO);
        let (mut reported, mut report_due) = (RebalanceProgress::default(), Duration::ZERO);
        loop {
            // An abort does not count as progress, so that endlessly aborted moves trigger the stall timeout.
            if self.steps.collect(now(&self.host)).iter().any(|step| step.reason != Reason::Abort) {
                self.note_progress();
            }
            let started = now(&self.host);
            if started >= if self.steps.is_idle() { idle_survey } else { busy_survey } {
                if let Some(end) = self.replan().await? {
                    // The operation has ended, so the callback can no longer cancel it.
                    let _ = report(&self.steps.progress());
                    return Ok(end);
                }
                let ended = now(&self.host);
                idle_survey = ended + self.backoff * rng.between(50, 100) as u32 / 100;
                busy_survey = ended + SURVEY_INTERVAL.max((ended - started) * SURVEY_SHARE);
                self.backoff = SURVEY_INTERVAL.min(self.backoff * 2);
            }
            let (time, progress) = (now(&self.host), self.steps.progress());
            if progress != reported || time >= report_due {
                report(&progress).continue_value().ok_or(RebalanceError::Cancelled)?;
                report_due = time + REPORT_INTERVAL;
            }
            if time > self.progressed + self.options.stall_timeout {
                let cause = self.steps.explain_stall(&self.awaited);
                return Err(RebalanceError::Stalled { remaining: progress.running + progress.remaining, cause });
            }
            reported = progress;
            self.steps.start(self.surveyor.node.placement(), &self.options, time);
            self.host.calls.sleep(TICK).await.map_err(|_| RebalanceError::Closed)?;
        }
    }

    /// Surveys and plans. Returns the survey and the plan once nothing is left to do.
    async fn replan(&mut self) -> Result<Option<(Surveyed, Plan)>, RebalanceError> {
        let mut survey = self.survey(true).await?;
        if let Some(host) =
            self.leaving().filter(|id| !survey.found.layout.hosts.get(id).is_some_and(|host| host.leaving))
        {
            return Err(RebalanceError::Undone(host));
        }
        let was_done = std::mem::take(&mut self.was_done);
        let is_new = |group, replica| self.cleaned.insert((group, replica));
        survey.delete_leftovers(&self.surveyor.node, self.options.concurrent_moves, is_new);
        self.steps.overlay(&mut survey.found.layout);
        let time = now(&self.host);
        self.steps.handovers.review(&self.surveyor.node, &survey.found.layout, time);
        let plan = match self.plan(&mut survey.found.layout, time) {
            Ok(plan) => plan,
            Err(error) => {
                self.steps.clear();
                // Planning may have failed only because a host is in its backoff after a failed move. If so, try again
                // later.
                return if self.steps.targets.bars_any(time) { Ok(None) } else { self.blocked(error.into()) };
            }
        };
        let retry = self.retry(&plan, &mut survey.found.layout);
        self.steps.follow(retry.as_ref().unwrap_or(&plan), &survey.found.layout, time);
        if retry.is_some() && self.steps.targets.bars_any(time) {
            self.steps.clear();
        }
        let progress = self.steps.progress();
        let work = progress.running + progress.remaining;
        if work < self.least_work {
            self.least_work = work;
            self.note_progress();
        }
        if work > 0 {
            self.settling = None;
            self.awaited = match plan.pending.first() {
                Some(group) => format!("the membership change of group {group} has not finished"),
                None => "the steps conflict with other changes".to_owned(),
            };
            return Ok(None);
        }
        self.was_done = true;
        self.finish(survey, plan, was_done).await
    }

    /// Plans without the hosts to which moves have failed. A repair is exempt, because it has no other host to use.
    fn plan(&mut self, layout: &mut Layout, time: Duration) -> Result<Plan, PlanError> {
        if !matches!(self.goal, Goal::Repair(_)) {
            self.steps.targets.mark(&mut layout.hosts, time);
        }
        layout.plan_for(self.goal, &self.options.plan)
    }

    /// Plans the steps to the hosts to which moves have failed, once a rebalance has no other steps. The rebalance is
    /// not finished without these steps.
    fn retry(&self, plan: &Plan, layout: &mut Layout) -> Option<Plan> {
        let failing = BTreeSet::from_iter(self.steps.targets.failing().map(|(host, ..)| host));
        if self.goal != Goal::Rebalance || failing.is_empty() || !plan.steps.is_empty() {
            return None;
        }
        layout.hosts.values_mut().for_each(|host| host.record = Default::default());
        let mut retry = layout.plan_for(self.goal, &self.options.plan).ok()?;
        retry.steps.retain(|step| step.action.target().is_some_and(|to| failing.contains(&to)));
        Some(retry)
    }

    async fn finish(
        &mut self,
        survey: Surveyed,
        plan: Plan,
        was_done: bool,
    ) -> Result<Option<(Surveyed, Plan)>, RebalanceError> {
        if let Err(error) = self.check_none_kept(&survey) {
            return self.blocked(error);
        }
        // A group that is deleted during a survey looks missing.
        let has_all =
            plan.skipped.is_empty() && plan.unhealthy.is_empty() && survey.skipped(self.goal).next().is_none();
        let catalog_with = |state| survey.catalog_with(self.goal, state).is_some();
        let (is_lost, is_unavailable) = (catalog_with(MemberState::Lost), catalog_with(MemberState::Unavailable));
        let is_clean = has_all && !is_unavailable && survey.found.leftovers.is_empty() && self.dispute.is_none();
        if !self.has_settled() && !is_clean {
            return Ok(None);
        }
        if has_all && is_lost && survey.survey.listing.access == CatalogAccess::Available {
            self.awaited =
                "the controller has not replaced the host's member of the catalog; see `longboat cluster health`"
                    .to_owned();
            return Ok(None);
        }
        if let Some(host) = self.leaving() {
            if let Err(error) = self.check_retirement(host, &survey) {
                return self.blocked(error);
            }
            // A survey is not atomic, and can miss a group that is created meanwhile. So a retirement needs two
            // consecutive surveys that find no work.
            if !was_done || survey.found.named.contains(&host) {
                self.awaited = format!("a replica that lags or lacks its state still needs host {host}");
                return Ok(None);
            }
            if let Err(error) = self.retire(host, &survey.found.layout).await {
                return self.blocked(error);
            }
        }
        Ok(Some((survey, plan)))
    }

    fn check_copies(&self, host: HostId, survey: &Surveyed) -> Result<(), RebalanceError> {
        let needed = survey.found.only_copies.get(&host).filter(|_| !self.options.accept_data_loss);
        needed.map_or(Ok(()), |group| Err(RebalanceError::OnlyCopy { host, group: *group }))
    }

    /// Checks that the survey cannot have missed a group that needs `host`.
    fn check_retirement(&self, host: HostId, survey: &Surveyed) -> Result<(), RebalanceError> {
        self.check_copies(host, survey)?;
        let down = survey.found.layout.hosts.iter().filter(|(id, other)| !other.up && !other.leaving && **id != host);
        let down: Vec<_> = down.map(|(id, _)| *id).collect();
        if !down.is_empty() {
            return Err(RebalanceError::HostsDown { host, down });
        }
        if survey.survey.listing.access == CatalogAccess::Unavailable && !self.options.accept_data_loss {
            let reason = "it did not list the groups of the hosts that are down".to_owned();
            return Err(ClusterError::CatalogUnavailable { reason }.into());
        }
        let down = survey.unsurveyed(self.goal);
        match down.contains(&host) && !self.options.accept_data_loss {
            true => Err(RebalanceError::MayLoseGroups { host, down }),
            false => Ok(()),
        }
    }

    /// Retires a host on the local host, and then on the other hosts, which may not use gossip. The catalog records the
    /// retirement last, so that the controller finishes an interrupted retirement.
    async fn retire(&self, host: HostId, layout: &Layout) -> Result<(), RebalanceError> {
        let (catalog, timeout) = (self.surveyor.catalog().await?, self.options.stall_timeout.max(CALL_TIMEOUT));
        if let Some(catalog) = &catalog {
            self.check_recorded(host, catalog).await?;
            catalog.vacate(host, timeout).await?;
            self.check_recorded(host, catalog).await?;
        }
        // The host's groups may have been given up, and may be restored or replaced.
        if self.options.accept_data_loss && layout.hosts.get(&host).is_none_or(|own| !own.up) {
            let survivors = layout.hosts.iter().filter(|(_, other)| other.up).map(|(id, _)| *id).collect();
            crate::recovery::declare_lost(Arc::clone(&self.surveyor.node), host, survivors).await?;
        }
        let (local, request) = (self.host.config.host, Call::Retire(host));
        let answer = call(&self.host, local, &request).await.unwrap_or_else(|error| Err(error.to_string()));
        answer.map_err(|reason| RebalanceError::HostFailed { host: local, reason })?;
        tracing::info!(%host, "host decommissioned");
        let others = layout.hosts.iter().filter(|(id, other)| other.up && **id != host && **id != local);
        let calls: Vec<_> = others.map(|(id, _)| (*id, call(&self.host, *id, &request))).collect();
        for (other, answer) in calls {
            if let Err(reason) = answer.await.unwrap_or_else(|error| Err(error.to_string())) {
                tracing::warn!(%host, %other, reason, "another host did not confirm the retirement");
            }
        }
        if let Some(catalog) = catalog {
            catalog.set_host_state(host, catalog::HostState::Retired, timeout).await?;
        }
        Ok(())
    }

    /// Fails if the catalog records that `host` stays. An operator may have undone the decommission since the last
    /// survey, or before a resumed executor marked the host.
    async fn check_recorded(&self, host: HostId, catalog: &Catalog) -> Result<(), RebalanceError> {
        let stays = |summary: catalog::Summary| {
            summary.hosts.get(&host).is_some_and(|record| record.state == catalog::HostState::Active)
        };
        match self.is_recorded && stays(catalog.summary(CALL_TIMEOUT).await?) {
            true => Err(RebalanceError::Undone(host)),
            false => Ok(()),
        }
    }

    /// Fails with `error` once the wait for the cluster to settle is over.
    fn blocked<T>(&mut self, error: RebalanceError) -> Result<Option<T>, RebalanceError> {
        if self.has_settled() { Err(error) } else { Ok(None) }
    }

    /// Starts the wait for the cluster to settle, and returns whether the wait is over. The wait does not count as a
    /// stall.
    fn has_settled(&mut self) -> bool {
        let time = now(&self.host);
        let has_settled = time >= *self.settling.get_or_insert(time) + SETTLE.min(self.options.stall_timeout);
        if !has_settled {
            self.progressed = time + SURVEY_INTERVAL;
        }
        has_settled
    }

    fn note_progress(&mut self) {
        (self.progressed, self.backoff) = (now(&self.host), BACKOFF_MIN);
    }

    fn leaving(&self) -> Option<HostId> {
        if let Goal::Decommission(host) = self.goal { Some(host) } else { None }
    }

    fn report(&self, before: &BTreeMap<HostId, usize>, survey: &Surveyed, plan: Plan) -> RebalanceReport {
        let (dry_run, Plan { steps, mut skipped, mut unhealthy, .. }) = (self.options.dry_run, plan);
        skipped.extend(survey.skipped(self.goal));
        let lost = survey.catalog_with(self.goal, MemberState::Lost).filter(|_| !dry_run);
        unhealthy.extend(lost.or(survey.catalog_with(self.goal, MemberState::Unavailable)));
        let subject = self.leaving().map(|host| (host, if dry_run { HostState::Leaving } else { HostState::Retired }));
        let unsurveyed =
            Vec::from_iter(survey.unconfirmed(self.goal).chain(survey.unsurveyed(self.goal)).collect::<BTreeSet<_>>());
        let obstacle = match self.leaving() {
            Some(host) => self.check_retirement(host, survey).err(),
            None => self.check_none_kept(survey).err(),
        };
        let obstacle = obstacle.map(|error| error.to_string()).or_else(|| survey.doubt(self.goal));
        let obstacle = obstacle.or_else(|| self.dispute.clone());
        let complete = match subject {
            Some(_) => obstacle.is_none() && skipped.iter().all(|group| group.reason != SkipReason::NoQuorum),
            None => obstacle.is_none() && skipped.is_empty() && unhealthy.is_empty() && unsurveyed.is_empty(),
        };
        let (retired, hosts) = (subject.is_some() && !dry_run, report::hosts(before, &survey.found.layout, subject));
        RebalanceReport { dry_run, complete, retired, steps, hosts, skipped, unhealthy, unsurveyed, obstacle }
    }
}

impl std::fmt::Debug for Executor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Executor").field("goal", &self.goal).finish_non_exhaustive()
    }
}
