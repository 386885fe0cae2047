//! The catalog's methods of [`Cluster`].

use super::{Catalog, CatalogLock, Contents, GroupRecord, LockKind, Policy, PolicyChange, Result};
use crate::identity::ClusterRecord;
use crate::{Cluster, PendingCluster};
use longboat_raft::GroupId;
use std::sync::Arc;
use std::time::Duration;

/// These calls resolve to [`NoCatalog`](crate::ClusterError::NoCatalog) if the cluster was not
/// initialized, and to [`CatalogUnavailable`](crate::ClusterError::CatalogUnavailable) if the catalog has no quorum.
impl Cluster {
    /// The cluster's identity, or `None` if this host has not heard of a catalog. A new host hears of the catalog
    /// within seconds.
    pub fn record(&self) -> Option<ClusterRecord> {
        self.node.catalog_record()
    }

    /// Reads the whole catalog.
    pub fn catalog(&self, timeout: Duration) -> PendingCluster<Contents> {
        self.with_catalog(timeout, |catalog, left| async move { catalog.contents(left).await })
    }

    /// Reads one group's record.
    pub fn group_record(&self, group: GroupId, timeout: Duration) -> PendingCluster<Option<GroupRecord>> {
        self.with_catalog(timeout, move |catalog, left| async move { catalog.group(group, left).await })
    }

    /// Reads the policy.
    pub fn policy(&self, timeout: Duration) -> PendingCluster<Policy> {
        self.with_catalog(timeout, |catalog, left| async move { Ok(catalog.summary(left).await?.policy) })
    }

    /// Changes the policy, and resolves to the new policy.
    pub fn set_policy(&self, change: PolicyChange, timeout: Duration) -> PendingCluster<Policy> {
        self.with_catalog(timeout, move |catalog, left| async move { catalog.set_policy(change, left).await })
    }

    /// Waits until no cluster backup runs, and takes a lock that makes new backups wait. Hold the lock while you move
    /// data between groups.
    ///
    /// Several callers can hold the lock at once. `holder` has 1 to 256 bytes, and tells a waiting backup what it waits
    /// for. Resolves to [`Locked`](crate::ClusterError::Locked) if a backup outlasts `timeout`.
    ///
    /// Releasing the lock fails if it has expired meanwhile.
    pub fn exclude_backups(&self, holder: &str, timeout: Duration) -> PendingCluster<CatalogLock> {
        let holder = holder.to_owned();
        self.with_catalog(
            timeout,
            |catalog, left| async move { catalog.lock(LockKind::Operation, &holder, left).await },
        )
    }

    pub(crate) fn with_catalog<T: Send + 'static, F: Future<Output = Result<T>> + Send>(
        &self,
        timeout: Duration,
        call: impl FnOnce(Catalog, Duration) -> F + Send + 'static,
    ) -> PendingCluster<T> {
        let (node, deadline) = (Arc::clone(&self.node), self.node.rpc().after(timeout));
        self.node.run(async move { call(node.find_catalog(timeout).await?, node.rpc().until(deadline)).await })
    }
}
