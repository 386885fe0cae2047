//! What the hosts and the catalog have of each group: its incarnations, its splits and the epochs that it has used.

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
    /// The hosts that have not.
    pub(crate) unreachable: BTreeSet<HostId>,
    pub(crate) departures: Departures,
    pub(crate) timeline: TimelineId,
    traces: BTreeMap<GroupId, BTreeMap<HostId, Trace>>,
    /// The last epoch that a recovery has chosen for each group, also as the child of another.
    ordered: BTreeMap<GroupId, GroupEpoch>,
    /// This host's factories whose groups merge.
    merging: Vec<String>,
}

/// A replica with the state of an incarnation that nothing has ended.
#[derive(Clone, Copy)]
pub(crate) struct Holder<'a> {
    pub(crate) host: HostId,
    pub(crate) replica: &'a HostedReplica,
    pub(crate) trace: &'a Trace,
}

impl Holder<'_> {
    /// Whether the replica has stopped permanently, because its host knows of a later incarnation.
    pub(crate) fn has_ended(self) -> bool {
        let ends = |order: &EpochOrder| !order.has_replica() && order.epoch > self.replica.epoch;
        self.replica.state != HostedState::Running && self.trace.order.as_ref().is_some_and(ends)
    }
}

impl Census {
    /// Asks the catalog, and every host that is neither retired nor lost.
    pub(crate) async fn take(node: &Arc<Node>, catalog: Option<&Catalog>) -> Result<Self, ClusterError> {
        let mut contents = match catalog {
            Some(catalog) => Some(catalog.contents(REQUEST_TIMEOUT).await?),
            None => None,
        };
        let (mut hosts, mut departures) = (node.hosts(), Departures::known_to(node.rpc()));
        if let Some(contents) = &contents {
            hosts.extend(contents.summary.hosts.keys());
            // A restored catalog names hosts that have yet to start.
            hosts.extend(
                contents.groups.values().filter(|record| !record.is_deleted()).flat_map(|record| &record.hosts),
            );
            departures.add_recorded(&contents.summary.hosts);
        }
        hosts.retain(|host| *host == node.rpc().id() || !departures.has_left(*host));
        let census = Self::of_hosts(node, hosts, None).await?;
        if let (Some(catalog), Some(contents)) = (catalog, &mut contents) {
            // A new epoch on a host of another cluster would supersede that cluster's group.
            node.check_one_cluster(REQUEST_TIMEOUT).await?;
            let ranges = Vec::from_iter(census.traces.keys().copied().filter(|group| census.merges(*group)));
            catalog.add_merged(&mut contents.groups, ranges, REQUEST_TIMEOUT).await?;
        }
        Ok(Self { catalog: contents, departures, ..census })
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

    /// Becomes what it would be after the deletion of a group.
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

    /// How many of the group's recorded hosts have not answered, and how many voters it has.
    pub(crate) fn silent_voters(&self, group: GroupId) -> Option<(usize, usize)> {
        let record = self.record(group)?;
        let silent = record.hosts.iter().filter(|host| self.unreachable.contains(host)).count();
        Some((silent, record.former_voters().map_or(record.hosts.len(), usize::from).min(record.hosts.len())))
    }

    /// Whether a host that has answered knows of a catalog.
    pub(crate) fn has_catalog(&self) -> bool {
        self.offers.values().any(|offer| offer.setup.has_catalog)
    }

    /// The groups that a host or the catalog knows.
    pub(crate) fn groups(&self) -> BTreeSet<GroupId> {
        self.traces.keys().chain(self.catalog.iter().flat_map(|catalog| catalog.groups.keys())).copied().collect()
    }

    pub(crate) fn record(&self, group: GroupId) -> Option<&GroupRecord> {
        self.catalog.as_ref()?.groups.get(&group)
    }

    /// The group's record, if the record describes this incarnation.
    pub(crate) fn record_of(&self, life: GroupIdentity) -> Option<&GroupRecord> {
        let record = self.record(life.group).filter(|record| !record.is_displaced());
        record.filter(|record| life.relation_to(record.identity(life.group)) == Relation::Same)
    }

    pub(crate) fn traces(&self, group: GroupId) -> impl Iterator<Item = (HostId, &Trace)> {
        self.traces.get(&group).into_iter().flatten().map(|(host, trace)| (*host, trace))
    }

    pub(crate) fn replicas(&self, group: GroupId) -> impl Iterator<Item = Holder<'_>> {
        self.traces(group).filter_map(|(host, trace)| Some(Holder { host, replica: trace.replica.as_ref()?, trace }))
    }

