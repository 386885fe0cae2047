//! The controller's decisions, as a pure function of the policy, the differences from it that a survey has found, and
//! how long each difference has lasted.

use super::ControllerWait;
use super::failed::{self, Discard, Failures};
use super::history::Downtimes;
use crate::catalog::Policy;
use crate::planner::{
    Action, Goal, Layout, MemberChange, MemberLayout, MemberState, Plan, PlanError, PlanOptions, Reason, SkipReason,
    Wanted,
};
use crate::survey::Difference;
use longboat_raft::{GroupId, HostId, ReplicaKind};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The most group IDs that a `ControllerWait` lists.
const NAMED_MAX: usize = 10;

/// The groups that only the catalog lists, because their hosts are down, with those hosts.
type Unseen<'a> = BTreeMap<GroupId, &'a [HostId]>;

/// What a decision is based on, besides the layout.
pub(super) struct Inputs<'a> {
    pub(super) policy: &'a Policy,
    /// The catalog's own group, which the layout includes.
    pub(super) catalog: GroupId,
    pub(super) differences: &'a BTreeMap<GroupId, Vec<Difference>>,
    pub(super) downtimes: Downtimes,
    pub(super) failures: Failures,
    pub(super) progress_timeout: Duration,
    pub(super) unseen: Unseen<'a>,
    /// The result of [`outage`].
    pub(super) outage: Option<Vec<HostId>>,
}

#[derive(Default)]
pub(super) struct Decision {
    pub(super) plan: Plan,
    /// The hosts whose members are being replaced.
    pub(super) replacing: Vec<HostId>,
    /// The failed replicas that are being replaced. `discards` lists the failed replicas that must be deleted first.
    pub(super) failed: Vec<(GroupId, HostId)>,
    pub(super) discards: Vec<(HostId, Discard)>,
    pub(super) waiting: Vec<ControllerWait>,
    /// Most hosts are down, so nothing may be done.
    pub(super) is_outage: bool,
}

/// Whether a host or replica that has been down for `elapsed` is due for replacement under the policy.
pub(super) fn is_overdue(policy: &Policy, elapsed: Duration) -> bool {
    policy.repair_after.is_some_and(|delay| elapsed >= delay)
}

/// Marks in `layout` which differences from the policy to correct now, and runs the planner.
pub(super) fn decide(layout: &mut Layout, inputs: &Inputs<'_>) -> Result<Decision, PlanError> {
    let (Inputs { policy, catalog, differences, downtimes, .. }, mut waiting) = (inputs, Vec::new());
    if let Some(down) = inputs.outage.clone() {
        let waiting = vec![ControllerWait::MostHostsDown { down }];
        return Ok(Decision { waiting, is_outage: true, ..Decision::default() });
    }
    let holders = hosts_with(layout, None, |_| true);
    for (&host, &downtime) in
        downtimes.iter().filter(|(host, time)| holders.contains(host) && !is_overdue(policy, **time))
    {
        waiting.push(policy.repair_after.map_or(ControllerWait::RepairOff { host }, |delay| {
            ControllerWait::RepairDelay { host, remaining_s: (delay - downtime).as_secs() }
        }));
    }
    for (id, differences) in differences.iter() {
        let Some(group) = layout.groups.get_mut(id) else { continue };
        group.wanted = Wanted { by_policy: policy.replicas.filter(|_| id != catalog), ..Wanted::ending(differences) };
    }
    let failed =
        failed::give_up(layout, differences, (policy, &inputs.failures), inputs.progress_timeout, &mut waiting);
    failed::mark_rebuildable(layout, differences, &failed);
    // The catalog is planned separately: it does not count as load, and its repair does not wait for the repair of
    // other hosts.
    let own = layout.groups.remove(catalog);
    let mut plan = plan_groups(layout, inputs, &mut waiting)?;
    let replacing = being_replaced(layout, &plan).into_iter().collect();
    note_skipped(&plan, inputs.unseen.keys().copied(), &mut waiting);
    note_unspread(layout, &plan, &mut waiting);
    if let Some(mut group) = own {
        let is_gone = |host: &HostId| downtimes.get(host).is_some_and(|downtime| is_overdue(policy, *downtime));
        group
            .members
            .iter_mut()
            .filter(|member| is_gone(&member.host))
            .for_each(|member| member.state = MemberState::Lost);
        layout.groups.insert(*catalog, group);
        let own = layout.plan_catalog(*catalog);
        note_skipped(&own, std::iter::empty(), &mut waiting);
        plan.steps.splice(..0, own.steps);
        plan.pending.extend(own.pending);
        plan.skipped.extend(own.skipped);
    }
    let discards = failed::to_discard(layout, differences, &plan);
    Ok(Decision { plan, replacing, failed, discards, waiting, is_outage: false })
}

