//! What the hosts and the catalog have of each group: its histories, its splits and the epochs that it has used.

use super::REQUEST_TIMEOUT;
use crate::catalog::{Catalog, Contents, GroupRecord, GroupState};
use crate::identity::Departures;
use crate::ownership::RangeVersion;
use crate::survey::{Consult, Detail, Links, Report, Scope, Selection, Survey, Trace};
use crate::{ClusterError, Node};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{EpochOrder, HostedReplica, HostedState, TimelineId};
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, History, HostId, Relation};
use longboat_rsm::RangeDescriptor;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct Census {
    pub(crate) catalog: Option<Contents>,
    /// The hosts that have answered.
    pub(crate) offers: BTreeMap<HostId, Report>,
    /// The hosts that have not answered.
    pub(crate) unreachable: BTreeSet<HostId>,
    pub(crate) timeline: TimelineId,
    traces: BTreeMap<GroupId, BTreeMap<HostId, Trace>>,
    /// The last epoch that a recovery has chosen for each group, including the epochs chosen for the group as a child
    /// of a recovered parent.
    ordered: BTreeMap<GroupId, GroupEpoch>,
    /// This host's factories whose groups merge.
    merging: Vec<String>,
}

/// A replica with the state of a group epoch that nothing has ended.
#[derive(Clone, Copy)]
pub(crate) struct Holder<'a> {
    pub(crate) host: HostId,
    pub(crate) replica: &'a HostedReplica,
    pub(crate) trace: &'a Trace,
}

impl Census {
    /// Asks the catalog, and every host that is neither retired nor lost.
    pub(crate) async fn take(node: &Arc<Node>, catalog: &Catalog) -> Result<Self, ClusterError> {
        let mut contents = catalog.contents(REQUEST_TIMEOUT).await?;
        let (mut hosts, mut departures) = (node.hosts(), Departures::known_to(node.rpc()));
        hosts.extend(contents.summary.hosts.keys());
        hosts.extend(contents.groups.values().filter(|record| !record.is_deleted()).flat_map(|record| &record.hosts));
        departures.add_recorded(&contents.summary.hosts);
        hosts.retain(|host| *host == node.rpc().id() || !departures.has_left(*host));
        let census = Self::of_hosts(node, hosts, None).await?;
        // A new epoch on a host of another cluster would supersede that cluster's group.
        node.check_one_cluster(REQUEST_TIMEOUT).await?;
        let ranges = Vec::from_iter(census.traces.keys().copied().filter(|group| census.merges(*group)));
        catalog.add_merged(&mut contents.groups, ranges, REQUEST_TIMEOUT).await?;
        Ok(Self { catalog: Some(contents), ..census })
    }

    /// Asks these hosts, about all groups or `only` some.
    pub(crate) async fn of_hosts(
        node: &Arc<Node>,
        hosts: BTreeSet<HostId>,
        only: Option<&BTreeSet<GroupId>>,
    ) -> Result<Self, ClusterError> {
        let only = only.cloned().map_or(Selection::All, Selection::Groups);
        let scope =
            Scope { only, detail: Detail::Lives, hosts: Some(hosts), ..Scope::new(REQUEST_TIMEOUT, Consult::Never) };
        let factories = &node.host().factories;
        let merging = factories.names().into_iter().filter(|name| factories.merges(name)).collect();
        let timeline = node.host().timeline_status().id.unwrap_or_default();
        let mut census = Self { timeline, merging, ..Self::default() };
        for (host, report) in Survey::take(node, &scope).await?.reports {
            match report {
                Ok(mut report) => {
                    for (group, trace) in report.traces.drain(..) {
                        trace.order.iter().for_each(|order| census.note_order(order));
                        census.traces.entry(group).or_default().insert(host, trace);
                    }
                    census.offers.insert(host, report);
                }
                Err(error) if host == node.rpc().id() => return Err(ClusterError::of_call(host, error)),
                Err(_) => drop(census.unreachable.insert(host)),
            }
        }
        Ok(census)
    }

    fn note_order(&mut self, order: &EpochOrder) {
        if order.has_replica() {
            for (&group, &epoch) in order.children.iter().chain([(&order.group, &order.epoch)]) {
                self.ordered.entry(group).and_modify(|last| *last = epoch.max(*last)).or_insert(epoch);
            }
        }
    }

