//! Judges one group from the reports of its replicas.
//!
//! The reports are not from one instant. The newest membership that any replica knows says who the members are.

use super::report::{Report, Row, Seat};
use super::survey::{Expected, Survey};
use longboat_engine::{Problem, ReplicaRole, named_enum};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, ReplicaId, ReplicaKind, Term};
use serde::Serialize;
use std::fmt;

named_enum! {
    /// The condition of a group. The more serious of two compares as less.
    Condition {
        /// The catalog lists it, but no host that answered has a replica.
        Missing = "missing",
        /// Too few of its voters run, or they cannot reach each other.
        NoQuorum = "no_quorum",
        /// A quorum runs, but no host that answered has the leader.
        NoLeader = "no_leader",
        /// It serves, but lacks a member.
        UnderReplicated = "under_replicated",
        /// All its members run, but one has a problem that delays or refuses requests.
        Impaired = "impaired",
        /// The catalog is creating or deleting it, so it may lack members.
        Changing = "changing",
        /// It has a leader and all its members.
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
        /// It runs.
        Running = "running",
        /// Its host has its data, but does not run it.
        Stopped = "stopped",
        /// Its host does not have it.
        Absent = "absent",
        /// Its host has lost the data directory that held it.
        Lost = "lost",
        /// Its host did not answer.
        Unanswered = "unanswered",
    }
}

/// A group, as all hosts together see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct GroupView {
    /// The group's ID.
    pub group: GroupId,
    /// Whether it is the catalog's own group.
    pub is_catalog: bool,
    /// Its newest epoch, unless it is missing.
    pub epoch: Option<GroupEpoch>,
    /// Its condition.
    pub condition: Condition,
    /// Why it is not healthy. The texts are for people, and may change between releases.
    pub causes: Vec<String>,
    /// The leader's host.
    pub leader: Option<HostId>,
    /// The leader's term.
    pub term: Option<Term>,
    /// The entries that the slowest follower lacks, if there is a leader.
    pub lag: Option<u64>,
    /// Its members, sorted by replica ID.
    pub members: Vec<MemberView>,
}

/// A member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MemberView {
    /// Its replica ID.
    pub replica: ReplicaId,
    /// Its host.
    pub host: HostId,
    /// Whether it is a voter, a non-voting member or a witness.
    pub kind: ReplicaKind,
    /// Whether it runs.
    pub condition: MemberCondition,
    /// Its applied index, if its host reported it.
    pub applied: Option<Index>,
    /// The most serious problem that it reports.
    pub problem: Option<Problem>,
}

/// A reason why a group is not healthy. It names no group, so that groups with the same causes are reported together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Unanswered(HostId),
    DeclaredLost(HostId),
    Retired(HostId),
    Lost(HostId),
    Absent(HostId),
    Stopped(HostId),
    Reported(HostId, Problem),
    CatchingUp,
    FewVoters {
        has: usize,
        needs: usize,
    },
    Electing,
    /// The host has another group with the same ID.
    Twin(HostId),
    /// The host has a replica that is not a member.
    Outsider(HostId),
    /// The same, and the catalog has confirmed it.
    Stray(HostId),
}

impl Cause {
    fn of(survey: &Survey, member: &MemberView) -> Option<Self> {
        match (member.condition, member.problem) {
            (MemberCondition::Running, _) => None,
            (MemberCondition::Stopped, Some(problem)) => Some(Self::Reported(member.host, problem)),
            (MemberCondition::Stopped, None) => Some(Self::Stopped(member.host)),
            (MemberCondition::Absent, _) => Some(Self::Absent(member.host)),
            (MemberCondition::Lost, _) => Some(Self::Lost(member.host)),
            (MemberCondition::Unanswered, _) => Some(survey.absence(member.host)),
        }
    }

    pub(super) fn host(self) -> Option<HostId> {
        match self {
            Self::Unanswered(host) | Self::Lost(host) | Self::Absent(host) | Self::Stopped(host) => Some(host),
            Self::DeclaredLost(host) | Self::Retired(host) => Some(host),
            Self::Reported(host, _) | Self::Twin(host) | Self::Outsider(host) | Self::Stray(host) => Some(host),
            Self::CatchingUp | Self::FewVoters { .. } | Self::Electing => None,
        }
    }

