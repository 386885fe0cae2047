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
use crate::machine::{RangeMachine, Space};
use crate::span::Span;
use crate::store::Storage;
use longboat_cluster::Node;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long the claims that merges end are collected, so that one compaction frees the space of many.
const RECLAIM_DELAY: Duration = Duration::from_secs(10);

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

/// Frees the disk space of merged ranges. An idle store would keep it. Returns once the host closes.
async fn reclaim(node: Arc<Node>, storage: Arc<Storage>) -> Option<()> {
    loop {
        storage.merged.wait().await;
        node.sleep(RECLAIM_DELAY).await.ok()?;
        let claims = Vec::from_iter(storage.merged.take().await);
        let mut adjacent = Vec::new();
        for claims in claims.chunk_by(|(_, end), (start, _)| end == start) {
            adjacent.push(Span::from(&claims[0].0..&claims[claims.len() - 1].1));
        }
        for span in adjacent {
            let storage = Arc::clone(&storage);
            node.on_pool(move || storage.reclaim(&span)).await.ok()?;
        }
    }
}
