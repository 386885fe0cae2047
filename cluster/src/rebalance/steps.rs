//! Starts the steps of the current plan within the limits, and collects their results.
//!
//! Invariant: only the first step of a group is queued, under the epoch and change ID that it was planned from. The
//! group's later steps come from the next plan.

use super::handovers::Handovers;
use super::targets::Targets;
use super::{RebalanceOptions, RebalanceProgress};
use crate::error::PlacementError;
use crate::placement::{Basis, PendingPlacement, Placement, ReplicaChange};
use crate::planner::{Action, Goal, GroupLayout, Layout, MemberChange, MemberState, Plan, Reason, Step};
use longboat_raft::{GroupId, HostId, ReplicaKind};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// How often the steps are polled. The rate limit lets all steps that are due within one tick start together.
pub(crate) const TICK: Duration = Duration::from_millis(10);

/// After this many plans, the executor takes over a move whose new member has not started. The plans take a few seconds
/// in total.
const ABANDONED_PLANS: u32 = 8;

#[derive(Default)]
pub(crate) struct Steps {
    /// By target host, each step with its rank in the plan.
    queued: BTreeMap<Option<HostId>, VecDeque<(usize, Planned)>>,
    running: Vec<Running>,
    /// The target hosts of the membership changes that are under way without a running step of this executor.
    others: Vec<Option<HostId>>,
    /// The planned steps that have not started.
    remaining: usize,
    /// Groups whose last step failed. They queue last, so that they cannot starve the others.
    failed: BTreeSet<GroupId>,
    /// For each group whose new member has not started and that no step drives: how many consecutive plans found the
    /// group in that state.
    abandoned: BTreeMap<GroupId, u32>,
    pub(crate) targets: Targets,
    pub(crate) handovers: Handovers,
    next_start: Duration,
    done: Vec<Step>,
    problem: Option<String>,
    /// Which hosts the plan avoids, and why.
    avoided: Option<String>,
    /// The host whose repair an operator has asked for, even if it has the only copy of some writes.
    repaired: Option<HostId>,
}

struct Planned {
    step: Step,
    /// The group's epoch and membership change ID when the step was planned.
    basis: Basis,
    machine: String,
    /// The step replaces a member whose removal need not wait for the new member.
    is_swap: bool,
}

struct Running {
    step: Step,
    basis: Basis,
    machine: String,
    result: PendingPlacement<ReplicaChange>,
}

pub(crate) fn basis_of(group: &GroupLayout) -> Basis {
    Basis { epoch: Some(group.epoch), change_id: Some(group.change_id) }
}

pub(crate) fn begin_step(
    placement: &Arc<Placement>,
    step: &Step,
    after: Basis,
    timeout: Duration,
) -> PendingPlacement<ReplicaChange> {
    match step.action {
        Action::Move { replica, to, .. } => placement.move_replica(step.group, replica, to, after, timeout),
        Action::Add { to } => placement.add_replica(step.group, to, ReplicaKind::Voter, after, timeout),
        Action::Remove { replica, .. } => placement.remove_replica(step.group, replica, after, timeout),
    }
}

/// Whether a step has failed because somebody else changes the cluster too.
pub(crate) fn is_conflict(error: &PlacementError) -> bool {
    use PlacementError::{Cancelled, EpochMismatch, MembershipChanged, MoveInProgress, NotAMember};
    matches!(error, MembershipChanged { .. } | EpochMismatch { .. } | MoveInProgress { .. } | NotAMember(_) | Cancelled)
}

/// Whether a step's failure is due to its target, so that the step may succeed with another target host.
fn blames(error: &PlacementError, group: GroupId, target: HostId) -> bool {
    use PlacementError::{Failed, GroupExists, HostOccupied, NoFactory, NoLeader, Quarantined, Timeout};
    match error {
        Failed { host, .. } | NoFactory { host, .. } => *host == target,
        Quarantined(host) | HostOccupied { host, .. } | GroupExists { host, .. } => *host == target,
        Timeout(reason) => *reason != NoLeader(group).to_string(),
        _ => false,
    }
}

