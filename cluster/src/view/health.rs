//! Sums up a survey as findings. Groups with the same causes share one finding, so the report's size does not depend on
//! the number of groups.

use super::finding::{Finding, FindingKind, Severity};
use super::host::HostView;
use super::{host_findings, repair_findings};
use crate::controller::ControllerStatus;
use crate::survey::{Condition, Coverage, Difference, Fault, Judged, StrayReason, Survey};
use longboat_engine::Problem;
use longboat_raft::{GroupId, HostId};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// The most groups that a finding names.
const NAMED_GROUPS_MAX: usize = 100;
/// The most findings about groups that have their own causes. Further groups share one finding per kind.
const FINDINGS_MAX: usize = 200;
const UNMANAGED: &str = "; in a group that no factory manages, only the application can replace a member";

impl Finding {
    fn of_groups(survey: &Survey, kind: FindingKind, causes: &[Difference]) -> Self {
        let joined = |text: &dyn Fn(&Difference) -> String| causes.iter().map(text).collect::<Vec<_>>().join("; ");
        let link_remedies = BTreeSet::from_iter(causes.iter().filter_map(|cause| cause.link_remedy(survey)));
        let away = causes.iter().filter(|cause| {
            matches!(cause, Difference::Unanswered(_) | Difference::DeclaredLost(_) | Difference::Retired(_))
        });
        let stopped = causes.iter().filter(|cause| {
            matches!(cause, Difference::Stopped(_) | Difference::Failed(_, Fault::Start | Fault::Machine))
        });
        let restarts = stopped.map(|cause| cause.remedy()).collect::<Vec<_>>().join("; ");
        let named = |is_it: fn(&&Difference) -> bool| {
            let hosts = causes.iter().filter(is_it).filter_map(|cause| Some(format!("host {}", cause.host()?)));
            Vec::from_iter(hosts).join(" and ")
        };
        // Hosts that have lost their data directory still answer, so a recovery would refuse them in `--lost`. The
        // recovery counts their former replicas as lost anyway.
        let emptied = named(|cause| matches!(cause, Difference::Lost(_)));
        let lacking = named(|cause| matches!(cause, Difference::Absent(_)));
        // The usual remedies for absent or quarantined replicas delete data or need a leader.
        let needs_repair = !lacking.is_empty() || causes.iter().any(|cause| cause.is_quarantine());
        // A stray replica is in the way of a new replica.
        let has_strays = |host| survey.report(host).is_some_and(|it| !it.strays.is_empty());
        let is_blocked = |cause: &Difference| matches!(*cause, Difference::Absent(host) | Difference::Lost(host) if has_strays(host));
        let may_return = causes.iter().any(|cause| matches!(cause, Difference::Unanswered(_)));
        let is_declared = !may_return && causes.iter().any(|cause| matches!(cause, Difference::DeclaredLost(_)));
        let mut away = BTreeSet::from_iter(away.filter_map(|cause| cause.host()));
        // A recovery needs all other hosts, whether or not they have these groups.
        let is_silent = |host: &HostId| {
            survey.report(*host).is_none()
                && !survey.departures.has_left(*host)
                && Difference::Unanswered(*host).link_remedy(survey).is_none()
        };
        away.extend(may_return.then(|| survey.hosts()).into_iter().flatten().filter(is_silent));
        let away = Vec::from_iter(away.iter().map(HostId::to_string)).join(",");
        let has_gaps = !away.is_empty() || !emptied.is_empty() || needs_repair;
        let cause = if causes.is_empty() { "various causes".to_owned() } else { joined(&|c| c.cause(survey)) };
        let remedy = match kind {
            _ if causes.is_empty() => "run `longboat cluster groups --unhealthy`".to_owned(),
            // If a host responds but its link is broken, suggest fixing the link, never declaring the host lost.
            _ if !link_remedies.is_empty() => Vec::from_iter(link_remedies).join("; "),
            FindingKind::Missing if !may_return && !lacking.is_empty() => format!(
                "check `data_dir` on {lacking}, and restart on the directory that has the group; if the data is lost for \
                 good, run `longboat cluster restore` with a backup, or `longboat cluster delete-group GROUP`"
            ),
            FindingKind::Missing if !may_return && causes.contains(&Difference::Displaced) => Difference::Displaced.remedy(),
            FindingKind::Missing if !may_return => Difference::Unplaced.remedy(),
            FindingKind::NoQuorum if is_declared => {
                "run `longboat cluster recover`, which says what is left of them".to_owned()
            }
            FindingKind::Missing => {
                "start the missing hosts; if the data is lost, run `longboat cluster restore` with a backup".to_owned()
            }
            // The replicas to restart may complete a quorum, or know other members.
            FindingKind::NoQuorum if !restarts.is_empty() && has_gaps => match may_return {
                true => format!("{restarts}; start or reconnect the missing hosts"),
                false => restarts,
            },
            FindingKind::NoQuorum if !emptied.is_empty() => {
                let next = match may_return {
                    true => ", and start or reconnect the missing hosts, which may have the only copy of the last writes; \
                             only if those hosts and the data are",
                    false => "; if the data is",
                };
                let lost = if away.is_empty() { away } else { format!(" --lost {away}") };
                format!(
                    "check `data_dir` on {emptied}, and restart on the directory where the group last served with its \
                     earlier writes{next} lost for good, run `longboat cluster recover{lost}`"
                )
            }
            FindingKind::NoQuorum if !may_return && !away.is_empty() => {
                format!("run `longboat cluster recover --lost {away}`")
            }
            FindingKind::NoQuorum if !away.is_empty() => format!(
                "start or reconnect the missing hosts; if they are lost for good, run `longboat cluster recover --lost {away}`"
            ),
            FindingKind::NoQuorum if needs_repair => {
                "delete no data of these groups; have the application start the replicas that it has not started, or \
                 else run `longboat cluster recover`"
                    .to_owned()
            }
            FindingKind::NoLeader if !away.is_empty() => format!(
                "wait for the election; if none succeeds, start or reconnect the missing hosts, which may have the only \
                 copy of the last writes; if they are lost for good, run `longboat cluster recover --lost {away}`"
            ),
            FindingKind::NoLeader if causes.iter().any(|it| matches!(it, Difference::Reported(_, Problem::StateLost))) => {
                "wait for the election; if none succeeds because every voter has lost its state, put their storage back and \
                 restart them, or else run `longboat cluster delete-group GROUP --if-version any` and `longboat cluster \
                 restore` with a backup, or for the catalog `longboat cluster init --rebuild`; if they have logged that \
                 their state is obsolete, delete the other group that has their keys and restart one host".to_owned()
            }
            FindingKind::NoLeader if needs_repair => {
                format!("delete no data of these groups; {}", Difference::Electing.remedy())
            }
            FindingKind::NoLeader if causes[..] == [Difference::Electing] && !survey.silent().is_empty() => format!(
                "{}; after a rollback, the groups that its backup lacks wait until every host answers or is declared lost",
                Difference::Electing.remedy()
            ),
            FindingKind::UnderReplicated if causes.iter().any(is_blocked) => {
                format!(
                    "first resolve the findings of kind `{}` or `{}`; {}",
                    FindingKind::StaleReplica,
                    FindingKind::Clash,
                    joined(&|c| c.remedy())
                )
            }
            _ => joined(&|cause| cause.remedy()),
        };
        Self::new(kind, causes.iter().filter_map(|cause| cause.host()), cause, remedy)
    }

