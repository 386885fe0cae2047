//! Splits ranges that have grown. Every host measures its replicas, and the leader's host proposes the split.
//!
//! Measured sizes only determine which split key is proposed. The replicas accept or refuse that key by their
//! descriptors alone.

mod measure;
mod sync;

pub(crate) use measure::Partition;
pub(crate) use sync::serve;

use crate::host::machine::Space;
use crate::model::descriptor::State as RangeState;
use crate::model::error::{Error, Result};
use longboat::{Cluster, GroupId};
use longboat_cluster::Node;
use longboat_cluster::split::split_range;
use longboat_cluster::view::host_warnings::HostWarning;
use measure::{Earlier, Measured, Measurement, Postponement};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

/// The pause before each pass over the replicas that were written. A split causes a scan, and an immediate scan would
/// prolong that split.
const MEASURE_PAUSE: Duration = Duration::from_millis(100);
/// The pause before a large range is considered again, after a failure or on a follower.
const SPLIT_PAUSE: Duration = Duration::from_secs(1);
const SPLIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The highest rate at which repeated span deletions cause a range to be scanned. The scans of a range below this size
/// are not rate-limited.
const PACED_BYTES_PER_SECOND: u64 = 16 << 20;
/// How long a scan that is not urgent waits to see whether writes go on.
const POSTPONEMENT: Duration = Duration::from_secs(1);
/// The most splits of one key space that a host has in progress.
const SPLITS_MAX: usize = 8;
/// Health warns of a partition that has this many times the size at which a range splits.
const PARTITION_WARNING_FACTOR: u64 = 4;

/// Splits `parent` at `key`, with a new ID from the catalog, unless its generation exceeds `generation_max`.
pub(crate) async fn split(
    node: &Arc<Node>,
    factory: &str,
    parent: GroupId,
    key: &[u8],
    generation_max: Option<u64>,
    timeout: Duration,
) -> Result<()> {
    let deadline = node.rpc().after(timeout);
    let child = Cluster::new(Arc::clone(node)).allocate_group_ids(1, timeout).await.map_err(Error::of_cluster)?[0];
    sync::sync_stores(node, parent, node.rpc().until(deadline)).await;
    let pending = split_range(node, (parent, child), (factory, key), generation_max, node.rpc().until(deadline));
    pending.map_err(Error::of_split)?.await.map(drop).map_err(Error::of_split)
}

/// The upkeep of one key space on one host. The splitter has no timer while no range is written or too large.
pub(crate) struct Splitter {
    node: Arc<Node>,
    space: Arc<Space>,
    partition: Partition,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    oversized: BTreeMap<GroupId, Oversized>,
    splitting: BTreeSet<GroupId>,
    /// The large replicas that were scanned a moment ago, and the replicas whose scan was postponed a moment ago.
    paced: BTreeSet<GroupId>,
    /// See [`Earlier::postponement`].
    postponed: BTreeMap<GroupId, Postponement>,
    /// The group after which the next pass begins, so that failing splits do not keep other splits waiting.
    turn: GroupId,
    is_polling: bool,
}

struct Oversized {
    generation: u64,
    bytes: u64,
    /// The key at which to split the range. A range with one partition has no such key.
    middle: Option<Vec<u8>>,
}

impl State {
    fn earlier(&mut self, group: GroupId) -> Earlier {
        let (oversized, is_paced) =
            (self.oversized.get(&group).map(|range| range.generation), self.paced.contains(&group));
        Earlier { oversized, is_paced, postponement: if is_paced { None } else { self.postponed.remove(&group) } }
    }
}

impl Splitter {
    /// Runs until the host closes.
    pub(crate) fn start(node: &Arc<Node>, space: Arc<Space>, partition: Partition) -> Arc<Self> {
        let splitter = Arc::new(Self { node: Arc::clone(node), space, partition, state: Mutex::default() });
        node.spawn(Arc::clone(&splitter).measure_written());
        let checked = Arc::downgrade(&splitter);
        node.add_file_check(Arc::new(move || checked.upgrade()?.largest_partition()));
        splitter
    }

    /// Warns of the largest range that has far outgrown its limit, and cannot split.
    fn largest_partition(&self) -> Option<HostWarning> {
        let bytes_max = self.space.limits.split_bytes.saturating_mul(PARTITION_WARNING_FACTOR);
        let state = self.state.lock();
        let large = state.oversized.iter().filter(|(_, range)| range.middle.is_none() && range.bytes > bytes_max);
        let running = large.filter(|(group, _)| self.node.host().group(**group).is_some());
        let (group, range) = running.max_by_key(|(_, range)| range.bytes)?;
        Some(HostWarning::PartitionLarge(*group, range.bytes))
    }

    /// The start of the partition of `key`, unless the machine fails to name a valid partition.
    pub(crate) fn boundary(&self, key: &[u8]) -> Option<Vec<u8>> {
        let start = || Some((self.partition)(key)).filter(|start| (self.partition)(start) == *start);
        catch_unwind(AssertUnwindSafe(start)).ok()?.map(<[u8]>::to_vec)
    }

    /// Splits a range because of its load, unless it cannot split now.
    pub(crate) fn split_hot(self: &Arc<Self>, group: GroupId, key: Vec<u8>) {
        let mut state = self.state.lock();
        if state.splitting.len() < SPLITS_MAX && self.may_split(group) && state.splitting.insert(group) {
            drop(state);
            tracing::info!(%group, "splitting a busy range");
            self.node.spawn(Arc::clone(self).split(group, key));
        }
    }

