//! Takes a snapshot of each replica that has come to rest. A restart replays the log after the last snapshot to rebuild the
//! sessions, and an idle range would otherwise never get another.

use crate::machine::Space;
use longboat::{GroupId, Index};
use longboat_cluster::Node;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The time without an entry after which a replica is at rest.
const REST: Duration = Duration::from_secs(5);
/// Fewer entries are cheaper to replay than a snapshot is to take.
pub(crate) const ENTRIES_MIN: u64 = 256;
/// The most snapshots that are requested after one pause, so that those of clients and followers do not queue behind them.
const SNAPSHOTS_MAX: usize = 256;

/// Runs until the host closes. It has no timer while all replicas are at rest.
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
                // Its storage opens before it runs.
                let Some(replica) = own.host().group(*group) else { return space.local(*group).is_some() };
                let applied = replica.published.applied();
                if std::mem::replace(earlier, applied) != applied || snapshots == SNAPSHOTS_MAX {
                    return true;
                }
                let needs_snapshot = applied.0.saturating_sub(replica.published.snapshot().0) >= ENTRIES_MIN;
                snapshots += usize::from(needs_snapshot);
                // A replica without a leader may have yet to replay its log.
                (needs_snapshot && !space.snapshot(*group, None)) || applied < replica.published.last()
            });
            if own.sleep(REST).await.is_err() {
                return;
            }
        }
    });
}