    fn of_rollback(survey: &Survey) -> Option<Self> {
        let rollback = survey.listing.rollback.as_ref()?;
        let silent = &rollback.hosts & &survey.silent();
        let named = Vec::from_iter(silent.iter().map(HostId::to_string)).join(",");
        let (cause, remedy) = match silent.is_empty() {
            true => (
                "a rollback waits until their hosts have kept a copy of their old state".to_owned(),
                "wait; if a copy fails, the log of the catalog's leader names the cause and its remedy".to_owned(),
            ),
            false => (
                format!("a rollback waits for the hosts {named}, which may run old replicas"),
                format!("start those hosts; if they are lost for good, run `longboat cluster recover --lost {named}`"),
            ),
        };
        let groups = rollback.ended.keys().copied().take(NAMED_GROUPS_MAX).collect();
        let finding = Self::new(FindingKind::RollingBack, silent, cause, remedy);
        Some(Self { group_count: rollback.ended.len() as u64, groups, ..finding })
    }
}

/// The result of [`Cluster::health`](crate::Cluster::health).
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Health {
    /// Whether no finding is an [error](Severity::Error).
    pub healthy: bool,
    /// Which hosts did not answer, and whether the catalog did.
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
struct Tally<'a> {
    survey: &'a Survey,
    findings: BTreeMap<(FindingKind, Vec<Difference>), Finding>,
    /// The groups that may need the state of a replica that is not a member.
    fragile: BTreeSet<GroupId>,
}

