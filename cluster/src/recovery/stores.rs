//! Finds the stores of lost hosts in a survivor's records. Hosts connect only when they have to, so the survivor may
//! never have met a lost host.

use crate::epochs::orders::on_pool;
use crate::{ClusterError, Node};
use longboat_engine::STORE_NOT_KNOWN;
use longboat_raft::{HostId, StoreId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The stores of these hosts according to the local replicas: their memberships, and the contents of the catalog.
pub(super) async fn recorded(node: &Arc<Node>, hosts: &[HostId]) -> Result<BTreeSet<(HostId, StoreId)>, ClusterError> {
    let own = Arc::clone(node.host());
    let mut stores = on_pool(node, move |_| {
        let mut stores = BTreeSet::new();
        for (_, members) in own.registry.groups().into_iter().filter_map(|group| own.registry.membership(group)) {
            stores.extend(members.hosts.values().map(|member| (member.host, member.store)));
        }
        Ok(stores)
    })
    .await?;
    // The catalog may have no quorum, and no replica here.
    if let Ok(catalog) = node.catalog()
        && let Ok(summary) = catalog.local_summary().await
    {
        stores.extend(summary.hosts.into_iter().map(|(host, record)| (host, record.store)));
    }
    stores.retain(|(host, store)| hosts.contains(host) && !store.is_zero() && *store != STORE_NOT_KNOWN);
    Ok(stores)
}
