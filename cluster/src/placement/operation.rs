//! What all operations share: their deadline, retries, and the search for a group's leader.

use super::protocol::{Ask, Encoded, Role, View, decode, encode};
use super::{Placement, Result};
use crate::error::PlacementError;
use crate::identity::ClusterRecord;
use crate::locate::{Located, backoff, locate};
use crate::pending::pending_task;
use crate::rpc::FanOut;
use crate::survey::{Inspect, Survey};
use crate::timing::CALL_TIMEOUT;
use longboat_engine::HostedReplica;
use longboat_engine::calls::nanos;
use longboat_raft::{ChangeError, GroupEpoch, GroupId, History, HostId, Membership, ReplicaId, Time};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The longest wait at a leader for a membership change. The operation then checks its target again.
pub(super) const SETTLE_WAIT: Duration = Duration::from_millis(250);
/// How long an operation that has changed nothing waits for a host that is unreachable, or unknown to the leader.
const CONNECT_GRACE: Duration = Duration::from_secs(5);

pending_task! {
    /// The result of a placement operation. `.await` it on any executor, or [`wait`](Self::wait).
    PendingPlacement, PlacementError
}

/// A group's members and leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupLocation {
    /// The name of the factory that manages the leader, if any does.
    pub machine: Option<String>,
    /// The group's epoch.
    pub epoch: GroupEpoch,
    /// The leader.
    pub leader: ReplicaId,
    /// The members and their hosts, as of a linearizable read.
    pub membership: Membership,
    /// The members whose host is known to have lost their data.
    pub fenced: Vec<ReplicaId>,
}

impl GroupLocation {
    pub(super) fn of(View { leader, .. }: View) -> Self {
        let (machine, membership, fenced) = (leader.machine, leader.membership, leader.fenced);
        Self { machine, epoch: leader.epoch, leader: leader.replica, membership, fenced }
    }
}

/// The result of one search for a leader.
pub(super) enum Search {
    Found(HostId, Box<View>),
    NotFound {
        /// Some host has a replica.
        has_member: bool,
        /// The group's epoch and origin, if some host has recorded its deletion.
        deleted: Option<History>,
        /// Why some host did not answer.
        failure: Option<PlacementError>,
    },
}

/// One running operation.
pub(super) struct Operation {
    pub(super) placement: Arc<Placement>,
    /// The catalog under which the operation acts. At first, this is the host's catalog.
    pub(super) catalog: Option<ClusterRecord>,
    began: Time,
    deadline: Time,
    /// The host on which the group's leader was last found.
    leader: Option<HostId>,
    /// The operation has changed something, so it waits for unreachable hosts until its deadline.
    pub(super) has_begun: bool,
}

impl Placement {
    /// Finds a group's leader, and reads its membership there.
    pub fn locate_group(self: &Arc<Self>, group: GroupId, timeout: Duration) -> PendingPlacement<GroupLocation> {
        self.run(timeout, move |mut op| async move { Ok(GroupLocation::of(op.find_leader(group).await?.1)) })
    }

    pub(super) fn operation(self: &Arc<Self>, timeout: Duration) -> Operation {
        let began = self.host.clock.now();
        let deadline = began.plus_nanos(nanos(timeout));
        let catalog = self.catalog_record();
        Operation { placement: Arc::clone(self), catalog, began, deadline, leader: None, has_begun: false }
    }

    pub(super) fn run<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        self: &Arc<Self>,
        timeout: Duration,
        operation: impl FnOnce(Operation) -> F,
    ) -> PendingPlacement<T> {
        let operation = self.is_serving().then(|| operation(self.operation(timeout)));
        PendingPlacement::spawn(&self.host.calls, async move { operation.ok_or(PlacementError::Closed)?.await })
    }
}

impl Operation {
    fn now(&self) -> Time {
        self.placement.host.clock.now()
    }

    pub(super) fn remaining(&self) -> Duration {
        Duration::from_nanos(self.deadline.nanos_since(self.now().min(self.deadline)))
    }

