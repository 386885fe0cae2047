//! Who owns which keys: the descriptors that state machines report, and the check that each key has exactly one owner.
//!
//! Hosts answer at different moments, and replicas lag, so a split can look like a gap or an overlap.
//!
//! Invariant: a fault is reported only if every host has answered twice, both answers have it, and no replica that lags or
//! is stopped can explain it.

mod faults;
mod report;

pub use faults::{OwnershipFault, ownership_faults};
pub(crate) use report::serve;

use crate::rpc::FanOut;
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_raft::{GroupId, HostId};
use longboat_rsm::RangeDescriptor;
use report::{Row, State};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The most faults that are reported.
pub(crate) const FAULTS_MAX: usize = 100;

/// The result of [`Cluster::ranges`].
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RangeMap {
    /// The groups that report a descriptor, by key space and key.
    pub ranges: Vec<RangeView>,
    /// The first 100 spans without exactly one owner. None is reported while a host does not answer.
    pub faults: Vec<OwnershipFault>,
    /// The hosts that did not answer. Ranges that only they have are not listed.
    pub unreachable: Vec<HostId>,
}

/// One range, as its most advanced replica knows it.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct RangeView {
    /// Its group.
    pub group: GroupId,
    /// Its keys.
    pub descriptor: RangeDescriptor,
    /// The host of its leader, if one answered.
    pub leader: Option<HostId>,
    /// The hosts that run a replica with state.
    pub hosts: Vec<HostId>,
    /// The largest [size](Cluster::report_size) that a replica of this generation has reported.
    pub size: Option<u64>,
}

/// One round of answers.
#[derive(Default)]
struct Census {
    /// The replicas in each group's latest epoch.
    groups: BTreeMap<GroupId, Vec<(HostId, State)>>,
    unreachable: Vec<HostId>,
    /// A factory of ranges has a group whose descriptor no replica knows.
    has_unknown: bool,
}

impl Cluster {
    /// Lists the groups whose state machines report a [`RangeDescriptor`], and checks that each key has exactly one owner.
    /// It needs no quorum and wakes no group. `timeout` is how long each host may take for a reply.
    pub fn ranges(&self, timeout: Duration) -> PendingCluster<RangeMap> {
        let node = Arc::clone(&self.node);
        self.node.run(async move { Ok::<_, ClusterError>(map(&node, timeout).await) })
    }
}

async fn map(node: &Node, timeout: Duration) -> RangeMap {
    let mut census = Census::take(node, timeout).await;
    let mut faults = census.faults();
    if !faults.is_empty() {
        census = Census::take(node, timeout).await;
        let again = census.faults();
        faults.retain(|fault| again.contains(fault));
    }
    let mut ranges = Vec::from_iter(census.groups.iter().map(|(group, replicas)| view(*group, replicas)));
    ranges.sort_by(|one, other| {
        (&one.descriptor.space, &one.descriptor.start).cmp(&(&other.descriptor.space, &other.descriptor.start))
    });
    RangeMap { ranges, faults, unreachable: census.unreachable }
}

impl Census {
    async fn take(node: &Node, timeout: Duration) -> Self {
        let (mut census, mut factories, mut unloaded) = (Self::default(), BTreeSet::new(), Vec::new());
        for (host, rows) in FanOut::new(node.hosts(), |host| report::fetch(node.rpc(), host, timeout)).all().await {
            census.unreachable.extend(rows.is_none().then_some(host));
            for Row { group, factory, state } in rows.into_iter().flatten() {
                let Some(state) = state else {
                    unloaded.push((group, factory));
                    continue;
                };
                factories.insert(factory);
                census.groups.entry(group).or_default().push((host, state));
            }
        }
        for replicas in census.groups.values_mut() {
            let latest = replicas.iter().map(|(_, state)| state.epoch).max();
            replicas.retain(|(_, state)| Some(state.epoch) == latest);
        }
        let is_unknown = |(group, factory): &_| factories.contains(factory) && !census.groups.contains_key(group);
        census.has_unknown = unloaded.iter().any(is_unknown);
        census
    }

    fn faults(&self) -> Vec<OwnershipFault> {
        if !self.unreachable.is_empty() {
            return Vec::new();
        }
        let ranges = self.groups.iter().map(|(group, replicas)| (*group, &newest(replicas).descriptor));
        let is_certain = |fault: &OwnershipFault| match fault.owners[..] {
            [one, other] => self.is_current(one, other) && self.is_current(other, one),
            _ => !self.has_unknown,
        };
        ownership_faults(ranges).into_iter().filter(is_certain).take(FAULTS_MAX).collect()
    }

    /// Whether the leader of `group` has applied every split that may have led to `other`.
    fn is_current(&self, group: GroupId, other: GroupId) -> bool {
        let split = newest(&self.groups[&other]).split;
        leader(&self.groups[&group]).is_some_and(|(_, state)| state.applied >= state.last.min(split))
    }
}

fn newest(replicas: &[(HostId, State)]) -> &State {
    &replicas.iter().max_by_key(|(_, state)| state.descriptor.generation).expect("a listed group has a replica").1
}

fn leader(replicas: &[(HostId, State)]) -> Option<&(HostId, State)> {
    replicas.iter().filter(|(_, state)| state.leads_in.is_some()).max_by_key(|(_, state)| state.leads_in)
}

fn view(group: GroupId, replicas: &[(HostId, State)]) -> RangeView {
    let descriptor = newest(replicas).descriptor.clone();
    let current = replicas.iter().filter(|(_, state)| state.descriptor.generation == descriptor.generation);
    let size = current.filter_map(|(_, state)| state.size).max();
    let (leader, hosts) = (leader(replicas).map(|(host, _)| *host), replicas.iter().map(|(host, _)| *host).collect());
    RangeView { group, descriptor, leader, hosts, size }
}
