//! What a host has, or remembers, of each epoch of a group. Restores and recoveries ask for these traces in place of
//! rows.

use super::Detail;
use super::report::{Describe, Report};
use crate::Node;
use longboat_engine::{EpochOrder, GroupShared, HostShared, HostedReplica, Starter};
use longboat_raft::{GroupId, Index};
use longboat_rsm::RangeDescriptor;
use longboat_rsm::lineage::{ANCESTORS_MAX, Lineage, Remains, nonces_agree};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A page ends at this many groups.
const PAGE_GROUPS: usize = 1024;
/// A page also ends once its groups have this many children and prior splits.
const PAGE_CHILDREN: usize = 65_536;

/// One host's replica of a group, and its records about that group.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Trace {
    pub(crate) replica: Option<HostedReplica>,
    /// A host of release 0.1.4 has the replica from an unfinished offline restore. A survey ignores such a replica.
    pub(crate) is_unchecked: bool,
    /// A placeholder for a field of release 0.1.4, which keeps the encoding compatible.
    unused: bool,
    /// The replica runs and has caught up since its start, so that its splits and any descriptor are known.
    pub(crate) is_loaded: bool,
    /// The replica has no state until another group on its host gives up its keys.
    pub(crate) is_deferred: bool,
    /// The replica has had no leader since some host started, and so may have missed a later epoch.
    pub(crate) is_unled: bool,
    /// The replica's group [merges](longboat_rsm::DiskMachine::MERGES). Set only in the traces that a recovery
    /// requests.
    pub(crate) merges: bool,
    /// The replica's splits, if they are readable.
    pub(crate) links: Option<Links>,
    /// The children of committed splits that the replica is applying.
    pub(crate) seeding: Vec<GroupId>,
    /// The end of the replica's log.
    pub(crate) last: Index,
    /// What the host remembers of a deleted epoch of the group.
    pub(crate) deleted: Option<DeletedLife>,
    /// The latest recovery decision about the group that the host has recorded.
    pub(crate) order: Option<EpochOrder>,
}

/// What a host remembers of a group's epoch that was deleted.
#[derive(Serialize, Deserialize)]
pub(crate) struct DeletedLife {
    pub(crate) history: u64,
    pub(crate) children: BTreeSet<GroupId>,
    /// The nonces of the deleted epoch's splits. The set may be empty.
    pub(crate) nonces: BTreeSet<u32>,
}

/// A group's parent and children, with the indexes of their splits, and its descriptor.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Links {
    pub(crate) parent: Option<(GroupId, Index)>,
    pub(crate) children: BTreeMap<GroupId, Index>,
    pub(crate) keys: Option<RangeDescriptor>,
    /// The nonce of the split that created the group, or zero.
    pub(crate) nonce: u32,
    /// The nonce of each child's split, for the children that have a nonce.
    pub(crate) nonces: BTreeMap<GroupId, u32>,
    /// The parent's own ancestors, nearest first, with the index and the nonce of each ancestor's split.
    pub(crate) earlier: Vec<(GroupId, Index, u32)>,
    /// See [`Lineage::prior_splits`].
    pub(crate) prior_splits: BTreeSet<u32>,
}

impl Links {
    pub(crate) fn new(lineage: &Lineage, keys: Option<RangeDescriptor>) -> Self {
        let children = lineage.children().iter().map(|split| (split.child, split.index)).collect();
        let nonces = lineage.children().iter().filter(|split| split.nonce != 0).map(|split| (split.child, split.nonce));
        let (parent, nonce) = lineage.parent().map(|split| ((split.parent, split.index), split.nonce)).unzip();
        let earlier = lineage.ancestors().skip(1).map(|split| (split.parent, split.index, split.nonce)).collect();
        let prior_splits = lineage.prior_splits().iter().copied().collect();
        Self { parent, children, keys, nonce: nonce.unwrap_or(0), nonces: nonces.collect(), earlier, prior_splits }
    }

    /// Whether the lineage has the split that created `child` at this index with this nonce, and not merely a split
    /// into the child's ID. An index or a nonce that is zero is unknown.
    pub(crate) fn has_split(&self, child: GroupId, index: Index, nonce: u32) -> bool {
        self.children.get(&child).is_some_and(|own| own.is_zero() || index.is_zero() || *own == index)
            && nonces_agree(self.nonces.get(&child).copied().unwrap_or(0), nonce)
    }

    /// Each ancestor but the last, with its parent and the index and the nonce of their split.
    pub(crate) fn ancestry(&self) -> impl Iterator<Item = (GroupId, (GroupId, Index), u32)> + '_ {
        let below =
            self.parent.iter().map(|(parent, _)| *parent).chain(self.earlier.iter().map(|(parent, ..)| *parent));
        below.zip(&self.earlier).map(|(group, &(parent, index, nonce))| (group, (parent, index), nonce))
    }

    /// Like [`Self::ancestry`], beginning with the `group` itself.
    pub(crate) fn line(&self, group: GroupId) -> impl Iterator<Item = (GroupId, (GroupId, Index), u32)> + '_ {
        self.parent.map(|parent| (group, parent, self.nonce)).into_iter().chain(self.ancestry())
    }

    /// Whether the last of the ancestors is known to have had no parent.
    pub(crate) fn reaches_root(&self) -> bool {
        self.earlier.len() < ANCESTORS_MAX && self.earlier.last().map_or(self.nonce, |(.., nonce)| *nonce) != 0
    }
}

