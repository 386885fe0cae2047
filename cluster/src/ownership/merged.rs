//! Deletes a group whose keys a merge has given to another group, and looks such groups up.

use crate::Node;
use crate::catalog::state::Query;
use crate::catalog::{Catalog, Command, GroupRecord, GroupState, Intent};
use crate::error::{ClusterError, PlacementError};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::state::registry::merged::MergedGroups;
use longboat_raft::{GroupId, GroupIdentity};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The most IDs in a query.
const QUERY_GROUPS_MAX: usize = 1024;

impl Node {
    /// Deletes this epoch of a group, and spares any later epoch. The catalog's leader finishes the deletion on the
    /// hosts that take longer than `timeout`. A host that is down learns of the deletion from the catalog.
    ///
    /// # Errors
    /// If the deletion may not have begun.
    pub async fn delete_merged(self: &Arc<Self>, life: GroupIdentity, timeout: Duration) -> Result<(), ClusterError> {
        let (catalog, GroupIdentity { group, history }) = (self.catalog()?, life);
        let record = GroupRecord::new(GroupState::Deleting, None, history);
        if catalog.begin(group, record, Intent::DeleteMerged, timeout).await?.is_some() {
            return Ok(());
        }
        match self.placement().finish_deletion(life, &Intent::DeleteMerged, timeout).await {
            Ok(()) => catalog.finish(Command::Deleted(group, history.0)).await,
            Err(PlacementError::Closed) => return Err(ClusterError::Closed),
            Err(error) => {
                tracing::debug!(%group, %error, "leaving the deletion of a merged group to the catalog's leader")
            }
        }
        Ok(())
    }
}

impl Catalog {
    /// Adds a deletion to `records` for each of the `ranges` for which the catalog keeps only the ID. A host that has
    /// missed such a deletion still has a replica, with old rows.
    pub(crate) async fn add_merged(
        &self,
        records: &mut BTreeMap<GroupId, GroupRecord>,
        ranges: Vec<GroupId>,
        timeout: Duration,
    ) -> Result<(), ClusterError> {
        let read = |batch| async move { self.read(&Query::Merged(batch), timeout).await };
        self.add_merged_from(records, ranges, read).await
    }

    /// Like [`Self::add_merged`], with the answers of `read` to [`Query::Merged`].
    pub(crate) async fn add_merged_from<F: Future<Output = Result<MergedGroups, ClusterError>>>(
        &self,
        records: &mut BTreeMap<GroupId, GroupRecord>,
        mut ranges: Vec<GroupId>,
        read: impl Fn(Vec<GroupId>) -> F,
    ) -> Result<(), ClusterError> {
        ranges.retain(|group| !records.contains_key(group));
        for batch in ranges.chunks(QUERY_GROUPS_MAX) {
            let merged = read(batch.to_vec()).await?;
            let found = batch.iter().filter(|group| merged.contains(**group));
            records.extend(found.map(|group| (*group, GroupRecord::deleted(FIRST_EPOCH, 0))));
        }
        Ok(())
    }
}
