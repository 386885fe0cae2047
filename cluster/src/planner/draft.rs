//! One group during planning: where each member is, and where it is going.
//!
//! Steps are the difference between the current and the planned placement, so a member that the planner moves twice
//! still costs one step.
//!
//! Invariants: no two seats (members of the planned group) share a host, and no seat goes to a host that another member
//! has yet to leave.

use super::hosts::{HostIndex, Hosts};
use super::weights::{Footprint, Size};
use super::{
    Action, Goal, GroupLayout, MemberChange, MemberLayout, MemberState, PlanError, PlanOptions, Reason, SkipReason,
    Step,
};
use longboat_raft::{GroupId, HostId, ReplicaId, ReplicaKind};
use std::collections::BTreeSet;

/// The result of planning a group's required changes, before balancing.
pub(super) enum Outcome<'a> {
    Draft(Draft<'a>),
    /// A change is under way.
    Pending,
    /// The group needs nothing, and cannot be changed.
    Unchanged,
}

pub(super) struct Draft<'a> {
    id: GroupId,
    machine_type: &'a str,
    size: Size,
    strays: &'a [HostId],
    ailing: &'a [HostId],
    failed_on: &'a [HostId],
    /// The group needs more hosts than it can get.
    is_short: bool,
    /// The group is not moved for balance. The controller learns how many voters a group lacks only once the group has
    /// a leader.
    awaits_leader: bool,
    /// The group's further moves go only to hosts that have been stable.
    is_cautious: bool,
    /// The group puts several voters in one zone rather than use a host that is unsound or on which the group has
    /// failed. The controller spreads the group again later.
    may_crowd: bool,
    /// The group accepts hosts that cannot reach each other, as a new group does if there are no other hosts.
    ignores_links: bool,
    seats: Vec<Seat>,
    removals: Vec<(ReplicaId, HostIndex, Reason)>,
}

/// A member of the planned group.
#[derive(Clone, Copy)]
struct Seat {
    kind: ReplicaKind,
    host: HostIndex,
    /// The present member and its host, unless the seat is new.
    holder: Option<(ReplicaId, HostIndex)>,
    is_running: bool,
    /// Why the current member must be replaced, even if its replacement stays on the same host.
    forced: Option<Reason>,
    /// Why the seat first moved, if it is not forced.
    moved: Option<Reason>,
}

/// Chooses the hosts of a new group, and adds it to their load.
pub(super) fn place(
    id: GroupId,
    machine_type: &str,
    replicas: usize,
    options: &PlanOptions,
    hosts: &mut Hosts,
) -> Result<Vec<HostId>, PlanError> {
    let mut draft = Draft::new(id, machine_type, Size::default());
    let zones = options.min_zones.unwrap_or(1).min(replicas);
    if draft.resize(replicas, hosts).is_err() || draft.zones(hosts) < zones {
        draft = Draft { ignores_links: true, ..Draft::new(id, machine_type, Size::default()) };
    }
    if draft.resize(replicas, hosts).is_err() || draft.zones(hosts) < zones {
        hosts.check_room(replicas, zones, Some(machine_type))?;
    }
    draft.add_load(hosts);
    Ok(draft.seats.iter().map(|seat| hosts.id(seat.host)).collect())
}

impl<'a> Draft<'a> {
    fn new(id: GroupId, machine_type: &'a str, size: Size) -> Self {
        Self {
            id,
            machine_type,
            size,
            strays: &[],
            ailing: &[],
            failed_on: &[],
            is_short: false,
            awaits_leader: false,
            is_cautious: false,
            may_crowd: false,
            ignores_links: false,
            seats: Vec::new(),
            removals: Vec::new(),
        }
    }

