//! Lists the differences between one group, as its replicas report it, and the policy. This is a pure function.
//!
//! The reports are not from one instant. The newest membership that any replica knows says who the members are.

use super::listing::Expected;
use super::report::{Report, Row, Shape};
use super::{Difference, Survey};
use crate::catalog::GroupState;
use longboat_engine::{HealthCause, HostHealth, Problem, ReplicaRole, STORE_NOT_KNOWN, named_enum};
use longboat_raft::quorum::is_blocked;
use longboat_raft::{
    GroupEpoch, GroupId, HostId, Index, Member, Membership, Relation, ReplicaId, ReplicaKind, StoreId, Term,
};
use serde::Serialize;
use std::collections::BTreeSet;

/// The problems of a running member that delay or refuse requests.
const IMPAIRMENTS: &[Problem] =
    &[Problem::WorkerStalled, Problem::MachineStalled, Problem::StateLost, Problem::DiskFull, Problem::SingleCopy];

named_enum! {
    /// The condition of a group. A more serious condition sorts first.
    Condition {
        /// The catalog lists the group, but no host that answered has a replica that may serve.
        Missing = "missing",
        /// Too few of the group's voters run, or they cannot reach each other.
        NoQuorum = "no_quorum",
        /// A quorum runs, but no host that answered has the leader.
        NoLeader = "no_leader",
        /// The group serves, but lacks a member.
        UnderReplicated = "under_replicated",
        /// All members run, but a member has a problem that delays or refuses requests, or the group has lost a zone.
        Impaired = "impaired",
        /// The group may lack members, because it is being deleted, or is being created and has not served yet.
        Changing = "changing",
        /// The group has a leader and all its members.
        Healthy = "healthy",
    }
}

impl Condition {
    /// Whether the group needs attention.
    pub fn is_unhealthy(self) -> bool {
        self < Self::Changing
    }
}

named_enum! {
    /// Whether a member runs, as its own host reports.
    MemberCondition {
        /// The member runs.
        Running = "running",
        /// The host has the member's data, but does not run the member.
        Stopped = "stopped",
        /// The host does not have the member.
        Absent = "absent",
        /// The host has lost the data directory that held the member.
        Lost = "lost",
        /// The member's host did not answer.
        Unanswered = "unanswered",
    }
}

/// A group, as all hosts together see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct GroupView {
    /// The group's ID.
    pub group: GroupId,
    /// Whether this is the catalog's own group.
    pub is_catalog: bool,
    /// The group's newest epoch, unless the group is missing.
    pub epoch: Option<GroupEpoch>,
    /// The group's condition.
    pub condition: Condition,
    /// Why the group is not healthy. The texts are for people, and may change between releases.
    pub causes: Vec<String>,
    /// The leader's host.
    pub leader: Option<HostId>,
    /// The leader's term.
    pub term: Option<Term>,
    /// The entries that the slowest follower lacks, if there is a leader.
    pub lag: Option<u64>,
    /// The group's members, sorted by replica ID.
    pub members: Vec<MemberView>,
}

/// A member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MemberView {
    /// The member's replica ID.
    pub replica: ReplicaId,
    /// The member's host.
    pub host: HostId,
    /// Whether the member is a voter, a non-voting member or a witness.
    pub kind: ReplicaKind,
    /// Whether the member runs.
    pub condition: MemberCondition,
    /// The member's applied index, if its host reported it.
    pub applied: Option<Index>,
    /// The most serious problem that the member reports.
    pub problem: Option<Problem>,
}

/// One replica, as its host has reported it in the survey.
#[derive(Clone, Copy)]
pub(crate) struct Sighting<'a> {
    pub(crate) host: HostId,
    pub(crate) row: &'a Row,
    pub(crate) shape: &'a Shape,
}

