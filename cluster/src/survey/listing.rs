//! What the catalog adds to a survey.

use super::{CatalogAccess, Sighting};
use crate::catalog::rollback::Rollback;
use crate::catalog::{Catalog, GroupRecord, GroupState, HostRecord, LockKind, Policy};
use crate::{ClusterError, Node};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The catalog's policy, hosts and groups. The fields are empty unless the catalog is available.
pub(crate) struct Listing {
    pub(crate) access: CatalogAccess,
    pub(super) policy: Option<Policy>,
    pub(crate) hosts: BTreeMap<HostId, HostRecord>,
    pub(crate) rollback: Option<Rollback>,
    /// Sorted by group.
    pub(super) groups: Vec<(GroupId, Expected)>,
}

/// What the catalog says of a group that is not deleted.
pub(super) struct Expected {
    pub(super) state: GroupState,
    pub(super) hosts: Vec<HostId>,
    pub(super) parent: Option<GroupId>,
    pub(super) is_managed: bool,
    /// The group is being created or deleted.
    pub(super) is_changing: bool,
    /// See [`GroupRecord::has_begun`].
    pub(super) has_begun: bool,
    /// A restore or a recovery of an ancestor has superseded the group.
    pub(super) is_displaced: bool,
    age: (GroupEpoch, Index),
    former_voters: Option<u8>,
    is_regrowing: bool,
    is_unimported: bool,
}

impl Expected {
    fn of(record: GroupRecord) -> Self {
        Self {
            state: record.state,
            parent: record.parent,
            is_managed: record.factory.is_some(),
            is_changing: record.state != GroupState::Live,
            has_begun: record.has_begun(),
            is_displaced: record.is_displaced() && record.parent.is_some(),
            age: (record.epoch, record.change_id),
            former_voters: record.former_voters(),
            is_regrowing: record.is_regrowing,
            is_unimported: record.is_unimported(),
            hosts: record.hosts,
        }
    }

    /// The voters that a recovered group must regain. The catalog hears of a new epoch only a moment after the epoch
    /// has begun.
    pub(super) fn voters_to_regain(&self, epoch: GroupEpoch) -> Option<usize> {
        self.former_voters.filter(|_| self.is_regrowing || epoch > self.age.0).map(usize::from)
    }

    pub(super) fn is_older_than(&self, sighting: &Sighting<'_>) -> bool {
        !sighting.is_blank() && self.age < (sighting.row.epoch(), sighting.row.change_id)
    }

    /// Whether one of these replicas is the recorded group, and neither blank nor outdated by a move or a later epoch.
    pub(super) fn is_among(&self, sightings: &[Sighting<'_>]) -> bool {
        let is_current = |Sighting { host, row, .. }: &Sighting<'_>| {
            (row.epoch(), row.change_id) >= self.age || (row.epoch() == self.age.0 && self.hosts.contains(host))
        };
        sightings.iter().any(|sighting| !sighting.is_blank() && is_current(sighting))
    }
}

impl Listing {
    pub(super) fn empty(access: CatalogAccess) -> Self {
        Self { access, policy: None, hosts: BTreeMap::new(), rollback: None, groups: Vec::new() }
    }

    /// Reads the catalog, if there is one and it answers within `timeout`.
    pub(super) async fn read(node: Arc<Node>, timeout: Duration) -> Result<Self, ClusterError> {
        let deadline = node.rpc().after(timeout);
        // A new host may not have been told of the catalog yet.
        let Ok(Some(catalog)) = node.catalog_among(node.hosts(), timeout / 2).await else {
            return Ok(Self::empty(CatalogAccess::Absent));
        };
        match Self::list(&node, &catalog, node.rpc().until(deadline)).await {
            Err(ClusterError::Closed) => Err(ClusterError::Closed),
            listing => Ok(listing.unwrap_or_else(|_| Self::empty(CatalogAccess::Unavailable))),
        }
    }

    async fn list(node: &Node, catalog: &Catalog, timeout: Duration) -> Result<Self, ClusterError> {
        let deadline = node.rpc().after(timeout);
        let (summary, mut groups, mut after) = (catalog.summary(timeout).await?, Vec::new(), None);
        let rollback = match summary.locks.iter().any(|lock| lock.kind == LockKind::Rollback) {
            true => catalog.rollback(node.rpc().until(deadline)).await?,
            false => None,
        };
        loop {
            let page = catalog.groups(after, node.rpc().until(deadline)).await?;
            let existing = page.groups.into_iter().filter(|(_, record)| record.state != GroupState::Deleted);
            groups.extend(existing.map(|(group, record)| (group, Expected::of(record))));
            after = page.next;
            if after.is_none() {
                let (policy, hosts) = (Some(summary.policy), summary.hosts);
                return Ok(Self { access: CatalogAccess::Available, policy, hosts, rollback, groups });
            }
        }
    }

    /// Whether the cluster was founded from a backup, and has yet to import some of its groups.
    pub(crate) fn awaits_import(&self) -> bool {
        self.groups.iter().any(|(_, expected)| expected.is_unimported)
    }

    pub(super) fn expected(&self, group: GroupId) -> Option<&Expected> {
        Some(&self.groups[self.position(group)?].1)
    }

    pub(super) fn note_changing(&mut self, group: GroupId) {
        if let Some(at) = self.position(group) {
            self.groups[at].1.is_changing = true;
        }
    }

    fn position(&self, group: GroupId) -> Option<usize> {
        self.groups.binary_search_by_key(&group, |(id, _)| *id).ok()
    }
}
