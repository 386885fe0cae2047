//! The groups that a partial restore has left out. The catalog has no record of them, so that they can be abandoned and
//! created again.

use crate::catalog::{Catalog, Contents, GroupState};
use crate::rpc::Method;
use crate::survey::{CatalogAccess, Survey};
use crate::{ClusterError, Node};
use longboat_raft::{GroupId, HostId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Asks for the groups of a restored backup that got no replica on the host, unless it knows them to be deleted.
#[derive(Serialize, Deserialize)]
pub(crate) struct Unrestored;

impl Method for Unrestored {
    const ID: u8 = 64;
    type Reply = Vec<GroupId>;
}

/// Those that no host of the survey has. It names none unless the catalog answers or, without one, every host does.
pub(crate) async fn find(node: &Arc<Node>, survey: &Survey, timeout: Duration) -> BTreeSet<GroupId> {
    let coverage = survey.coverage();
    let catalog = match (coverage.catalog, node.catalog()) {
        (CatalogAccess::Available, Ok(catalog)) => Some(catalog),
        (CatalogAccess::Absent, Err(_)) if coverage.unanswered.is_empty() => None,
        _ => return BTreeSet::new(),
    };
    let hosts = Vec::from_iter(survey.answers().map(|(host, _)| host));
    let mut groups = listed(node, hosts, timeout).await;
    for sighting in survey.sightings() {
        groups.remove(&sighting.row.group);
    }
    let Some(catalog) = catalog.filter(|_| !groups.is_empty()) else { return groups };
    let Ok(contents) = catalog.contents(timeout).await else { return BTreeSet::new() };
    unrecorded(&catalog, &contents, groups, timeout).await.unwrap_or_default()
}

/// The groups that got no replica on one of these hosts. Every host of a restore lists those that it has left out, so
/// one that answers is enough.
pub(crate) async fn listed(node: &Node, hosts: Vec<HostId>, timeout: Duration) -> BTreeSet<GroupId> {
    node.rpc().call_all(hosts, &Unrestored, timeout).all().await.into_values().flatten().flatten().collect()
}

/// Those of the `groups` that the catalog does not know to exist, or to have existed.
pub(crate) async fn unrecorded(
    catalog: &Catalog,
    contents: &Contents,
    mut groups: BTreeSet<GroupId>,
    timeout: Duration,
) -> Result<BTreeSet<GroupId>, ClusterError> {
    // An online restore reserves the ID first, and may have been interrupted then.
    groups.retain(|group| contents.groups.get(group).is_none_or(|record| record.state == GroupState::Reserved));
    let mut merged = BTreeMap::new();
    catalog.add_merged(&mut merged, groups.iter().copied().collect(), timeout).await?;
    groups.retain(|group| !merged.contains_key(group));
    Ok(groups)
}