    /// What to do while the group has a quorum.
    pub(super) fn remedy(self) -> String {
        match self {
            Self::Unanswered(host) => {
                format!(
                    "start or reconnect host {host}; if it is lost for good, run `longboat decommission {host}`, or \
                     `longboat cluster replace {host}` if a new machine has its ID"
                )
            }
            Self::DeclaredLost(host) | Self::Retired(host) => {
                format!("wait for the controller, which needs a spare host, or run `longboat decommission {host}`")
            }
            Self::Lost(host) | Self::Absent(host) => format!("run `longboat repair {host}`"),
            Self::Stopped(host) => format!("restart the application on host {host}"),
            Self::Reported(host, problem) => {
                format!("{}; `longboat group GROUP` on host {host} has the details", problem.remedy())
            }
            Self::CatchingUp => "wait; `longboat status` on the leader's host shows the transfer".to_owned(),
            Self::FewVoters { needs, .. } => {
                format!(
                    "wait for the controller, which needs {needs} hosts, or ask for fewer with `longboat cluster set --replicas N`"
                )
            }
            Self::Twin(_) => {
                "have the application stop one of the two, then run `longboat remove-data GROUP` on its hosts"
                    .to_owned()
            }
            Self::Outsider(host) => format!("run `longboat remove-data GROUP` on host {host}"),
            Self::Stray(_) => "run `longboat cluster cleanup`".to_owned(),
            Self::Electing => Problem::NoLeader.remedy().to_owned(),
        }
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unanswered(host) => write!(f, "host {host} does not answer"),
            Self::DeclaredLost(host) => write!(f, "host {host} was declared lost"),
            Self::Retired(host) => write!(f, "host {host} is retired"),
            Self::Lost(host) => write!(f, "host {host} has lost its data directory"),
            Self::Absent(host) => write!(f, "host {host} does not have its replica"),
            Self::Stopped(host) => write!(f, "the replica on host {host} is stopped"),
            Self::Reported(host, problem) => write!(f, "host {host} reports: {}", problem.description()),
            Self::CatchingUp => f.write_str("a voter is catching up from a snapshot"),
            Self::FewVoters { has, needs } => write!(f, "only {has} of {needs} voters exist"),
            Self::Twin(host) => write!(f, "host {host} has a different group with the same ID"),
            Self::Outsider(host) | Self::Stray(host) => write!(f, "host {host} keeps a replica that is not a member"),
            Self::Electing => f.write_str("no election has succeeded yet"),
        }
    }
}

/// A replica in its host's report.
#[derive(Clone, Copy)]
pub(super) struct Sighting<'a> {
    pub(super) host: HostId,
    pub(super) report: &'a Report,
    pub(super) row: &'a Row,
}

impl<'a> Sighting<'a> {
    pub(super) fn seats(&self) -> &'a [Seat] {
        self.report.seats(self.row)
    }

    pub(super) fn leads(&self) -> bool {
        self.row.role == ReplicaRole::Leader
    }
}

/// The result of judging a group. It has no text, so it is cheap enough for every group.
pub(super) struct Judged<'a> {
    pub(super) group: GroupId,
    pub(super) condition: Condition,
    pub(super) causes: Vec<Cause>,
    pub(super) members: Vec<MemberView>,
    pub(super) leader: Option<Sighting<'a>>,
    /// The replicas that are not members.
    pub(super) outsiders: Vec<Sighting<'a>>,
    epoch: Option<GroupEpoch>,
}

impl<'a> Judged<'a> {
    /// `sightings` are the group's replicas, and `expected` is what the catalog says of it.
    pub(super) fn new(
        survey: &Survey,
        group: GroupId,
        sightings: &[Sighting<'a>],
        expected: Option<&Expected>,
    ) -> Self {
        let age = |s: &&Sighting<'_>| (!s.seats().is_empty(), s.row.epoch, s.row.change_id, s.leads(), s.row.term);
        let newest = sightings.iter().max_by_key(age);
        let (seats, epoch) = (newest.map_or(&[][..], Sighting::seats), newest.map(|newest| newest.row.epoch));
        // A replica that is still joining has not learned its epoch.
        let holds = |sighting: &Sighting<'_>, seat: &Seat| {
            (sighting.host, sighting.row.replica) == (seat.host, seat.replica)
                && (Some(sighting.row.epoch) == epoch || sighting.seats().is_empty())
        };
        let member = |seat| member(survey, seat, sightings.iter().find(|sighting| holds(sighting, seat)));
        let is_member = |sighting: &&Sighting<'_>| seats.iter().any(|seat| holds(sighting, seat));
        let leader = sightings.iter().filter(is_member).filter(|s| s.leads()).max_by_key(|s| s.row.term).copied();
        let lacks_state = sightings.iter().filter(is_member).any(|s| !s.leads() && s.row.under_replicated);
        let mut judged = Self {
            group,
            condition: Condition::Healthy,
            causes: Vec::new(),
            members: seats.iter().map(member).collect(),
            leader,
            outsiders: sightings.iter().filter(|s| !is_member(s) && !s.seats().is_empty()).copied().collect(),
            epoch,
        };
        judged.condition = match seats {
            [] => judged.judge_unseen(survey, sightings, expected),
            _ => judged.judge(survey, seats, lacks_state, expected.and_then(|expected| expected.voters_in(epoch?))),
        };
        if expected.is_some_and(|expected| expected.is_changing) {
            (judged.condition, judged.causes) = (Condition::Changing, Vec::new());
        }
        judged.causes.sort_unstable();
        judged
    }