impl Sighting<'_> {
    pub(crate) fn leads(&self) -> bool {
        self.row.role == ReplicaRole::Leader
    }

    pub(crate) fn runs(&self) -> bool {
        self.row.role != ReplicaRole::Stopped
    }

    /// The newest member on the host of `place`, if it was placed on that store.
    pub(crate) fn invites(&self, place: Member) -> Option<ReplicaId> {
        let (id, member) = self.shape.members.hosts.iter().rfind(|(_, member)| member.host == place.host)?;
        (*member == place).then_some(*id)
    }

    /// See [`may_be_only_copy`].
    fn may_be_only_copy(&self) -> bool {
        may_be_only_copy(self.row.replica, &self.shape.members, &self.shape.fenced)
    }

    /// See [`is_displaced`].
    fn is_displaced(&self, serving: &Membership) -> bool {
        is_displaced(self.row.replica, &self.shape.members, &self.shape.fenced, serving)
    }

    /// Whether the replica knows no members, because it is still joining or is corrupt.
    pub(super) fn is_blank(&self) -> bool {
        self.shape.members.hosts.is_empty()
    }
}

/// The result of comparing a group with the policy. It contains no formatted text, so it is cheap enough to compute for
/// every group.
pub(crate) struct Judged<'a> {
    pub(crate) group: GroupId,
    pub(crate) condition: Condition,
    /// The group's differences from the policy, sorted.
    pub(crate) differences: Vec<Difference>,
    pub(crate) members: Vec<MemberView>,
    /// All replicas of the group.
    pub(crate) sightings: &'a [Sighting<'a>],
    /// The replica with the newest membership, unless all are blank.
    pub(crate) newest: Option<Sighting<'a>>,
    leader: Option<Sighting<'a>>,
    /// A voter that agrees with a quorum, although no quorum would remain if every replica's fences were honoured. This
    /// voter's view then decides which members count as fenced.
    arbiter: Option<Sighting<'a>>,
}

