//! Proposes control entries.
//!
//! Invariant: a host proposes one only after it has finalized its upgrade. Every host that then receives the entry has
//! finalized too, because a host finalizes before it reads a frame from a finalized peer.

use crate::shared::{GroupShared, HostShared};
use longboat_raft::{ControlKind, Time};
use longboat_rsm::{Pending, RequestError};
use longboat_transport::UpgradeError;

impl GroupShared {
    /// Proposes a control entry. A follower forwards it like a command. Its handler on the apply worker resolves the
    /// result, and must know `T`.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue`] and [`HostShared::require_finalized`].
    pub fn enqueue_control<T: Send + 'static>(
        &self,
        kind: ControlKind,
        body: &[u8],
        deadline: Time,
    ) -> Result<Pending<T>, RequestError> {
        self.check_open()?;
        if self.witness {
            return Err(RequestError::LookupFailed("a witness has no state".to_owned()));
        }
        let limit = self.host.config.payload_bytes_max;
        if body.len() >= limit {
            return Err(RequestError::PayloadTooLarge { bytes: body.len() + 1, limit });
        }
        self.check_takes_commands()?;
        self.host.require_finalized()?;
        self.enqueue_alone(deadline, |builder, sequence| builder.push_control(kind, sequence, body))
    }
}

impl HostShared {
    /// Checks that formats of this build's feature level may be stored and sent. A cluster without a store from an
    /// older build is finalized on the spot, even if it has one host. That blocks on the disk, once in a store's life.
    ///
    /// # Errors
    /// [`RequestError::NotFinalized`] if the upgrade must be finalized first.
    pub fn require_finalized(&self) -> Result<(), RequestError> {
        let transport = self.transport.upgrade().ok_or(RequestError::Stopped)?;
        if transport.is_finalized() {
            return Ok(());
        }
        if !self.knows_only_new_stores() {
            return Err(RequestError::NotFinalized { waiting_for: None });
        }
        transport.finalize_upgrade(&self.peers.sharing()).map_err(|error| match error {
            UpgradeError::Unreachable(host) => RequestError::NotFinalized { waiting_for: Some(host) },
            error => {
                tracing::warn!(%error, "a request needs a finalized upgrade");
                RequestError::NotFinalized { waiting_for: None }
            }
        })
    }

    /// Whether this host's store, and the latest store of every peer that it has met, were created by this build.
    pub(crate) fn knows_only_new_stores(&self) -> bool {
        self.stores.ids().into_iter().chain([self.openings.store()]).all(longboat_logdb::is_new_store)
    }
}
