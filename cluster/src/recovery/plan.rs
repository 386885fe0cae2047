//! Turns the survivors' replies into the next step for each group. Makes no calls.

use super::decide::Survivors;
use super::service::Inspected;
use crate::catalog::{FACTORY, GroupRecord, GroupState};
use crate::ownership::KeySpace;
use crate::ownership::claims::{Branches, Claims};
use crate::survey::Trace;
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{EPOCH_MAX, EpochOrder, HostedReplica, HostedState, ReplicaLog, STORE_NOT_KNOWN};
use longboat_raft::quorum::is_blocked;
use longboat_raft::{
    Fingerprint, GroupEpoch, GroupId, GroupIdentity, History, HostId, Index, LogPos, Relation, ReplicaId, StoreId,
};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// What a group needs.
#[derive(Debug)]
pub(super) enum Step {
    /// The group has a quorum, or was deleted.
    Nothing,
    /// An order that no survivor has seen.
    Propose(EpochOrder),
    /// An order that some survivor has accepted.
    Finish(EpochOrder),
    Gone,
    Refuse(String),
}

impl Step {
    pub(super) fn order(&self) -> Option<&EpochOrder> {
        if let Self::Propose(order) | Self::Finish(order) = self { Some(order) } else { None }
    }
}

/// The groups of all survivors.
#[derive(Default)]
pub(super) struct Listing {
    groups: BTreeMap<GroupId, BTreeMap<HostId, Trace>>,
    /// The children of each parent that have a replica, with the indexes of their splits.
    splits: BTreeMap<GroupId, BTreeMap<GroupId, Index>>,
    /// For each parent, the children that no survivor has. Each child is paired with a descendant that a survivor has.
    bypassed: BTreeMap<GroupId, BTreeMap<GroupId, GroupId>>,
    /// The groups that no survivor has and whose parents are unknown, each with a descendant that a survivor has.
    untraced: BTreeMap<GroupId, GroupId>,
    /// The parent of each group, as far as the survivors or the catalog know it.
    parents: BTreeMap<GroupId, GroupId>,
    /// The catalog's records, if it has answered.
    records: Option<BTreeMap<GroupId, GroupRecord>>,
    claims: Claims,
    /// The branches that lead to the displaced groups that a survivor has.
    returned: Branches,
    /// The ancestors that the survivors' lineages name, each with its own parent. Nothing records the ancestors of
    /// ranges.
    ancestors: BTreeMap<GroupId, Option<GroupId>>,
    /// The catalog may have lost writes in a recovery or a rebuild, such as the record of a later epoch.
    pub(super) is_catalog_behind: bool,
    /// The key spaces that the survivors expect.
    pub(super) spaces: BTreeSet<KeySpace>,
    /// The survivors' stores.
    pub(super) stores: BTreeMap<HostId, StoreId>,
    /// The survivors that have not seen the latest incarnation of a lost host, although another survivor has.
    pub(super) cut_off: BTreeSet<HostId>,
    /// See [`Self::is_outnumbered_by`].
    pub(super) is_minority: bool,
}

impl Listing {
    pub(super) fn add(&mut self, host: HostId, group: GroupId, trace: Trace) {
        if let Some((parent, index)) = trace.parent() {
            self.splits.entry(parent).or_default().insert(group, index);
        }
        if let Some(links) = trace.links.as_ref().filter(|_| !trace.merges) {
            self.ancestors.extend(links.ancestry().map(|(ancestor, (parent, _), _)| (ancestor, Some(parent))));
            if let Some(last) = links.earlier.last().map(|last| last.0).or(links.parent.map(|parent| parent.0)) {
                self.ancestors.entry(last).or_default();
            }
        }
        self.groups.entry(group).or_default().insert(host, trace);
    }

    fn trace(&self, group: GroupId, host: HostId) -> Option<&Trace> {
        self.groups.get(&group)?.get(&host)
    }

    /// Takes in the catalog's records. For each group whose parent no survivor has, finds the nearest ancestor that a
    /// survivor has.
    pub(super) fn complete(&mut self, records: Option<BTreeMap<GroupId, GroupRecord>>) {
        self.records = records;
        let records = || self.records.iter().flatten();
        let recorded = records().filter_map(|(group, record)| Some((*group, record.parent?)));
        let traces = self.groups.iter().flat_map(|(group, all)| all.values().map(move |trace| (*group, trace)));
        let listed = traces.flat_map(|(group, trace)| {
            let children = trace.children().map(move |child| (child, group));
            children.chain(trace.parent().map(|(parent, _)| (group, parent)))
        });
        self.parents = recorded.chain(listed).collect();
        // A record without hosts only records a deletion, and names no parent.
        let roots = records().filter(|(_, record)| record.parent.is_none() && !record.hosts.is_empty());
        let roots: BTreeSet<GroupId> = roots.map(|(group, _)| *group).collect();
        let (mut bypassed, mut untraced) = (BTreeMap::<GroupId, BTreeMap<_, _>>::new(), BTreeMap::new());
        for (&parent, orphans) in self.splits.iter().filter(|(parent, _)| !self.has_state(**parent)) {
            let gone = self.line(parent).take_while(|group| !self.has_state(*group)).last();
            // Skip the ranges that can merge: such a range checks for overlapping keys itself, and nothing records its
            // ancestors that were merged away.
            let orphan = orphans.keys().find(|orphan| !self.merges(**orphan));
            let (Some(gone), Some(&orphan)) = (gone, orphan) else { continue };
            if let Some(ancestor) = self.parents.get(&gone) {
                bypassed.entry(*ancestor).or_default().insert(gone, orphan);
            } else if !roots.contains(&gone) {
                untraced.insert(gone, orphan);
            }
        }
        let parent = |group: GroupId| self.parents.get(&group).copied();
        let claims = self.records.as_ref().map(|records| Claims::new(records, parent)).unwrap_or_default();
        let returned = records().filter(|(group, record)| record.is_displaced() && self.has_state(**group));
        let returned = Branches::new(returned.map(|(group, _)| *group), parent);
        (self.bypassed, self.untraced, self.claims, self.returned) = (bypassed, untraced, claims, returned);
    }