impl<'a> Judged<'a> {
    /// `sightings` are the group's replicas, and `expected` is what the catalog says of the group.
    pub(super) fn new(
        survey: &Survey,
        group: GroupId,
        sightings: &'a [Sighting<'a>],
        expected: Option<&Expected>,
    ) -> Self {
        let age = |s: &Sighting<'_>| (s.row.epoch(), s.row.change_id, s.leads(), s.row.term);
        let newest = sightings.iter().copied().filter(|sighting| !sighting.is_blank()).max_by_key(age);
        let (differences, members, leader, arbiter) = Default::default();
        let mut judged =
            Self { group, condition: Condition::Healthy, differences, members, sightings, newest, leader, arbiter };
        judged.condition = match judged.membership() {
            Some(membership) => {
                judged.list_members(survey, membership);
                judged.arbiter = judged.find_arbiter(membership);
                if judged.arbiter.is_some() {
                    judged.list_members(survey, membership);
                }
                judged.leader = judged.held().filter(|s| s.leads()).max_by_key(|s| s.row.term).copied();
                judged.judge(survey, membership, expected)
            }
            None => judged.judge_unseen(survey, expected),
        };
        // A group can already serve although the catalog still records it as being created.
        let has_begun = |record: &Expected| match sightings {
            [] => record.has_begun,
            _ => sightings.iter().any(|sighting| !sighting.row.applied.is_zero() || !sighting.runs()),
        };
        if let Some(record) =
            expected.filter(|it| it.is_changing && !(it.state == GroupState::Creating && has_begun(it)))
        {
            let unfinished = match record.state {
                GroupState::Creating => Some(Difference::Creating),
                GroupState::Deleting => Some(Difference::Deleting),
                // The catalog's leader resolves an unfinished split's record by itself.
                GroupState::Splitting | GroupState::Reserved | GroupState::Live | GroupState::Deleted => None,
            };
            (judged.condition, judged.differences) = (Condition::Changing, Vec::from_iter(unfinished));
        }
        judged.differences.sort_unstable();
        judged
    }

    pub(crate) fn membership(&self) -> Option<&'a Membership> {
        self.newest.map(|newest| &newest.shape.members)
    }

    pub(super) fn epoch(&self) -> Option<GroupEpoch> {
        self.newest.or(self.sightings.last().copied()).map(|newest| newest.row.epoch())
    }

    /// The factory that manages any of the group's replicas.
    pub(crate) fn machine(&self) -> Option<&'a str> {
        self.sightings.iter().find_map(|sighting| sighting.shape.machine.as_deref())
    }

    /// Whether the group is the catalog, or a former catalog.
    pub(crate) fn is_catalog(&self) -> bool {
        self.sightings.iter().any(|sighting| sighting.shape.is_catalog())
    }

    /// The replicas that know a membership, but are not members of the group.
    pub(crate) fn outsiders(&self) -> impl Iterator<Item = &'a Sighting<'a>> + '_ {
        self.sightings.iter().filter(|sighting| !self.is_member(sighting) && !sighting.is_blank())
    }

    /// Whether a replica of the newest epoch may have the only copy of writes that the members lack.
    pub(super) fn may_need(&self, sighting: &Sighting<'_>) -> bool {
        let is_displaced = || self.membership().is_some_and(|members| sighting.is_displaced(members));
        Some(sighting.row.epoch()) == self.epoch()
            && (sighting.may_be_only_copy() || is_displaced() || self.has_diverged(sighting))
    }

    /// Whether a replica has applied a change that the newest membership lacks. Either that replica or the members have
    /// restarted the group from an empty log.
    fn has_diverged(&self, Sighting { row, shape, .. }: &Sighting<'_>) -> bool {
        let has_changed = !row.change_id.is_zero() && !shape.is_catalog();
        has_changed
            && self.newest.is_some_and(|newest| {
                Relation::of(row.history(), newest.row.history()) == Relation::Same
                    && !may_precede(&shape.members, &newest.shape.members)
            })
    }

    /// Whether the replica is a former member of the newest epoch.
    pub(super) fn has_removed(&self, Sighting { row, .. }: &Sighting<'_>) -> bool {
        Some(row.epoch()) == self.epoch()
            && self.membership().is_some_and(|members| members.removed.contains(&row.replica))
    }

    /// Whether `leader` leads a quorum that needs no current member. Former members have such a quorum only if they
    /// have restarted the group from an empty log.
    fn leads_outsiders(&self, leader: &Sighting<'_>) -> bool {
        let follows = |s: &&Sighting<'_>| s.runs() && s.row.term == leader.row.term && self.has_removed(s);
        leader.leads()
            && self.has_removed(leader)
            && !is_blocked(&leader.shape.members, |id| self.outsiders().filter(follows).all(|s| s.row.replica != id))
    }

    /// The difference to report for a replica that is not a member.
    pub(crate) fn outsider_difference(&self, outsider: &Sighting<'_>) -> Difference {
        let Sighting { host, row, shape } = *outsider;
        let is_shared = |host| self.members.iter().any(|member| member.host == host);
        let leads_apart = outsider.leads() && !shape.members.hosts.values().any(|member| is_shared(member.host));
        if leads_apart || self.newest.is_some_and(|newest| newest.row.history().conflicts_with(row.history())) {
            Difference::Twin(host)
        } else if self.may_need(outsider) {
            let is_contested =
                self.members.iter().any(|member| shape.fenced.contains(&member.replica)) || self.has_diverged(outsider);
            Difference::OnlyCopy { host, is_contested }
        } else if self.leads_outsiders(outsider) {
            Difference::Twin(host)
        } else if !self.has_state_everywhere() {
            Difference::Reserve(host)
        } else if shape.machine.is_some() && self.has_removed(outsider) {
            Difference::Leftover(host)
        } else {
            Difference::Outsider(host)
        }
    }

    /// The members that their hosts do not have.
    pub(super) fn absent_members(&self) -> impl Iterator<Item = (HostId, ReplicaId)> + '_ {
        self.members.iter().filter(|m| m.condition == MemberCondition::Absent).map(|m| (m.host, m.replica))
    }

    /// Whether another member ignores `replica`.
    pub(super) fn is_fenced(&self, replica: ReplicaId) -> bool {
        // The fences of the arbiter's followers apply too. If two replicas have fenced each other, the replica with the
        // lower ID does not count as fenced.
        let counts = |s: &Sighting<'_>| {
            let Some(arbiter) = &self.arbiter else { return true };
            let follows = !self.ignores(s, arbiter) && !self.ignores(arbiter, s);
            let stays = replica < s.row.replica && self.held().any(|o| o.row.replica == replica && self.ignores(o, s));
            s.host == arbiter.host || (follows && !stays && replica != arbiter.row.replica)
        };
        self.held().any(|s| s.shape.fenced.contains(&replica) && counts(s))
    }

    /// Whether the host's replica is a member that runs, and takes part.
    pub(super) fn serves_on(&self, host: HostId) -> bool {
        let runs = |member: &&MemberView| member.host == host && member.condition == MemberCondition::Running;
        self.members.iter().find(runs).is_some_and(|member| !self.dissents(member.replica))
    }

    /// Whether the member ignores the quorum that serves the group.
    pub(super) fn dissents(&self, replica: ReplicaId) -> bool {
        let ignores = |arbiter| self.held().any(|s| s.row.replica == replica && self.ignores(s, &arbiter));
        self.arbiter.is_some_and(ignores) || self.is_outvoted(replica)
    }

    /// Whether a running quorum may have restarted the group from an empty log, without the member. The quorum may have
    /// fenced the member too.
    pub(super) fn is_outvoted(&self, replica: ReplicaId) -> bool {
        let Some(members) = self.membership() else { return false };
        let runs = |id| self.members.iter().any(|m| m.replica == id && m.condition == MemberCondition::Running);
        // The members of that quorum may all have moved since. A member that merely lags behind those moves still takes
        // part.
        let is_apart = |s: &Sighting<'_>| {
            s.is_displaced(members) || self.has_diverged(s) || (s.may_be_only_copy() && !runs(replica))
        };
        self.held().any(|s| s.row.replica == replica && is_apart(s))
            && !is_blocked(members, |id| id == replica || !runs(id))
    }

    /// Whether `one` has fenced `other` for good. The fence of a member with a recorded store ends when that store
    /// returns.
    fn ignores(&self, one: &Sighting<'_>, other: &Sighting<'_>) -> bool {
        one.shape.fenced.contains(&other.row.replica)
            && self.membership().is_some_and(|members| recorded_store(members, other.row.replica).is_none())
    }

    /// Finds a voter that agrees with a quorum although fences seem to leave none. Hosts that have run on wrong data
    /// directories at the same time have not fenced each other, and may be a quorum.
    fn find_arbiter(&self, membership: &Membership) -> Option<Sighting<'a>> {
        let is = |id, condition| self.members.iter().any(|m| m.replica == id && m.condition == condition);
        let running = || self.held().filter(|s| s.runs() && membership.is_voter(s.row.replica));
        if !running().any(|s| is(s.row.replica, MemberCondition::Lost))
            || !is_blocked(membership, |id| !is(id, MemberCondition::Running))
        {
            return None;
        }
        let has_quorum = |one: &&Sighting<'_>| {
            let agrees = |other: &&Sighting<'_>| !self.ignores(one, other) && !self.ignores(other, one);
            !is_blocked(membership, |id| running().filter(agrees).all(|other| other.row.replica != id))
        };
        running().filter(has_quorum).max_by_key(|s| (s.leads(), s.row.term)).copied()
    }

    /// Whether the group is being deleted, or is being created or split off and lacks a leader or a member so far.
    pub(crate) fn is_forming_or_ending(&self) -> bool {
        let is_whole = self.leader.is_some() && self.members.iter().all(|it| it.condition == MemberCondition::Running);
        self.condition == Condition::Changing && (!is_whole || self.differences.contains(&Difference::Deleting))
    }

    /// Whether the group may need the state of a replica that is not a member.
    pub(crate) fn is_fragile(&self) -> bool {
        self.condition != Condition::Changing && !self.has_state_everywhere()
    }

    /// The hosts of the members that run, but do not serve or lack their state.
    pub(super) fn ailing(&self) -> impl Iterator<Item = HostId> + '_ {
        let is_impaired = |problem| problem != Problem::SingleCopy && IMPAIRMENTS.contains(&problem);
        let ails =
            move |s: &&Sighting<'_>| s.row.problem.is_some_and(is_impaired) || (!s.leads() && s.row.under_replicated);
        self.held().filter(ails).map(|s| s.host)
    }

    /// Whether the group has a leader, and no member that runs lacks its state. Otherwise a former member may have the
    /// only copy.
    fn has_state_everywhere(&self) -> bool {
        let lacks_state = |member: &MemberView| {
            matches!(member.problem, Some(Problem::StateLost | Problem::MachineStalled | Problem::SingleCopy))
        };
        self.leader.is_some()
            && self.condition > Condition::NoLeader
            && !self.differences.contains(&Difference::CatchingUp)
            && !self.members.iter().any(lacks_state)
    }

    fn list_members(&mut self, survey: &Survey, membership: &Membership) {
        self.members = membership.hosts.keys().map(|id| self.member(survey, membership, *id)).collect();
    }

    /// A replica that is still joining has not learned its epoch.
    pub(super) fn is_member(&self, sighting: &Sighting<'_>) -> bool {
        self.membership().is_some_and(|members| members.host_of(sighting.row.replica) == Some(sighting.host))
            && (Some(sighting.row.epoch()) == self.epoch() || sighting.is_blank())
    }

    /// The replicas that are members.
    fn held(&self) -> impl Iterator<Item = &'a Sighting<'a>> + '_ {
        self.sightings.iter().filter(|sighting| self.is_member(sighting))
    }

    fn member(&self, survey: &Survey, membership: &Membership, replica: ReplicaId) -> MemberView {
        let (host, store) = (membership.hosts[&replica].host, recorded_store(membership, replica));
        let row = self.sightings.iter().find(|s| s.row.replica == replica && self.is_member(s)).map(|s| s.row);
        // A peer that has not yet learned a host's new store ID treats the members on that store as fenced.
        let is_lost =
            |report: &Report| store.map_or_else(|| self.is_fenced(replica), |store| store != report.facts.store);
        let condition = match (survey.report(host), row) {
            (None, _) => MemberCondition::Unanswered,
            (Some(report), _) if is_lost(report) => MemberCondition::Lost,
            (Some(_), None) => MemberCondition::Absent,
            (Some(_), Some(row)) if row.role == ReplicaRole::Stopped => MemberCondition::Stopped,
            (Some(_), Some(_)) => MemberCondition::Running,
        };
        let (applied, problem) = (row.map(|row| row.applied), row.and_then(|row| row.problem));
        let kind = membership.kind(replica).unwrap_or(ReplicaKind::NonVoting);
        MemberView { replica, host, kind, condition, applied, problem }
    }

    fn failure(&self, member: &MemberView) -> Option<Difference> {
        // A corrupt replica may have lost its ID.
        let is_it = |s: &&Sighting<'_>| s.host == member.host && (s.row.replica == member.replica || s.is_blank());
        self.sightings.iter().find(is_it)?.row.fault.map(|fault| Difference::Failed(member.host, fault))
    }

    /// Why a member does not run.
    fn outage(&self, survey: &Survey, member: &MemberView) -> Option<Difference> {
        let fault = || self.failure(member);
        Some(match (member.condition, member.problem) {
            (MemberCondition::Running, _) if self.dissents(member.replica) => Difference::Dissenting(member.host),
            (MemberCondition::Running, _) => return None,
            (MemberCondition::Lost, _) if self.is_outvoted(member.replica) => Difference::Dissenting(member.host),
            (MemberCondition::Stopped, Some(problem)) => fault().unwrap_or(Difference::Reported(member.host, problem)),
            (MemberCondition::Stopped, None) => fault().unwrap_or(Difference::Stopped(member.host)),
            (MemberCondition::Absent, _) => fault().unwrap_or(Difference::Absent(member.host)),
            (MemberCondition::Lost, _) => Difference::Lost(member.host),
            (MemberCondition::Unanswered, _) => absence(survey, member.host),
        })
    }

    /// Judges a group whose members no replica knows.
    fn judge_unseen(&mut self, survey: &Survey, expected: Option<&Expected>) -> Condition {
        let blank =
            |s: &Sighting<'_>| s.row.problem.map_or(Difference::Stopped(s.host), |p| Difference::Reported(s.host, p));
        let away = |&host: &HostId| survey.report(host).map_or(absence(survey, host), |_| Difference::Absent(host));
        let hosts = expected.into_iter().flat_map(|expected| &expected.hosts);
        self.differences.extend(hosts.filter(|host| self.sightings.iter().all(|s| s.host != **host)).map(away));
        self.differences.extend(self.sightings.iter().map(blank));
        self.differences.extend(expected.is_some_and(|it| it.is_displaced).then_some(Difference::Displaced));
        if self.differences.is_empty() && expected.is_some_and(|it| !it.is_changing) {
            self.differences.push(Difference::Unplaced);
        }
        if self.sightings.is_empty() { Condition::Missing } else { Condition::NoQuorum }
    }

    fn judge(&mut self, survey: &Survey, membership: &Membership, expected: Option<&Expected>) -> Condition {
        let settled = self.members.iter().filter(|member| !membership.promotions.contains_key(&member.replica));
        let mut found: Vec<_> = settled.filter_map(|member| self.outage(survey, member)).collect();
        let stopped = self.members.iter().filter(|member| member.condition == MemberCondition::Stopped);
        found.extend(stopped.filter(|m| self.is_outvoted(m.replica)).map(|m| Difference::Dissenting(m.host)));
        // Report a quarantined replica too, because it prevents the repair of the lost member.
        let lost = self.members.iter().filter(|member| member.condition == MemberCondition::Lost);
        found.extend(lost.filter_map(|member| self.failure(member)).filter(|failure| failure.is_quarantine()));
        let condition = self.compare(survey, membership, expected, &mut found);
        for new in self.members.iter().filter(|member| membership.promotions.contains_key(&member.replica)) {
            found.extend(match new.condition {
                // A stopped replica knows only the members in its snapshot, and may have been promoted since.
                MemberCondition::Stopped if condition == Condition::NoQuorum => self.outage(survey, new),
                _ => Some(Difference::Joining(new.host)),
            });
        }
        let is_empty = |member: &&MemberView| {
            (member.kind, member.condition) == (ReplicaKind::NonVoting, MemberCondition::Running)
                && member.applied == Some(Index::ZERO)
                && !membership.promotions.contains_key(&member.replica)
                && self.leader.is_some_and(|leader| !leader.row.applied.is_zero())
        };
        found.extend(self.members.iter().filter(is_empty).map(|member| Difference::Joining(member.host)));
        found.extend((membership.is_joint() && !membership.auto_leave).then_some(Difference::Joint));
        self.differences = found;
        condition
    }

    /// Adds the group's remaining differences, beyond the members that do not run.
    fn compare(
        &self,
        survey: &Survey,
        membership: &Membership,
        expected: Option<&Expected>,
        found: &mut Vec<Difference>,
    ) -> Condition {
        let running = || self.members.iter().filter(|member| member.condition == MemberCondition::Running);
        if is_blocked(membership, |id| running().all(|member| member.replica != id)) {
            return Condition::NoQuorum;
        }
        let reporting = |problems: &'static [Problem]| {
            running()
                .filter_map(|m| m.problem.filter(|p| problems.contains(p)).map(|p| Difference::Reported(m.host, p)))
        };
        let cuts = |from: HostId| {
            let broken = running().filter_map(move |member| survey.mesh.broken_between(from, member.host));
            broken.map(|link| Difference::Cut(link.from, link.to))
        };
        let Some(leader) = self.leader.filter(|leader| leader.row.problem != Some(Problem::NoQuorum)) else {
            // A member whose disk hangs cannot vote, and the other members consider it unreachable. Its host has a
            // finding.
            let mut reports = running().filter_map(|member| survey.report(member.host));
            let awaits_disk = reports.any(|it| it.facts.health == HostHealth::Unfit(HealthCause::DiskStalled));
            let isolated = || reporting(&[Problem::NoQuorum]).filter(|_| !awaits_disk);
            let is_isolated = isolated().count() * 2 > running().count();
            found.extend(BTreeSet::from_iter(running().flat_map(|member| cuts(member.host))));
            found.extend(isolated().chain(reporting(IMPAIRMENTS)));
            found.extend(found.is_empty().then_some(Difference::Electing));
            return if is_isolated { Condition::NoQuorum } else { Condition::NoLeader };
        };
        found.extend(cuts(leader.host));
        let crowding = if found.is_empty() { self.zone_difference(survey) } else { None };
        if found.is_empty() && leader.row.under_replicated {
            let outage = leader.row.problem.filter(|problem| *problem != Problem::LogNotCompacted);
            found.push(outage.map_or(Difference::CatchingUp, |problem| Difference::Reported(leader.host, problem)));
        }
        let lacks_state = || self.held().any(|s| !s.leads() && s.row.under_replicated);
        found.extend((!found.contains(&Difference::CatchingUp) && lacks_state()).then_some(Difference::CatchingUp));
        found.extend(self.voter_difference(survey, expected));
        let lacks_member = found.iter().any(|difference| !difference.is_warning());
        for difference in reporting(IMPAIRMENTS).chain(crowding) {
            found.extend((!found.contains(&difference)).then_some(difference));
        }
        match (lacks_member, found.iter().all(|difference| difference.is_warning())) {
            (true, _) => Condition::UnderReplicated,
            (false, false) => Condition::Impaired,
            (false, true) => Condition::Healthy,
        }
    }

    pub(crate) fn into_view(self, survey: &Survey, is_catalog: bool) -> GroupView {
        let causes = self.differences.iter().filter(|difference| !difference.is_warning());
        GroupView {
            group: self.group,
            is_catalog,
            epoch: self.epoch(),
            condition: self.condition,
            causes: causes.map(|difference| difference.cause(survey)).collect(),
            leader: self.leader.map(|leader| leader.host),
            term: self.leader.map(|leader| leader.row.term),
            lag: self.leader.map(|leader| leader.row.lag),
            members: self.members,
        }
    }
}