    /// Judges a group whose members no replica knows.
    fn judge_unseen(&mut self, survey: &Survey, sightings: &[Sighting<'_>], expected: Option<&Expected>) -> Condition {
        let blank = |s: &Sighting<'_>| s.row.problem.map_or(Cause::Stopped(s.host), |p| Cause::Reported(s.host, p));
        let away = |&host: &HostId| survey.report(host).map_or(survey.absence(host), |_| Cause::Absent(host));
        let hosts = expected.into_iter().flat_map(|expected| &expected.hosts);
        self.causes.extend(hosts.filter(|host| sightings.iter().all(|s| s.host != **host)).map(away));
        self.causes.extend(sightings.iter().map(blank));
        if sightings.is_empty() { Condition::Missing } else { Condition::NoQuorum }
    }

    fn judge(&mut self, survey: &Survey, seats: &[Seat], lacks_state: bool, voters_needed: Option<usize>) -> Condition {
        let members = || seats.iter().zip(&self.members);
        self.causes
            .extend(members().filter(|(seat, _)| !seat.is_joining).filter_map(|(_, member)| Cause::of(survey, member)));
        let lacks_majority = |half: usize| {
            let voters = || members().filter(|(seat, _)| seat.votes[half]);
            let running = voters().filter(|(_, member)| member.condition == MemberCondition::Running).count();
            voters().next().is_some() && running <= voters().count() / 2
        };
        if lacks_majority(0) || lacks_majority(1) {
            return Condition::NoQuorum;
        }
        let running = || self.members.iter().filter(|member| member.condition == MemberCondition::Running);
        let reporting = |problems: &'static [Problem]| {
            running().filter_map(|m| m.problem.filter(|p| problems.contains(p)).map(|p| Cause::Reported(m.host, p)))
        };
        let Some(leader) = self.leader.filter(|leader| leader.row.problem != Some(Problem::NoQuorum)) else {
            let isolated: Vec<_> = reporting(&[Problem::NoQuorum]).collect();
            let condition =
                if isolated.len() * 2 > running().count() { Condition::NoQuorum } else { Condition::NoLeader };
            self.causes.extend(isolated);
            self.causes.extend(self.causes.is_empty().then_some(Cause::Electing));
            return condition;
        };
        if self.causes.is_empty() && leader.row.under_replicated {
            let outage = leader.row.problem.filter(|problem| *problem != Problem::LogNotCompacted);
            self.causes.push(outage.map_or(Cause::CatchingUp, |problem| Cause::Reported(leader.host, problem)));
        }
        self.causes.extend((self.causes.is_empty() && lacks_state).then_some(Cause::CatchingUp));
        let has = seats.iter().filter(|seat| seat.votes[0]).count();
        self.causes.extend(voters_needed.filter(|needs| has < *needs).map(|needs| Cause::FewVoters { has, needs }));
        let lacks_member = !self.causes.is_empty();
        let impairments = &[
            Problem::WorkerStalled,
            Problem::MachineStalled,
            Problem::StateLost,
            Problem::DiskFull,
            Problem::SingleCopy,
        ];
        for cause in reporting(impairments) {
            self.causes.extend((!self.causes.contains(&cause)).then_some(cause));
        }
        match (lacks_member, self.causes.is_empty()) {
            (true, _) => Condition::UnderReplicated,
            (false, false) => Condition::Impaired,
            (false, true) => Condition::Healthy,
        }
    }

    pub(super) fn into_view(self, is_catalog: bool) -> GroupView {
        GroupView {
            group: self.group,
            is_catalog,
            epoch: self.epoch,
            condition: self.condition,
            causes: self.causes.iter().map(Cause::to_string).collect(),
            leader: self.leader.map(|leader| leader.host),
            term: self.leader.map(|leader| leader.row.term),
            lag: self.leader.map(|leader| leader.row.lag),
            members: self.members,
        }
    }
}

fn member(survey: &Survey, seat: &Seat, sighting: Option<&Sighting<'_>>) -> MemberView {
    let row = sighting.map(|sighting| sighting.row);
    let condition = match (survey.report(seat.host), row) {
        (None, _) => MemberCondition::Unanswered,
        (Some(report), _) if seat.store.is_some_and(|store| store != report.facts.store) => MemberCondition::Lost,
        (Some(_), None) => MemberCondition::Absent,
        (Some(_), Some(row)) if row.role == ReplicaRole::Stopped => MemberCondition::Stopped,
        (Some(_), Some(_)) => MemberCondition::Running,
    };
    let (applied, problem) = (row.map(|row| row.applied), row.and_then(|row| row.problem));
    MemberView { replica: seat.replica, host: seat.host, kind: seat.kind(), condition, applied, problem }
}
