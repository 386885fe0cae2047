//! Automatically finalizes the feature level at which the cluster's oldest store was created. This is safe because no
//! store has ever run at a lower level, so there is no older release to roll back to.
//!
//! A new host cannot tell at first whether it is joining an old cluster. It waits until it shares a group with a peer
//! and is connected to all known hosts.

use crate::state::HostShared;
use longboat_raft::Time;
use longboat_transport::{Finalizer, Transport, UpgradeError};

/// The minimum interval between checks.
const CHECK_NANOS: u64 = 100_000_000;
/// The delay after a failed write.
const RETRY_NANOS: u64 = 10_000_000_000;

/// Finalizes the feature level of the cluster's oldest store, and returns the earliest time to check again, if ever.
/// Must run on the polling thread, so that the store of every connected peer is known.
pub(crate) fn finalize_new_cluster(host: &HostShared, transport: &dyn Transport, now: Time) -> Option<Time> {
    let levels = transport.finalized_level() + 1..=host.oldest_store_level();
    if host.lifecycle.has_failed() || levels.is_empty() {
        return None;
    }
    let members = host.peers.sharing();
    if members.is_empty() {
        return Some(now.plus_nanos(CHECK_NANOS));
    }
    let lost = host.banned_hosts();
    // Try the levels from highest to lowest, since a host may run an older build than the build that created its store.
    let mut outcomes = levels.rev().map(|level| transport.finalize_level(level, Finalizer::Poller, &members, &lost));
    match outcomes.find(|outcome| !matches!(outcome, Err(UpgradeError::OlderBuild(_))))? {
        Ok(()) => None,
        Err(UpgradeError::Unreachable(_)) => Some(now.plus_nanos(CHECK_NANOS)),
        Err(error) => {
            tracing::warn!(%error, "cannot finalize the format of a new cluster; retrying");
            Some(now.plus_nanos(RETRY_NANOS))
        }
    }
}
