//! Sums up a survey as findings. Groups with the same causes share one, so its size does not depend on their number.

use super::group::{Cause, Condition, Judged};
use super::host::{HostCondition, HostView};
use super::survey::{CatalogAccess, Coverage, Survey};
use crate::catalog::StrayReason;
use crate::controller::ControllerStatus;
use longboat_engine::{HealthCause, Problem, named_enum};
use longboat_raft::{GroupId, HostId};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The most groups that a finding names.
const NAMED_GROUPS_MAX: usize = 100;
/// The most findings about groups that have their own causes. Further groups share one per kind.
const FINDINGS_MAX: usize = 200;

named_enum! {
    /// Whether a finding makes the cluster unhealthy.
    Severity {
        /// It does.
        Error = "error",
        /// It does not.
        Warning = "warning",
    }
}

named_enum! {
    /// A kind of finding. The more serious of two compares as less.
    FindingKind {
        /// Groups are [missing](Condition::Missing).
        Missing = "missing",
        /// Groups have [no quorum](Condition::NoQuorum).
        NoQuorum = "no_quorum",
        /// Groups have [no leader](Condition::NoLeader).
        NoLeader = "no_leader",
        /// Two different groups have one ID.
        Clash = "clash",
        /// The catalog did not answer.
        CatalogUnavailable = "catalog_unavailable",
        /// A host has stopped serving.
        HostFailed = "host_failed",
        /// A host did not answer.
        HostDown = "host_down",
        /// A host answers, but is [unfit](longboat_engine::HostHealth::Unfit).
        HostUnfit = "host_unfit",
        /// A host runs a release that cannot report, so its replicas are unknown.
        HostOutdated = "host_outdated",
        /// Groups are [under-replicated](Condition::UnderReplicated).
        UnderReplicated = "under_replicated",
        /// Groups are [impaired](Condition::Impaired).
        Impaired = "impaired",
        /// A host keeps replicas that are no longer members.
        StaleReplica = "stale_replica",
        /// Logs keep growing.
        LogNotCompacted = "log_not_compacted",
        /// A host was too busy to examine all its replicas, and reported only their roles and members.
        HostSlow = "host_slow",
        /// A host is [degraded](longboat_engine::HostHealth::Degraded) by its disk or a worker, and takes no leaders.
        HostDegraded = "host_degraded",
        /// A host is being decommissioned.
        HostLeaving = "host_leaving",
        /// A host is being drained.
        HostDraining = "host_draining",
        /// A recovery has declared a host lost, and it is not retired yet.
        HostLost = "host_lost",
    }
}

impl FindingKind {
    /// Whether findings of this kind make the cluster unhealthy.
    pub fn severity(self) -> Severity {
        if self < Self::StaleReplica { Severity::Error } else { Severity::Warning }
    }
}

/// Something that is wrong. The texts are for people, and may change between releases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// Its kind.
    pub kind: FindingKind,
    /// The severity of that kind.
    pub severity: Severity,
    /// The hosts that cause it.
    pub hosts: Vec<HostId>,
    /// The number of groups that it concerns.
    pub group_count: u64,
    /// The first 100 of them. [`Cluster::groups`](crate::Cluster::groups) lists all that are unhealthy.
    pub groups: Vec<GroupId>,
    /// What is wrong.
    pub cause: String,
    /// What to do about it.
    pub remedy: String,
}

impl Finding {
    fn new(kind: FindingKind, hosts: impl IntoIterator<Item = HostId>, cause: String, remedy: String) -> Self {
        let hosts = Vec::from_iter(BTreeSet::from_iter(hosts));
        Self { kind, severity: kind.severity(), hosts, group_count: 0, groups: Vec::new(), cause, remedy }
    }

