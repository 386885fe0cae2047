//! Moves a step worker's leaders to other hosts at a bounded rate: because this host is not fit, or to balance leaders.
//!
//! A *pass* visits every replica once. On a host that sheds its leaders, a pass offers each leadership to the
//! successors in turn, and is repeated while leaders remain. For balancing, a pass transfers leaders until the planned
//! number for each peer has been moved.
//!
//! Invariants: a pass wakes only the groups that it tries to move. While no leaders need to move, there is no pass and
//! no timer.

use crate::replica::Replica;
use crate::state::HostShared;
use crate::state::peers::leadership::{DrainProgress, DrainSurvey};
use crate::status::health::{HealthCause, HostHealth};
use crate::step::StepWorker;
use crate::util::SlotRef;
use longboat_raft::{HostId, ReplicaId, Role, Time, Willingness};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// The time between two steps of a pass.
const STEP_NANOS: u64 = 5_000_000;
/// The most leaders that a step wakes: 3,200 a second share frames and syncs, and leave room for clients.
const STARTS_PER_STEP: usize = 16;
/// The most replicas that a step looks at.
const VISITS_PER_STEP: u32 = 4096;
/// The most transfers in flight, so that slow peers slow the pass down instead of pausing more groups.
const ATTEMPTS_MAX: usize = 64;

/// A worker's part in moving leaders.
#[derive(Default)]
pub(super) struct Handover {
    /// The number of the host's latest request to move leaders that this worker has seen, and the host health that the
    /// worker's replicas were last told.
    request: u64,
    health: HostHealth,
    leaders: usize,
    pass: Option<Pass>,
    /// When the next pass starts, once the current pass has ended.
    next_pass: Option<Time>,
    /// The next slot to visit. It outlasts a pass, so that balancing does not always pick the same groups.
    cursor: u32,
    attempts: Vec<Attempt>,
    /// The leaders that were offered to each host since this host's health changed.
    offered: BTreeMap<HostId, u64>,
}

#[derive(Default)]
struct Pass {
    slots_left: u32,
    step_at: Time,
    has_moved: bool,
    /// A leader stayed although it has a successor, which was not ready.
    has_waiting: bool,
}

/// A leader that is being moved.
struct Attempt {
    at: SlotRef,
    tried: SmallVec<ReplicaId, 2>,
    /// How long to wait for a replica that is being elected.
    until: Time,
}

/// The peers to which a host in its current health gives leaders.
struct Targets {
    fit: Vec<HostId>,
    /// The peers that receive a group's leadership only if the group has no successor on a fit host.
    reluctant: Vec<HostId>,
}

impl Targets {
    fn new(host: &HostShared, own: HostHealth) -> Self {
        let must_leave = own.willingness() == Willingness::Unwilling;
        let mut fit = host.peers_with(HostHealth::is_fit);
        let mut reluctant = host.peers_with(|peer| must_leave && peer.willingness() == Willingness::Reluctant);
        if own == HostHealth::Unfit(HealthCause::DiskStalled) {
            // Skip peers with an overdue write: hosts that share storage stall together, but do not all notice at the
            // same moment.
            for hosts in [&mut fit, &mut reluctant] {
                hosts.retain(|peer| !host.peers.has_overdue_write(*peer));
            }
        }
        Self { fit, reluctant }
    }

    fn is_empty(&self) -> bool {
        self.fit.is_empty() && self.reluctant.is_empty()
    }

    /// The members that may take the replica's place as leader, and their hosts.
    fn successors(&self, replica: &mut Replica) -> SmallVec<(ReplicaId, HostId), 4> {
        let fit = replica.successors(&self.fit);
        if fit.is_empty() { replica.successors(&self.reluctant) } else { fit }
    }
}

impl Handover {
    pub(super) fn willingness(&self) -> Willingness {
        self.health.willingness()
    }

    fn sheds(&self) -> bool {
        self.health.sheds_leaders()
    }

    fn request_pass(&mut self) {
        self.next_pass = Some(Time::ZERO);
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.pass.as_ref().map(|pass| pass.step_at).or(self.next_pass)
    }

    /// Records whether the replica leads.
    pub(super) fn count_leader(&mut self, host: &HostShared, replica: &mut Replica, leads: bool) {
        if !replica.flow.set_leads(leads) {
            return;
        }
        host.leadership.count_leader(leads);
        self.leaders = if leads { self.leaders + 1 } else { self.leaders - 1 };
        if leads && self.sheds() {
            self.request_pass();
        }
    }

    /// Starts a transfer to the next successor. Returns false if there is none.
    fn offer(&mut self, now: Time, replica: &mut Replica, attempt: &mut Attempt, targets: &Targets) -> bool {
        let mut successors = targets.successors(replica);
        let preferred = replica.core.shared_config().preferred;
        replica.take_applied();
        let core = &mut replica.core;
        let mut start = |to| {
            let is_new = !attempt.tried.contains(&to);
            let starts = is_new && core.hand_over(now, to);
            attempt.tried.extend(starts.then_some(to));
            starts
        };
        if !self.sheds() {
            let give = |to| successors.iter().any(|&(id, host)| host == to && start(id));
            let host = &replica.shared.host;
            let stays = preferred.is_some()
                || !host.balances_leader_of(replica.shared.group, replica.shared.replica)
                || replica.shared.is_placed_by_load();
            return !stays && host.leadership.spend_quota(give);
        }
        successors.sort_by_key(|(id, host)| (Some(*id) != preferred, self.offered.get(host).copied()));
        let Some(&(_, host)) = successors.iter().find(|(id, _)| start(*id)) else {
            self.pass.iter_mut().for_each(|pass| pass.has_waiting |= !successors.is_empty());
            return false;
        };
        *self.offered.entry(host).or_default() += 1;
        true
    }
}