    fn may_split(&self, group: GroupId) -> bool {
        let is_idle = || self.space.local(group).is_some_and(|local| local.state == RangeState::Serving);
        self.space.leads(group) && is_idle() && !self.space.is_held()
    }

    async fn measure_written(self: Arc<Self>) {
        loop {
            let written = self.space.resized.take().await;
            if self.node.sleep(MEASURE_PAUSE).await.is_err() {
                return;
            }
            for group in written {
                if self.node.host().group(group).is_some() {
                    self.examine(group).await;
                } else if self.space.local(group).is_some() {
                    // A replica's storage opens before the replica runs.
                    self.space.resized.add(group);
                } else {
                    self.state.lock().postponed.remove(&group);
                    // The replica is gone. Reporting zero makes the host forget the range's size.
                    Cluster::new(Arc::clone(&self.node)).report_size(group, 0);
                }
            }
        }
    }

    /// Reports a replica's size to the planner, and queues the range for a split if it is too large.
    async fn examine(self: &Arc<Self>, group: GroupId) {
        let earlier = self.state.lock().earlier(group);
        let mut measurement = Measurement::new(Arc::clone(&self.space), group, self.partition, earlier);
        let measured = loop {
            let step = self.node.on_pool(move || {
                let step = catch_unwind(AssertUnwindSafe(|| measurement.step()));
                (step.unwrap_or_else(|_| Err(io::Error::other("the machine's `partition` has panicked"))), measurement)
            });
            match step.await {
                Ok((Ok(Some(measured)), _)) => break measured,
                Ok((Ok(None), unfinished)) => measurement = unfinished,
                Ok((Err(error), _)) => {
                    return tracing::warn!(%group, %error, "cannot measure a range, so it does not split");
                }
                Err(_) => return,
            }
        };
        let bytes = match measured {
            Measured::Gone => return,
            Measured::Postponed { bytes, postponement } => {
                if self.pace(group, POSTPONEMENT) {
                    self.state.lock().postponed.insert(group, postponement);
                }
                bytes
            }
            Measured::Unchanged { bytes } | Measured::Scanned { bytes, .. } => bytes,
        };
        Cluster::new(Arc::clone(&self.node)).report_size(group, bytes);
        if matches!(measured, Measured::Scanned { .. }) {
            if bytes <= self.space.limits.merged_bytes_max() {
                self.space.note_shrunk(group);
            }
            self.pace(group, Duration::from_secs(bytes / PACED_BYTES_PER_SECOND));
        }
        let mut state = self.state.lock();
        if bytes <= self.space.limits.split_bytes {
            state.oversized.remove(&group);
        } else if let Measured::Scanned { generation, middle, .. } = measured {
            state.oversized.insert(group, Oversized { generation, bytes, middle });
            let was_polling = std::mem::replace(&mut state.is_polling, true);
            drop(state);
            if was_polling { self.start_splits() } else { self.node.spawn(Arc::clone(self).poll_oversized()) }
        } else if let Some(range) = state.oversized.get_mut(&group) {
            range.bytes = bytes;
        }
    }

    /// Postpones the scans that are not urgent, and examines the replica afterwards. Returns whether this begins a
    /// pause.
    fn pace(self: &Arc<Self>, group: GroupId, pause: Duration) -> bool {
        if pause.is_zero() || !self.state.lock().paced.insert(group) {
            return false;
        }
        let this = Arc::clone(self);
        self.node.spawn(async move {
            drop(this.node.sleep(pause).await);
            this.state.lock().paced.remove(&group);
            this.space.resized.add(group);
        });
        true
    }

    /// Any replica may become the leader, so each replica tries until its range has split.
    async fn poll_oversized(self: Arc<Self>) {
        loop {
            self.start_splits();
            let is_open = self.node.sleep(SPLIT_PAUSE).await.is_ok();
            let mut state = self.state.lock();
            state.is_polling = is_open && state.oversized.values().any(|range| range.middle.is_some());
            if !state.is_polling {
                return;
            }
        }
    }

    fn start_splits(self: &Arc<Self>) {
        let (host, mut state) = (self.node.host(), self.state.lock());
        let State { oversized, splitting, turn, .. } = &mut *state;
        let generation = |group| Some(host.group(group)?.descriptor()?.generation);
        // The engine learns a generation after the store does, so a lower generation in the engine only has to catch
        // up.
        oversized.retain(|group, range| {
            let is_current = generation(*group).is_some_and(|generation| generation <= range.generation);
            if !is_current {
                self.space.resized.add(*group);
            }
            is_current
        });
        let in_turn = oversized.iter().filter(|(group, _)| **group > *turn).chain(oversized.range(..=*turn));
        let due = in_turn.filter(|(group, _)| !splitting.contains(group) && self.may_split(**group));
        let due = due.filter_map(|(group, range)| Some((*group, range.middle.clone()?)));
        let due = Vec::from_iter(due.take(SPLITS_MAX - splitting.len()));
        splitting.extend(due.iter().map(|(group, _)| *group));
        *turn = due.last().map_or(*turn, |(group, _)| *group);
        drop(state);
        due.into_iter().for_each(|(group, key)| self.node.spawn(Arc::clone(self).split(group, key)));
    }

    async fn split(self: Arc<Self>, group: GroupId, key: Vec<u8>) {
        if let Err(error) = split(&self.node, &self.space.factory, group, &key, None, SPLIT_TIMEOUT).await {
            tracing::info!(%group, %error, "cannot split a range; retrying");
            drop(self.node.sleep(SPLIT_PAUSE).await);
        }
        self.state.lock().splitting.remove(&group);
    }
}
