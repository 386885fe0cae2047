//! Asks a range's hosts to sync their stores before the range splits. The split also syncs the stores, and the range
//! applies no command during that sync. An earlier sync shortens that pause. Nothing depends on the outcome.

use crate::host::store::Storage;
use longboat::GroupId;
use longboat_cluster::Node;
use longboat_cluster::rpc::Method;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The longest that a split waits for these syncs.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Asks a host to sync its store if it has a replica of the group.
#[derive(Serialize, Deserialize)]
struct SyncStore(GroupId);

impl Method for SyncStore {
    const ID: u8 = 167;
    type Reply = ();
}

/// Leaves most of `timeout` to the split.
pub(super) async fn sync_stores(node: &Node, group: GroupId, timeout: Duration) {
    let hosts = Vec::from_iter(node.hosts().into_iter().filter(|host| !node.host().health_of(*host).is_unfit()));
    node.rpc().call_all(hosts, &SyncStore(group), WAIT_MAX.min(timeout / 4)).all().await;
}

/// Runs one sync at a time, so that a hung disk blocks only one thread. The node must not keep the store open.
pub(crate) fn serve(node: &Node, storage: &Arc<Storage>) {
    let (storage, is_syncing) = (Arc::downgrade(storage), Arc::new(AtomicBool::new(false)));
    node.serve(move |node, SyncStore(group), _| {
        let (storage, is_syncing) = (storage.clone(), Arc::clone(&is_syncing));
        async move {
            if node.host().group(group).is_none() || is_syncing.swap(true, Ordering::Relaxed) {
                return;
            }
            if let Ok(Some(Err(error))) = node.on_pool(move || storage.upgrade().map(|storage| storage.sync())).await {
                tracing::warn!(%group, %error, "cannot sync the store of the ranges before a split");
            }
            is_syncing.store(false, Ordering::Relaxed);
        }
    });
}