    /// Fails unless every host has answered.
    pub(crate) fn complete(self) -> Result<Self, ClusterError> {
        if self.unreachable.is_empty() {
            Ok(self)
        } else {
            Err(ClusterError::HostsUnreachable { hosts: Vec::from_iter(self.unreachable) })
        }
    }

    /// Updates the census as if the group had been deleted.
    pub(crate) fn assume_deleted(&mut self, group: GroupId) {
        self.traces.get_mut(&group).into_iter().flatten().for_each(|(_, trace)| trace.assume_deleted());
        if let Some(record) = self.catalog.as_mut().and_then(|catalog| catalog.groups.get_mut(&group)) {
            record.state = GroupState::Deleted;
        }
    }

    /// The lineages of the group's replicas.
    pub(crate) fn lineages(&self, group: GroupId) -> impl Iterator<Item = &Links> {
        self.holders(group).into_iter().filter_map(|holder| holder.trace.links.as_ref())
    }

    /// The groups that a host or the catalog knows.
    pub(crate) fn groups(&self) -> BTreeSet<GroupId> {
        self.traces.keys().chain(self.catalog.iter().flat_map(|catalog| catalog.groups.keys())).copied().collect()
    }

    pub(crate) fn record(&self, group: GroupId) -> Option<&GroupRecord> {
        self.catalog.as_ref()?.groups.get(&group)
    }

    pub(crate) fn traces(&self, group: GroupId) -> impl Iterator<Item = (HostId, &Trace)> {
        self.traces.get(&group).into_iter().flatten().map(|(host, trace)| (*host, trace))
    }

