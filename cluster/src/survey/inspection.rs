//! The survey of a single group, which placement operations use. It is one call per host, however many groups there
//! are.
//!
//! The call goes to the placement service, whose reply adds what a host remembers of the group.

use super::report::Row;
use super::{Judged, Report, Survey};
use crate::error::PlacementError;
use crate::rpc::Rpc;
use bytes::Bytes;
use longboat_engine::HostedReplica;
use longboat_engine::calls::{CallError, Service};
use longboat_engine::state::registry::placement_file::DeletedGroup;
use longboat_raft::{GroupId, HostId, Relation, ReplicaId, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// The first byte of the placement service's messages.
pub(crate) const PLACEMENT_VERSION: u8 = 1;
/// The position of [`Inspect`] among that service's requests.
const INSPECT_VARIANT: u8 = 1;

/// Asks the placement service for a host's replica and records of a group, and whether the host would accept a new
/// replica of this type of state machine.
#[derive(Serialize)]
pub(crate) struct Inspect {
    pub(crate) group: GroupId,
    pub(crate) machine: Option<String>,
}

impl Inspect {
    /// A request for the host's replica and records of the group, with no state machine type to check.
    pub(crate) fn of(group: GroupId) -> Self {
        Self { group, machine: None }
    }
}

impl crate::rpc::Call for Inspect {
    const SERVICE: Service = Service::Placement;
    type Reply = Result<Inspection, PlacementError>;

    fn encode(&self) -> Bytes {
        crate::rpc::encode(vec![PLACEMENT_VERSION, INSPECT_VARIANT], self)
    }

    fn decode_reply(bytes: Bytes) -> Option<Self::Reply> {
        postcard::from_bytes(bytes.strip_prefix(&[PLACEMENT_VERSION])?).ok()
    }
}

/// A host's replica of one group, and its records about that group.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Inspection {
    pub(crate) store: StoreId,
    pub(crate) replica: Option<HostedReplica>,
    /// The group's removed replicas on the host. The set includes replica ID zero if another group descends from this
    /// group, since that also prevents the reuse of the group ID.
    pub(crate) tombstones: BTreeSet<ReplicaId>,
    pub(crate) deleted: Option<DeletedGroup>,
    /// A split is about to create a group with this ID.
    pub(crate) is_reserved: bool,
    /// Why the host would refuse a new replica, even if the host had no replica of the group.
    pub(crate) refusal: Option<PlacementError>,
}

impl Inspection {}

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

    /// Why each host without an answer has not answered.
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

    /// Judges the group from only those replicas that have the leader's epoch and origin, or are blank.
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
