//! The findings about hosts, and about the catalog as a whole.

use super::finding::{Finding, FindingKind};
use super::host::{HostCondition, HostView};
use crate::survey::{BrokenLink, CatalogAccess, Difference, Survey};
use longboat_engine::{HealthCause, Problem};
use longboat_raft::{HostId, StoreId};
use longboat_transport::LinkFault;
use std::collections::BTreeSet;

/// The most broken links that are reported.
const LINKS_MAX: usize = 100;

pub(super) fn list(survey: &Survey, hosts: &[HostView]) -> Vec<Finding> {
    let mut findings = Vec::from_iter(hosts.iter().filter_map(|host| Finding::of_host(survey, host)));
    findings.extend(hosts.iter().filter_map(Finding::of_health));
    let slow = survey.answers().filter(|(_, report)| report.facts.unexamined > 0 && !report.facts.has_failed);
    findings.extend(slow.map(|(host, report)| Finding::of_slowness(host, report.facts.unexamined)));
    let of_link =
        |link: &BrokenLink| Finding::new(FindingKind::LinkBroken, [link.from, link.to], link.cause(), link.remedy());
    findings.extend(survey.mesh.broken().take(LINKS_MAX).map(of_link));
    findings.extend(Finding::of_missing_zones(survey.hosts_without_zone()));
    if survey.listing.access == CatalogAccess::Unavailable {
        let cause = "the catalog does not answer, so no group can be created, split, deleted or repaired";
        let remedy = match survey.sightings().any(|it| it.shape.is_catalog()) {
            true => "wait for its election, or bring back its quorum; `longboat cluster groups` shows its members",
            false if !survey.link_faults.is_empty() => "first connect the hosts that respond, as their findings say",
            false => {
                "no host that answers has a replica of it; start its hosts, and check their `data_dir`; if its data is \
                      lost for good, run `longboat cluster init --rebuild`"
            }
        };
        findings.push(Finding::new(FindingKind::CatalogUnavailable, [], cause.to_owned(), remedy.to_owned()));
    }
    if let Some(seeds) = &survey.awaited_seeds {
        let cause = format!("this host has reached none of its seeds, {seeds}, so it does not see its cluster");
        let remedy = "start the seeds, or check their addresses, and this host's `data_dir` and TLS files";
        findings.push(Finding::new(FindingKind::HostDown, [], cause, remedy.to_owned()));
    } else if survey.listing.access == CatalogAccess::Absent && !survey.awaits_cluster {
        let (cause, remedy) = match survey.coverage().unanswered.is_empty() {
            true if survey.answers().count() == 1 && survey.sightings().next().is_none() => (
                "there is no catalog, so nothing is repaired, and this host has no replica and knows no other host",
                "if it belongs to a cluster, check its `data_dir`, and give it a seed other than itself; for a new \
                 cluster, run `longboat cluster init` while all hosts are up",
            ),
            true => (
                "there is no catalog, so nothing is repaired, and a group whose hosts are all down is not seen",
                "run `longboat cluster init` while all hosts are up",
            ),
            false => (
                "this host knows of no catalog, so a group whose hosts do not answer is not seen",
                "connect the hosts first; if none has a catalog, run `longboat cluster init`",
            ),
        };
        findings.push(Finding::new(FindingKind::NoCatalog, [], cause.to_owned(), remedy.to_owned()));
    }
    findings
}

fn kind_of_fault(fault: &LinkFault) -> FindingKind {
    if fault.is_foreign() { FindingKind::Clash } else { FindingKind::HostDown }
}

fn names(hosts: impl IntoIterator<Item: std::fmt::Display>) -> String {
    Vec::from_iter(hosts.into_iter().map(|host| format!("host {host}"))).join(" and ")
}

impl Finding {
    fn of_host(survey: &Survey, view: &HostView) -> Option<Self> {
        let (host, error) = (view.host, view.error.as_deref().unwrap_or_default());
        let is_leaving = !survey.departures.stays(host) && !survey.departures.has_left(host);
        // A host that is back on an empty directory does not know of its decommission.
        let condition =
            if is_leaving && view.condition == HostCondition::Up { HostCondition::Leaving } else { view.condition };
        let (kind, mut cause, remedy) = match condition {
            HostCondition::Down => match survey.link_faults.get(&host) {
                Some(fault) => (kind_of_fault(fault), fault.to_string(), fault.remedy().to_owned()),
                None => {
                    (FindingKind::HostDown, format!("does not answer: {error}"), Difference::Unanswered(host).remedy())
                }
            },
            HostCondition::Failed => {
                (FindingKind::HostFailed, "has stopped serving".to_owned(), Problem::HostFailed.remedy().to_owned())
            }
            HostCondition::Leaving
                if survey.listing.access == CatalogAccess::Available && survey.departures.stays(host) =>
            {
                (
                    FindingKind::HostLeaving,
                    "refuses new replicas, although the catalog records no decommission".to_owned(),
                    format!(
                        "run `longboat decommission {host}` to remove it, or add --undo; its application may also have asked for this"
                    ),
                )
            }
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
            HostCondition::Up | HostCondition::Retired => return None,
        };
        if is_leaving && kind != FindingKind::HostLeaving {
            cause.push_str("; it is being decommissioned, and will be retired unless that is undone");
        }
        Some(Self::new(kind, [host], format!("host {host} {cause}"), remedy))
    }

