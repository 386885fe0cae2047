//! Decides to replace the replicas that have failed, are stuck or never started on a live host, and those of a host
//! that keeps crashing.
//!
//! Invariants:
//! - A group keeps all its failed replicas if two replicas fail with the same kind of fault, or if a replica has found
//!   an invariant violation. The cause is then likely in the group's commands or state, and would strike a new replica
//!   too.
//! - A replica that is stuck may recover, so it is only ever moved, and only to a sound host.
//! - A survey only nominates a replica for deletion. Its host decides, after asking the group (`placement/abandon.rs`).

use super::ControllerWait;
use super::decide::named;
use crate::Node;
use crate::catalog::{FACTORY, Policy};
use crate::placement::Abandoned;
use crate::planner::{GroupLayout, HostLayout, Layout, MemberLayout, MemberState, Plan, SkipReason};
use crate::rpc::Method;
use crate::survey::{Difference, Fault, fault_here};
use longboat_raft::{GroupId, HostId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long each failed or stuck replica has been failed or stuck.
pub(super) type Failures = BTreeMap<(GroupId, HostId), Duration>;

/// The members that run, but whose state machine hangs, or whose host is unfit or out of space.
pub(super) fn stuck(layout: &Layout, differences: &BTreeMap<GroupId, Vec<Difference>>) -> BTreeSet<(GroupId, HostId)> {
    let is_unfit = |host| layout.hosts.get(&host).is_some_and(|host| host.health.is_unfit());
    let mut stuck = BTreeSet::new();
    for (id, group) in &layout.groups {
        let reports = |host| differences.get(id).into_iter().flatten().any(|it| it.stuck_host() == Some(host));
        let running = group.members.iter().filter(|it| it.state == MemberState::Running && it.change.is_none());
        stuck.extend(running.filter(|it| is_unfit(it.host) || reports(it.host)).map(|it| (*id, it.host)));
    }
    stuck
}

/// Evicts the replicas whose repair delay is over, so that they move to another host. Returns the failed replicas among
/// the evicted replicas.
pub(super) fn give_up(
    layout: &mut Layout,
    differences: &BTreeMap<GroupId, Vec<Difference>>,
    (policy, failures): (&Policy, &Failures),
    progress_timeout: Duration,
    waiting: &mut Vec<ControllerWait>,
) -> Vec<(GroupId, HostId)> {
    let hosts = |is_it: fn(&HostLayout) -> bool| {
        Vec::from_iter(layout.hosts.iter().filter(|(_, host)| is_it(host)).map(|(id, _)| *id))
    };
    let (crashing, unsound) = (hosts(|host| host.record.is_crashing), hosts(HostLayout::is_unsound));
    let all_stuck = stuck(layout, differences);
    let (mut given_up, mut kept, mut delayed, mut shortest) = (Vec::new(), Vec::new(), Vec::new(), Duration::MAX);
    let is_up = |host| layout.hosts.get(&host).is_some_and(|host| host.up);
    for (id, group) in layout.groups.iter_mut().filter(|(_, group)| group.machine_type.is_some()) {
        let found = differences.get(id).map_or(&[][..], Vec::as_slice);
        let faults = Vec::from_iter(found.iter().filter_map(|difference| difference.fault()));
        // Skip hosts with a lost member, which is repaired at once. The time that it was absent must not count as a
        // failure of its replacement on the same host.
        let has_lost = |host| group.members.iter().any(|it| it.host == host && it.state == MemberState::Lost);
        let unavailable = group.members.iter().filter(|it| it.state == MemberState::Unavailable && is_up(it.host));
        let absent = unavailable
            .map(|member| member.host)
            .filter(|host| found.contains(&Difference::Absent(*host)) && !has_lost(*host));
        let failing = Vec::from_iter(faults.iter().map(|(host, _)| *host).chain(absent));
        let is_suspect = faults.iter().any(|(_, fault)| *fault == Fault::Violation)
            || BTreeSet::from_iter(faults.iter().map(|(_, fault)| fault)).len() < faults.len();
        let stuck = Vec::from_iter(group.members.iter().map(|it| it.host).filter(|on| all_stuck.contains(&(*id, *on))));
        // A voter that does not run is replaced first, on any host. A move needs another member to copy from.
        let settled = || group.members.iter().filter(|member| member.change.is_none());
        let runs = |member: &MemberLayout| member.state == MemberState::Running && is_up(member.host);
        let others_serve = !group.is_leaderless
            && settled().filter(|member| runs(member)).count() > 1
            && settled().all(|member| runs(member) || group.is_dispensable(member));
        let stuck = if others_serve { stuck } else { Vec::new() };
        if is_suspect || (policy.repair_after.is_none() && !failing.is_empty()) {
            kept.push(*id);
            continue;
        }
        let mut is_due = |host, delay: Duration| {
            let remaining = delay.saturating_sub(failures.get(&(*id, host)).copied().unwrap_or_default());
            if !remaining.is_zero() {
                shortest = shortest.min(remaining);
                delayed.push(*id);
            }
            remaining.is_zero()
        };
        for host in failing.into_iter().filter(|host| policy.repair_after.is_some_and(|delay| is_due(*host, delay))) {
            evict(group, host, &crashing);
            given_up.push((*id, host));
        }
        match (&stuck[..], policy.repair_after) {
            (&[host], Some(delay)) if is_due(host, delay.max(progress_timeout)) => evict(group, host, &unsound),
            ([], _) | ([_], Some(_)) => {}
            _ => kept.push(*id),
        }
        let stalled = group.members.iter().find(|it| group.stalled == Some(it.host) && group.is_dispensable(it));
        if let Some(host) = stalled.map(|member| member.host).filter(|_| others_serve) {
            let unreliable = unreliable_for(group, &layout.hosts);
            evict(group, host, &unreliable);
        }
        // Leave a joining member on a crashing host: it was placed there because no better host was free.
        let mut on_crashing = group.members.iter().filter(|it| it.change.is_none() && crashing.contains(&it.host));
        if let (Some(only), None) = (on_crashing.next().copied(), on_crashing.next()) {
            evict(group, only.host, &crashing);
        }
    }
    for (groups, remaining_s) in [(delayed, Some(shortest.as_secs())), (kept, None)] {
        waiting.extend(named(groups).map(|(count, groups)| ControllerWait::FailedReplicas {
            count,
            groups,
            remaining_s,
        }));
    }
    given_up
}

/// Has the member on `host` replaced on another host that is not `excluded`.
fn evict(group: &mut GroupLayout, host: HostId, excluded: &[HostId]) {
    group.evicted.push(host);
    group.strays.extend(excluded.iter().chain([&host]));
}

fn unreliable_for(group: &GroupLayout, hosts: &BTreeMap<HostId, HostLayout>) -> Vec<HostId> {
    let machine = group.machine_type.as_deref().unwrap_or_default();
    hosts.iter().filter(|(_, host)| host.is_unreliable(machine)).map(|(id, _)| *id).collect()
}

/// Marks the failed replicas that could be deleted, and then repaired in place like a replica that its host has lost.
///
/// A rebuild needs the host's factory, which may be what has failed. So no replica is marked while the same factory is
/// rebuilding other replicas on that host. Two more signs suggest a broken factory: the replica could not start, or the
/// rebuild of another replica fails or stalls. With one sign, a replica is marked only if the factory runs some replica
/// on that host. With both signs, the replica is kept.
pub(super) fn mark_rebuildable(
    layout: &mut Layout,
    differences: &BTreeMap<GroupId, Vec<Difference>>,
    given_up: &[(GroupId, HostId)],
) {
    let (mut working, mut rebuilding, mut retrying) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for (id, group) in layout.groups.iter().filter(|(_, group)| !given_up.is_empty() && !group.is_leaderless) {
        for member in &group.members {
            let is_deleted = || differences.get(id).is_some_and(|all| all.contains(&Difference::Absent(member.host)));
            match member.state {
                MemberState::Running => _ = working.insert((member.host, group.machine_type.as_ref())),
                MemberState::Lost if is_deleted() => {
                    let is_stuck = group.is_failing || group.stalled == Some(member.host);
                    let factories = if is_stuck { &mut retrying } else { &mut rebuilding };
                    factories.insert((member.host, group.machine_type.as_ref()));
                }
                _ => {}
            }
        }
    }
    let rebuildable = |&(id, host): &(GroupId, HostId)| {
        let (group, own, found) = (layout.groups.get(&id)?, layout.hosts.get(&host)?, differences.get(&id)?);
        let machine = group.machine_type.as_ref()?;
        let mut others = group.members.iter().filter(|other| other.host != host && other.change.is_none());
        let can_rebuild = !group.is_leaderless
            && others.all(|other| other.state == MemberState::Running || group.is_dispensable(other))
            && !found.contains(&Difference::Absent(host))
            && own.takes(machine)
            && !own.record.is_crashing
            && !rebuilding.contains(&(host, Some(machine)))
            && match (may_lack_factory(group, found, host), retrying.contains(&(host, Some(machine)))) {
                (false, false) => true,
                (true, true) => false,
                _ => working.contains(&(host, Some(machine))),
            };
        // Once a move has failed, exclude all unreliable hosts. Otherwise two failing spare hosts would be tried
        // alternately for ever.
        let has_move_failed = layout.hosts.values().any(|other| other.record.barred.contains(machine));
        let excluded = if has_move_failed { unreliable_for(group, &layout.hosts) } else { Vec::new() };
        can_rebuild.then_some((id, host, excluded))
    };
    for (id, host, excluded) in Vec::from_iter(given_up.iter().filter_map(rebuildable)) {
        layout.groups.entry(id).and_modify(|group| {
            group.rebuildable = Some(host);
            group.strays.extend(excluded);
        });
    }
}

/// Whether the application's factory may be why the member on `host` has failed.
fn may_lack_factory(group: &GroupLayout, found: &[Difference], host: HostId) -> bool {
    group.machine_type.as_deref() != Some(FACTORY) && found.contains(&Difference::Failed(host, Fault::Start))
}

/// The rebuildable replicas that no other host can replace, in groups whose other voters all seem to have the state. If
/// several replicas of one factory could not start on a host, only one is deleted at a time.
pub(super) fn to_discard(
    layout: &Layout,
    differences: &BTreeMap<GroupId, Vec<Difference>>,
    plan: &Plan,
) -> Vec<(HostId, Discard)> {
    let is_short = |reason| matches!(reason, SkipReason::TooFewHosts | SkipReason::StrayReplica);
    let short: BTreeSet<_> = plan.skipped.iter().filter(|skipped| is_short(skipped.reason)).map(|s| s.group).collect();
    let moving: BTreeSet<_> = plan.steps.iter().map(|step| step.group).collect();
    let mut tried = BTreeSet::new();
    let discard = |&id: &GroupId| {
        let (group, found) = (layout.groups.get(&id)?, differences.get(&id)?);
        let host = group.rebuildable?;
        let replica = group.members.iter().find(|member| member.host == host)?.replica;
        let others = || group.members.iter().filter(|other| other.replica != replica);
        let is_harmless = |difference: &Difference| match difference {
            _ if others().any(|other| Some(other.host) == difference.host() && group.is_dispensable(other)) => true,
            Difference::Failed(on, _) | Difference::Lost(on) => *on == host,
            other => other.is_warning() || matches!(other, Difference::FewVoters { .. }),
        };
        let others_run = others().all(|other| other.state == MemberState::Running || group.is_dispensable(other));
        let is_safe = others_run && found.iter().all(is_harmless);
        (is_safe && (!may_lack_factory(group, found, host) || tried.insert((host, &group.machine_type))))
            .then_some((host, Discard(Abandoned { group: id, epoch: group.epoch, replica })))
    };
    short.difference(&moving).filter_map(discard).collect()
}

/// Asks a host to delete a managed replica. The host does so only if the replica is still failed and the other voters
/// hold all its data.
#[derive(Serialize, Deserialize)]
pub(super) struct Discard(pub(super) Abandoned);

impl Method for Discard {
    const ID: u8 = 86;
    /// Whether the replica was deleted.
    type Reply = bool;
}

pub(super) fn serve(node: &Node) {
    node.serve(|node, Discard(member), call| async move {
        let Abandoned { group, epoch, replica } = member;
        let Some(fault) = fault_here(&node, group, epoch, replica).await.filter(|fault| *fault != Fault::Violation)
        else {
            return false;
        };
        let outcome = node.placement().abandon_failed(member, call.deadline).await;
        match &outcome {
            Ok(()) => {
                tracing::warn!(%group, %replica, ?fault, "deleted a failed replica, to rebuild it from the others")
            }
            Err(error) => tracing::debug!(%group, %replica, %error, "keeping a failed replica"),
        }
        outcome.is_ok()
    });
}