    /// Makes every change but those for balance, and updates the load of `hosts` unless it fails.
    pub(super) fn prepare(
        id: GroupId,
        group: &'a GroupLayout,
        goal: Goal,
        options: &PlanOptions,
        hosts: &mut Hosts,
    ) -> Result<Outcome<'a>, SkipReason> {
        let machine_type = group.machine_type.as_deref();
        let mut draft = Self {
            strays: &group.strays,
            ailing: &group.ailing,
            failed_on: &group.failed_on,
            awaits_leader: goal == Goal::Maintain && group.is_leaderless,
            may_crowd: matches!(goal, Goal::Maintain | Goal::Catalog),
            ..Self::new(id, machine_type.unwrap_or(""), Size::of(group))
        };
        let is_pending = draft.read(group, goal, options, hosts);
        let has_witness = draft.seats.iter().any(|seat| seat.kind == ReplicaKind::Witness);
        let voters = draft.voters().count();
        let wanted = if has_witness { voters } else { options.replicas.or(group.wanted.voters).unwrap_or(voters) };
        match machine_type {
            None if draft.priority().is_some() => return Err(SkipReason::Unmanaged),
            _ if !has_quorum(group, hosts) => return Err(SkipReason::NoQuorum),
            None => return Ok(Outcome::Unchanged),
            Some(_) if is_pending => return Ok(Outcome::Pending),
            Some(_) => {}
        }
        // The zone of a host that is down may be unknown.
        let is_known = |seat: &&Seat| hosts.layout(seat.host).up || hosts.layout(seat.host).zone.is_some();
        let zones = options.min_zones.unwrap_or_else(|| count_zones(draft.voters().filter(is_known), hosts));
        if goal == Goal::Catalog {
            draft.dismiss(wanted);
        }
        if matches!(goal, Goal::Maintain | Goal::Catalog) {
            draft.restore(wanted, hosts);
        } else {
            draft.resize(wanted, hosts)?;
            draft.evacuate(hosts)?;
        }
        let spreads = match goal {
            Goal::Rebalance | Goal::Decommission(_) | Goal::Catalog => true,
            Goal::Repair(_) => false,
            Goal::Maintain => options.balance || group.wanted.spread,
        };
        if draft.is_healthy() && spreads {
            draft.is_cautious = goal == Goal::Maintain && group.wanted.spread;
            draft.spread(hosts);
        }
        if draft.zones(hosts) < zones.min(wanted) {
            return Err(SkipReason::TooFewZones);
        }
        if draft.priority().is_some() {
            let counted = group.members.iter().filter(|member| !group.is_outgoing(member));
            for member in counted {
                hosts.shift(hosts.weights().footprint(draft.size, member.kind), Some(hosts.index(member.host)), None);
            }
            draft.add_load(hosts);
        }
        Ok(Outcome::Draft(draft))
    }

    /// Creates a seat for each member, and aborts promotions that cannot finish. Returns whether another change is
    /// under way.
    fn read(&mut self, group: &GroupLayout, goal: Goal, options: &PlanOptions, hosts: &Hosts) -> bool {
        let mut is_pending = false;
        for member in &group.members {
            let at = hosts.index(member.host);
            let host = hosts.layout(at);
            let forced = match goal {
                Goal::Repair(repaired) if repaired != member.host => None,
                Goal::Repair(_) if group.dissenters.contains(&member.host) => Some(Reason::Repair),
                _ if host.leaving && goal != Goal::Maintain => Some(Reason::Decommission),
                _ if group.gives_up(member) => Some(Reason::Repair),
                Goal::Catalog if host.is_front_end && group.members.iter().all(|it| is_running(it, hosts)) => {
                    Some(Reason::Balance)
                }
                _ => None,
            };
            let cannot_start = member.state != MemberState::Running && host.record.barred.contains(self.machine_type);
            let is_stuck = !host.up || host.leaving || group.gives_up(member) || cannot_start;
            let is_slow = host.is_impaired() || group.stalled == Some(member.host);
            let is_misplaced = || {
                blocks_refill(group, member, goal, hosts)
                    || (is_slow
                        && !matches!(goal, Goal::Repair(_))
                        && can_spare(group, member, self.may_crowd, options, hosts))
            };
            if matches!(member.change, Some(MemberChange::Promotion(_))) && (is_stuck || is_misplaced()) {
                self.removals.push((member.replica, at, Reason::Abort));
                continue;
            }
            is_pending |= member.change.is_some();
            let (holder, is_running) = (Some((member.replica, at)), is_running(member, hosts));
            self.seats.push(Seat { kind: member.kind, host: at, holder, is_running, forced, moved: None });
        }
        is_pending
    }

    fn resize(&mut self, wanted: usize, hosts: &Hosts) -> Result<(), SkipReason> {
        while self.voters().count() < wanted {
            let host = self.best(None, hosts).ok_or_else(|| self.shortage(hosts))?;
            let forced = Some(Reason::Replicas);
            self.seats.push(Seat {
                kind: ReplicaKind::Voter,
                host,
                holder: None,
                is_running: false,
                forced,
                moved: None,
            });
        }
        while self.voters().count() > wanted {
            // A member that does not run goes first, so the quorum survives, and then a member that does not serve.
            let excess = |at: &usize| {
                let seat = &self.seats[*at];
                let crowd = self.voters_in(hosts.zone(seat.host), None, hosts);
                let is_last_resort = hosts.is_last_resort(seat.host, self.machine_type);
                let ails = self.ailing.contains(&hosts.id(seat.host));
                (!seat.is_running, ails, seat.forced.is_some(), crowd, is_last_resort, hosts.load(seat.host))
            };
            let at = (0..self.seats.len()).filter(|at| self.seats[*at].votes()).max_by_key(excess);
            let seat = self.seats.remove(at.expect("there is a voter too many"));
            self.removals.extend(seat.holder.map(|(replica, host)| (replica, host, Reason::Replicas)));
        }
        Ok(())
    }

    /// Removes the surplus voters that are on leaving hosts, before any other voter. Voters that do not run are removed
    /// first.
    fn dismiss(&mut self, wanted: usize) {
        self.seats.sort_by_key(|seat| seat.is_running);
        let surplus = self.voters().count().saturating_sub(wanted);
        let leavers = self.seats.extract_if(.., |seat| seat.forced == Some(Reason::Decommission)).take(surplus);
        self.removals.extend(
            leavers.filter_map(|seat| seat.holder).map(|(replica, host)| (replica, host, Reason::Decommission)),
        );
    }

    /// Finds a new host for each member that must be replaced and whose current host cannot take the replacement.
    /// Members that do not run choose first, and voters choose before non-voting members.
    fn evacuate(&mut self, hosts: &Hosts) -> Result<(), SkipReason> {
        let mut order = Vec::from_iter(0..self.seats.len());
        order.sort_by_key(|at| (self.seats[*at].is_running, !self.seats[*at].votes()));
        for at in order {
            if self.must_leave(&self.seats[at], hosts) {
                self.seats[at].host = self.best(Some(at), hosts).ok_or_else(|| self.shortage(hosts))?;
            }
        }
        Ok(())
    }

    /// Like `resize` and `evacuate`, as far as there are hosts. A lost member is replaced before a voter is added.
    fn restore(&mut self, wanted: usize, hosts: &Hosts) {
        self.resize(wanted.min(self.voters().count()), hosts).expect("removals need no host");
        if self.evacuate(hosts).is_err() {
            for at in 0..self.seats.len() {
                if self.must_leave(&self.seats[at], hosts) {
                    (self.seats[at].forced, self.is_short) = (None, true);
                }
            }
        }
        self.is_short |= self.resize(wanted, hosts).is_err();
    }

    fn add_load(&self, hosts: &mut Hosts) {
        for (at, seat) in self.seats.iter().enumerate() {
            hosts.shift(self.footprint(Some(at), hosts), None, Some(seat.host));
        }
    }

    /// The load and disk space that a planned member, or a new voter, adds to its host.
    pub(super) fn footprint(&self, seat: Option<usize>, hosts: &Hosts) -> Footprint {
        hosts.weights().footprint(self.size, seat.map_or(ReplicaKind::Voter, |at| self.seats[at].kind))
    }

    /// Whether the host has disk space for a seat.
    fn fits(&self, seat: Option<usize>, host: HostIndex, hosts: &Hosts) -> bool {
        hosts.has_room(host, self.footprint(seat, hosts))
    }

    pub(super) fn is_short(&self) -> bool {
        self.is_short
    }

    /// Why no host is free.
    pub(super) fn shortage(&self, hosts: &Hosts) -> SkipReason {
        let is_free = |at| self.hosts().all(|own| own != at) && !hosts.layout(at).is_unsound();
        let is_blocked =
            |at| self.strays.contains(&hosts.id(at)) && hosts.accepts(at, self.machine_type) && is_free(at);
        if hosts.targets().any(is_blocked) { SkipReason::StrayReplica } else { SkipReason::TooFewHosts }
    }

    fn must_leave(&self, seat: &Seat, hosts: &Hosts) -> bool {
        seat.forced.is_some()
            && (!hosts.accepts(seat.host, self.machine_type) || self.strays.contains(&hosts.id(seat.host)))
    }

    /// Moves voters out of crowded zones. Each move lowers the sum of the squared voter counts of the zones, so the
    /// loop terminates.
    fn spread(&mut self, hosts: &Hosts) {
        loop {
            let improvement = |(at, seat): (usize, &Seat)| {
                let crowd = self.voters_in(hosts.zone(seat.host), Some(at), hosts);
                let to = (seat.votes() && crowd > 0).then(|| self.best_fit(at, hosts))??;
                let rank = (crowd, seat.is_moving(), seat.kind == ReplicaKind::Voter, hosts.load(seat.host));
                (self.voters_in(hosts.zone(to), Some(at), hosts) < crowd).then_some((rank, at, to))
            };
            let Some((_, at, to)) = self.seats.iter().enumerate().filter_map(improvement).max() else { return };
            self.relocate(at, to, Reason::Zones);
        }
    }

    /// Returns the best other host for a seat, or for a new voter.
    fn best(&self, seat: Option<usize>, hosts: &Hosts) -> Option<HostIndex> {
        let among = |is_fit: &dyn Fn(HostIndex) -> bool| {
            let is_reliable = |at| is_fit(at) && !hosts.layout(at).is_unreliable(self.machine_type);
            let reliable = self.may_crowd.then(|| self.best_among(seat, hosts, is_reliable)).flatten();
            reliable.or_else(|| self.best_among(seat, hosts, is_fit))
        };
        let (best, has_failed) = (among(&|_| true)?, |at| self.failed_on.contains(&hosts.id(at)));
        // A replica that must move prefers a host without disk space to no host, and to a host in a more crowded zone.
        let crowd = |at| self.voters_in(hosts.zone(at), seat, hosts);
        let roomy =
            (!self.fits(seat, best, hosts)).then(|| among(&|at| self.fits(seat, at, hosts) && !hosts.is_impaired(at)));
        let best = roomy.flatten().filter(|at| crowd(*at) <= crowd(best)).unwrap_or(best);
        // `can_spare` would abort a move to a worse host in favour of `best`.
        let is_last_resort = |at| hosts.is_last_resort(at, self.machine_type);
        let is_worse = |at| hosts.is_impaired(at) || (is_last_resort(at) && !is_last_resort(best));
        let untried = has_failed(best).then(|| among(&|at| !has_failed(at) && !is_worse(at)));
        untried.flatten().or(Some(best))
    }

    fn best_among(&self, seat: Option<usize>, hosts: &Hosts, is_fit: impl Fn(HostIndex) -> bool) -> Option<HostIndex> {
        let kind = seat.map_or(ReplicaKind::Voter, |at| self.seats[at].kind);
        // A host that a member of the same kind leaves is free, because `relocate` swaps the two seats.
        let blocks = |other: &Seat, host| other.host == host || (other.kind != kind && other.origin() == Some(host));
        let is_cut_off = |host| {
            let cut_off = &hosts.layout(host).cut_off;
            let mut peers = self.seats.iter().flat_map(|other| other.origin().into_iter().chain([other.host]));
            !self.ignores_links && !cut_off.is_empty() && peers.any(|peer| cut_off.contains(&hosts.id(peer)))
        };
        let is_free = |host| {
            is_fit(host)
                && !self.strays.contains(&hosts.id(host))
                && (!self.is_cautious || !hosts.layout(host).record.is_unsettled)
                && !is_cut_off(host)
                && !self.seats.iter().any(|other| blocks(other, host))
                && !self.removals.iter().any(|(_, at, _)| *at == host)
        };
        let voters = |zone| if kind == ReplicaKind::NonVoting { 0 } else { self.voters_in(zone, seat, hosts) };
        hosts.best(self.machine_type, voters, is_free)
    }

    /// Like `best`, for a move that can wait until an impaired host has recovered, or a full host has room.
    fn best_fit(&self, seat: usize, hosts: &Hosts) -> Option<HostIndex> {
        self.best_among(Some(seat), hosts, |to| {
            !hosts.is_impaired(to)
                && self.fits(Some(seat), to, hosts)
                && !hosts.layout(to).record.is_crashing
                && !self.failed_on.contains(&hosts.id(to))
        })
    }

    /// Returns the least loaded host that a seat can move to without crowding a zone.
    pub(super) fn alternative(&self, at: usize, hosts: &Hosts) -> Option<HostIndex> {
        let (seat, crowd) = (&self.seats[at], |host| self.voters_in(hosts.zone(host), Some(at), hosts));
        let is_avoided = |to: &HostIndex| hosts.layout(*to).record.avoided.contains(self.machine_type);
        self.best_fit(at, hosts)
            .filter(|to| !is_avoided(to))
            .filter(|to| !seat.votes() || crowd(*to) <= crowd(seat.host))
    }

    pub(super) fn relocate(&mut self, at: usize, to: HostIndex, reason: Reason) {
        let returning = self.seats.iter().position(|seat| seat.origin() == Some(to)).unwrap_or(at);
        self.seats[at].host = self.seats[returning].host;
        self.seats[at].moved.get_or_insert(reason);
        self.seats[returning].host = to;
    }

    /// Returns the planned member that balancing may move off `host`, and whether the plan already moves that member.
    pub(super) fn movable_on(&self, host: HostIndex) -> Option<(usize, bool)> {
        let (at, seat) = self.seats.iter().enumerate().find(|(_, seat)| seat.host == host)?;
        let can_balance = seat.kind == ReplicaKind::Voter && self.is_healthy() && !self.awaits_leader;
        (seat.is_moving() || can_balance).then_some((at, seat.is_moving()))
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = HostIndex> + '_ {
        self.seats.iter().map(|seat| seat.host)
    }

    pub(super) fn id(&self) -> GroupId {
        self.id
    }

    /// Whether every member runs, once the forced steps are done.
    pub(super) fn is_healthy(&self) -> bool {
        self.seats.iter().all(|seat| seat.is_running || seat.forced.is_some())
    }

    /// The most urgent reason to change the group, if any.
    pub(super) fn priority(&self) -> Option<Reason> {
        self.seats.iter().filter_map(Seat::reason).chain(self.removals.iter().map(|(_, _, reason)| *reason)).min()
    }

    /// Lists the group's steps. The aborts of stuck moves come first. Members that do not run are replaced before the
    /// others, and removals come last.
    pub(super) fn steps(&self, hosts: &Hosts) -> Vec<Step> {
        let removals = self.removals.iter().map(|&(replica, from, reason)| {
            (if reason == Reason::Abort { 0 } else { 4 }, Action::Remove { replica, from: hosts.id(from) }, reason)
        });
        let moves = self.seats.iter().filter_map(|seat| {
            let (reason, to) = (seat.reason()?, hosts.id(seat.host));
            let Some((replica, from)) = seat.holder else { return Some((2, Action::Add { to }, reason)) };
            Some((if seat.is_running { 3 } else { 1 }, Action::Move { replica, from: hosts.id(from), to }, reason))
        });
        let mut steps: Vec<_> = removals.chain(moves).collect();
        steps.sort_by_key(|(order, _, reason)| (*order, *reason));
        steps.into_iter().map(|(_, action, reason)| Step { group: self.id, action, reason }).collect()
    }

    fn voters(&self) -> impl Iterator<Item = &Seat> {
        self.seats.iter().filter(|seat| seat.votes())
    }

    /// Counts the voters that stay in a zone, except one seat.
    fn voters_in(&self, zone: usize, except: Option<usize>, hosts: &Hosts) -> usize {
        let is_in = |seat: &Seat| seat.votes() && hosts.zone(seat.host) == zone && !self.must_leave(seat, hosts);
        self.seats.iter().enumerate().filter(|(at, seat)| Some(*at) != except && is_in(seat)).count()
    }

    fn zones(&self, hosts: &Hosts) -> usize {
        count_zones(self.voters(), hosts)
    }
}