    /// The hosts that have state of any incarnation of the group.
    pub(crate) fn hosts_with_state(&self, group: GroupId) -> BTreeSet<HostId> {
        self.replicas(group).filter(|holder| has_state(holder.replica)).map(|holder| holder.host).collect()
    }

    /// The latest epoch that a recovery or a restore has begun for the group, or in which it has ended the earlier ones.
    pub(crate) fn begun_epoch(&self, group: GroupId) -> GroupEpoch {
        let ordered = self.traces(group).filter_map(|(_, trace)| Some(trace.order.as_ref()?.epoch));
        let checked = self.replicas(group).filter(|holder| has_state(holder.replica) && !holder.trace.is_unchecked);
        ordered.chain(checked.map(|holder| holder.replica.epoch)).fold(FIRST_EPOCH, GroupEpoch::max)
    }

    /// The group's replicas with state, in its latest epoch that has any. An admitted incarnation takes precedence over
    /// any other.
    pub(crate) fn holders(&self, group: GroupId) -> Vec<Holder<'_>> {
        let all = self.replicas(group);
        let mut holders = Vec::from_iter(all.filter(|holder| has_state(holder.replica) && self.counts(*holder)));
        let best = holders.iter().map(|holder| (self.is_admitted(*holder), holder.replica.epoch)).max();
        holders.retain(|holder| Some((self.is_admitted(*holder), holder.replica.epoch)) == best);
        holders
    }

    /// Whether the replica's incarnation has passed the checks of a restore, or needed none. Without a catalog, other
    /// incarnations have holders too: those holders can block a group, but prove nothing in its favour.
    pub(crate) fn is_admitted(&self, Holder { replica, trace, .. }: Holder<'_>) -> bool {
        !trace.is_unchecked || self.record_of(replica.identity()).is_some()
    }

    /// Whether the group exists, but no replica of its present incarnation runs with its state.
    pub(crate) fn is_silent(&self, group: GroupId) -> bool {
        self.exists(group) && !self.current_holders(group).iter().any(|holder| holder.trace.is_loaded)
    }

    /// The latest descriptor that a holder has.
    pub(crate) fn descriptor(&self, group: GroupId) -> Option<&RangeDescriptor> {
        let described = self.holders(group).into_iter().filter_map(|holder| holder.trace.links.as_ref()?.keys.as_ref());
        described.max_by_key(|keys| keys.generation)
    }

    /// The version of that descriptor.
    pub(crate) fn version(&self, group: GroupId) -> Option<RangeVersion> {
        let epoch = self.holders(group).first()?.replica.epoch;
        Some(RangeVersion { epoch, generation: self.descriptor(group)?.generation })
    }

    /// The holders that can speak for the group: none if the catalog records an incarnation that has replaced the
    /// holders' incarnation.
    pub(crate) fn current_holders(&self, group: GroupId) -> Vec<Holder<'_>> {
        let (mut holders, recorded) = (self.holders(group), self.record(group).map(|record| record.identity(group)));
        let relation = |holder: &Holder<'_>| recorded.map(|recorded| holder.replica.identity().relation_to(recorded));
        holders.retain(|holder| matches!(relation(holder), None | Some(Relation::Same | Relation::Supersedes)));
        holders
    }

    /// The replicas of this incarnation that know their members.
    pub(crate) fn fellows(&self, life: GroupIdentity) -> impl Iterator<Item = Holder<'_>> {
        let members = self.replicas(life.group).filter(|holder| !holder.replica.is_blank());
        members.filter(move |holder| holder.replica.identity().relation_to(life) == Relation::Same)
    }

    /// The replicas of the group's other incarnations, if the hosts that have answered leave such an incarnation a
    /// quorum.
    pub(crate) fn rivals(&self, life: GroupIdentity) -> Vec<Holder<'_>> {
        let all = self.replicas(life.group).filter(|holder| !holder.has_ended());
        let is_of = |holder: &Holder<'_>, life| holder.replica.identity().relation_to(life) == Relation::Same;
        let others = Vec::from_iter(all.filter(|holder| !is_of(holder, life) && self.counts(*holder)));
        let may_serve = |rival: &Holder<'_>| {
            let (members, life) = (&rival.replica.membership, rival.replica.identity());
            let may_have_it = |host: &HostId| {
                !self.offers.contains_key(host) || others.iter().any(|other| other.host == *host && is_of(other, life))
            };
            let voters = members.voters.iter().filter_map(|voter| members.host_of(*voter));
            2 * voters.filter(may_have_it).count() > members.voters.len()
        };
        others.iter().copied().filter(may_serve).collect()
    }

    /// The hosts with the state of an earlier incarnation that nothing has ended, whether or not that incarnation has a
    /// quorum.
    pub(crate) fn predecessors(&self, life: GroupIdentity) -> impl Iterator<Item = HostId> + '_ {
        let earlier = self.replicas(life.group).filter(move |holder| holder.replica.epoch < life.epoch());
        let kept = earlier.filter(|holder| has_state(holder.replica) && !holder.has_ended() && self.counts(*holder));
        kept.filter(|holder| !holder.trace.is_unchecked).map(|holder| holder.host)
    }

    /// The hosts that have not answered, and on which the catalog places another incarnation of the group.
    pub(crate) fn silent_rivals(&self, life: GroupIdentity) -> impl Iterator<Item = HostId> + '_ {
        let record = self.record(life.group).filter(|record| !record.is_deleted());
        let other = record.filter(|record| life.relation_to(record.identity(life.group)) != Relation::Same);
        other.into_iter().flat_map(|record| record.hosts.iter().copied()).filter(|host| self.unreachable.contains(host))
    }

    /// Whether the replica's incarnation has begun, and was not deleted. A catalog overrules the records of hosts.
    fn counts(&self, holder: Holder<'_>) -> bool {
        let (group, life) = (holder.replica.group, holder.replica.identity());
        if self.catalog.is_none() {
            let mut deleted = self.traces(group).filter_map(|(_, trace)| trace.deleted.as_ref());
            return !deleted.any(|deleted| life.ends_with(GroupIdentity::new(group, History(deleted.history))));
        }
        match self.record(group) {
            Some(record) if record.is_deleted() && life.ends_with(record.identity(group)) => false,
            _ => self.is_admitted(holder),
        }
    }

    /// Whether the group has a holder, is being split off, or may be on a host that has not answered. A recorded child
    /// that no host has reported may be on any.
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
            // A range that was merged into another leaves no record.
            let is_open = |record: &GroupRecord| matches!(record.state, GroupState::Splitting | GroupState::Reserved);
            self.record(*child).map_or(!is_range, is_open) && !self.traces(*child).any(|(_, trace)| is_seen(trace))
        };
        let checked = self.traces(group).map(|(_, trace)| trace).filter(|trace| !trace.is_unchecked);
        checked.flat_map(move |trace| trace.children().filter(is_unborn).chain(trace.seeding.iter().copied()))
    }

    /// The last epoch that a recovery has chosen for the group, even if it was interrupted before that began.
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
