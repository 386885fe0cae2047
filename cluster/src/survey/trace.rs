//! What a host has, or remembers, of each life of a group. Restores and recoveries ask for it in place of rows.

use super::Detail;
use super::report::{Describe, Report};
use crate::Node;
use longboat_engine::{EpochOrder, GroupShared, HostShared, HostedReplica, Starter};
use longboat_raft::{GroupId, Index};
use longboat_rsm::RangeDescriptor;
use longboat_rsm::lineage::{Lineage, Remains};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A page ends at this many groups. Release 0.1.2 takes a shorter list of survivors for the last.
pub(super) const PAGE_GROUPS: usize = 1024;
/// Any other page also ends once its groups have this many children.
const PAGE_CHILDREN: usize = 65_536;

/// What one host has of a group.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Trace {
    pub(crate) replica: Option<HostedReplica>,
    /// The replica was restored offline, and has never served.
    pub(crate) is_unchecked: bool,
    /// A check has refused it since.
    pub(crate) is_refused: bool,
    /// The replica runs and has caught up since its start, so that its splits and any descriptor are known.
    pub(crate) is_loaded: bool,
    /// The replica has no state until another group on its host gives up its keys.
    pub(crate) is_deferred: bool,
    /// The replica has had no leader since some host started, and so may have missed a later epoch.
    pub(crate) is_unled: bool,
    /// The replica's splits, if they are readable.
    pub(crate) links: Option<Links>,
    /// The history of a deleted life, and its children.
    pub(crate) deleted: Option<(u64, BTreeSet<GroupId>)>,
    /// The latest order of a recovery.
    pub(crate) order: Option<EpochOrder>,
}

/// A group's parent and children, with the indexes of their splits, and its descriptor.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Links {
    pub(crate) parent: Option<(GroupId, Index)>,
    pub(crate) children: BTreeMap<GroupId, Index>,
    pub(crate) keys: Option<RangeDescriptor>,
}

impl Links {
    pub(crate) fn new(lineage: &Lineage, keys: Option<RangeDescriptor>) -> Self {
        let children = lineage.children().iter().map(|split| (split.child, split.index)).collect();
        Self { parent: lineage.parent().map(|split| (split.parent, split.index)), children, keys }
    }
}

impl Trace {
    /// The group that the replica split off, with the index of the split.
    pub(crate) fn parent(&self) -> Option<(GroupId, Index)> {
        self.links.as_ref()?.parent
    }

    pub(crate) fn children(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.links.iter().flat_map(|links| links.children.keys().copied())
    }

    pub(crate) fn has_child(&self, child: GroupId) -> bool {
        self.links.as_ref().is_some_and(|links| links.children.contains_key(&child))
    }

    fn of_lives(node: &Node, starter: &Starter, group: GroupId) -> Self {
        let (host, is_refused) = (node.host(), node.refusals.is_refused(node.host(), group));
        let (is_unchecked, replica) = (crate::restore::is_waiting(host, group), host.hosted_replica(group));
        let loaded = loaded(host, group);
        let is_loaded = loaded.as_ref().is_some_and(|own| is_unchecked || own.published.has_caught_up());
        let keys = loaded.as_ref().and_then(|own| own.descriptor()).map(Arc::unwrap_or_clone);
        let links =
            replica.as_ref().and_then(|_| starter.readable_lineage(group)).map(|lineage| Links::new(&lineage, keys));
        let remains = host.factories.remains(group).and_then(|bytes| Remains::decode(&bytes));
        let children = remains.iter().flat_map(Remains::children).collect();
        let deleted = host.factories.deleted(group).map(|deleted| (deleted.history, children));
        let order = host.stores.recoveries.order(group);
        Self { replica, is_unchecked, is_refused, is_loaded, links, deleted, order, ..Self::default() }
    }

    /// A replica whose restore the cluster has refused is no survivor.
    fn of_survivor(node: &Node, starter: &Starter, group: GroupId, is_deferred: bool) -> Self {
        let host = node.host();
        let replica = host.hosted_replica(group).filter(|_| !node.refusals.contains(host, group));
        let links = replica.as_ref().map(|_| Links::new(&starter.known_lineage(group), None));
        let is_unled = !host.has_followed(group) && !host.factories.is_catalog(group);
        Self { replica, is_deferred, is_unled, links, order: host.stores.recoveries.order(group), ..Self::default() }
    }
}

/// The group's replica, if it runs and has loaded its snapshot.
pub(crate) fn loaded(host: &HostShared, group: GroupId) -> Option<Arc<GroupShared>> {
    host.group(group).filter(|own| {
        !own.is_closed() && !own.published.needs_snapshot() && own.published.applied() >= own.published.snapshot()
    })
}

/// A page of traces, unless the host has stopped serving.
pub(super) async fn describe(node: Arc<Node>, request: Describe) -> Option<Report> {
    let placement = Arc::clone(node.placement());
    placement.on_pool(move |_, starter| Ok(page(&node, starter, &request))).await.ok()
}

fn page(node: &Node, starter: &Starter, request: &Describe) -> Report {
    let (host, mut report) = (node.host(), Report::of_host(node));
    let (mut groups, is_recovery) = (request.groups(host), request.detail == Detail::Survivors);
    if is_recovery {
        groups.retain(|group| !node.refusals.contains(host, *group));
    } else {
        groups.extend(host.factories.deletions().into_iter().map(|(group, _)| group));
    }
    let all = groups.into_iter().chain(host.stores.recoveries.groups());
    let is_wanted = |group: &GroupId| request.selects(*group) && (is_recovery || !host.factories.is_catalog(*group));
    let (deferred, mut children) = (host.deferred_groups(), 0);
    for group in BTreeSet::from_iter(all.filter(is_wanted)) {
        if report.traces.len() >= PAGE_GROUPS || (!is_recovery && children >= PAGE_CHILDREN) {
            report.next = report.traces.last().map(|(last, _)| *last);
            break;
        }
        let trace = match is_recovery {
            true => Trace::of_survivor(node, starter, group, deferred.contains(&group)),
            false => Trace::of_lives(node, starter, group),
        };
        children += trace.children().count() + trace.deleted.as_ref().map_or(0, |(_, children)| children.len());
        report.traces.push((group, trace));
    }
    report
}