impl StepWorker {
    /// Acts on the host's requests, and takes the step of a pass that is due.
    pub(super) fn hand_over_leaders(&mut self, now: Time) {
        let (request, health) = (self.host.leadership.request(), self.host.own_health());
        if std::mem::replace(&mut self.handover.request, request) != request || health != self.handover.health {
            self.set_health(health);
            self.handover.pass = None;
            self.handover.request_pass();
        }
        if self.handover.deadline().is_none_or(|at| now < at) {
            return;
        }
        if self.handover.pass.is_none() {
            self.handover.next_pass = None;
            self.handover.pass = Some(Pass { slots_left: self.table.slots().end, ..Pass::default() });
        }
        let targets = Targets::new(&self.host, self.handover.health);
        for attempt in std::mem::take(&mut self.handover.attempts) {
            self.continue_attempt(now, attempt, &targets);
        }
        self.visit_replicas(now, &targets);
        let is_over = |pass: &mut Pass| pass.slots_left == 0 && self.handover.attempts.is_empty();
        match self.handover.pass.take_if(is_over) {
            Some(pass) => self.end_pass(now, &pass),
            None => self.handover.pass.iter_mut().for_each(|pass| pass.step_at = now.plus_nanos(STEP_NANOS)),
        }
    }

    fn set_health(&mut self, health: HostHealth) {
        let willingness = health.willingness();
        if std::mem::replace(&mut self.handover.health, health).willingness() == willingness {
            return;
        }
        self.handover.offered.clear();
        for slot in self.table.slots() {
            if self.table.get(slot).is_some() {
                let replica = self.table.replica(slot);
                replica.core.set_willingness(willingness);
                if health.is_fit() {
                    self.timers.wheel.schedule(slot, replica.deadline());
                }
            }
        }
    }

    fn visit_replicas(&mut self, now: Time, targets: &Targets) {
        let sheds = self.handover.sheds();
        let moves = !targets.is_empty() && (sheds || self.host.leadership.has_quotas());
        let Some(pass) = &mut self.handover.pass else { return };
        let mut left = if moves { pass.slots_left } else { 0 };
        let (end, mut starts) = (left.saturating_sub(VISITS_PER_STEP), 0);
        while left > end && starts < STARTS_PER_STEP && self.handover.attempts.len() < ATTEMPTS_MAX {
            let slot = self.handover.cursor;
            (self.handover.cursor, left) = ((slot + 1) % self.table.slots().end, left - 1);
            let role = self.table.get(slot).map(|replica| replica.core.role());
            if role != Some(Role::Leader) && !(sheds && role == Some(Role::Candidate)) {
                continue;
            }
            let replica = self.table.replica(slot);
            let at = replica.at();
            let until = now.plus_nanos(replica.core.shared_config().election_timeout_nanos);
            let is_new = self.handover.attempts.iter().all(|attempt| attempt.at != at);
            let began = is_new && self.continue_attempt(now, Attempt { at, tried: SmallVec::new(), until }, targets);
            starts += usize::from(began);
        }
        self.handover.pass.iter_mut().for_each(|pass| pass.slots_left = left);
    }

    /// Keeps the attempt, and returns true, if it is in flight or has another successor to try.
    fn continue_attempt(&mut self, now: Time, mut attempt: Attempt, targets: &Targets) -> bool {
        let handover = &mut self.handover;
        let Some(replica) = self.table.replica_at(attempt.at) else { return false };
        let core = &replica.core;
        let is_elected = core.role() == Role::Leader && core.group_commit().is_some();
        let goes_on = match core.role() {
            _ if core.transfer_target().is_some() => true,
            Role::Leader if is_elected => {
                let may_try = handover.sheds() || attempt.tried.is_empty();
                let began = may_try && handover.offer(now, replica, &mut attempt, targets);
                if began {
                    self.table.activate(attempt.at.slot);
                }
                began
            }
            Role::Leader | Role::Candidate => {
                handover.sheds() && now < attempt.until && !targets.successors(replica).is_empty()
            }
            Role::Follower | Role::PreCandidate => {
                if !attempt.tried.is_empty() && core.leader().is_some() {
                    self.host.leadership.count_move();
                    handover.pass.iter_mut().for_each(|pass| pass.has_moved = true);
                }
                false
            }
        };
        handover.attempts.extend(goes_on.then_some(attempt));
        goes_on
    }

    fn end_pass(&mut self, now: Time, pass: &Pass) {
        let handover = &mut self.handover;
        if !handover.sheds() {
            return;
        }
        let progress = if handover.next_pass.is_some() || (pass.has_moved && pass.has_waiting) {
            handover.request_pass();
            DrainProgress::Moving
        } else if handover.leaders == 0 {
            DrainProgress::Done
        } else {
            // A successor may catch up, return or become fit.
            handover.next_pass = self.host.peers.shortest_timeout().map(|timeout| now.plus_nanos(timeout / 2));
            if pass.has_waiting { DrainProgress::Waiting } else { DrainProgress::Done }
        };
        self.host.leadership.report(self.index, handover.request, progress);
    }

    /// Lists the groups that depend on this host, without waking any.
    pub(super) fn survey(&mut self) -> DrainSurvey {
        let (available, mut survey) = (self.host.available_peers(), DrainSurvey::default());
        for slot in self.table.slots() {
            if self.table.get(slot).is_some() {
                let replica = self.table.replica(slot);
                let group = replica.config.group;
                survey.leaders.extend((replica.core.role() == Role::Leader).then_some(group));
                survey.quorum_at_risk.extend(replica.is_needed_for_quorum(&available).then_some(group));
            }
        }
        survey
    }
}