    /// Whether fewer hosts have replicas than are lost or have lost their replicas. The survivors may then have been
    /// the side that was cut off, while the cluster went on to a later epoch.
    pub(super) fn is_outnumbered_by(&self, lost: &BTreeSet<HostId>) -> bool {
        let (mut present, mut absent) = (BTreeSet::new(), lost.clone());
        for (host, replica) in self.groups().flat_map(|group| self.replicas(group)) {
            present.extend((!replica.is_blank()).then_some(host));
            absent.extend(replica.fenced.iter().filter_map(|id| replica.membership.host_of(*id)));
        }
        present.difference(&absent).count() < absent.len()
    }

    /// Whether a replica or the catalog has a member on this host.
    pub(super) fn names_host(&self, host: HostId) -> bool {
        let mut members =
            self.groups().flat_map(|group| self.replicas(group)).flat_map(|(_, r)| r.membership.hosts.values());
        members.any(|member| member.host == host) || self.records.iter().flatten().any(|(_, r)| r.hosts.contains(&host))
    }

    /// A host that is not `asked` and has not left, although a group's fate depends on the host. Returns the host with
    /// that group.
    pub(super) fn overlooked_host(
        &self,
        asked: &BTreeSet<HostId>,
        lost: &BTreeSet<HostId>,
        retired: &BTreeSet<HostId>,
    ) -> Option<(HostId, GroupId)> {
        let is_overlooked = |host: &HostId| !asked.contains(host) && !lost.contains(host);
        let for_quorum = self.groups().find_map(|group| {
            let HostedReplica { membership, fenced, epoch, .. } = self.newest(group)?;
            let is_on = |id, hosts: &dyn Fn(&HostId) -> bool| membership.host_of(id).is_some_and(|host| hosts(&host));
            let is_missing = |id| is_on(id, &|host| lost.contains(host)) || fenced.contains(&id);
            let is_needed = self.record(group).is_none_or(|record| !record.is_deleted() && record.epoch <= *epoch)
                && !is_blocked(membership, is_missing)
                && is_blocked(membership, |id| is_missing(id) || is_on(id, &is_overlooked));
            let host = membership.all_voters().filter_map(|id| membership.host_of(id)).find(is_overlooked);
            Some((host.filter(|_| is_needed)?, group))
        });
        let mut unseen =
            self.records.iter().flatten().filter(|(group, record)| !record.is_deleted() && !self.has_state(**group));
        for_quorum.or_else(|| {
            unseen.find_map(|(group, record)| {
                Some((
                    record.hosts.iter().copied().find(|host| is_overlooked(host) && !retired.contains(host))?,
                    *group,
                ))
            })
        })
    }

    pub(super) fn records(&self) -> Option<&BTreeMap<GroupId, GroupRecord>> {
        self.records.as_ref()
    }

    pub(super) fn record(&self, group: GroupId) -> Option<&GroupRecord> {
        self.records()?.get(&group)
    }

    /// The group's identity according to the catalog, unless the group was deleted.
    fn recorded_life(&self, group: GroupId) -> Option<GroupIdentity> {
        self.record(group).filter(|record| !record.is_deleted()).map(|record| record.identity(group))
    }

    /// The identities of a group that a survivor has, or that the catalog expects.
    fn lives(&self, group: GroupId, found: &[(HostId, Inspected)]) -> Vec<GroupIdentity> {
        let logs = found.iter().filter_map(|(_, found)| found.log.as_ref());
        logs.map(|log| identity(group, log)).chain(self.recorded_life(group)).collect()
    }

    /// The hosts that record a deletion which may or may not have ended the group's known epochs.
    pub(super) fn deletions_needed(&self, group: GroupId, found: &[(HostId, Inspected)]) -> Vec<HostId> {
        let has_life = !self.lives(group, found).is_empty();
        found.iter().filter(|(_, found)| has_life && found.is_deleted).map(|(host, _)| *host).collect()
    }

    /// The number of the group's known ancestors.
    pub(super) fn depth(&self, group: GroupId) -> usize {
        self.line(group).skip(1).count()
    }