impl Trace {
    /// The group from which the replica's group was split, with the index of the split.
    pub(crate) fn parent(&self) -> Option<(GroupId, Index)> {
        self.links.as_ref()?.parent
    }

    pub(crate) fn children(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.links.iter().flat_map(|links| links.children.keys().copied())
    }

    pub(crate) fn has_child(&self, child: GroupId) -> bool {
        self.links.as_ref().is_some_and(|links| links.children.contains_key(&child))
    }

    /// Updates the trace as if the group had been deleted.
    pub(crate) fn assume_deleted(&mut self) {
        let Some(replica) = self.replica.take() else { return };
        let links = self.links.take().unwrap_or_default();
        let (children, nonces) = (links.children.into_keys().collect(), links.nonces.into_values().collect());
        self.deleted = Some(DeletedLife { history: replica.identity().history.0, children, nonces });
    }

    fn of_lives(node: &Node, starter: &Starter, group: GroupId) -> Self {
        let host = node.host();
        let replica = host.hosted_replica(group);
        // This is read before the lineage, because the lineage names a child once the child is seeded.
        let (seeding, loaded) = (host.splits.seeded_by(group), loaded(host, group));
        let last = match host.registry.find(group) {
            (Some(running), _) => running.published.last().max(running.published.snapshot()),
            (None, stored) => stored.map_or(Index::ZERO, |state| state.last.index),
        };
        let is_loaded = loaded.as_ref().is_some_and(|own| own.published.has_caught_up());
        let keys = loaded.as_ref().and_then(|own| own.descriptor()).map(Arc::unwrap_or_clone);
        let links =
            replica.as_ref().and_then(|_| starter.readable_lineage(group)).map(|lineage| Links::new(&lineage, keys));
        let remains = host.factories.remains(group).and_then(|bytes| Remains::decode(&bytes));
        let children = remains.iter().flat_map(Remains::children).collect();
        let nonces = remains.iter().flat_map(Remains::nonces).collect();
        let deleted = host.factories.deleted(group).map(|life| DeletedLife { history: life.history, children, nonces });
        let order = host.stores.recoveries.order(group);
        Self { replica, is_loaded, links, seeding, last, deleted, order, ..Self::default() }
    }

    fn of_survivor(node: &Node, starter: &Starter, group: GroupId, is_deferred: bool) -> Self {
        let host = node.host();
        let mut replica = host.hosted_replica(group);
        // A replica without its state leads only to supply its log, and serves nothing.
        if host.group(group).is_some_and(|own| own.machine.is_lost() || own.published.needs_snapshot())
            && let Some(own) = &mut replica
        {
            own.leader.take_if(|leader| *leader == own.replica);
        }
        let links = replica.as_ref().map(|_| Links::new(&starter.known_lineage(group), None));
        // A recovery needs no prior splits, and its pages cannot end early.
        let links = links.map(|links| Links { prior_splits: BTreeSet::new(), ..links });
        let is_unled = !host.has_followed(group) && !host.factories.is_catalog(group);
        let merges = replica.as_ref().and_then(|own| own.machine.as_ref()).is_some_and(|it| host.factories.merges(it));
        Self {
            replica,
            is_deferred,
            is_unled,
            merges,
            links,
            order: host.stores.recoveries.order(group),
            ..Self::default()
        }
    }
}

/// The group's replica, if it runs and has loaded its snapshot.
pub(crate) fn loaded(host: &HostShared, group: GroupId) -> Option<Arc<GroupShared>> {
    host.group(group).filter(|own| {
        !own.is_closed() && !own.published.needs_snapshot() && own.published.applied() >= own.published.snapshot()
    })
}

/// A page of traces, unless the host has stopped serving.
pub(crate) async fn describe(node: Arc<Node>, request: Describe) -> Option<Report> {
    let placement = Arc::clone(node.placement());
    placement.on_pool(move |_, starter| Ok(page(&node, starter, &request))).await.ok()
}

fn page(node: &Node, starter: &Starter, request: &Describe) -> Report {
    let (host, mut report) = (node.host(), Report::of_host(node));
    let (mut groups, is_recovery) = (request.groups(host), request.detail == Detail::Survivors);
    if !is_recovery {
        groups.extend(host.factories.deletions().into_iter().map(|(group, _)| group));
    }
    let all = groups.into_iter().chain(host.stores.recoveries.groups());
    let is_wanted = |group: &GroupId| request.selects(*group) && (is_recovery || !host.factories.is_catalog(*group));
    let (deferred, mut children) = (host.deferred_groups(), 0);
    for group in BTreeSet::from_iter(all.filter(is_wanted)) {
        if report.traces.len() >= PAGE_GROUPS || children >= PAGE_CHILDREN {
            report.next = report.traces.last().map(|(last, _)| *last);
            break;
        }
        let trace = match is_recovery {
            true => Trace::of_survivor(node, starter, group, deferred.contains(&group)),
            false => Trace::of_lives(node, starter, group),
        };
        children += trace.children().count() + trace.deleted.as_ref().map_or(0, |life| life.children.len());
        children += trace.links.as_ref().map_or(0, |links| links.prior_splits.len());
        report.traces.push((group, trace));
    }
    report
}
