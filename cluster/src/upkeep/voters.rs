//! Places the catalog's voters while no controller does: during an initialization, and at the end of a decommission.
//!
//! Each step is conditional on the membership that it was planned from, so several callers can work at once.

use crate::ClusterError;
use crate::catalog::{Catalog, HostState, REQUEST_TIMEOUT, RETRY_PAUSE, Result};
use crate::error::PlacementError;
use crate::planner::{Action, Layout, Reason, SkipReason, Wanted};
use crate::rebalance::{Joiners, Targets, basis_of, begin_step, is_conflict, now, patience_within, unstarted_step};
use crate::survey::{Condition, Consult, Scope, Selection, Survey};
use longboat_raft::HostId;
use std::collections::BTreeSet;
use std::time::Duration;

impl Catalog {
    /// Replaces members that are lost, or whose hosts are leaving or `absent`, and grows the catalog over the zones.
    pub(crate) async fn place_voters(&self, absent: &BTreeSet<HostId>, timeout: Duration) -> Result<()> {
        let (rpc, deadline) = (self.node.rpc(), self.node.rpc().after(timeout));
        let (mut joiners, mut targets) = (Joiners::default(), Targets::of_command());
        loop {
            if let Some(mut layout) = self.survey_voters(absent, rpc.until(deadline)).await? {
                let time = now(self.node.host());
                joiners.mark(&mut layout, time, |_| Some(patience_within(rpc.timing(), timeout)));
                targets.mark(&mut layout.hosts, time);
                let plan = layout.plan_catalog(self.id());
                let lacks_quorum = plan.skipped.iter().any(|skipped| skipped.reason == SkipReason::NoQuorum);
                if let Some(step) =
                    plan.steps.first().copied().or_else(|| unstarted_step(*plan.pending.first()?, &layout))
                {
                    let group = &layout.groups[&self.id()];
                    if let (Action::Remove { from, .. }, Reason::Abort) = (step.action, step.reason) {
                        targets.note_abort(from, self.id(), group, time);
                    }
                    // Bound the wait: a replica's move continues after this call times out, and only a new survey shows
                    // whether it is making progress.
                    let wait = rpc.until(deadline).min(rpc.timing().progress_timeout);
                    match begin_step(self.node.placement(), &step, basis_of(group), wait).await {
                        Err(PlacementError::Timeout(_)) if rpc.until(deadline) > RETRY_PAUSE => {}
                        outcome => outcome.err().filter(|error| !is_conflict(error)).map_or(Ok(()), Err)?,
                    }
                } else if plan.pending.is_empty() && !lacks_quorum {
                    return Ok(());
                }
            }
            if rpc.until(deadline) <= RETRY_PAUSE {
                return Err(ClusterError::Timeout("the catalog's voters are still moving".to_owned()));
            }
            self.node.sleep(RETRY_PAUSE / 5).await?;
        }
    }

    /// The hosts and the catalog's group, unless the survey has missed its leader.
    async fn survey_voters(&self, absent: &BTreeSet<HostId>, timeout: Duration) -> Result<Option<Layout>> {
        let hosts = self.summary(timeout).await?.hosts;
        let mut scope = Scope { only: Selection::Catalog(self.id()), ..Scope::new(REQUEST_TIMEOUT, Consult::Never) };
        scope.leaving.extend(hosts.iter().filter(|(_, host)| host.state != HostState::Active).map(|(id, _)| *id));
        scope.leaving.extend(absent);
        let (survey, mut is_led) = (Survey::take(&self.node, &scope).await?, false);
        survey.each_group(|judged| is_led = judged.condition > Condition::NoLeader).await;
        let mut found =
            survey.arrange(survey.hosts().into_iter().map(|id| (id, survey.host_layout(id))).collect()).await;
        let Some((id, mut group)) = found.catalog.filter(|_| is_led) else { return Ok(None) };
        group.wanted = Wanted::ending(found.differences.get(&id).map_or(&[], Vec::as_slice));
        found.layout.groups.insert(id, group);
        Ok(Some(found.layout))
    }

    /// Moves the catalog off a leaving host.
    pub(crate) async fn vacate(&self, host: HostId, timeout: Duration) -> Result<()> {
        self.place_voters(&[host].into(), timeout).await?;
        let members = self.node.placement().locate_group(self.id(), timeout).await?.membership;
        if members.hosts.values().any(|member| member.host == host) {
            return Err(ClusterError::Invalid(format!("no other host can take the catalog's replica on host {host}")));
        }
        Ok(())
    }
}