    /// The group and its known ancestors. Imports can make them form a cycle.
    fn line(&self, group: GroupId) -> impl Iterator<Item = GroupId> + '_ {
        std::iter::successors(Some(group), |group| self.parents.get(group).copied()).take(self.parents.len() + 1)
    }

    /// A gone group that may have been split off from `group`, paired with a descendant of the gone group that a
    /// survivor has.
    fn possible_descendant(&self, group: GroupId) -> Option<(GroupId, GroupId)> {
        let is_catalog = self.replicas(group).any(|(_, replica)| replica.machine.as_deref() == Some(FACTORY));
        let is_no_ancestor = |(gone, _): &(GroupId, GroupId)| !is_catalog && self.line(group).all(|own| own != *gone);
        self.untraced.iter().map(|(gone, orphan)| (*gone, *orphan)).find(is_no_ancestor)
    }

    /// Whether the lineage of the group's replica on `host` has the split that created the child.
    fn has_split(&self, group: GroupId, host: HostId, child: GroupId) -> bool {
        let own =
            self.groups.get(&child).into_iter().flat_map(BTreeMap::values).filter_map(|trace| trace.links.as_ref());
        let created = own.filter_map(|links| Some((links.parent?.1, links.nonce))).max();
        let (index, nonce) = created.unwrap_or_default();
        let links = self.trace(group, host).and_then(|trace| trace.links.as_ref());
        links.is_some_and(|links| links.has_split(child, index, nonce))
    }

    /// Each ancestor of the group, nearest first. Each pair holds the ancestor's child that leads to the group, and
    /// then the ancestor.
    fn descent(&self, group: GroupId) -> impl Iterator<Item = (GroupId, GroupId)> + '_ {
        self.line(group).zip(self.line(group).skip(1))
    }

    /// An ancestor that a survivor has, and that has begun a new epoch without the split towards the group. A nearer
    /// ancestor proves nothing, since it may be superseded too.
    fn ancestor_without_split(&self, group: GroupId) -> Option<GroupId> {
        self.descent(group).filter(|(_, ancestor)| self.has_state(*ancestor)).find_map(|(child, ancestor)| {
            let epoch = self.newest(ancestor)?.epoch;
            let mut latest = self.replicas(ancestor).filter(|(_, replica)| replica.epoch == epoch);
            let has_split = latest.any(|(host, _)| self.has_split(ancestor, host, child));
            (epoch > FIRST_EPOCH && !has_split && !self.merges(ancestor)).then_some(ancestor)
        })
    }

    /// A relative that may now own the keys of a displaced group. The relative would have got them from an epoch of a
    /// common ancestor that no survivor has.
    fn possible_heir(&self, group: GroupId) -> Option<GroupId> {
        let is_present = |ancestor: GroupId| {
            let epoch = self.newest(ancestor).filter(|_| self.has_state(ancestor)).map(|newest| newest.epoch);
            epoch.is_some_and(|epoch| self.record(ancestor).is_none_or(|it| !it.is_deleted() && it.epoch <= epoch))
        };
        self.record(group).filter(|record| record.is_displaced())?;
        self.descent(group).take_while(|(_, ancestor)| !is_present(*ancestor)).find_map(|(child, ancestor)| {
            let is_of_same_life = |sibling: GroupId| {
                let has_both = |host| [child, sibling].into_iter().all(|it| self.has_split(ancestor, host, it));
                self.replicas(ancestor).any(|(host, _)| has_both(host))
            };
            // Two displaced relatives whose replicas have reappeared would be recovered together. They can conflict
            // only if the ancestor has had at least three epochs, counting the epoch that displaced the later group.
            let has_third_life = self.record(ancestor).is_some_and(|record| record.epoch.0 > FIRST_EPOCH.0 + 1);
            let returned = || self.returned.beside(ancestor, child, is_of_same_life).filter(|_| has_third_life);
            self.claims.rival(ancestor, child, None, is_of_same_life).or_else(returned)
        })
    }

    /// Whether the group is a range that can merge. Such a range checks for overlapping keys itself in each new epoch.
    fn merges(&self, group: GroupId) -> bool {
        self.groups.get(&group).is_some_and(|all| all.values().any(|trace| trace.merges))
    }

    /// The parent of a group that may have been merged: only the lineage of that parent names it, and the parent
    /// merges.
    pub(super) fn parent_if_maybe_merged(&self, group: GroupId) -> Option<GroupId> {
        let is_known = self.groups.contains_key(&group) || self.record(group).is_some();
        self.parents.get(&group).copied().filter(|parent| !is_known && self.merges(*parent))
    }

    /// The key spaces whose first groups have no catalog record. This proves that they were never created only if the
    /// catalog has lost no writes.
    fn unrecorded_spaces(&self) -> impl Iterator<Item = &KeySpace> {
        self.spaces.iter().filter(|space| self.records().is_some_and(|all| !all.contains_key(&space.first)))
    }

    /// The record that the catalog lacks for a gone group that a survivor's lineage or key space names. Without the
    /// record, a backup would treat the group as deleted.
    pub(super) fn missing_record(&self, gone: GroupId) -> Option<GroupRecord> {
        if let Some(space) = self.unrecorded_spaces().find(|space| space.first == gone) {
            return Some(GroupRecord::live(Some(space.factory.clone()), FIRST_EPOCH, None, Vec::new()));
        }
        let parent = self.parents.get(&gone).copied().or_else(|| *self.ancestors.get(&gone)?);
        // Ignore the children that a merging range lists: a child may have been merged away since, which leaves no
        // record.
        let listed = parent.filter(|parent| !self.merges(*parent)).and_then(|parent| self.groups.get(&parent));
        let is_named = self.ancestors.contains_key(&gone)
            || listed.is_some_and(|traces| traces.values().any(|trace| trace.has_child(gone)));
        let is_open = |record: &GroupRecord| {
            record.epoch == FIRST_EPOCH && matches!(record.state, GroupState::Splitting | GroupState::Reserved)
        };
        (is_named && self.records()?.get(&gone).is_none_or(is_open))
            .then(|| GroupRecord::live(None, FIRST_EPOCH, parent, Vec::new()))
    }

    /// The records that the catalog lacks of the children, ancestors and key spaces that no survivor has.
    pub(super) fn missing_records(&self) -> Vec<(GroupId, GroupRecord)> {
        let firsts = self.unrecorded_spaces().map(|space| &space.first);
        let named = BTreeSet::from_iter(self.parents.keys().chain(self.ancestors.keys()).chain(firsts).copied());
        let absent = named.into_iter().filter(|group| !self.has_state(*group) && self.record(*group).is_none());
        absent.filter_map(|group| Some((group, self.missing_record(group)?))).collect()
    }

    /// The record that ends the epoch of the gone group which this order calls absorbed.
    pub(super) fn displaced_record(&self, order: &EpochOrder) -> GroupRecord {
        GroupRecord::displaced(order.epoch, self.parents.get(&order.group).copied())
    }

    /// The members that will never start, although their hosts answer. No invitation starts a member whose store is not
    /// named. Such a member comes from the import that its host has missed, or from a local replica of its parent.
    fn unborn_members(&self, group: GroupId, found: &[(HostId, Inspected)]) -> Vec<(HostId, ReplicaId)> {
        let logs = || found.iter().filter_map(|(_, found)| found.log.as_ref());
        let Some(epoch) = logs().filter(|log| !log.memberships.is_empty()).map(|log| log.epoch).max() else {
            return Vec::new();
        };
        let may_split_off = |host: HostId, id: ReplicaId| {
            let mut ancestors = self.line(group).skip(1).flat_map(|ancestor| self.replicas(ancestor));
            !self.parents.contains_key(&group) || ancestors.any(|(at, own)| (at, own.replica) == (host, id))
        };
        let is_unborn = |&(host, id): &(HostId, ReplicaId)| {
            let is_it = |log: &ReplicaLog| log.replica == id && (log.epoch == epoch || log.memberships.is_empty());
            let lacks_it = found.iter().any(|(at, found)| *at == host && !found.log.as_ref().is_some_and(is_it));
            lacks_it && (epoch > FIRST_EPOCH || !may_split_off(host, id))
        };
        let members = logs().filter(|log| log.epoch == epoch).flat_map(|log| &log.memberships).flat_map(|m| &m.hosts);
        let unnamed = members.filter(|(_, member)| member.store == STORE_NOT_KNOWN);
        unnamed.map(|(id, member)| (member.host, *id)).filter(is_unborn).collect()
    }

    /// The children of splits in these logs that no survivor has.
    pub(super) fn absent_children(&self, found: &[(HostId, Inspected)]) -> BTreeSet<GroupId> {
        let splits = found.iter().flat_map(|(_, found)| &found.log).flat_map(|log| &log.splits);
        splits.copied().filter(|child| !self.has_state(*child)).collect()
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.groups.keys().copied()
    }

    fn replicas(&self, group: GroupId) -> impl Iterator<Item = (HostId, &HostedReplica)> {
        let listed = self.groups.get(&group).into_iter().flatten();
        listed.filter_map(|(host, listed)| Some((*host, listed.replica.as_ref()?)))
    }

    /// The replica with the newest membership.
    pub(super) fn newest(&self, group: GroupId) -> Option<&HostedReplica> {
        let members = self.replicas(group).map(|(_, replica)| replica).filter(|r| !r.membership.hosts.is_empty());
        members.max_by_key(|replica| (replica.epoch, replica.membership.change_id))
    }

    /// Whether a replica reports that it leads the group in `epoch`. A leader that has lost its state does not report
    /// itself as the leader.
    fn has_leader(&self, group: GroupId, epoch: GroupEpoch) -> bool {
        self.replicas(group).any(|(_, replica)| replica.epoch == epoch && replica.leader == Some(replica.replica))
    }

    /// The latest order of each group, if a replica is to carry it out.
    pub(super) fn orders(&self) -> impl Iterator<Item = &EpochOrder> {
        let latest = self.groups.values().map(|all| all.values().filter_map(|listed| listed.order.as_ref()));
        latest.filter_map(|orders| orders.max_by_key(|order| precedence(order))).filter(|order| order.has_replica())
    }

    /// A survivor that knows the group from an earlier recovery.
    pub(super) fn host_with_order(&self, group: GroupId) -> Option<HostId> {
        self.groups.get(&group)?.iter().find(|(_, listed)| listed.order.is_some()).map(|(host, _)| *host)
    }

    /// The groups that may lack a quorum, the children of splits that no survivor lists, and the ancestors and key
    /// spaces that the catalog may have forgotten.
    pub(super) fn suspects(&self) -> BTreeSet<GroupId> {
        let serves = |group| {
            let Some(newest) = self.newest(group) else { return false };
            self.has_leader(group, newest.epoch)
                && self.recorded_life(group).is_none_or(|recorded| is_current(newest.identity(), recorded))
                && !is_blocked(&newest.membership, |id| !self.takes_part(newest, id))
        };
        let children = self.groups.values().flatten().flat_map(|(_, listed)| {
            let lists_all = listed.merges && self.records.is_some() && !self.is_catalog_behind;
            listed.children().filter(move |child| !lists_all || self.record(*child).is_some())
        });
        let is_forgotten =
            |group: &GroupId| self.is_catalog_behind && self.records().is_some_and(|all| !all.contains_key(group));
        let firsts = self.unrecorded_spaces().map(|space| space.first);
        let ancestors = self.ancestors.keys().copied().chain(firsts).filter(is_forgotten);
        self.groups().chain(children).chain(ancestors).filter(|group| !serves(*group)).collect()
    }

    /// Whether a member that `observer` knows runs on its host, in the same epoch and origin and without a fence.
    fn takes_part(&self, observer: &HostedReplica, id: ReplicaId) -> bool {
        let is_it = |(host, replica): (HostId, &HostedReplica)| {
            (replica.replica, Some(host)) == (id, observer.membership.host_of(id))
                && replica.state == HostedState::Running
                && replica.identity().relation_to(observer.identity()) == Relation::Same
        };
        !observer.fenced.contains(&id) && self.replicas(observer.group).any(is_it)
    }

    /// The hosts that are not `lost` and do not run their members of the group, if it lacks a quorum without them.
    pub(super) fn idle_hosts(&self, group: GroupId, lost: &BTreeSet<HostId>) -> Option<BTreeSet<HostId>> {
        let newest = self.newest(group)?;
        // A quorum can serve although another member has fenced it.
        let leads = |own: &&HostedReplica| {
            own.leader == Some(own.replica) && (own.epoch, &own.membership) == (newest.epoch, &newest.membership)
        };
        let observer = self.replicas(group).map(|(_, own)| own).find(leads).unwrap_or(newest);
        let (members, runs) = (&observer.membership, |id| self.takes_part(observer, id));
        let idle = members.hosts.iter().filter(|(id, _)| !runs(**id)).map(|(_, member)| member.host);
        let idle = BTreeSet::from_iter(idle);
        let has_begun = self.record(group).is_none_or(GroupRecord::has_begun);
        (has_begun && is_blocked(members, |id| !runs(id))).then(|| &idle - lost)
    }

    /// The groups that are ranges which can merge.
    fn ranges(&self) -> Vec<GroupId> {
        self.groups().filter(|group| self.merges(*group)).collect()
    }

    /// The ranges that can merge. If the catalog may have lost writes, their children are included too, since the
    /// catalog may not list them.
    pub(super) fn maybe_merged(&self) -> Vec<GroupId> {
        let parents = self.groups.values().flat_map(BTreeMap::values).filter(|it| it.merges && self.is_catalog_behind);
        Vec::from_iter(BTreeSet::from_iter(parents.flat_map(Trace::children).chain(self.ranges())))
    }

    /// The survivors with a replica of a group that merges, and that the catalog does not list as live or deleted.
    pub(super) fn hosts_of_unlisted_ranges(&self) -> BTreeSet<HostId> {
        let is_listed = |record: &GroupRecord| record.state == GroupState::Live || record.is_deleted();
        let unlisted = self.ranges().into_iter().filter(|group| !self.record(*group).is_some_and(is_listed));
        unlisted.flat_map(|group| self.replicas(group)).map(|(host, _)| host).collect()
    }

    /// The replicas that a recovered group has left behind, if it has a leader.
    pub(super) fn superseded(&self, group: GroupId) -> Vec<(HostId, (GroupId, ReplicaId, GroupEpoch))> {
        let Some(newest) = self.newest(group).filter(|newest| self.has_leader(group, newest.epoch)) else {
            return Vec::new();
        };
        // A joining member reports the first epoch until it hears from the group, so an earlier epoch alone does not
        // make it superseded.
        let is_former =
            |r: &HostedReplica| !r.membership.hosts.is_empty() || newest.membership.removed.contains(&r.replica);
        let earlier = self.replicas(group).filter(|(_, replica)| replica.epoch < newest.epoch && is_former(replica));
        earlier.map(|(host, replica)| (host, (group, replica.replica, newest.epoch))).collect()
    }

    /// Whether a survivor has the group's state.
    pub(super) fn has_state(&self, group: GroupId) -> bool {
        self.replicas(group).any(|(_, HostedReplica { replica, state, membership, .. })| {
            *state != HostedState::Quarantined && !membership.hosts.is_empty() && !membership.is_witness(*replica)
        })
    }

    /// The epoch that the group has begun, and the last epoch that the group may have used. Each step of a recovery
    /// raises one of the two.
    pub(super) fn epochs(&self, group: GroupId) -> (Option<GroupEpoch>, GroupEpoch) {
        let listed = self.groups.get(&group).into_iter().flatten().map(|(_, listed)| listed);
        let used =
            listed.flat_map(|l| l.replica.iter().map(|r| r.epoch).chain(l.order.iter().map(EpochOrder::used_epoch)));
        (self.newest(group).map(|newest| newest.epoch), used.fold(FIRST_EPOCH, GroupEpoch::max))
    }

    /// An epoch that the group has not used, as far as the survivors and the catalog know.
    fn next_epoch(&self, group: GroupId) -> GroupEpoch {
        let recorded = self.record(group).map(|record| record.epoch);
        GroupEpoch(recorded.unwrap_or_default().max(self.epochs(group).1).0 + 1)
    }
}

