//! Takes a snapshot of each replica that has become idle. A restart replays the log after the last snapshot to rebuild
//! the sessions, and an idle range would otherwise never get another snapshot. A snapshot also holds the backlog of the
//! range's watches. Only the next snapshot frees that space.

use crate::host::machine::Space;
use longboat::{GroupId, Index};
use longboat_cluster::Node;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The time without an entry after which a replica is at rest.
const REST: Duration = Duration::from_secs(5);
/// The fewest log entries that justify a snapshot. Replaying fewer entries costs less than the snapshot.
pub(crate) const ENTRIES_MIN: u64 = 256;
/// The smallest backlog of watch changes for which a new snapshot is taken to free the backlog's space.
const BACKLOG_BYTES_MIN: u64 = 512 << 10;
/// The most snapshots that are requested after one pause, so that the snapshots for clients and followers do not wait
/// in a long queue.
const SNAPSHOTS_MAX: usize = 256;

/// Runs until the host closes. It has no timer while all replicas are at rest and have no large backlog.
pub(crate) fn start(node: &Arc<Node>, space: Arc<Space>) {
    let own = Arc::clone(node);
    node.spawn(async move {
        // The applied index of each active replica before the last pause.
        let mut active = BTreeMap::<GroupId, Index>::new();
        loop {
            if active.is_empty() {
                space.written.wait().await;
            }
            for group in space.written.take_now() {
                active.entry(group).or_default();
            }
            let mut snapshots = 0;
            active.retain(|group, earlier| {
                // A replica's storage opens before the replica runs.
                let Some(replica) = own.host().group(*group) else { return space.local(*group).is_some() };
                let applied = replica.published.applied();
                if std::mem::replace(earlier, applied) != applied || snapshots == SNAPSHOTS_MAX {
                    return true;
                }
                let entries = applied.0.saturating_sub(replica.published.snapshot().0);
                let cursors = replica.cursors().map(|cursors| cursors.list()).unwrap_or_default();
                let backlog_bytes = cursors.iter().map(|cursor| cursor.lag_bytes).max().unwrap_or(0);
                let is_released = replica.published.snapshot_bytes() / 2 > backlog_bytes + BACKLOG_BYTES_MIN;
                let needs_snapshot = entries >= ENTRIES_MIN || (entries > 0 && is_released);
                snapshots += usize::from(needs_snapshot);
                let is_refused = needs_snapshot && !space.snapshot(*group, None);
                // A replica without a leader may have yet to replay its log. A replica with a large backlog of watch
                // changes also stays in the list, because nothing signals when that backlog is acknowledged.
                is_refused || applied < replica.published.last() || backlog_bytes >= BACKLOG_BYTES_MIN
            });
            if own.sleep(REST).await.is_err() {
                return;
            }
        }
    });
}
