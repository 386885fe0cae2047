//! One host in a view.

use crate::survey::{Report, Survey};
use longboat_engine::calls::CallError;
use longboat_engine::{HostHealth, ReplicaRole, named_enum};
use longboat_raft::HostId;
use serde::Serialize;

named_enum! {
    /// The condition of a host.
    HostCondition {
        /// It answers, and takes replicas and leaders.
        Up = "up",
        /// It takes no leaders, because it is being drained.
        Draining = "draining",
        /// It takes no replicas, because it is being decommissioned.
        Leaving = "leaving",
        /// It answers, but has stopped serving.
        Failed = "failed",
        /// It did not answer in time.
        Down = "down",
        /// It has left the cluster for good.
        Retired = "retired",
        /// A recovery has declared it lost, and it has not returned with an empty data directory.
        Lost = "lost",
    }
}

/// A host, as it reports itself and as the others see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HostView {
    /// The host's ID.
    pub host: HostId,
    /// Its condition.
    pub condition: HostCondition,
    /// Its own judgement of its health, if it answered.
    pub health: Option<HostHealth>,
    /// Why it did not answer.
    pub error: Option<String>,
    /// Its zone, if that is known.
    pub zone: Option<String>,
    /// Its Longboat version, if it answered.
    pub version: Option<String>,
    /// The groups that have a member on it. Other hosts tell this, so it is also known for a host that is down.
    pub members: u64,
    /// The replicas that it runs, if it answered.
    pub running: Option<u64>,
    /// The replicas that lead, if it answered.
    pub leaders: Option<u64>,
    /// The free space on its log's file system, if that is known.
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