    /// This operation with half of its remaining time, so that a host that hangs leaves some for the next step.
    pub(super) fn half(&self) -> Self {
        let deadline = self.now().plus_nanos(nanos(self.remaining() / 2));
        Self { placement: Arc::clone(&self.placement), deadline, ..*self }
    }

    /// A later step with a deadline of its own, which acts on what this operation has learned.
    pub(super) fn follow_up(&self, timeout: Duration) -> Self {
        Self { catalog: self.catalog, ..self.placement.operation(timeout) }
    }

    fn age(&self) -> Duration {
        Duration::from_nanos(self.now().nanos_since(self.began))
    }

    /// Whether a host that is unreachable may merely not have connected yet.
    pub(super) fn awaits_connections(&self) -> bool {
        self.age() < CONNECT_GRACE && self.remaining() > 2 * self.pause_length()
    }

    pub(super) fn check_known(&self, host: HostId) -> Result<()> {
        if self.placement.knows(host) { Ok(()) } else { Err(PlacementError::UnknownHost(host)) }
    }

    /// Also refuses a host that was declared lost. As the target of a change, such a host may be about to return empty.
    pub(super) fn check_not_gone(&self, host: HostId) -> Result<()> {
        if self.placement.host.is_banned(host) {
            Err(PlacementError::UnknownHost(host))
        } else {
            self.check_known(host)
        }
    }

    /// Sends a request at once, so that several run in parallel however they are awaited.
    pub(super) fn ask<T: DeserializeOwned>(
        &self,
        host: HostId,
        request: &Ask,
    ) -> impl Future<Output = Result<T>> + use<T> {
        let timeout = self.remaining().min(CALL_TIMEOUT);
        let call = self.placement.rpc.ask(host, &Encoded(encode(request)), timeout);
        async move { decode::<Result<T>>(&call.await.map_err(|error| PlacementError::of_call(host, error))?)? }
    }

    /// Sends a request to each of `hosts`, and waits for all.
    pub(super) async fn ask_all<T: DeserializeOwned>(
        &self,
        hosts: impl IntoIterator<Item = HostId>,
        request: &Ask,
    ) -> BTreeMap<HostId, Result<T>> {
        FanOut::new(hosts, |host| self.ask(host, request)).all().await
    }

    /// Surveys a group on `hosts`. They also say whether they would take a new replica of this `machine`.
    pub(super) async fn survey(&self, group: GroupId, machine: Option<String>, hosts: BTreeSet<HostId>) -> Survey {
        let timeout = self.remaining().min(CALL_TIMEOUT);
        Survey::of_group(&self.placement.rpc, Inspect { group, machine }, hosts, timeout).await
    }

    /// The members among the `leader`'s `voters` that run and take part.
    pub(super) async fn serving(&self, leader: &HostedReplica, voters: &BTreeSet<ReplicaId>) -> Vec<HostedReplica> {
        let hosts = voters.iter().filter_map(|id| leader.membership.host_of(*id)).collect();
        let mut serving = self.survey(leader.group, None, hosts).await.serving(leader);
        serving.retain(|member| voters.contains(&member.replica));
        serving
    }

    fn pause_length(&self) -> Duration {
        backoff(self.age())
    }

    /// Waits before the next attempt, or fails if the deadline would pass.
    pub(super) async fn pause(&self, reason: &(impl ToString + Sync + ?Sized)) -> Result<()> {
        let (pause, remaining) = (self.pause_length(), self.remaining());
        self.placement.sleep(pause.min(remaining)).await?;
        if pause < remaining { Ok(()) } else { Err(PlacementError::Timeout(reason.to_string())) }
    }

    /// Whether there is time for a request that waits.
    fn may_wait(&self) -> bool {
        self.remaining() > 2 * SETTLE_WAIT
    }

    /// Has a new group's `candidate` campaign without waiting for its timeout, and finds the leader.
    pub(super) async fn elect(&mut self, group: GroupId, candidate: Option<HostId>) -> Result<View> {
        if let Some(host) = candidate.filter(|_| self.may_wait())
            && let Ok(Role::Leader(view)) = self.half().ask(host, &Ask::Elect { group }).await
        {
            return Ok(*view);
        }
        Ok(self.find_leader(group).await?.1)
    }

