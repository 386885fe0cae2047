//! One host in a view.

use crate::survey::{Report, Survey};
use longboat_engine::calls::CallError;
use longboat_engine::{HostHealth, ReplicaRole, named_enum};
use longboat_raft::HostId;
use serde::Serialize;

named_enum! {
    /// The condition of a host.
    HostCondition {
        /// The host answers, and takes replicas and leaders.
        Up = "up",
        /// The host takes no leaders, because it is being drained.
        Draining = "draining",
        /// The host takes no replicas, because it is being decommissioned.
        Leaving = "leaving",
        /// The host answers, but has stopped serving.
        Failed = "failed",
        /// The host did not answer in time.
        Down = "down",
        /// The host has left the cluster for good.
        Retired = "retired",
        /// A recovery has declared the host lost, and the host has not returned with an empty data directory.
        Lost = "lost",
    }
}

/// A host, as it reports itself and as the others see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HostView {
    /// The host's ID.
    pub host: HostId,
    /// The host's condition.
    pub condition: HostCondition,
    /// The health that the host reports, if it answered.
    pub health: Option<HostHealth>,
    /// Why the host did not answer.
    pub error: Option<String>,
    /// The host's zone, if it is known.
    pub zone: Option<String>,
    /// The host's Longboat version, if the host answered.
    pub version: Option<String>,
    /// The number of groups that have a member on the host. Other hosts report these members, so the number is also
    /// known for a host that is down.
    pub members: u64,
    /// The number of replicas that the host runs, if it answered.
    pub running: Option<u64>,
    /// The number of the host's replicas that lead, if the host answered.
    pub leaders: Option<u64>,
    /// The free space on the file system of the host's log, if it is known.
    pub disk_free_bytes: Option<u64>,
}

impl HostView {
    pub(super) fn new(survey: &Survey, host: HostId, members: u64) -> Self {
        let (answer, report) = (survey.reports.get(&host), survey.report(host));
        let condition = match answer {
            _ if survey.departures.is_retired(host) => HostCondition::Retired,
            None if survey.departures.is_lost(host) => HostCondition::Lost,
            Some(Err(_)) | None => HostCondition::Down,
            Some(Ok(report)) if report.facts.has_failed => HostCondition::Failed,
            Some(Ok(report)) if report.facts.is_leaving => HostCondition::Leaving,
            Some(Ok(report)) if report.facts.is_draining => HostCondition::Draining,
            Some(Ok(_)) => HostCondition::Up,
        };
        let error = match (answer, survey.link_faults.get(&host)) {
            _ if matches!(condition, HostCondition::Retired | HostCondition::Lost) => None,
            (_, Some(fault)) => Some(format!("it {fault}")),
            (Some(answer), None) => answer.as_ref().err().map(CallError::to_string),
            (None, None) => Some("this host knows no address for it".to_owned()),
        };
        let count = |report: &Report, is_counted: fn(ReplicaRole) -> bool| {
            report.rows.iter().filter(|row| is_counted(row.role)).count() as u64
        };
        Self {
            host,
            condition,
            health: report.map(|report| report.facts.health),
            error,
            zone: survey.zone(host).map(str::to_owned),
            version: report.map(|report| report.facts.version.clone()),
            members,
            running: report.map(|report| count(report, |role| role != ReplicaRole::Stopped)),
            leaders: report.map(|report| count(report, |role| role == ReplicaRole::Leader)),
            disk_free_bytes: report.and_then(|report| report.facts.disk_free_bytes),
        }
    }
}
