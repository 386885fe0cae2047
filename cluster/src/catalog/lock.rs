//! The lock that keeps backups and an application's operations across groups apart.
//!
//! Clocks decide only when the leader gives up on a holder. Whether a holder had the lock is read from the log.

use super::state::Command;
use super::{Catalog, LockInfo, LockKind, REQUEST_TIMEOUT, Result};
use crate::{ClusterError, PendingCluster};
use longboat_raft::{GroupIdentity, Index};
use std::sync::Arc;
use std::time::Duration;

/// The interval at which a waiting caller asks again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const HOLDER_BYTES_MAX: usize = 256;

/// A hold on the catalog's lock. The holder's host renews the lock. Dropping this value releases the lock in the
/// background.
///
/// The lock is lost if the host cannot reach the catalog's leader for 15 seconds.
#[derive(Debug)]
#[must_use = "dropping it releases the lock"]
pub struct CatalogLock {
    catalog: Catalog,
    /// The lock's token. The task that renews the lock ends when this `Arc` is dropped.
    token: Arc<u64>,
}

impl Catalog {
    /// Waits for the lock, in the order of arrival. `holder` describes the caller to those who wait.
    ///
    /// # Errors
    /// [`ClusterError::Locked`] if a holder of another `LockKind` still has the lock after `timeout`.
    pub async fn lock(&self, kind: LockKind, holder: &str, timeout: Duration) -> Result<CatalogLock> {
        if !(1..=HOLDER_BYTES_MAX).contains(&holder.len()) {
            return Err(ClusterError::Invalid(format!("a lock's holder must have 1 to {HOLDER_BYTES_MAX} bytes")));
        }
        let (rpc, token) = (self.node.rpc(), self.node.token());
        let (deadline, holder) = (rpc.after(timeout), holder.to_owned());
        let join =
            Command::Lock(LockInfo { kind, holder, host: rpc.id(), granted: false, token, renewed: Index::ZERO });
        let lock = CatalogLock { catalog: self.clone(), token: Arc::new(token) };
        let mut obstacle: Option<LockInfo> = self.change(&join, timeout).await?;
        while let Some(LockInfo { holder, host, .. }) = obstacle {
            if rpc.until(deadline) <= POLL_INTERVAL {
                return Err(ClusterError::Locked { holder, host });
            }
            self.node.sleep(POLL_INTERVAL).await?;
            obstacle = self.propose(&join, rpc.until(deadline).max(REQUEST_TIMEOUT)).await?;
        }
        let (catalog, held) = (self.clone(), Arc::downgrade(&lock.token));
        self.node.spawn(async move {
            while catalog.node.sleep(catalog.node.timing().lock_renewal_interval).await.is_ok()
                && held.strong_count() > 0
            {
                if catalog.renew(token, REQUEST_TIMEOUT).await == Err(ClusterError::LockLost) {
                    return;
                }
            }
        });
        Ok(lock)
    }

    async fn renew(&self, token: u64, timeout: Duration) -> Result<()> {
        let is_held = self.propose::<bool>(&Command::Renew(token), timeout).await?;
        let is_current = self.node.catalog_record() == Some(self.record());
        if is_held && is_current { Ok(()) } else { Err(ClusterError::LockLost) }
    }
}

impl CatalogLock {
    /// Succeeds if the lock has been held without interruption since it was granted. Resolves to
    /// [`ClusterError::LockLost`] if it has not.
    pub fn check(&self, timeout: Duration) -> PendingCluster<()> {
        let (catalog, token) = (self.catalog.clone(), *self.token);
        self.catalog.node.run(async move { catalog.renew(token, timeout).await })
    }

    /// Does what [`check`](Self::check) does, and releases the lock.
    pub fn release(self, timeout: Duration) -> PendingCluster<()> {
        Arc::clone(&self.catalog.node).run(async move {
            self.catalog.renew(*self.token, timeout).await?;
            self.catalog.finish(self.unlock()).await;
            Ok(())
        })
    }

    /// Records the intent to delete the group epoch in `life`, if the lock has been held without a gap, and releases
    /// the lock. Returns whether the deletion has begun.
    pub(crate) async fn begin_deletion(self, life: GroupIdentity, timeout: Duration) -> Result<bool> {
        let command = Command::DeleteLocked { group: life.group, history: life.history.0, token: *self.token };
        self.catalog.change(&command, timeout).await
    }

    pub(crate) fn token(&self) -> u64 {
        *self.token
    }

    fn unlock(&self) -> Command {
        Command::Unlock(*self.token, Index(u64::MAX))
    }
}

impl Drop for CatalogLock {
    fn drop(&mut self) {
        let (catalog, unlock) = (self.catalog.clone(), self.unlock());
        if !catalog.node.host().lifecycle.is_closing() {
            self.catalog.node.spawn(async move { catalog.finish(unlock).await });
        }
    }
}