    /// Waits until the leader has finished its membership change, which adds `member`. Pauses if the leader cannot
    /// tell.
    pub(super) async fn await_change(&self, group: GroupId, member: Option<ReplicaId>, reason: &str) -> Result<()> {
        match self.leader.filter(|_| self.may_wait()) {
            Some(leader) if self.half().ask(leader, &Ask::Settle { group, member }).await == Ok(true) => Ok(()),
            _ => self.pause(reason).await,
        }
    }

    /// Pauses if another attempt may succeed, and returns the error otherwise.
    pub(super) async fn retry(&self, error: PlacementError) -> Result<()> {
        let may_pass = match error {
            PlacementError::Busy(_) | PlacementError::NoLeader(_) => true,
            PlacementError::Unreachable(_) => self.has_begun || self.awaits_connections(),
            // The leader may learn of a new host or store later than this host.
            PlacementError::Refused(ChangeError::UnknownHost { .. } | ChangeError::Fenced(_)) => {
                self.awaits_connections()
            }
            _ => false,
        };
        if may_pass { self.pause(&error).await } else { Err(error) }
    }

    /// Asks the host of the last known leader, and then all hosts. Returns as soon as one leads.
    pub(super) async fn search(&mut self, group: GroupId) -> Search {
        let request = Ask::Lead { group };
        let local = || self.placement.host.group(group).and_then(|s| s.membership().host_of(s.leader()?.1));
        let known = self.leader.or_else(local);
        if let Some(host) = known
            && let Ok(Role::Leader(view)) = self.ask(host, &request).await
        {
            self.leader = Some(host);
            return Search::Found(host, view);
        }
        let (mut epoch, mut deleted, mut failure) = (None, None, None);
        let mut knowing = BTreeSet::new();
        let judge = |host, reply: Result<Role>| {
            knowing.extend(matches!(reply, Ok(Role::Member(_) | Role::Deleted(_))).then_some(host));
            match reply {
                Ok(Role::Leader(view)) => return Located::Found((host, view)),
                Ok(Role::Absent) => return Located::Absent,
                Ok(Role::Member(of)) => epoch = epoch.max(Some(of)),
                Ok(Role::Deleted(history)) => deleted = Some(History(history)),
                Err(error) => failure = Some(error),
            }
            Located::Unavailable
        };
        let found = match locate(&self.placement.rpc, |host| self.ask::<Role>(host, &request), judge).await {
            Located::Found(found) => Some(found),
            Located::Unavailable | Located::Absent => None,
        };
        // An import may bring a deleted group back in a later epoch.
        let (has_member, mut deleted) = (epoch.is_some(), deleted.filter(|history| Some(history.epoch()) >= epoch));
        // Without a catalog, the deletion records may all belong to a twin: a separate group with the same ID, epoch
        // and origin.
        if found.is_none() && has_member && deleted.is_some() && !self.placement.has_catalog() {
            let survey = self.survey(group, None, knowing).await;
            let is_confirmed = self.deletions(group, &survey).await.is_ok_and(|records| !records.is_empty());
            deleted = deleted.filter(|_| is_confirmed);
        }
        self.leader = found.as_ref().map(|(host, _)| *host);
        found.map_or(Search::NotFound { has_member, deleted, failure }, |(host, view)| Search::Found(host, view))
    }

    /// Searches until the group's leader is found.
    pub(super) async fn find_leader(&mut self, group: GroupId) -> Result<(HostId, View)> {
        loop {
            let error = match self.search(group).await {
                Search::Found(host, view) => return Ok((host, *view)),
                Search::NotFound { deleted: Some(_), .. } => PlacementError::GroupDeleted(group),
                Search::NotFound { has_member: true, .. } => PlacementError::NoLeader(group),
                Search::NotFound { failure: Some(_), .. } if self.has_begun || self.awaits_connections() => {
                    PlacementError::NoLeader(group)
                }
                // A host that has not answered may have the group.
                Search::NotFound { failure: Some(error), .. } => error,
                Search::NotFound { .. } => PlacementError::UnknownGroup(group),
            };
            self.retry(error).await?;
        }
    }
}