impl Seat {
    fn votes(&self) -> bool {
        self.kind != ReplicaKind::NonVoting
    }

    fn origin(&self) -> Option<HostIndex> {
        self.holder.map(|(_, host)| host)
    }

    fn is_moving(&self) -> bool {
        self.reason().is_some()
    }

    fn reason(&self) -> Option<Reason> {
        self.forced.or(self.moved.filter(|_| self.origin() != Some(self.host)))
    }
}

/// Whether `new`, a member that awaits its promotion, has stalled and blocks the rebuild of another member on that
/// member's own host.
fn blocks_refill(group: &GroupLayout, new: &MemberLayout, goal: Goal, hosts: &Hosts) -> bool {
    let Some(machine_type) = &group.machine_type else { return false };
    let rebuildable = group.rebuildable.filter(|host| !group.rebuilt_on.contains(host));
    let awaits_refill = |lost: &MemberLayout| {
        (lost.state == MemberState::Lost || rebuildable == Some(lost.host))
            && lost.host != new.host
            && !matches!(goal, Goal::Repair(repaired) if repaired != lost.host)
            && hosts.accepts(hosts.index(lost.host), machine_type)
    };
    group.stalled == Some(new.host) && group.members.iter().any(awaits_refill)
}

/// Whether the move to `new`, a member that awaits its promotion, can be aborted because the next plan would not need
/// its host. Called if that host is impaired, or if the member has stalled, which excludes the host from planning once
/// the move is aborted.
fn can_spare(group: &GroupLayout, new: &MemberLayout, may_crowd: bool, options: &PlanOptions, hosts: &Hosts) -> bool {
    let Some(machine_type) = &group.machine_type else { return false };
    let old = group.members.iter().find(|old| new.change == Some(MemberChange::Promotion(Some(old.replica))));
    let has_stalled = group.stalled == Some(new.host);
    let needs_repair = group.members.iter().any(|member| group.gives_up(member));
    let wanted = options.replicas.or(group.wanted.voters);
    let present = group.members.iter().filter(|member| member.kind != ReplicaKind::NonVoting).count();
    match old {
        None if has_stalled && wanted.or(group.wanted.by_policy).is_some_and(|wanted| wanted <= present) => {
            return true;
        }
        // Keep the new member, because nothing else records that the group is to grow. The exception is a stalled
        // member that blocks a repair.
        None if wanted.is_none() && !(has_stalled && needs_repair) => return false,
        // A repair in place is not moved to another host, unless it has stalled.
        Some(old) if old.host == new.host && !has_stalled => return false,
        Some(old) if group.gives_up(old) => {}
        Some(old) if is_running(old, hosts) && !hosts.layout(hosts.index(old.host)).leaving => return true,
        _ => {}
    }
    let others = || group.members.iter().filter(|other| other.replica != new.replica && !group.is_outgoing(other));
    let is_in = |other: &MemberLayout, zone| {
        other.kind != ReplicaKind::NonVoting && hosts.zone(hosts.index(other.host)) == zone
    };
    let voters = |zone| others().filter(|other| is_in(other, zone)).count();
    let makes_way = |other: &MemberLayout| other.replica == new.replica && !has_stalled;
    let is_free = |at| group.members.iter().all(|other| makes_way(other) || other.host != hosts.id(at));
    let is_free = |at| is_free(at) && !group.strays.contains(&hosts.id(at));
    // A new member that is merely slow to load its snapshot must not be restarted on one host after another.
    let is_worse = |at| hosts.is_impaired(at) || (has_stalled && hosts.is_last_resort(at, machine_type));
    let takes_any_zone = may_crowd && has_stalled && (needs_repair || old.is_none());
    let is_candidate = |at| is_free(at) && !(takes_any_zone && is_worse(at));
    hosts.best(machine_type, voters, is_candidate).is_some_and(|at| !is_worse(at))
}

fn count_zones<'a>(seats: impl Iterator<Item = &'a Seat>, hosts: &Hosts) -> usize {
    seats.map(|seat| hosts.zone(seat.host)).collect::<BTreeSet<_>>().len()
}

fn is_running(member: &MemberLayout, hosts: &Hosts) -> bool {
    member.state == MemberState::Running && hosts.layout(hosts.index(member.host)).up
}

/// In a joint configuration, this checks the incoming half.
fn has_quorum(group: &GroupLayout, hosts: &Hosts) -> bool {
    let votes =
        |member: &&MemberLayout| member.kind != ReplicaKind::NonVoting && member.change != Some(MemberChange::Removal);
    let voters = || group.members.iter().filter(votes);
    voters().filter(|member| is_running(member, hosts)).count() > voters().count() / 2
}
