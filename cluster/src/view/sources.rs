//! What the catalog adds to a view.

use super::survey::{CatalogAccess, Expected};
use crate::{ClusterError, Node};
use longboat_raft::{GroupId, HostId};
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

pub(super) async fn read(_: Arc<Node>, _: Duration) -> Result<Listing, ClusterError> {
    Ok(Listing { access: CatalogAccess::Absent, hosts: BTreeSet::new(), retired: BTreeSet::new(), groups: Vec::new() })
}

pub(super) fn is_catalog_group(_: GroupId) -> bool {
    false
}