    fn of_host(survey: &Survey, view: &HostView) -> Option<Self> {
        let (host, error) = (view.host, view.error.as_deref().unwrap_or_default());
        let unexamined = survey.report(host).map_or(0, |report| report.facts.unexamined);
        let (kind, cause, remedy) = match view.condition {
            HostCondition::Down => {
                (FindingKind::HostDown, format!("does not answer: {error}"), Cause::Unanswered(host).remedy())
            }
            HostCondition::Failed => {
                (FindingKind::HostFailed, "has stopped serving".to_owned(), Problem::HostFailed.remedy().to_owned())
            }
            HostCondition::Outdated => (
                FindingKind::HostOutdated,
                "runs an older release, so its replicas are unknown".to_owned(),
                "upgrade it; until then, run `longboat status --check` there".to_owned(),
            ),
            HostCondition::Leaving => (
                FindingKind::HostLeaving,
                "is being decommissioned".to_owned(),
                format!("run `longboat decommission {host}` to finish, or add --undo"),
            ),
            HostCondition::Draining => (
                FindingKind::HostDraining,
                "is draining".to_owned(),
                "restart it, or run `longboat drain --undo` there".to_owned(),
            ),
            HostCondition::Lost => (
                FindingKind::HostLost,
                "was declared lost".to_owned(),
                format!("run `longboat decommission {host}`, or reuse its ID with an empty data directory"),
            ),
            HostCondition::Up if unexamined > 0 => (
                FindingKind::HostSlow,
                format!("was too busy to examine {unexamined} replicas"),
                "run `longboat cluster health` with a longer --timeout".to_owned(),
            ),
            HostCondition::Up | HostCondition::Retired => return None,
        };
        Some(Self::new(kind, [host], format!("host {host} {cause}"), remedy))
    }

    /// Draining and failure have their own findings.
    fn of_health(view: &HostView) -> Option<Self> {
        let (host, health) = (view.host, view.health.filter(|_| view.condition != HostCondition::Retired)?);
        let cause = health.cause().filter(|cause| !matches!(cause, HealthCause::Draining | HealthCause::Failed))?;
        let kind = if health.is_unfit() { FindingKind::HostUnfit } else { FindingKind::HostDegraded };
        Some(Self::new(kind, [host], format!("host {host} is {health}"), cause.remedy().to_owned()))
    }

    fn of_groups(kind: FindingKind, causes: &[Cause]) -> Self {
        let joined = |text: fn(&Cause) -> String| causes.iter().map(text).collect::<Vec<_>>().join("; ");
        let away = causes.iter().filter(|cause| {
            matches!(cause, Cause::Unanswered(_) | Cause::DeclaredLost(_) | Cause::Retired(_) | Cause::Lost(_))
        });
        let may_return = causes.iter().any(|cause| matches!(cause, Cause::Unanswered(_)));
        let is_declared = !may_return && causes.iter().any(|cause| matches!(cause, Cause::DeclaredLost(_)));
        let away = away.filter_map(|cause| Some(cause.host()?.to_string())).collect::<Vec<_>>().join(",");
        let cause = if causes.is_empty() { "various causes".to_owned() } else { joined(Cause::to_string) };
        let remedy = match kind {
            _ if causes.is_empty() => "run `longboat cluster groups --unhealthy`".to_owned(),
            FindingKind::Missing if !may_return => {
                "run `longboat restore` with a backup, or `longboat cluster delete-group GROUP`".to_owned()
            }
            FindingKind::NoQuorum if is_declared => {
                "run `longboat cluster recover`, which says what is left of them".to_owned()
            }
            FindingKind::Missing => {
                "start the missing hosts; if the data is lost, run `longboat restore` with a backup".to_owned()
            }
            FindingKind::NoQuorum if !may_return && !away.is_empty() => {
                format!("run `longboat cluster recover --lost {away}`")
            }
            FindingKind::NoQuorum if !away.is_empty() => format!(
                "start or reconnect the missing hosts; if they are lost for good, run `longboat cluster recover --lost {away}`"
            ),
            _ => joined(|cause| cause.remedy()),
        };
        Self::new(kind, causes.iter().filter_map(|cause| cause.host()), cause, remedy)
    }
}

/// The result of [`Cluster::health`](crate::Cluster::health).
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Health {
    /// Whether no finding is an [error](Severity::Error).
    pub healthy: bool,
    /// What the view is based on.
    pub coverage: Coverage,
    /// What is wrong, most serious first.
    pub findings: Vec<Finding>,
    /// The number of groups in each condition. The catalog's own group counts.
    pub groups: BTreeMap<Condition, u64>,
    /// All hosts, including retired ones, sorted by ID.
    pub hosts: Vec<HostView>,
    /// What the controller does or waits for, if there is a catalog and its leader answered.
    pub controller: Option<ControllerStatus>,
}

