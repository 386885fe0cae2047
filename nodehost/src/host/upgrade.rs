//! Feature levels, and the end of a rolling upgrade. See `docs/operate/upgrades.md`.

use super::NodeHost;
use crate::{RequestError, UpgradeError};
use longboat_transport::Finalizer;

/// The feature level of this build. Formats of a level are stored only once the cluster has finalized it.
pub const FEATURE_LEVEL: u32 = longboat_transport::FEATURE_LEVEL;

/// The version and the feature level of this build, as `--version` prints them.
pub const BUILD_VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (feature level 5)");

impl NodeHost {
    /// Ends a rolling upgrade by finalizing [`FEATURE_LEVEL`]. **Afterwards no host can be rolled back to a build of a
    /// lower level.**
    ///
    /// Call this on one host once all hosts run this build. It blocks until the store's new version is durable. The
    /// other hosts follow with the next frame that they receive; see [`finalized_level`](Self::finalized_level).
    /// Repeating the call is harmless. A cluster whose data directories were all created by this build finalizes by
    /// itself.
    ///
    /// # Errors
    /// Fails if a peer, or the host of a member of a running group, is not connected or runs an older build. Also fails
    /// if the store cannot be written.
    pub fn finalize_upgrade(&self) -> Result<(), UpgradeError> {
        let _directory_lock = self.starter().ok_or(UpgradeError::Closed)?;
        self.inner.transport.finalize_level(FEATURE_LEVEL, Finalizer::Caller, &self.inner.shared.peers.sharing())
    }

    /// Returns the feature level below which this host refuses other builds. It never falls.
    pub fn finalized_level(&self) -> u32 {
        self.inner.transport.finalized_level()
    }

    /// Succeeds on every open host, because splits and cursors need no finalization.
    ///
    /// # Errors
    /// Returns [`RequestError::Stopped`] if the host is closed.
    pub fn require_finalized(&self) -> Result<(), RequestError> {
        self.starter().map(drop).ok_or(RequestError::Stopped)
    }
}
