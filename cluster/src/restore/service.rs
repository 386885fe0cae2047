//! Every host's side of a restore. Each request is idempotent.

use crate::rpc::{Context, Method};
use crate::{ClusterError, Node};
use longboat_engine::{GroupShared, HostShared, HostedReplica, Starter};
use longboat_raft::{GroupEpoch, GroupId, History, Index, ReplicaId};
use longboat_rsm::RangeDescriptor;
use longboat_rsm::lineage::{Lineage, Remains};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Result<T> = std::result::Result<T, ClusterError>;

/// A page ends at this many groups, or once they have this many children.
const PAGE_GROUPS: usize = 1024;
const PAGE_CHILDREN: usize = 65_536;

/// Describes the next groups of which the host has a replica or a record, among all or `only` these.
#[derive(Serialize, Deserialize)]
pub(super) struct Describe {
    pub(super) after: Option<GroupId>,
    pub(super) only: Option<BTreeSet<GroupId>>,
}

impl Method for Describe {
    const ID: u8 = 140;
    type Reply = Result<Page>;
}

#[derive(Serialize, Deserialize)]
pub(super) struct Page {
    pub(super) offer: Offer,
    pub(super) traces: Vec<(GroupId, Trace)>,
    pub(super) is_last: bool,
}

/// Which new replicas a host takes, and whether it knows of a catalog.
#[derive(Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) factories: Vec<String>,
    pub(super) refuses_new_replicas: bool,
    pub(super) has_catalog: bool,
}

/// What one host has of a group.
#[derive(Serialize, Deserialize)]
pub(super) struct Trace {
    pub(super) replica: Option<HostedReplica>,
    /// The replica was restored offline, and has never served.
    pub(super) is_unchecked: bool,
    /// The replica runs and has caught up since its start, so that its splits and any descriptor are known.
    pub(super) is_loaded: bool,
    /// The replica's splits, if they are readable.
    pub(super) links: Option<Links>,
    /// The history of a deleted life, and its children.
    pub(super) deleted: Option<(u64, BTreeSet<GroupId>)>,
    /// The last epoch that a recovery may have used, or has ruled out.
    pub(super) ordered: GroupEpoch,
}

/// A group's parent and children, with the indexes of their splits, and its descriptor.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Links {
    pub(super) parent: Option<(GroupId, Index)>,
    pub(super) children: BTreeMap<GroupId, Index>,
    pub(super) keys: Option<RangeDescriptor>,
}

impl Links {
    pub(super) fn new(lineage: &Lineage, keys: Option<RangeDescriptor>) -> Self {
        let children = lineage.children().iter().map(|split| (split.child, split.index)).collect();
        Self { parent: lineage.parent().map(|split| (split.parent, split.index)), children, keys }
    }
}

/// Deletes what is left of earlier lives: these replicas, if they are still in these epochs.
#[derive(Serialize, Deserialize)]
pub(super) struct Clear(pub(super) Vec<(GroupId, ReplicaId, GroupEpoch)>);

impl Method for Clear {
    const ID: u8 = 141;
    type Reply = Result<()>;
}

/// Forgets the deletions of lives before these epochs, since the groups are back.
#[derive(Serialize, Deserialize)]
pub(super) struct Revive(pub(super) Vec<(GroupId, GroupEpoch)>);

impl Method for Revive {
    const ID: u8 = 142;
    type Reply = Result<()>;
}

pub(crate) fn serve(node: &Node) {
    node.serve(describe);
    node.serve(clear);
    node.serve(revive);
}

async fn describe(node: Arc<Node>, Describe { after, only }: Describe, _: Context) -> Result<Page> {
    let has_catalog = node.catalog_record().is_some();
    let page = node.placement().on_pool(move |placement, starter| {
        let host = placement.host();
        let mut groups = only.unwrap_or_else(|| {
            let deleted = host.factories.deletions().into_iter().map(|(group, _)| group);
            deleted.chain(host.registry.groups()).chain(host.stores.recoveries.groups()).collect()
        });
        groups.retain(|group| Some(*group) > after && !host.factories.is_catalog(*group));
        let (mut traces, mut children) = (Vec::new(), 0);
        while traces.len() < PAGE_GROUPS
            && children < PAGE_CHILDREN
            && let Some(group) = groups.pop_first()
        {
            let trace = trace(host, starter, group);
            children += trace.links.as_ref().map_or(0, |links| links.children.len());
            children += trace.deleted.as_ref().map_or(0, |(_, children)| children.len());
            traces.push((group, trace));
        }
        let (factories, refuses_new_replicas) = (host.factories.names(), host.factories.refuses_new_replicas());
        Ok(Page { offer: Offer { factories, refuses_new_replicas, has_catalog }, traces, is_last: groups.is_empty() })
    });
    Ok(page.await?)
}

fn trace(host: &HostShared, starter: &Starter, group: GroupId) -> Trace {
    let (is_unchecked, replica) = (super::admission::is_waiting(host, group), host.hosted_replica(group));
    let loaded = loaded(host, group);
    let is_loaded = loaded.as_ref().is_some_and(|own| is_unchecked || own.published.has_caught_up());
    let keys = loaded.as_ref().and_then(|own| own.descriptor()).map(Arc::unwrap_or_clone);
    let links =
        replica.as_ref().and_then(|_| starter.readable_lineage(group)).map(|lineage| Links::new(&lineage, keys));
    let remains = host.factories.remains(group).and_then(|bytes| Remains::decode(&bytes));
    let children = remains.iter().flat_map(Remains::children).collect();
    let deleted = host.factories.deleted(group).map(|deleted| (deleted.history, children));
    let ordered = host.stores.recoveries.order(group).map(|order| order.used_epoch()).unwrap_or_default();
    Trace { replica, is_unchecked, is_loaded, links, deleted, ordered }
}

/// The group's replica, if it runs and has loaded its snapshot.
pub(super) fn loaded(host: &HostShared, group: GroupId) -> Option<Arc<GroupShared>> {
    host.group(group).filter(|own| {
        !own.is_closed() && !own.published.needs_snapshot() && own.published.applied() >= own.published.snapshot()
    })
}

async fn clear(node: Arc<Node>, Clear(replicas): Clear, _: Context) -> Result<()> {
    for (group, replica, epoch) in replicas {
        node.placement().remove_obsolete(group, replica, epoch).await?;
    }
    Ok(())
}

async fn revive(node: Arc<Node>, Revive(lives): Revive, _: Context) -> Result<()> {
    let has_catalog = node.catalog_record().is_some();
    let flushed = node.placement().on_pool(move |placement, _| {
        let Some(file) = placement.host().factories.catalog() else { return Ok(Ok(())) };
        for (group, epoch) in lives {
            // Without a catalog, only this record reaches the hosts that have missed the deletion.
            let deleted = file.deleted(group).filter(|deleted| has_catalog || deleted.hosts.is_empty());
            if deleted.is_some_and(|deleted| History(deleted.history).epoch() < epoch) {
                file.forget_deletion(group);
            }
        }
        Ok(file.flush())
    });
    flushed.await?.map_err(|error| ClusterError::Failed { host: node.rpc().id(), reason: error.to_string() })
}