impl Steps {
    /// The steps of an operator's request.
    pub(crate) fn towards(goal: Goal, options: &RebalanceOptions) -> Self {
        let repaired = if let Goal::Repair(host) = goal { Some(host) } else { None };
        Self {
            repaired: repaired.filter(|_| options.accept_data_loss),
            targets: Targets::of_command(),
            ..Self::default()
        }
    }

    /// Adds two things to `layout`: which groups have a failed step, and the running steps that the survey does not
    /// show yet.
    pub(crate) fn overlay(&self, layout: &mut Layout) {
        for id in &self.failed {
            layout.groups.entry(*id).and_modify(|group| group.is_failing = true);
        }
        for Running { step, basis, .. } in &self.running {
            let Some(group) = layout.groups.get_mut(&step.group) else { continue };
            // Skip a step whose new member the survey already shows, as it always does for a move that this executor
            // has taken over.
            if group.members.iter().any(|member| member.change.is_some() && Some(member.host) == step.action.target()) {
                continue;
            }
            if basis_of(group) == *basis {
                layout.apply(step);
            } else if let Action::Move { replica, to, .. } = step.action
                && group.members.iter().any(|old| old.replica == replica && old.kind == ReplicaKind::NonVoting)
            {
                // The membership does not record that a non-voting member is being replaced.
                let there = group.members.iter_mut().filter(|new| new.host == to && new.replica != replica);
                for new in there.filter(|new| new.kind == ReplicaKind::NonVoting) {
                    new.change = Some(MemberChange::Promotion(Some(replica)));
                }
            }
        }
    }

    /// Replaces the queue.
    pub(crate) fn follow(&mut self, plan: &Plan, layout: &Layout, now: Duration) {
        let avoided = describe_impaired(layout);
        if let Some(text) = avoided.as_ref().filter(|_| avoided != self.avoided) {
            tracing::warn!("{text}");
        }
        self.avoided = avoided;
        let busy: BTreeSet<_> = self.running.iter().map(|running| running.step.group).collect();
        let mut firsts: Vec<_> = plan.steps.chunk_by(|a, b| a.group == b.group).map(|steps| steps[0]).collect();
        firsts.sort_by_key(|step| layout.groups[&step.group].may_be_stuck());
        let resumed = self.take_over(plan, layout, &busy);
        firsts.extend(resumed.values().copied());
        (self.queued, self.remaining) = (BTreeMap::new(), plan.steps.len() + resumed.len());
        for (rank, step) in firsts.into_iter().enumerate() {
            let group = &layout.groups[&step.group];
            let is_dispensable = |old| group.members.iter().any(|it| it.replica == old && group.is_dispensable(it));
            let is_swap = step.reason == Reason::Repair
                && matches!(step.action, Action::Move { replica, from, to } if from != to && is_dispensable(replica));
            let given_up = match step.action {
                Action::Remove { from, .. } if step.reason == Reason::Abort => Some(from),
                Action::Move { from, .. } if is_swap => Some(from),
                _ => None,
            };
            if let Some(from) = given_up.filter(|from| !is_swap || group.stalled == Some(*from)) {
                self.targets.note_abort(from, step.group, group, now);
            }
            let machine = group.machine_type.clone().unwrap_or_default();
            let planned = Planned { step, basis: basis_of(group), machine, is_swap };
            // An abort or a swap does not wait for the running move that it cancels.
            let is_superseded = |Running { step: earlier, .. }: &Running| {
                let is_ended = if is_swap { earlier.action.target() == given_up } else { given_up.is_some() };
                earlier.group == step.group && earlier.reason != Reason::Abort && is_ended
            };
            if !busy.contains(&step.group) || self.running.extract_if(.., |running| is_superseded(running)).count() > 0
            {
                self.queued.entry(step.action.target()).or_default().push_back((rank, planned));
            }
        }
        let target = |group: &GroupId| {
            // A move that transfers nothing does not count against the limits on concurrent moves.
            let transfers = !layout.groups[group].is_leaderless && !self.handovers.is_blocked(*group);
            let mut members = layout.groups[group].members.iter().filter(|_| transfers);
            members.find(|member| matches!(member.change, Some(MemberChange::Promotion(_)))).map(|member| member.host)
        };
        let others = plan.pending.iter().filter(|group| !busy.contains(group) && !resumed.contains_key(group));
        self.others = others.map(target).collect();
    }