/// Ranks a group's epoch orders. Within one epoch, an order that is not `is_whole` wins, because the host that carried
/// it out may have found that the replica could lack acknowledged writes.
fn precedence(order: &EpochOrder) -> (GroupEpoch, bool) {
    (order.epoch, order.has_replica() && !order.is_whole)
}

fn is_current(life: GroupIdentity, recorded: GroupIdentity) -> bool {
    matches!(life.relation_to(recorded), Relation::Same | Relation::Supersedes)
}

/// Refuses a group that lacks a quorum while another group has its ID. The refused group's next epoch would end or
/// continue the other group.
fn refuse_beside_twin(recorded: GroupIdentity, survivors: Survivors<'_>) -> Option<Step> {
    let is_twin = |log: &&ReplicaLog| identity(recorded.group, log).relation_to(recorded) == Relation::Unrelated;
    let host = survivors.latest().find(is_twin)?.host;
    let logs = Vec::from_iter(survivors.logs.iter().filter(|log| !is_twin(log)).cloned());
    let reason = format!(
        "it has no quorum, and host {host} has an unrelated group with its ID; resolve the clash that \
         `longboat cluster health` reports, and repeat the recovery"
    );
    (!Survivors { logs: &logs, ..survivors }.has_quorum()).then_some(Step::Refuse(reason))
}

