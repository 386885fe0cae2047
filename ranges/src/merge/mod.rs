//! Merges neighbouring ranges. `sim/src/model/merge.rs` specifies and checks the protocol, whose commands are in
//! [`step`](crate::machine::step).
//!
//! - `attempt` drives one merge, from any host.
//! - `shrink` finds the ranges that should merge.
//! - `settle` finishes what a driver has left, and deletes merged ranges.
//! - `view` and `verdict` decide who serves which keys after a recovery or a restore.
//! - `gaps` gives an owner to the keys of lost ranges.
//!
//! Invariant: no driver acts on a state that it has not read linearizably, and none stores anything.

mod attempt;
mod gaps;
#[cfg(feature = "testing")]
pub(crate) mod manual;
mod settle;
mod shrink;
mod tasks;
mod verdict;
mod view;

pub(crate) use attempt::{Obstacle, STEP_TIMEOUT, Terms};

use crate::handle::Ranges;
use crate::machine::{RangeMachine, Space, lacks_space};
use crate::span::Span;
use crate::store::Storage;
use longboat_cluster::Node;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Deletions are collected until there has been none for this long. One compaction then serves a whole series of merges or
/// moves, and does not compete with them for the disk.
const RECLAIM_QUIET: Duration = Duration::from_secs(10);
/// The longest that they are collected.
const RECLAIM_DELAY_MAX: Duration = Duration::from_secs(60);
/// The interval at which the collection is looked at. Below the disk reserve, it ends after one.
const RECLAIM_POLL: Duration = Duration::from_secs(1);

/// Starts the tasks of one key space. They run until the host closes.
pub(crate) fn start<M: RangeMachine>(ranges: Ranges<M>, space: &Arc<Space>) {
    shrink::start(ranges.clone(), Arc::clone(space));
    settle::start(ranges, Arc::clone(space));
}

/// Starts what the key spaces of a host share.
pub(crate) fn start_host(node: &Arc<Node>, storage: Arc<Storage>, spaces: Vec<Weak<Space>>) {
    view::serve(node, spaces);
    let reclaiming = reclaim(Arc::clone(node), storage);
    node.spawn(async move { _ = reclaiming.await });
}

/// Frees the disk space of deleted rows. An idle store would keep it. Returns once the host closes.
async fn reclaim(node: Arc<Node>, storage: Arc<Storage>) -> Option<()> {
    loop {
        storage.freed.wait().await;
        let (mut waited, mut quiet, mut count) = (Duration::ZERO, Duration::ZERO, storage.freed.count());
        while quiet < RECLAIM_QUIET && waited < RECLAIM_DELAY_MAX {
            node.sleep(RECLAIM_POLL).await.ok()?;
            if lacks_space(node.host(), node.rpc().id()) {
                break;
            }
            let earlier = std::mem::replace(&mut count, storage.freed.count());
            quiet = if count == earlier { quiet + RECLAIM_POLL } else { Duration::ZERO };
            waited += RECLAIM_POLL;
        }
        let mut spans = storage.freed.take().await.into_iter().peekable();
        while let Some((start, mut end)) = spans.next() {
            while let Some((_, next_end)) = spans.next_if(|(next, _)| *next <= end) {
                end = end.max(next_end);
            }
            let (storage, span) = (Arc::clone(&storage), Span::from(start..end));
            node.on_pool(move || storage.reclaim(&span)).await.ok()?;
        }
    }
}