    /// Returns steps that resume the moves that were abandoned before their new member started. A target that cannot
    /// start the member reports its error only to the caller that invites it.
    fn take_over(&mut self, plan: &Plan, layout: &Layout, busy: &BTreeSet<GroupId>) -> BTreeMap<GroupId, Step> {
        let (earlier, mut resumed) = (std::mem::take(&mut self.abandoned), BTreeMap::new());
        for &group in plan.pending.iter().filter(|group| !busy.contains(group)) {
            let Some(step) = unstarted_step(group, layout) else { continue };
            let plans = earlier.get(&group).copied().unwrap_or(0).saturating_add(1);
            self.abandoned.insert(group, plans);
            if plans >= ABANDONED_PLANS {
                resumed.insert(group, step);
            }
        }
        resumed
    }

    /// The number of steps towards this host that have yet to start.
    pub(crate) fn queued_for(&self, host: HostId) -> usize {
        self.queued.get(&Some(host)).map_or(0, VecDeque::len)
    }

    /// Drops the queue, because its plan is stale.
    pub(crate) fn clear(&mut self) {
        self.queued.clear();
    }

    pub(crate) fn start(&mut self, placement: &Arc<Placement>, options: &RebalanceOptions, now: Duration) {
        self.next_start = self.next_start.max(now.saturating_sub(TICK));
        while self.next_start <= now
            && let Some((_, Planned { step, basis, machine, is_swap })) = self.next(options)
        {
            tracing::info!(reason = ?step.reason, "starting to {step}");
            let result = match step.action {
                Action::Move { replica, to, .. } if self.repaired == Some(to) => {
                    placement.rebuild_replica(step.group, replica, to, basis, options.stall_timeout)
                }
                Action::Move { replica, to, .. } if is_swap => {
                    placement.swap_replica(step.group, replica, to, basis, options.stall_timeout)
                }
                _ => begin_step(placement, &step, basis, options.stall_timeout),
            };
            self.running.push(Running { step, basis, machine, result });
            self.remaining -= 1;
            self.next_start += Duration::from_secs(1) / options.moves_per_second;
        }
    }

    /// Takes the most urgent step that the limits allow. Removals have a separate limit, because they free the capacity
    /// that stuck moves hold.
    fn next(&mut self, options: &RebalanceOptions) -> Option<(usize, Planned)> {
        let active = || self.running.iter().filter(|running| !self.handovers.is_blocked(running.step.group));
        let under_way = || active().map(|running| running.step.action.target());
        let moves = || under_way().chain(self.others.iter().copied()).flatten();
        let may_move = moves().count() < options.concurrent_moves;
        let has_room = |target: Option<HostId>| match target {
            Some(to) => may_move && moves().filter(|other| *other == to).count() < options.concurrent_moves_per_host,
            None => under_way().filter(Option::is_none).count() < options.concurrent_moves,
        };
        let heads = self.queued.iter().filter_map(|(target, queue)| Some((queue.front()?.0, *target)));
        let (_, target) = heads.filter(|(_, target)| has_room(*target)).min()?;
        self.queued.get_mut(&target)?.pop_front()
    }