    pub(super) fn of_foreign(hosts: BTreeSet<HostId>) -> Option<Self> {
        let names = names(&hosts);
        let cause =
            format!("another cluster than this host's has {names}, so no replica is moved, repaired or deleted");
        let remedy = "check `data_dir` on all hosts, and keep the directories of both sides; stop the hosts of the cluster \
                      that is not wanted, and start them on their right directories or on empty ones, or run \
                      `longboat decommission HOST` for those that are to stay off; if groups have no quorum without \
                      those, first run `longboat cluster recover --lost HOSTS`; follow no other remedy until then";
        (!hosts.is_empty()).then(|| Self::new(FindingKind::Clash, hosts, cause, remedy.to_owned()))
    }

    /// The finding that a retired host reports about itself, once the only hosts that answer it were retired with it.
    pub(super) fn of_retirement(survey: &Survey) -> Option<Self> {
        let host = survey.local;
        let is_refused = survey.directory.iter().any(|entry| entry.is_refused);
        let refusals = survey.link_faults.values().filter(|fault| matches!(fault, LinkFault::Refused(..))).count();
        (is_refused && survey.answers().count() <= refusals.max(1)).then(|| {
            let cause = format!("host {host} is retired, so the others refuse it and it does not see the cluster");
            let remedy = "ask another host; stop this one, or start it with a new host ID and an empty directory";
            Self::new(FindingKind::HostDown, [host], cause, remedy.to_owned())
        })
    }

    /// The finding that a host reports about itself, if at least as many hosts refuse it as answer it.
    pub(super) fn of_refusal(survey: &Survey) -> Option<Self> {
        let refusals = survey.link_faults.iter().filter(|(_, fault)| matches!(fault, LinkFault::Refused(..)));
        let (peers, faults): (Vec<HostId>, Vec<_>) = refusals.unzip();
        let by_seed = survey.awaited_seeds.as_ref().and_then(|seeds| seeds.refusal());
        let by_seed = by_seed
            .filter(|_| survey.answers().count() == 1)
            .map(|why| LinkFault::Refused(why.to_owned(), StoreId::ZERO));
        let fault = faults.first().copied().filter(|_| survey.answers().count() <= peers.len()).or(by_seed.as_ref())?;
        let LinkFault::Refused(why, _) = fault else { return None };
        let (host, peers) = (survey.local, if peers.is_empty() { "its seeds".to_owned() } else { names(peers) });
        let cause = format!("host {host} is refused by {peers}, so it does not see their cluster: {why}");
        let remedy = format!(
            "check that its seeds and peers are of its own cluster; {}; give up no host because of this",
            fault.remedy()
        );
        Some(Self::new(kind_of_fault(fault), [host], cause, remedy))
    }

    /// The finding of an empty host that belongs to no cluster.
    pub(super) fn of_no_cluster(survey: &Survey) -> Option<Self> {
        let cause = format!("host {} is empty and has met no cluster, so it serves nothing", survey.local);
        let remedy = "check that the volumes with the data directories are mounted, and start the other hosts; only if the \
                      cluster is new, run `longboat cluster init --new`";
        survey.awaits_cluster.then(|| Self::new(FindingKind::NoCluster, [survey.local], cause, remedy.to_owned()))
    }

    /// Changes the remedy to resuming the restore, because groups that are not restored yet look as if they were lost.
    pub(super) fn suggest_resuming(&mut self) {
        if self.kind == FindingKind::Missing || (self.kind == FindingKind::KeyOwnership && self.groups.is_empty()) {
            "`longboat cluster init --new --from` has not finished; check that all volumes are mounted, and wait for \
 it or repeat it"
                .clone_into(&mut self.remedy);
        }
    }

    fn of_missing_zones(hosts: Vec<HostId>) -> Option<Self> {
        let names = names(&hosts);
        let cause =
            format!("no zone is set on {names}, so a group that seems spread may have its majority in one zone");
        let remedy = "set `discovery.zone` there, restart one host at a time, and run `longboat rebalance`";
        (!hosts.is_empty()).then(|| Self::new(FindingKind::ZoneMissing, hosts, cause, remedy.to_owned()))
    }

    fn of_slowness(host: HostId, unexamined: u64) -> Self {
        let cause = format!("host {host} was too busy to examine {unexamined} replicas");
        let remedy = "run `longboat cluster health` with a longer --timeout".to_owned();
        Self::new(FindingKind::HostSlow, [host], cause, remedy)
    }

    /// The finding for an unfit or degraded host, except a draining or failed host, which has its own finding.
    fn of_health(view: &HostView) -> Option<Self> {
        let (host, health) = (view.host, view.health.filter(|_| view.condition != HostCondition::Retired)?);
        let cause = health.cause().filter(|cause| !matches!(cause, HealthCause::Draining | HealthCause::Failed))?;
        let kind = if health.is_unfit() { FindingKind::HostUnfit } else { FindingKind::HostDegraded };
        Some(Self::new(kind, [host], format!("host {host} is {health}"), cause.remedy().to_owned()))
    }
}
