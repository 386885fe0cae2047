//! Finalizes the upgrade of a cluster that has no store from an older build, and so nothing to roll back to.
//!
//! A new host cannot tell at first whether it is joining an old cluster. It waits until it shares a group with a peer
//! and is connected to all known hosts.

use crate::shared::HostShared;
use longboat_raft::Time;
use longboat_transport::{Transport, UpgradeError};

/// The minimum interval between checks.
const CHECK_NANOS: u64 = 100_000_000;
/// The delay after a failed write.
const RETRY_NANOS: u64 = 10_000_000_000;

/// Finalizes if the cluster is new, and returns the earliest time to check again, if ever. Must run on the polling
/// thread, so that the store of every connected peer is known.
pub(crate) fn finalize_new_cluster(host: &HostShared, transport: &dyn Transport, now: Time) -> Option<Time> {
    if host.health.has_failed() || !host.knows_only_new_stores() {
        return None;
    }
    let members = host.peers.sharing();
    match (!members.is_empty()).then(|| transport.finalize_upgrade(&members)) {
        Some(Ok(()) | Err(UpgradeError::OlderBuild(_))) => None,
        None | Some(Err(UpgradeError::Unreachable(_))) => Some(now.plus_nanos(CHECK_NANOS)),
        Some(Err(error)) => {
            tracing::warn!(%error, "cannot finalize the format of a new cluster; retrying");
            Some(now.plus_nanos(RETRY_NANOS))
        }
    }
}
