//! The controller's decisions, as a pure function of the layout, the policy and how long each host has been down.

use super::ControllerWait;
use crate::catalog::Policy;
use crate::planner::{Action, Goal, Layout, MemberState, Plan, PlanError, PlanOptions, Reason, SkipReason};
use longboat_raft::{GroupId, HostId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The most groups that a wait names.
const NAMED_MAX: usize = 10;

/// How long each host that does not answer has been down. `Duration::MAX` if an operator has declared it lost.
pub(super) type Downtimes = BTreeMap<HostId, Duration>;

/// The groups that only the catalog lists, because their hosts are down, with those hosts.
pub(super) type Unseen = BTreeMap<GroupId, Vec<HostId>>;

#[derive(Default)]
pub(super) struct Decision {
    pub(super) plan: Plan,
    /// The hosts whose members are being replaced.
    pub(super) replacing: Vec<HostId>,
    pub(super) waiting: Vec<ControllerWait>,
    /// Most hosts are down, so nothing may be done.
    pub(super) is_outage: bool,
}

/// Whether the policy gives up a host after this downtime.
pub(super) fn is_overdue(policy: &Policy, downtime: Duration) -> bool {
    policy.repair_after.is_some_and(|delay| downtime >= delay)
}

/// Marks the members of the hosts that are given up as lost, and plans.
pub(super) fn decide(
    layout: &mut Layout,
    policy: &Policy,
    downtimes: &Downtimes,
    unseen: &Unseen,
) -> Result<Decision, PlanError> {
    let holders = hosts_with(layout, |_| true);
    let is_gone = |host: &HostId| layout.hosts[host].leaving || downtimes.get(host) == Some(&Duration::MAX);
    let hidden = unseen.values().flatten().filter(|host| layout.hosts.contains_key(host));
    let expected: BTreeSet<_> = holders.iter().chain(hidden).copied().collect();
    let expected = expected.into_iter().filter(|host| layout.hosts[host].up || !is_gone(host));
    let (up, down): (Vec<_>, Vec<_>) = expected.partition(|host| layout.hosts[host].up);
    if !down.is_empty() && down.len() >= up.len() {
        let waiting = vec![ControllerWait::MostHostsDown { down }];
        return Ok(Decision { waiting, is_outage: true, ..Decision::default() });
    }
    let (mut waiting, mut overdue) = (Vec::new(), Vec::new());
    for (&host, &downtime) in downtimes.iter().filter(|(host, _)| holders.contains(host)) {
        match policy.repair_after {
            None => waiting.push(ControllerWait::RepairOff { host }),
            Some(_) if is_overdue(policy, downtime) => overdue.push(host),
            Some(delay) => {
                waiting.push(ControllerWait::RepairDelay { host, remaining_s: (delay - downtime).as_secs() })
            }
        }
    }
    if policy.repair_after.is_none() {
        let wiped = hosts_with(layout, |state| state == MemberState::Lost);
        set_state(layout, &wiped, |state| if state == MemberState::Lost { MemberState::Unavailable } else { state });
        let answering = wiped.into_iter().filter(|host| !downtimes.contains_key(host));
        waiting.extend(answering.map(|host| ControllerWait::RepairOff { host }));
    }
    // A repair must not wait for a zone to return. Balancing while a host is down would fill the others twice.
    let balance = policy.balance && overdue.is_empty();
    let options = PlanOptions { replicas: policy.replicas, min_zones: Some(1), balance };
    overdue.sort_by_key(|host| std::cmp::Reverse(downtimes[host]));
    // The next host's turn comes once nothing more can be done for the earlier ones.
    let plan = loop {
        let zone = overdue.first().map(|first| (*first, layout.hosts[first].zone.clone()));
        let is_next = |host: &mut HostId| {
            zone.as_ref()
                .is_some_and(|(first, zone)| host == first || zone.is_some() && *zone == layout.hosts[host].zone)
        };
        let next: BTreeSet<_> = overdue.extract_if(.., is_next).collect();
        set_state(layout, &next, |_| MemberState::Lost);
        let plan = layout.plan_for(Goal::Maintain, &options)?;
        if overdue.is_empty() || !being_replaced(layout, &plan).is_disjoint(&next) {
            break plan;
        }
    };
    waiting.extend(overdue.into_iter().map(|host| ControllerWait::Queued { host }));
    for reason in [SkipReason::NoQuorum, SkipReason::TooFewHosts, SkipReason::Unmanaged, SkipReason::StrayReplica] {
        let groups = || {
            let skipped = plan.skipped.iter().filter(|skipped| skipped.reason == reason).map(|skipped| skipped.group);
            skipped.chain(unseen.keys().copied().filter(move |_| reason == SkipReason::NoQuorum))
        };
        let (count, groups) = (groups().count(), groups().take(NAMED_MAX).collect());
        waiting.extend((count > 0).then_some(ControllerWait::Skipped { reason, count, groups }));
    }
    Ok(Decision { replacing: being_replaced(layout, &plan).into_iter().collect(), plan, waiting, is_outage: false })
}

/// The hosts of the lost members for which a step is planned or under way.
fn being_replaced(layout: &Layout, plan: &Plan) -> BTreeSet<HostId> {
    let planned = plan.steps.iter().filter_map(|step| match step.action {
        Action::Move { from, .. } if step.reason == Reason::Repair => Some(from),
        _ => None,
    });
    let pending = plan.pending.iter().flat_map(|group| &layout.groups[group].members);
    planned.chain(pending.filter(|member| member.state == MemberState::Lost).map(|member| member.host)).collect()
}

fn hosts_with(layout: &Layout, is_wanted: impl Fn(MemberState) -> bool) -> BTreeSet<HostId> {
    let members = layout.groups.values().flat_map(|group| &group.members);
    members.filter(|member| is_wanted(member.state)).map(|member| member.host).collect()
}

fn set_state(layout: &mut Layout, hosts: &BTreeSet<HostId>, change: impl Fn(MemberState) -> MemberState) {
    let members = layout.groups.values_mut().flat_map(|group| &mut group.members);
    members.filter(|member| hosts.contains(&member.host)).for_each(|member| member.state = change(member.state));
}
