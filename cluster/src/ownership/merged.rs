//! Deletes a group whose keys a merge has given to another.

use crate::Node;
use crate::catalog::{Command, GroupRecord, GroupState, Intent};
use crate::error::ClusterError;
use crate::placement::PlacementError;
use longboat_raft::GroupIdentity;
use std::sync::Arc;
use std::time::Duration;

/// The feature level from which the catalog knows [`Intent::DeleteMerged`].
pub(crate) const MERGED_LEVEL: u32 = 3;

impl Node {
    /// Deletes this life of a group, and spares any later one. The catalog's leader finishes the deletion on the hosts that
    /// take longer than `timeout`. A host that is down learns of it from the catalog.
    ///
    /// # Errors
    /// If the deletion may not have begun.
    pub async fn delete_merged(self: &Arc<Self>, life: GroupIdentity, timeout: Duration) -> Result<(), ClusterError> {
        let (catalog, GroupIdentity { group, history }) = (self.catalog()?, life);
        if self.host().finalized_level() < MERGED_LEVEL {
            return Err(ClusterError::NotFinalized);
        }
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