/// The hosts that are down, if they are at least half of the hosts that have replicas. A down host that has only
/// non-voting members is not counted. Neither is the target of an unfinished move, or a repair would hide an outage.
pub(super) fn outage(
    layout: &Layout,
    catalog: GroupId,
    downtimes: &Downtimes,
    unseen: &Unseen<'_>,
) -> Option<Vec<HostId>> {
    let is_gone = |host: &HostId| layout.hosts[host].leaving || downtimes.get(host) == Some(&Duration::MAX);
    let counts = |member: &MemberLayout| {
        let is_joining = matches!(member.change, Some(MemberChange::Promotion(_)));
        member.kind != ReplicaKind::NonVoting || layout.hosts[&member.host].up && !is_joining
    };
    let mut expected = hosts_with(layout, Some(catalog), counts);
    expected.extend(unseen.values().copied().flatten().filter(|host| layout.hosts.contains_key(host)));
    let expected = expected.into_iter().filter(|host| layout.hosts[host].up || !is_gone(host));
    let (up, down): (Vec<_>, Vec<_>) = expected.partition(|host| layout.hosts[host].up);
    (!down.is_empty() && down.len() >= up.len()).then_some(down)
}

/// Marks the members on hosts whose repair delay is over as lost, one host or zone at a time, and runs the planner.
fn plan_groups(layout: &mut Layout, inputs: &Inputs<'_>, waiting: &mut Vec<ControllerWait>) -> Result<Plan, PlanError> {
    let (Inputs { policy, downtimes, .. }, holders) = (inputs, hosts_with(layout, None, |_| true));
    // A leaderless group with a member on an emptied host may need that host's former directory back. Putting the
    // directory back would cost the quorums of groups that have moved to the host meanwhile.
    let is_emptied = |member: &MemberLayout| member.state == MemberState::Lost && layout.hosts[&member.host].up;
    let awaits_directory = layout.groups.values().any(|it| it.is_leaderless && it.members.iter().any(is_emptied));
    if policy.repair_after.is_none() {
        let wiped = hosts_with(layout, None, |member| member.state == MemberState::Lost);
        set_state(layout, &wiped, |state| if state == MemberState::Lost { MemberState::Unavailable } else { state });
        let answering = wiped.into_iter().filter(|host| !downtimes.contains_key(host));
        waiting.extend(answering.map(|host| ControllerWait::RepairOff { host }));
    }
    let overdue = downtimes.iter().filter(|(host, downtime)| holders.contains(host) && is_overdue(policy, **downtime));
    let mut overdue: Vec<_> = overdue.map(|(host, _)| *host).collect();
    // A repair must not wait for a zone to return. Balancing while a host is down would add replicas to the other hosts
    // twice: once for balance, and again for the repair.
    let balance = policy.balance && overdue.is_empty() && !awaits_directory;
    let options = PlanOptions { replicas: None, min_zones: Some(1), balance };
    overdue.sort_by_key(|host| std::cmp::Reverse(downtimes[host]));
    // Stalled moves to a host may use up its limit of concurrent moves permanently.
    let stalled: BTreeSet<_> = layout.groups.values().filter_map(|group| group.stalled).collect();
    // The repair of the next host starts once every possible move for the earlier hosts has begun. Those moves need not
    // have finished.
    loop {
        let zone = overdue.first().map(|first| (*first, layout.hosts[first].zone.clone()));
        let is_next = |host: &mut HostId| {
            zone.as_ref()
                .is_some_and(|(first, zone)| host == first || zone.is_some() && *zone == layout.hosts[host].zone)
        };
        let next: BTreeSet<_> = overdue.extract_if(.., is_next).collect();
        set_state(layout, &next, |_| MemberState::Lost);
        let plan = layout.plan_for(Goal::Maintain, &options)?;
        let can_begin = |id, to| !layout.groups[&id].may_be_stuck() && !stalled.contains(&to);
        if overdue.is_empty() || repairs(&plan).any(|(id, from, to)| next.contains(&from) && can_begin(id, to)) {
            waiting.extend(overdue.into_iter().map(|host| ControllerWait::Queued { host }));
            return Ok(plan);
        }
    }
}