impl Tally<'_> {
    fn add(&mut self, kind: FindingKind, causes: Vec<Difference>, group: GroupId) -> &mut Finding {
        let mut key = (kind, causes);
        if self.findings.len() >= FINDINGS_MAX && !self.findings.contains_key(&key) {
            key.1.clear();
        }
        let finding = self
            .findings
            .entry(key)
            .or_insert_with_key(|(kind, causes)| Finding::of_groups(self.survey, *kind, causes));
        finding.group_count += 1;
        finding.groups.extend((finding.groups.len() < NAMED_GROUPS_MAX).then_some(group));
        finding
    }

    fn add_group(&mut self, judged: Judged<'_>) {
        let group = judged.group;
        // No other remedy helps until the rollback has finished.
        if self.survey.listing.rollback.as_ref().is_some_and(|rollback| rollback.ended.contains_key(&group)) {
            return;
        }
        self.fragile.extend(judged.is_fragile().then_some(group));
        for outsider in judged.outsiders().filter(|_| judged.condition != Condition::Changing) {
            let difference = judged.outsider_difference(outsider);
            let clashes = matches!(difference, Difference::Twin(_) | Difference::OnlyCopy { is_contested: true, .. });
            self.add(if clashes { FindingKind::Clash } else { FindingKind::StaleReplica }, vec![difference], group);
        }
        for member in judged.members.iter().filter(|member| member.problem == Some(Problem::LogNotCompacted)) {
            self.add(
                FindingKind::LogNotCompacted,
                vec![Difference::Reported(member.host, Problem::LogNotCompacted)],
                group,
            );
        }
        let (is_unmanaged, mut causes) = (judged.newest.is_some() && judged.machine().is_none(), Vec::new());
        for difference in judged.differences {
            let kind = match difference {
                Difference::Resize { .. } => FindingKind::VoterCount,
                Difference::Crowded { .. } if difference.is_warning() => FindingKind::ZoneCrowded,
                Difference::Crowded { .. } => FindingKind::SpreadLost,
                Difference::Lopsided(_) => FindingKind::ZoneMajority,
                _ if difference.is_unfinished() => FindingKind::Unfinished,
                _ => {
                    causes.push(difference);
                    continue;
                }
            };
            self.add(kind, vec![difference], group);
        }
        let kind = match judged.condition {
            Condition::Missing => FindingKind::Missing,
            Condition::NoQuorum => FindingKind::NoQuorum,
            Condition::NoLeader => FindingKind::NoLeader,
            Condition::UnderReplicated => FindingKind::UnderReplicated,
            _ if causes.is_empty() => return,
            Condition::Impaired | Condition::Changing | Condition::Healthy => FindingKind::Impaired,
        };
        let remedy = &mut self.add(kind, causes, group).remedy;
        if is_unmanaged && kind == FindingKind::UnderReplicated && !remedy.ends_with(UNMANAGED) {
            remedy.push_str(UNMANAGED);
        }
    }
}

impl Health {
    pub(super) async fn of(survey: &Survey, controller: Option<ControllerStatus>, foreign: BTreeSet<HostId>) -> Self {
        let mut groups: BTreeMap<_, _> = Condition::ALL.iter().map(|condition| (*condition, 0)).collect();
        let (mut tally, mut members) =
            (Tally { survey, findings: BTreeMap::new(), fragile: BTreeSet::new() }, BTreeMap::<HostId, u64>::new());
        let counting = survey.each_group(|judged| {
            *groups.entry(judged.condition).or_default() += 1;
            judged.members.iter().for_each(|member| *members.entry(member.host).or_default() += 1);
            tally.add_group(judged);
        });
        counting.await;
        for (host, report) in survey.answers() {
            for &(group, reason) in &report.strays {
                let (kind, difference) = match reason {
                    StrayReason::Clash => (FindingKind::Clash, Difference::Twin(host)),
                    _ if tally.fragile.contains(&group) => (FindingKind::StaleReplica, Difference::Reserve(host)),
                    _ => (FindingKind::StaleReplica, Difference::Stray(host)),
                };
                tally.add(kind, vec![difference], group);
            }
        }
        let view = |host| HostView::new(survey, host, members.get(&host).copied().unwrap_or(0));
        let hosts: Vec<_> = survey.hosts().into_iter().map(view).collect();
        let mut findings: Vec<_> = tally.findings.into_values().collect();
        findings.extend(Finding::of_rollback(survey));
        findings.extend(host_findings::list(survey, &hosts));
        findings.extend(repair_findings::list(survey, controller.as_ref()));
        findings.sort_by_key(|finding| (finding.severity, finding.kind, std::cmp::Reverse(finding.group_count)));
        let retirement = Finding::of_retirement(survey).map(|finding| (finding, "ask another host"));
        let clash = Finding::of_foreign(foreign).map(|finding| (finding, "first resolve the clash of two clusters"));
        let refusal = Finding::of_refusal(survey).map(|finding| (finding, "first resolve the refusal of this host"));
        let no_cluster = Finding::of_no_cluster(survey).map(|finding| (finding, "first check the volumes"));
        if let Some((first, remedy)) = retirement.or(refusal).or(clash).or(no_cluster) {
            // The remaining findings do not describe a single cluster in its current state, so their remedies could
            // destroy the wanted replicas.
            findings.iter_mut().for_each(|finding| finding.remedy = remedy.to_owned());
            findings.insert(0, first);
        }
        let healthy = findings.iter().all(|finding| finding.severity != Severity::Error);
        Self { healthy, coverage: survey.coverage(), findings, groups, hosts, controller }
    }
}