/// The findings about groups, by kind and causes.
#[derive(Default)]
struct Tally(BTreeMap<(FindingKind, Vec<Cause>), Finding>);

impl Tally {
    fn add(&mut self, kind: FindingKind, causes: Vec<Cause>, group: GroupId) {
        let mut key = (kind, causes);
        if self.0.len() >= FINDINGS_MAX && !self.0.contains_key(&key) {
            key.1.clear();
        }
        let finding = self.0.entry(key).or_insert_with_key(|(kind, causes)| Finding::of_groups(*kind, causes));
        finding.group_count += 1;
        finding.groups.extend((finding.groups.len() < NAMED_GROUPS_MAX).then_some(group));
    }

    fn add_group(&mut self, judged: Judged<'_>) {
        let group = judged.group;
        for outsider in judged.outsiders.iter().filter(|_| judged.condition != Condition::Changing) {
            let is_shared = |host| judged.members.iter().any(|member| member.host == host);
            let is_twin = outsider.leads() && !outsider.seats().iter().any(|seat| is_shared(seat.host));
            match is_twin {
                true => self.add(FindingKind::Clash, vec![Cause::Twin(outsider.host)], group),
                false => self.add(FindingKind::StaleReplica, vec![Cause::Outsider(outsider.host)], group),
            }
        }
        for member in judged.members.iter().filter(|member| member.problem == Some(Problem::LogNotCompacted)) {
            self.add(FindingKind::LogNotCompacted, vec![Cause::Reported(member.host, Problem::LogNotCompacted)], group);
        }
        let kind = match judged.condition {
            Condition::Missing => FindingKind::Missing,
            Condition::NoQuorum => FindingKind::NoQuorum,
            Condition::NoLeader => FindingKind::NoLeader,
            Condition::UnderReplicated => FindingKind::UnderReplicated,
            Condition::Impaired => FindingKind::Impaired,
            Condition::Changing | Condition::Healthy => return,
        };
        self.add(kind, judged.causes, group);
    }
}

impl Health {
    pub(super) async fn of(survey: &Survey, controller: Option<ControllerStatus>) -> Self {
        let mut groups: BTreeMap<_, _> = Condition::ALL.iter().map(|condition| (*condition, 0)).collect();
        let (mut tally, mut members) = (Tally::default(), BTreeMap::<HostId, u64>::new());
        let counting = survey.each_group(|judged| {
            *groups.entry(judged.condition).or_default() += 1;
            judged.members.iter().for_each(|member| *members.entry(member.host).or_default() += 1);
            tally.add_group(judged);
        });
        counting.await;
        for (host, report) in survey.answers() {
            for &(group, reason) in &report.strays {
                match reason {
                    StrayReason::Clash => tally.add(FindingKind::Clash, vec![Cause::Twin(host)], group),
                    _ => tally.add(FindingKind::StaleReplica, vec![Cause::Stray(host)], group),
                }
            }
        }
        let view = |host| HostView::new(survey, host, members.get(&host).copied().unwrap_or(0));
        let hosts: Vec<_> = survey.hosts().into_iter().map(view).collect();
        let mut findings: Vec<_> = tally.0.into_values().collect();
        findings.extend(hosts.iter().filter_map(|host| Finding::of_host(survey, host)));
        findings.extend(hosts.iter().filter_map(Finding::of_health));
        if survey.listing.access == CatalogAccess::Unavailable {
            let cause = "the catalog does not answer, so no group can be created, split, deleted or repaired";
            let remedy = "wait for its election, or bring back its quorum; `longboat cluster groups` shows its members";
            findings.push(Finding::new(FindingKind::CatalogUnavailable, [], cause.to_owned(), remedy.to_owned()));
        }
        findings.sort_by_key(|finding| (finding.kind, std::cmp::Reverse(finding.group_count)));
        let healthy = findings.iter().all(|finding| finding.severity != Severity::Error);
        Self { healthy, coverage: survey.coverage(), findings, groups, hosts, controller }
    }
}
