//! Decides which feature level's formats a host may store and send.
//!
//! Invariant: a level is finalized without an operator only if every known store was created at that level or above,
//! so that there is nothing to roll back to.

use super::HostShared;
use longboat_raft::HostId;
use longboat_rsm::RequestError;
use longboat_transport::{FEATURE_LEVEL_MIN, Finalizer, UpgradeError};

impl HostShared {
    /// The feature level whose formats may be stored and sent. The lowest level once the host has closed.
    pub fn finalized_level(&self) -> u32 {
        self.transport.upgrade().map_or(FEATURE_LEVEL_MIN, |transport| transport.finalized_level())
    }

    /// The feature level of a peer's build, or `None` if it is not connected.
    pub fn peer_level(&self, host: HostId) -> Option<u32> {
        self.transport.upgrade()?.peer_level(host)
    }

    /// Checks that `level` is finalized. If not, a cluster whose stores were all created at that level finalizes the
    /// level at once, even if the cluster has one host. Finalizing blocks on the disk once.
    ///
    /// # Errors
    /// [`RequestError::NotFinalized`] if the upgrade must be finalized first.
    pub fn require_level(&self, level: u32) -> Result<(), RequestError> {
        let transport = self.transport.upgrade().ok_or(RequestError::Stopped)?;
        if transport.finalized_level() >= level {
            return Ok(());
        }
        if self.oldest_store_level() < level {
            return Err(RequestError::NotFinalized { waiting_for: None });
        }
        let (members, lost) = (self.peers.sharing(), self.banned_hosts());
        transport.finalize_level(level, Finalizer::Caller, &members, &lost).map_err(|error| match error {
            UpgradeError::Unreachable(host) => RequestError::NotFinalized { waiting_for: Some(host) },
            UpgradeError::OlderBuild(_) => RequestError::NotFinalized { waiting_for: None },
            error => {
                tracing::warn!(%error, "a request needs a finalized upgrade");
                RequestError::NotFinalized { waiting_for: None }
            }
        })
    }

    /// The lowest level at which this host's store, or the latest store of any peer that it has met, was created.
    pub(crate) fn oldest_store_level(&self) -> u32 {
        let own = longboat_logdb::created_level(self.incarnations.store());
        self.stores.ids().into_iter().map(longboat_logdb::created_level).fold(own, u32::min)
    }
}
