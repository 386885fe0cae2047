//! What the catalog adds to a view.

use super::survey::{CatalogAccess, Expected};
use crate::catalog::{Catalog, GroupState, HostState};
use crate::{ClusterError, Node};
use longboat_raft::{GroupEpoch, GroupId, HostId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The catalog's hosts and groups. They are empty unless it is available.
pub(super) struct Listing {
    pub(super) access: CatalogAccess,
    pub(super) hosts: BTreeSet<HostId>,
    pub(super) retired: BTreeSet<HostId>,
    /// Sorted by group.
    pub(super) groups: Vec<(GroupId, Expected)>,
}

impl Listing {
    fn empty(access: CatalogAccess) -> Self {
        Self { access, hosts: BTreeSet::new(), retired: BTreeSet::new(), groups: Vec::new() }
    }
}

/// Reads the catalog, if there is one and it answers within `timeout`.
pub(super) async fn read(node: Arc<Node>, timeout: Duration) -> Result<Listing, ClusterError> {
    let deadline = node.rpc().after(timeout);
    // A new host may not have been told of the catalog yet.
    let Ok(Some(catalog)) = node.catalog_among(node.hosts(), timeout / 2).await else {
        return Ok(Listing::empty(CatalogAccess::Absent));
    };
    match list(&node, &catalog, node.rpc().until(deadline)).await {
        Err(ClusterError::Closed) => Err(ClusterError::Closed),
        listing => Ok(listing.unwrap_or_else(|_| Listing::empty(CatalogAccess::Unavailable))),
    }
}

async fn list(node: &Node, catalog: &Catalog, timeout: Duration) -> Result<Listing, ClusterError> {
    let deadline = node.rpc().after(timeout);
    let (summary, mut listing) = (catalog.summary(timeout).await?, Listing::empty(CatalogAccess::Available));
    listing.hosts.extend(summary.hosts.keys());
    listing.retired.extend(summary.hosts.iter().filter(|(_, host)| host.state == HostState::Retired).map(|(id, _)| id));
    let mut after = None;
    loop {
        let page = catalog.groups(after, node.rpc().until(deadline)).await?;
        for (group, record) in page.groups.into_iter().filter(|(_, record)| record.state != GroupState::Deleted) {
            // Only a factory can add a replica.
            let former = record.former_voters().map(usize::from);
            let voters = summary.policy.replicas.or(former).filter(|_| record.factory.is_some());
            // The catalog hears of a new epoch only a moment after it has begun.
            let is_due = summary.policy.replicas.is_some() || record.is_regrowing;
            let voters =
                voters.map(|count| (if is_due { GroupEpoch::ZERO } else { GroupEpoch(record.epoch.0 + 1) }, count));
            let is_changing = record.state != GroupState::Live;
            listing.groups.push((group, Expected { hosts: record.hosts, voters, is_changing }));
        }
        after = page.next;
        if after.is_none() {
            return Ok(listing);
        }
    }
}