fn identity(group: GroupId, log: &ReplicaLog) -> GroupIdentity {
    GroupIdentity::new(group, History::new(log.epoch, Fingerprint::from_bits(log.origin)))
}

/// Whether the log has the entry that created `child`, at one of these indexes. The child's origin fingerprint includes
/// that entry's term and index.
fn has_created(group: GroupId, log: &ReplicaLog, child: GroupIdentity, indexes: RangeInclusive<u64>) -> bool {
    let (parent, indexes) = (identity(group, log), indexes.rev().map(Index));
    let position = |index| log.terms.iter().rfind(|(_, first)| *first <= index).map(|at| LogPos::new(at.0, index));
    let creates = |split, members| parent.child(child.group, split, members).relation_to(child) == Relation::Same;
    let mut positions = indexes.filter(|index| *index <= log.last.1).map_while(position);
    positions.any(|split| log.memberships.iter().any(|members| creates(split, members)))
}

/// The inputs of a decision that are the same for all groups.
pub(super) struct Planner<'a> {
    pub(super) listing: &'a Listing,
    /// The hosts that the operator has named.
    pub(super) named: &'a BTreeSet<HostId>,
    /// The hosts in `named`, and the hosts that were banned earlier.
    pub(super) lost: &'a BTreeSet<HostId>,
    pub(super) accepts_overlap: bool,
}

