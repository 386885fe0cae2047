//! Feature levels, and the end of a rolling upgrade. See `docs/operate/upgrades.md`.

use super::NodeHost;
use crate::{ClusterError, FEATURE_LEVEL, InitOptions, RequestError, UpgradeError};
use longboat_transport::Finalizer;

impl NodeHost {
    /// Ends a rolling upgrade by finalizing [`FEATURE_LEVEL`]. **Afterwards no host can be rolled back to a build of a
    /// lower level.**
    ///
    /// Call this on one host once all hosts run this build. The call blocks until the store's new version is durable.
    /// Each other host finalizes the level when it next receives a frame from a finalized host; see
    /// [`finalized_level`](Self::finalized_level). Repeating the call is harmless. A cluster whose data directories
    /// were all created by this build finalizes by itself.
    ///
    /// If the cluster has replicas but no catalog, the call also creates the catalog, as
    /// [`Cluster::init`](crate::Cluster::init) does. Creating the catalog blocks for up to a minute. The call does not
    /// wait for hosts that a recovery has declared lost.
    ///
    /// # Errors
    /// Fails if a peer, or the host of a member of a running group, is not connected or runs an older build. Also fails
    /// if the store cannot be written, or the catalog cannot be created.
    pub fn finalize_upgrade(&self) -> Result<(), UpgradeError> {
        let (directory_lock, shared) = (self.starter().ok_or(UpgradeError::Closed)?, &self.inner.shared);
        let (members, lost) = (shared.peers.sharing(), shared.banned_hosts());
        self.inner.transport.finalize_level(FEATURE_LEVEL, Finalizer::Caller, &members, &lost)?;
        drop(directory_lock);
        if self.cluster().record().is_some() || shared.is_catalog_waived() {
            return Ok(());
        }
        match self.cluster().init(InitOptions::default()).wait() {
            // `NotFounded` is no failure here: hosts without replicas get their catalog later, from `init --new`.
            Ok(_) | Err(ClusterError::NotFounded) => Ok(()),
            Err(ClusterError::Closed) => Err(UpgradeError::Closed),
            Err(error) => Err(UpgradeError::Catalog(error.to_string())),
        }
    }

    /// Returns the feature level below which this host refuses other builds. The level never decreases.
    pub fn finalized_level(&self) -> u32 {
        self.inner.transport.finalized_level()
    }

    /// Succeeds on every open host, because splits and change stream cursors work without a finalized upgrade.
    ///
    /// # Errors
    /// Returns [`RequestError::Stopped`] if the host is closed.
    pub fn require_finalized(&self) -> Result<(), RequestError> {
        self.starter().map(drop).ok_or(RequestError::Stopped)
    }
}
