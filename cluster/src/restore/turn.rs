//! Lets one restore run at a time, and never during a cluster backup.
//!
//! A restore holds the catalog's lock as an operation. Operations share the lock, so a restore itself checks that no
//! other restore precedes it in the lock's queue. A rollback excludes the other operations too, since a merge would
//! move its keys.

use super::{OnlineRestoreError, REQUEST_TIMEOUT, RETRY_PAUSE};
use crate::catalog::{Catalog, CatalogLock, LockInfo, LockKind, Summary};
use crate::{ClusterError, Node};
use longboat_raft::GroupId;

/// The start of a restore's name in the queue.
const HOLDER_PREFIX: &str = "longboat restore ";

/// Takes the lock, unless another restore is running.
pub(crate) async fn take(node: &Node, catalog: &Catalog, kind: LockKind) -> Result<CatalogLock, OnlineRestoreError> {
    let holder = format!("{HOLDER_PREFIX}{:016x}", node.token());
    let lock = catalog.lock(kind, &holder, REQUEST_TIMEOUT).await?;
    yield_to_others(node, catalog, Some(&holder)).await?;
    Ok(lock)
}

/// Fails if a restore that precedes `own` in the lock's queue renews its lock, which shows that it still runs. If that
/// restore has died, waits until its lock expires.
pub(crate) async fn yield_to_others(
    node: &Node,
    catalog: &Catalog,
    own: Option<&str>,
) -> Result<(), OnlineRestoreError> {
    let mut seen: Option<LockInfo> = None;
    loop {
        let queue = catalog.summary(REQUEST_TIMEOUT).await?.locks.into_iter();
        let mut earlier = queue.take_while(|lock| Some(&*lock.holder) != own);
        let Some(rival) = earlier.find(|lock| lock.holder.starts_with(HOLDER_PREFIX)) else { return Ok(()) };
        if seen.is_some_and(|seen| seen.holder == rival.holder && seen != rival) {
            return Err(OnlineRestoreError::InProgress(rival.host));
        }
        seen = Some(rival);
        node.sleep(RETRY_PAUSE).await?;
    }
}

/// Whether a restore has the lock, or waits for it.
pub(super) fn is_restoring(summary: &Summary) -> bool {
    summary.locks.iter().any(|lock| lock.holder.starts_with(HOLDER_PREFIX))
}

/// One task's exclusive hold on a group, while the task retires or installs the group's replica on this host.
pub(super) struct GroupTurn<'a>(&'a Node, GroupId);

impl<'a> GroupTurn<'a> {
    pub(super) async fn take(node: &'a Node, group: GroupId) -> Result<Self, ClusterError> {
        while !node.host().registry.imports.begin(group) {
            node.sleep(RETRY_PAUSE / 5).await?;
        }
        Ok(Self(node, group))
    }
}

impl Drop for GroupTurn<'_> {
    fn drop(&mut self) {
        self.0.host().registry.imports.end(self.1);
    }
}
