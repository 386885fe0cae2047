//! The host's side of [subscriptions](crate::client::subscription): a polled replica records the keys that it writes.
//!
//! This file has the recorders of a host. Invariant: only the recorder of a group's current replica has a ring.

mod recorder;
mod ring;
mod serve;
mod waiters;

pub(crate) use recorder::Recorder;
pub(crate) use serve::serve;

use crate::client::subscription::protocol::Place;
use crate::model::descriptor::Descriptor;
use crate::model::notes::Notes;
use crate::model::span::Span;
use longboat::GroupId;
use longboat_cluster::Node;
use longboat_raft::Time;
use parking_lot::Mutex;
use ring::Budget;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// An unused ring buffer, and each write in a ring buffer, is freed after one to two of these intervals. The interval
/// is longer than a poll.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Recorders {
    by_group: Mutex<BTreeMap<GroupId, Arc<Recorder>>>,
    budget: Arc<Budget>,
    /// Starts at a number that no other run of the host uses.
    next_ring: AtomicU64,
    /// The groups that may have a new ring.
    opened: Notes<GroupId>,
}

impl Recorders {
    /// Returns the recorders of a host, and starts their sweeps. The sweeps have no timer while there is no ring.
    pub(crate) fn start(node: &Arc<Node>) -> Arc<Self> {
        let recorders = Arc::new(Self { next_ring: AtomicU64::new(node.host().nonce()), ..Self::default() });
        let this = Arc::clone(&recorders);
        let own = Arc::clone(node);
        node.spawn(async move {
            let mut recording = BTreeSet::new();
            loop {
                if recording.is_empty() {
                    this.opened.wait().await;
                }
                if own.sleep(SWEEP_INTERVAL).await.is_err() {
                    return;
                }
                recording.extend(this.opened.take_now());
                recording.retain(|group| this.of(*group).is_some_and(|recorder| recorder.sweep()));
            }
        });
        recorders
    }

    /// Discards a replica's ring buffer, because its descriptor or its rows were replaced, or it has closed. Its
    /// subscribers must then find a replica again.
    pub(crate) fn reset(&self, group: GroupId, recorder: &Arc<Recorder>, descriptor: Option<&Descriptor>) {
        let served = descriptor.filter(|it| it.state().published().serves()).map(|it| it.span.clone());
        let mut by_group = self.by_group.lock();
        by_group.remove(&group).inspect(|former| former.reset(None));
        if served.is_some() {
            recorder.reset(served);
            by_group.insert(group, Arc::clone(recorder));
        }
    }

    fn of(&self, group: GroupId) -> Option<Arc<Recorder>> {
        self.by_group.lock().get(&group).cloned()
    }

    /// Returns the keys that the replica serves, and the position in its ring buffer that its next write will get.
    fn open(&self, group: GroupId, confirmed_at: Time) -> Option<(Span, Place)> {
        let new_id = self.next_ring.fetch_add(1, Ordering::Relaxed);
        let (served, ring, next) = self.of(group)?.open(new_id, &self.budget, confirmed_at)?;
        self.opened.add(group);
        Some((served, Place { group, ring, next }))
    }
}