fn note_skipped(plan: &Plan, unseen: impl Iterator<Item = GroupId> + Clone, waiting: &mut Vec<ControllerWait>) {
    for reason in [SkipReason::NoQuorum, SkipReason::TooFewHosts, SkipReason::Unmanaged, SkipReason::StrayReplica] {
        let skipped = plan.skipped.iter().filter(|skipped| skipped.reason == reason).map(|skipped| skipped.group);
        let groups = named(skipped.chain(unseen.clone().filter(|_| reason == SkipReason::NoQuorum)).collect());
        waiting.extend(groups.map(|(count, groups)| ControllerWait::Skipped { reason, count, groups }));
    }
}

fn note_unspread(layout: &Layout, plan: &Plan, waiting: &mut Vec<ControllerWait>) {
    let busy: BTreeSet<_> = plan.steps.iter().map(|step| step.group).chain(plan.pending.iter().copied()).collect();
    let unspread = layout.groups.iter().filter(|(id, group)| group.wanted.spread && !busy.contains(id));
    let groups = named(unspread.map(|(id, _)| *id).collect());
    waiting.extend(groups.map(|(count, groups)| ControllerWait::Spread { count, groups }));
}

/// The number of groups and the first few group IDs, if there are any.
pub(super) fn named(mut groups: Vec<GroupId>) -> Option<(usize, Vec<GroupId>)> {
    groups.dedup();
    let count = groups.len();
    groups.truncate(NAMED_MAX);
    (count > 0).then_some((count, groups))
}

/// The groups, hosts and targets of the lost members for which a step is planned.
fn repairs(plan: &Plan) -> impl Iterator<Item = (GroupId, HostId, HostId)> + '_ {
    plan.steps.iter().filter_map(|step| match step.action {
        Action::Move { from, to, .. } if step.reason == Reason::Repair => Some((step.group, from, to)),
        _ => None,
    })
}

/// The hosts of the lost members for which a step is planned or under way.
fn being_replaced(layout: &Layout, plan: &Plan) -> BTreeSet<HostId> {
    let planned = repairs(plan).map(|(_, from, _)| from);
    let pending = plan.pending.iter().map(|group| &layout.groups[group]);
    let given_up = pending.flat_map(|group| group.members.iter().filter(|member| group.gives_up(member)));
    planned.chain(given_up.map(|member| member.host)).collect()
}

fn hosts_with(layout: &Layout, except: Option<GroupId>, is_wanted: impl Fn(&MemberLayout) -> bool) -> BTreeSet<HostId> {
    let members = layout.groups.iter().filter(|(id, _)| Some(**id) != except).flat_map(|(_, group)| &group.members);
    members.filter(|member| is_wanted(member)).map(|member| member.host).collect()
}

fn set_state(layout: &mut Layout, hosts: &BTreeSet<HostId>, change: impl Fn(MemberState) -> MemberState) {
    let members = layout.groups.values_mut().flat_map(|group| &mut group.members);
    members.filter(|member| hosts.contains(&member.host)).for_each(|member| member.state = change(member.state));
}