/// The store that held a member when it joined, if that is known.
pub(crate) fn recorded_store(membership: &Membership, replica: ReplicaId) -> Option<StoreId> {
    Some(membership.hosts.get(&replica)?.store).filter(|store| !store.is_zero() && *store != STORE_NOT_KNOWN)
}

/// Whether a replica has fenced every quorum of the voters that it knows. Those voters may have restarted the group
/// from an empty log.
pub(crate) fn may_be_only_copy(own: ReplicaId, members: &Membership, fenced: &[ReplicaId]) -> bool {
    let is_unnamed = |id| members.hosts.get(id).is_some_and(|member| member.store.is_zero());
    let anew = members.voters.iter().filter(|id| fenced.contains(id) && is_unnamed(*id)).count();
    members.is_voter(own) && !members.is_witness(own) && anew > members.voters.len() / 2
}

/// Whether the `serving` members may have restarted the group from an empty log. They are compared with a voter of the
/// same epoch, which knows `members`.
///
/// Members that were repaired one by one have other IDs. `create_group` gives the same IDs again, and records other
/// stores.
pub(crate) fn is_displaced(own: ReplicaId, members: &Membership, fenced: &[ReplicaId], serving: &Membership) -> bool {
    let is_created_anew = members.is_voter(own) && !members.is_witness(own) && have_other_stores(members, serving);
    is_created_anew || (may_be_only_copy(own, members, fenced) && fenced.iter().any(|id| serving.contains(*id)))
}

/// Whether two memberships record different stores for one ID.
pub(crate) fn have_other_stores(one: &Membership, other: &Membership) -> bool {
    one.hosts.keys().any(|id| recorded_store(one, *id).zip(recorded_store(other, *id)).is_some_and(|(a, b)| a != b))
}

/// Whether membership changes can lead from `earlier` to `later`. Such changes forget no ID, and undo no removal.
pub(crate) fn may_precede(earlier: &Membership, later: &Membership) -> bool {
    earlier.removed.is_subset(&later.removed)
        && earlier.hosts.keys().all(|id| later.contains(*id) || later.removed.contains(id))
}

/// Why the members on a host that has not answered are away.
fn absence(survey: &Survey, host: HostId) -> Difference {
    match survey.departures.is_lost(host) {
        true => Difference::DeclaredLost(host),
        false if survey.departures.is_retired(host) => Difference::Retired(host),
        false => Difference::Unanswered(host),
    }
}
