//! The survey of one group, which placement takes. It is one call per host, however many groups there are.
//!
//! The call is that of the placement service, whose reply adds what a host remembers of the group.

use super::report::Row;
use super::{Judged, Report, Survey};
use crate::placement::{Inspect, Inspection, PlacementError};
use crate::rpc::Rpc;
use longboat_engine::HostedReplica;
use longboat_engine::calls::CallError;
use longboat_raft::{HostId, Relation, ReplicaId};
use std::collections::BTreeSet;
use std::time::Duration;

impl Survey {
    /// Asks each of `hosts` once.
    pub(crate) async fn of_group(rpc: &Rpc, request: Inspect, hosts: BTreeSet<HostId>, timeout: Duration) -> Self {
        let mut survey = Self::new(rpc);
        for (host, reply) in rpc.call_all(hosts, &request, timeout).all().await {
            // Only a host that is starting or closing refuses.
            let inspection = reply.and_then(|reply| reply.map_err(|_| CallError::Busy));
            survey.reports.insert(host, inspection.map(Report::of_inspection));
        }
        survey
    }

    pub(crate) fn inspection(&self, host: HostId) -> Result<&Inspection, PlacementError> {
        match self.reports.get(&host) {
            Some(Err(error)) => Err(PlacementError::of_call(host, *error)),
            _ => self.report(host).and_then(|it| it.inspection.as_deref()).ok_or(PlacementError::UnknownHost(host)),
        }
    }

    pub(crate) fn inspections(&self) -> impl Iterator<Item = (HostId, &Inspection)> {
        self.answers().filter_map(|(host, report)| Some((host, report.inspection.as_deref()?)))
    }

    pub(crate) fn replicas(&self) -> impl Iterator<Item = (HostId, &HostedReplica)> {
        self.inspections().filter_map(|(host, inspection)| Some((host, inspection.replica.as_ref()?)))
    }

    /// Why the other hosts have not answered.
    pub(crate) fn failures(&self) -> impl Iterator<Item = PlacementError> {
        self.reports.keys().filter_map(|host| self.inspection(*host).err())
    }

    /// The members that run, and neither ignore the others nor are ignored.
    pub(crate) fn serving(&self, leader: &HostedReplica) -> Vec<HostedReplica> {
        self.judge_with(leader, |judged| {
            let serving = self.replicas().filter(|(host, _)| judged.serves_on(*host)).map(|(_, member)| member);
            serving.filter(|member| !leader.fenced.contains(&member.replica)).cloned().collect()
        })
    }

    pub(crate) fn is_fenced(&self, leader: &HostedReplica, member: ReplicaId) -> bool {
        self.judge_with(leader, |judged| judged.is_fenced(member))
    }

    /// Judges the life of the group that has this leader.
    fn judge_with<T>(&self, leader: &HostedReplica, read: impl FnOnce(&Judged<'_>) -> T) -> T {
        let mut sightings = Vec::from_iter(self.sightings());
        sightings.retain(|it| it.is_blank() || Relation::of(it.row.history(), leader.history()) == Relation::Same);
        read(&Judged::new(self, leader.group, &sightings, None))
    }
}

impl Report {
    fn of_inspection(inspection: Inspection) -> Self {
        let mut report = Self::default();
        (report.facts.store, report.setup.is_ready) = (inspection.store, true);
        if let Some((row, shape)) = inspection.replica.clone().map(Row::of) {
            report.push(row, shape);
        }
        report.inspection = Some(Box::new(inspection));
        report
    }
}