impl Planner<'_> {
    /// Whether an order belongs to this recovery, or to an earlier attempt at it.
    pub(super) fn is_own(&self, order: &EpochOrder) -> bool {
        // Any named host in common suffices, because a repeated recovery no longer names the hosts that have come back
        // with empty data directories.
        self.named.is_empty() || !order.lost.is_disjoint(self.named)
    }

    /// Decides on one group. Its replicas below the epoch `stopped` no longer run, so they need an order in any case.
    /// The `deleted` children are not created again.
    pub(super) fn step(
        &self,
        group: GroupId,
        found: Vec<(HostId, Inspected)>,
        stopped: Option<GroupEpoch>,
        deletions: &[GroupIdentity],
        deleted: &BTreeSet<GroupId>,
    ) -> Step {
        if self.is_deleted(group, &found, deletions) {
            return Step::Nothing;
        }
        let order = found.iter().filter_map(|(_, found)| found.order.clone()).max_by_key(precedence);
        let destroyed = found.iter().flat_map(|(host, found)| found.destroyed.iter().map(|id| (*host, *id)));
        let destroyed = destroyed.chain(self.listing.unborn_members(group, &found)).collect();
        let logs: Vec<ReplicaLog> = found.into_iter().filter_map(|(_, found)| found.log).collect();
        let survivors = Survivors { logs: &logs, lost: self.lost, destroyed: &destroyed };
        let latest = survivors.latest().next().map(|log| log.epoch);
        let open = order.as_ref().filter(|order| Some(order.epoch) > latest);
        let chosen = open.and_then(|order| {
            let named = logs.iter().find(|log| (log.host, log.replica) == (order.host, order.replica));
            // An empty replica may have joined under the ID of the replica that the order names.
            named.filter(|log| !log.memberships.is_empty() || log.epoch == order.epoch || !log.is_intact)
        });
        let recorded = self.listing.recorded_life(group);
        let is_latest = recorded.map(GroupIdentity::epoch) <= latest;
        let is_deferred = |log: &ReplicaLog| self.listing.trace(group, log.host).is_some_and(|own| own.is_deferred);
        match open {
            // This case includes a deferred replica, which could still begin the ordered epoch and acknowledge writes.
            Some(order) if chosen.is_some_and(|log| log.is_intact) => return Step::Finish(order.clone()),
            None if is_latest && stopped <= latest && survivors.has_quorum() => {
                // A leader may have the state in memory, although the files are gone.
                let is_led = latest.is_some_and(|epoch| self.listing.has_leader(group, epoch));
                if !is_led && survivors.have_all_lost_state() {
                    return Step::Refuse(
                        "all its voters have lost their state; put their files back, or delete and restore it"
                            .to_owned(),
                    );
                }
                return recorded.and_then(|recorded| refuse_beside_twin(recorded, survivors)).unwrap_or(Step::Nothing);
            }
            _ => {}
        }
        let Some(choice) = survivors.choose_avoiding(is_deferred) else { return Step::Gone };
        // Check for an unrelated group with this ID only in the first epoch. In a later epoch, replicas with different
        // origins both continue the recorded group.
        let first = recorded.filter(|recorded| recorded.epoch() == FIRST_EPOCH);
        let other = first.filter(|first| identity(group, choice.log).relation_to(*first) == Relation::Unrelated);
        if let Some(refusal) = other.and_then(|recorded| refuse_beside_twin(recorded, survivors)) {
            return refusal;
        }
        let used = logs.iter().map(|log| log.epoch).chain(order.iter().map(|order| order.epoch));
        let used = used.chain(self.listing.record(group).map(|record| record.epoch));
        let epoch = GroupEpoch(used.fold(choice.log.epoch, GroupEpoch::max).0 + 1);
        // An order whose replica has vanished may have been carried out, and have acknowledged writes.
        let has_lost_an_epoch = open.is_some() && chosen.is_none();
        let is_current =
            !has_lost_an_epoch && recorded.is_none_or(|recorded| is_current(identity(group, choice.log), recorded));
        let refusal = Self::refusal(choice.log, survivors, epoch);
        let refusal = refusal.or_else(|| self.other_split(group, choice.log));
        if let Some(reason) = refusal.or_else(|| self.missing_split(group, choice.log)) {
            return Step::Refuse(reason);
        }
        // A restore of an ancestor ignores the superseded epochs of this group, so the ancestor may have taken this
        // group's keys back.
        if !is_current
            && !self.listing.merges(group)
            && let Some(ancestor) = self.listing.ancestor_without_split(group)
        {
            return Step::Refuse(format!(
                "group {ancestor} continues from before their split, so both would own its keys; run \
                 `longboat cluster delete-group {group}`, or delete group {ancestor} and repeat the recovery"
            ));
        }
        if !is_current
            && !self.accepts_overlap
            && let Some(heir) = self.listing.possible_heir(group)
        {
            return Step::Refuse(format!(
                "its keys have returned to an ancestor, so group {heir} may own them too; run \
                 `longboat cluster delete-group {group}`, or delete group {heir} and repeat the recovery; if the two \
                 have no key in common, repeat it with --accept-overlap"
            ));
        }
        let was_whole = order.as_ref().is_none_or(|order| open.is_some() || order.is_whole || !self.is_own(order));
        let is_confirmed = survivors.latest().any(|log| self.would_know_of_a_later_epoch(group, log.host));
        let is_whole = choice.is_whole && was_whole && is_current;
        let children = choice.log.splits.iter().filter(|child| !self.listing.has_state(**child));
        let may_lack_a_split = !is_whole || children.clone().next().is_some();
        if may_lack_a_split
            && !self.accepts_overlap
            && let Some((gone, orphan)) = self.listing.possible_descendant(group)
        {
            return Step::Refuse(format!(
                "group {orphan} descends from group {gone}, which is gone and may have split off this one, so both may own \
                 its keys; if it did not, repeat the recovery with --accept-overlap, and otherwise first run \
                 `longboat cluster delete-group {orphan}`"
            ));
        }
        let children = children.filter(|child| !deleted.contains(child));
        Step::Propose(EpochOrder {
            group,
            epoch,
            host: choice.log.host,
            replica: choice.log.replica,
            is_whole: is_whole && is_confirmed,
            lost: self.named.clone(),
            children: children.map(|child| (*child, self.listing.next_epoch(*child).min(EPOCH_MAX))).collect(),
        })
    }

    /// Whether a survivor would have heard if the group had begun a later epoch on the lost hosts. If the catalog is
    /// missing or may have lost writes, this requires that the survivor's replica has had a leader, and that the
    /// survivors are not a minority.
    fn would_know_of_a_later_epoch(&self, group: GroupId, host: HostId) -> bool {
        let listing = self.listing;
        let has_catalog = listing.records().is_some() && !listing.is_catalog_behind;
        let has_followed = listing.trace(group, host).is_none_or(|own| !own.is_unled);
        !listing.cut_off.contains(&host) && (has_catalog || (has_followed && !listing.is_minority))
    }

    /// Whether one deletion has ended every known epoch of the group.
    pub(super) fn is_deleted(
        &self,
        group: GroupId,
        found: &[(HostId, Inspected)],
        deletions: &[GroupIdentity],
    ) -> bool {
        let lives = self.listing.lives(group, found);
        let recorded = self.listing.record(group).filter(|record| record.is_deleted());
        let mut deleted = deletions.iter().copied().chain(recorded.map(|r| r.identity(group)));
        (lives.is_empty() && found.iter().any(|(_, found)| found.is_deleted))
            || deleted.any(|deleted| lives.iter().all(|life| life.ends_with(deleted)))
    }

    /// The order that records a gone group as absorbed, if its nearest ancestor continues from before their split.
    pub(super) fn absorption(&self, gone: GroupId, steps: &BTreeMap<GroupId, Step>) -> Option<EpochOrder> {
        let listing = self.listing;
        let mut links = listing.descent(gone);
        let listed = |group| listing.groups.get(&group).into_iter().flatten().map(|(_, listed)| listed);
        let order_of = |group| {
            // Only a replica that runs lists the splits in its log.
            let is_done = |order: &&EpochOrder| self.is_own(order) && listing.has_leader(group, order.epoch);
            let done = || listed(group).filter_map(|listed| listed.order.as_ref()).find(is_done);
            steps.get(&group).and_then(Step::order).or_else(done)
        };
        // A group that is created again from its parent's log has none of its own splits.
        let recreated = |group| order_of(*listing.parents.get(&group)?)?.children.get(&group).copied();
        let (child, owner) = links.find(|(_, parent)| listing.has_state(*parent) || recreated(*parent).is_some())?;
        // An owner that merges checks its keys, and the check may make it yield the keys of the gone group.
        if listing.merges(owner) {
            return None;
        }
        let (epoch, has_split) = match order_of(owner) {
            Some(order) => (order.epoch, order.is_whole || order.children.contains_key(&child)),
            None => (recreated(owner)?, false),
        };
        let has_split = has_split || listed(owner).any(|listed| listed.has_child(child));
        // Reuse the epoch of an existing displacement record, so that repeating the recovery does not use up another
        // epoch.
        let displaced = listing.record(gone).filter(|it| it.is_displaced() && it.epoch > listing.epochs(gone).1);
        let unused = displaced.map_or_else(|| listing.next_epoch(gone).min(EPOCH_MAX), |record| record.epoch);
        (!has_split).then(|| EpochOrder::absorbed(gone, unused, GroupIdentity::new(owner, epoch)))
    }

    /// The records that displace the absent groups, if these orders continue an ancestor from before their splits. A
    /// reserved child gets only such a record, and never an order. That child may not have existed, and a split into
    /// its ID can be repeated.
    pub(super) fn displacements(
        &self,
        orders: &[EpochOrder],
        steps: &BTreeMap<GroupId, Step>,
    ) -> Vec<(GroupId, GroupRecord)> {
        let continued = orders.iter().flat_map(|order| order.children.keys().copied().chain([order.group]));
        let continued = BTreeSet::from_iter(continued);
        let records = self.listing.records().into_iter().flatten();
        let claims = records.filter(|(_, record)| record.state != GroupState::Splitting && record.claims_keys());
        let displace = |(&group, record): (&GroupId, &GroupRecord)| {
            let order = self.absorption(group, steps)?;
            let is_now = continued.contains(&order.absorbed_by()?.group);
            is_now.then(|| (group, record.to_displaced(order.epoch, record.parent)))
        };
        claims.filter(|(group, _)| !self.listing.has_state(**group)).filter_map(displace).collect()
    }

    fn refusal(log: &ReplicaLog, survivors: Survivors<'_>, epoch: GroupEpoch) -> Option<String> {
        if epoch > EPOCH_MAX {
            return Some(format!("it has used its last epoch, {EPOCH_MAX}"));
        }
        let is_unrelated = |other: &&ReplicaLog| other.epoch == log.epoch && other.origin != log.origin;
        let has_data = |other: &&ReplicaLog| other.origin != 0 && log.origin != 0 && !other.last.1.is_zero();
        if let Some(other) = survivors.logs.iter().filter(is_unrelated).find(has_data) {
            let (one, other) = (log.host, other.host);
            return Some(format!("hosts {one} and {other} have unrelated groups with this ID; remove the data of one"));
        }
        let (one, other) = (log.host, survivors.rival_of(log)?.host);
        Some(format!(
            "hosts {one} and {other} have different histories of it, as after it has begun anew on empty directories; stop \
             the hosts that run on those, start them on their own or name them as lost, and repeat the recovery"
        ))
    }

    /// Refuses a log with a split into the ID of a surviving group, unless that split created the surviving group. A
    /// deposed leader may have such a split at a different key, and the parent would drop keys that the child does not
    /// have.
    fn other_split(&self, group: GroupId, log: &ReplicaLog) -> Option<String> {
        let listing = self.listing;
        let is_other = |child: &&GroupId| {
            let replicas = listing.replicas(**child).map(|(_, replica)| replica.identity());
            let mut lives = Vec::from_iter(replicas.chain(listing.recorded_life(**child)));
            lives.retain(|life| life.epoch() == FIRST_EPOCH && life.history.has_fingerprint());
            let is_at = |first, last| lives.iter().any(|life| has_created(group, log, *life, first..=last));
            match listing.splits.get(&group).and_then(|splits| splits.get(child)) {
                Some(index) if lives.is_empty() => *index > log.commit,
                Some(index) => !is_at(index.0, index.0),
                None => !lives.is_empty() && !is_at(0, log.last.1.0),
            }
        };
        let child = log.splits.iter().filter(|child| listing.has_state(**child)).find(is_other)?;
        Some(format!(
            "the survivor's log has a split into group {child} that may not be the one which created it, so keys would be \
             lost or have two owners; {}",
            self.split_remedy(group, *child)
        ))
    }

    /// Refuses a log that lacks the split towards a surviving descendant. The log's indexes prove nothing: a superseded
    /// epoch may have passed the index without the split, and only a catalog that has lost no writes knows that the
    /// epoch is superseded.
    fn missing_split(&self, group: GroupId, log: &ReplicaLog) -> Option<String> {
        // A group that merges checks its keys in the new epoch, and yields the descendant's keys.
        if self.listing.trace(group, log.host).is_some_and(|own| own.merges) {
            return None;
        }
        let splits = |parent| self.listing.splits.get(&parent).into_iter().flatten();
        let has_applied = |child: &GroupId| self.listing.has_split(group, log.host, *child);
        let unknown = splits(group).filter(|(child, _)| !has_applied(child) && !log.splits.contains(child));
        // A child that is created from the log has none of its own splits.
        let recreated = log.splits.iter().filter(|child| !self.listing.has_state(**child));
        let bypassed = self.listing.bypassed.get(&group).into_iter().flatten();
        let distant = bypassed.filter(|(child, _)| log.splits.contains(*child) || !has_applied(child));
        let near = unknown.chain(recreated.flat_map(|child| splits(*child))).map(|(child, _)| child);
        let child = near.chain(distant.map(|(_, orphan)| orphan)).next()?;
        Some(format!(
            "group {child} was split off after the end of the survivor's log, so both would own its keys; {}",
            self.split_remedy(group, *child)
        ))
    }

    /// What to do about a child that keeps its ancestor from being recovered.
    fn split_remedy(&self, ancestor: GroupId, child: GroupId) -> String {
        let init = if self.listing.records().is_some() { "" } else { " (after `longboat cluster init`)" };
        format!(
            "run `longboat cluster delete-group {child}` and repeat the recovery, or delete group {ancestor} too and \
             restore both with `longboat cluster restore`{init}"
        )
    }
}
