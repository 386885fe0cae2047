//! Decides when a host compacts the deleted rows of its store. [`Garbage`] knows where those rows are.

use crate::client::route::lacks_space;
use crate::host::store::{Garbage, Storage};
use longboat_cluster::Node;
use std::sync::Arc;
use std::time::Duration;

/// Deletions are collected until there has been no deletion for this long. One compaction then serves a whole series of
/// deletions, and does not compete with merges or moves for the disk.
const QUIET: Duration = Duration::from_secs(10);
/// The longest time for which deletions are collected.
const DELAY_MAX: Duration = Duration::from_secs(30);
/// The interval at which the garbage and the disk are checked.
const POLL: Duration = Duration::from_secs(1);
/// The pause after a failed compaction, which may have filled the disk for a moment.
const FAILURE_PAUSE: Duration = Duration::from_secs(10);

/// Runs until the host closes.
pub(crate) fn start(node: &Arc<Node>, storage: Arc<Storage>) {
    let reclaiming = reclaim(Arc::clone(node), storage);
    node.spawn(async move { _ = reclaiming.await });
}

async fn reclaim(node: Arc<Node>, storage: Arc<Storage>) -> Option<()> {
    loop {
        collect(&node, &storage.garbage).await?;
        let weighing = Arc::clone(&storage);
        if storage.garbage.due_count() == 0 || !node.on_pool(move || weighing.is_worth_reclaiming()).await.ok()? {
            continue;
        }
        let mut spans = storage.garbage.take_due();
        let mut has_failed = false;
        while !spans.is_empty() {
            let (compacting, running) = (Arc::clone(&storage), RunningCompaction(Some(&storage)));
            let (result, rest) = node.on_pool(move || (compacting.reclaim(&mut spans), spans)).await.ok()?;
            running.finish();
            spans = rest;
            if let Err(span) = result {
                storage.garbage.add_failed(span);
                has_failed = true;
            }
        }
        storage.garbage.finish();
        if has_failed {
            node.sleep(FAILURE_PAUSE).await.ok()?;
        }
    }
}

/// Interrupts a compaction if its task is dropped. The task is dropped when the host closes, and closing must not wait
/// for the compaction.
struct RunningCompaction<'a>(Option<&'a Storage>);

impl RunningCompaction<'_> {
    fn finish(mut self) {
        self.0 = None;
    }
}

impl Drop for RunningCompaction<'_> {
    fn drop(&mut self) {
        if let Some(storage) = self.0 {
            storage.stop_compactions();
        }
    }
}

/// Waits until it is time to compact the deleted rows that have accumulated. Returns `None` once the host closes.
async fn collect(node: &Node, garbage: &Garbage) -> Option<()> {
    garbage.wait().await;
    let mut waited = Duration::ZERO;
    let mut quiet = Duration::ZERO;
    let mut count = garbage.due_count();
    while quiet < QUIET && waited < DELAY_MAX && !garbage.slows_scans() {
        node.sleep(POLL).await.ok()?;
        if lacks_space(node.host(), node.rpc().id()) {
            garbage.make_all_due();
            break;
        }
        let earlier = std::mem::replace(&mut count, garbage.due_count());
        quiet = if count == earlier { quiet + POLL } else { Duration::ZERO };
        waited += POLL;
    }
    Some(())
}