    /// Collects the results, and returns the steps that have succeeded.
    pub(crate) fn collect(&mut self, now: Duration) -> &[Step] {
        let before = self.done.len();
        self.running.retain_mut(|Running { step, machine, result, .. }| {
            match Pin::new(result).poll(&mut Context::from_waker(Waker::noop())) {
                Poll::Pending => return true,
                Poll::Ready(Ok(_)) => {
                    self.done.push(*step);
                    self.failed.remove(&step.group);
                    self.problem = None;
                    step.action.target().into_iter().for_each(|to| self.targets.note_success(to, machine.clone()));
                }
                // Somebody else is changing the cluster too. Continuing with the stale plan would move too many
                // replicas.
                Poll::Ready(Err(error)) if is_conflict(&error) => self.queued.clear(),
                Poll::Ready(Err(error)) => {
                    tracing::warn!(%error, "failed to {step}");
                    self.failed.insert(step.group);
                    if let Some(to) = step.action.target().filter(|to| blames(&error, step.group, *to)) {
                        self.targets.note_failed_move(to, machine.clone(), error.to_string(), now);
                        self.queued.remove(&Some(to));
                    }
                    self.problem = Some(format!("failed to {step}: {error}"));
                }
            }
            false
        });
        &self.done[before..]
    }

    /// Whether no step is running or about to start, so that nothing changes until the next survey.
    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_empty() && (self.queued.values().all(VecDeque::is_empty) || !self.others.is_empty())
    }

    pub(crate) fn progress(&self) -> RebalanceProgress {
        let running = self.running.len() + self.others.len();
        let problem = self.problem.clone().or_else(|| self.avoided.clone());
        RebalanceProgress { done: self.done.len(), running, remaining: self.remaining, problem }
    }

    /// Explains a lack of progress by the last failure, the oldest running step or else `awaited`, and by the hosts'
    /// health.
    pub(crate) fn explain_stall(&self, awaited: &str) -> String {
        let oldest = || self.running.first().map(|running| format!("still trying to {}", running.step));
        let failing = || self.targets.failing().next().map(|(host, _, error)| format!("host {host} failed: {error}"));
        let cause = self.problem.clone().or_else(oldest).or_else(failing).unwrap_or_else(|| awaited.to_owned());
        self.avoided.iter().fold(cause, |cause, avoided| format!("{cause}; {avoided}"))
    }

    pub(crate) fn take_done(&mut self) -> Vec<Step> {
        std::mem::take(&mut self.done)
    }
}

/// Names the first host that the planner avoids, and counts the others.
fn describe_impaired(layout: &Layout) -> Option<String> {
    let mut impaired = layout.hosts.iter().filter(|(_, host)| host.is_impaired() && !host.leaving);
    let (id, health) = impaired.next().map(|(id, host)| (id, host.health))?;
    let others = match impaired.count() {
        0 => String::new(),
        count => format!(" (and likewise {count} more)"),
    };
    let remedy = health.cause()?.remedy();
    Some(format!("host {id} is {health}, so it gets only the replicas that no other host can take{others}: {remedy}"))
}

/// The step under way in a group, if its new member does not run.
pub(crate) fn unstarted_step(group: GroupId, layout: &Layout) -> Option<Step> {
    let members = &layout.groups[&group].members;
    let (to, replaced) = members.iter().find_map(|member| match member.change {
        Some(MemberChange::Promotion(old)) if member.state == MemberState::Unavailable => Some((member.host, old)),
        _ => None,
    })?;
    let Some(replica) = replaced else {
        return Some(Step { group, action: Action::Add { to }, reason: Reason::Replicas });
    };
    let old = members.iter().find(|member| member.replica == replica)?;
    let reason = if layout.groups[&group].gives_up(old) {
        Reason::Repair
    } else if layout.hosts.get(&old.host).is_some_and(|host| host.leaving) {
        Reason::Decommission
    } else {
        Reason::Balance
    };
    Some(Step { group, action: Action::Move { replica, from: old.host, to }, reason })
}