    pub(crate) fn replicas(&self, group: GroupId) -> impl Iterator<Item = Holder<'_>> {
        self.traces(group).filter_map(|(host, trace)| Some(Holder { host, replica: trace.replica.as_ref()?, trace }))
    }

    /// The hosts that have state of any epoch of the group.
    pub(crate) fn hosts_with_state(&self, group: GroupId) -> BTreeSet<HostId> {
        self.replicas(group).filter(|holder| has_state(holder.replica)).map(|holder| holder.host).collect()
    }

    /// The group's replicas with state, in its latest epoch that has such replicas.
    pub(crate) fn holders(&self, group: GroupId) -> Vec<Holder<'_>> {
        let all = self.replicas(group);
        let mut holders = Vec::from_iter(all.filter(|holder| has_state(holder.replica) && !self.is_deleted(*holder)));
        let best = holders.iter().map(|holder| holder.replica.epoch).max();
        holders.retain(|holder| Some(holder.replica.epoch) == best);
        holders
    }

    /// Whether the group exists, but no replica of its present epoch runs with its state.
    pub(crate) fn is_silent(&self, group: GroupId) -> bool {
        self.exists(group) && !self.current_holders(group).iter().any(|holder| holder.trace.is_loaded)
    }

    /// The latest descriptor that a holder has.
    pub(crate) fn descriptor(&self, group: GroupId) -> Option<&RangeDescriptor> {
        let described = self.holders(group).into_iter().filter_map(|holder| holder.trace.links.as_ref()?.keys.as_ref());
        described.max_by_key(|keys| keys.generation)
    }

    /// The version of the latest descriptor that a holder has.
    pub(crate) fn version(&self, group: GroupId) -> Option<RangeVersion> {
        let epoch = self.holders(group).first()?.replica.epoch;
        Some(RangeVersion { epoch, generation: self.descriptor(group)?.generation })
    }

    /// The holders whose state is that of the current group. There are none if the catalog records a later epoch or
    /// another origin than theirs.
    pub(crate) fn current_holders(&self, group: GroupId) -> Vec<Holder<'_>> {
        let (mut holders, recorded) = (self.holders(group), self.record(group).map(|record| record.identity(group)));
        let relation = |holder: &Holder<'_>| recorded.map(|recorded| holder.replica.identity().relation_to(recorded));
        holders.retain(|holder| matches!(relation(holder), None | Some(Relation::Same | Relation::Supersedes)));
        holders
    }

    /// The replicas of the group epoch in `life` that know their members.
    pub(crate) fn fellows(&self, life: GroupIdentity) -> impl Iterator<Item = Holder<'_>> {
        let members = self.replicas(life.group).filter(|holder| !holder.replica.is_blank());
        members.filter(move |holder| holder.replica.identity().relation_to(life) == Relation::Same)
    }

    /// Whether the catalog records the deletion of the replica's epoch.
    fn is_deleted(&self, Holder { replica, .. }: Holder<'_>) -> bool {
        let record = self.record(replica.group).filter(|record| record.is_deleted());
        record.is_some_and(|record| replica.identity().ends_with(record.identity(replica.group)))
    }

    /// Whether the group has a holder, is being split off, or may be on a host that has not answered. A recorded child
    /// that no host has reported may be on any host.
    pub(crate) fn exists(&self, group: GroupId) -> bool {
        let record = self.record(group).filter(|record| !record.is_deleted() && !record.is_displaced());
        let is_unreported = |record: &GroupRecord| record.parent.is_some() && record.hosts.is_empty();
        !self.holders(group).is_empty()
            || (record.is_some_and(is_unreported) && !self.unreachable.is_empty())
            || record.is_some_and(|record| record.state == GroupState::Splitting)
            || record.is_some_and(|record| record.hosts.iter().any(|host| self.unreachable.contains(host)))
    }

    pub(crate) fn is_being_created(&self, group: GroupId) -> bool {
        self.record(group).is_some_and(|record| record.state == GroupState::Creating)
    }

    /// The children that the group's replicas have begun to split off, and that have been neither seen nor deleted. A
    /// restart can finish such a split.
    pub(crate) fn unborn_children(&self, group: GroupId, is_range: bool) -> impl Iterator<Item = GroupId> {
        let is_unborn = move |child: &GroupId| {
            let is_seen = |trace: &Trace| {
                trace.deleted.is_some() || trace.replica.as_ref().is_some_and(|replica| !replica.is_blank())
            };
            // Without a catalog record, the child of a range does not count as unborn: it may have been merged into
            // another range, which leaves no record.
            let is_open = |record: &GroupRecord| matches!(record.state, GroupState::Splitting | GroupState::Reserved);
            self.record(*child).map_or(!is_range, is_open) && !self.traces(*child).any(|(_, trace)| is_seen(trace))
        };
        let traces = self.traces(group).map(|(_, trace)| trace);
        traces.flat_map(move |trace| trace.children().filter(is_unborn).chain(trace.seeding.iter().copied()))
    }

    /// The last epoch that a recovery has chosen for the group, even if the recovery was interrupted before the epoch
    /// began.
    pub(crate) fn ordered_epoch(&self, group: GroupId) -> Option<GroupEpoch> {
        self.ordered.get(&group).copied()
    }

    /// The factory of the group's replicas, or else of its record.
    pub(crate) fn factory(&self, group: GroupId) -> Option<&str> {
        let own = self.traces(group).find_map(|(_, trace)| trace.replica.as_ref()?.machine.as_deref());
        own.or_else(|| self.record(group)?.factory.as_deref())
    }

    /// Whether the group is a range that merges, and so checks its keys in each new epoch.
    pub(crate) fn merges(&self, group: GroupId) -> bool {
        self.factory(group).is_some_and(|factory| self.merging.iter().any(|name| name == factory))
    }

    /// The last epoch that the group may have used.
    pub(crate) fn last_epoch(&self, group: GroupId) -> GroupEpoch {
        let used = self.traces(group).flat_map(|(_, trace)| {
            let deleted = trace.deleted.as_ref().map(|deleted| History(deleted.history).epoch());
            let ordered = trace.order.as_ref().map(EpochOrder::used_epoch);
            trace.replica.iter().map(|replica| replica.epoch).chain(deleted).chain(ordered)
        });
        let recorded = self.record(group).map(|record| record.epoch);
        used.chain(recorded).chain(self.ordered_epoch(group)).fold(FIRST_EPOCH, GroupEpoch::max)
    }
}

fn has_state(replica: &HostedReplica) -> bool {
    replica.state != HostedState::Quarantined && !replica.is_blank() && !replica.membership.is_witness(replica.replica)
}
