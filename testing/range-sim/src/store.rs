//! Gives the simulated hosts a range store.

use crate::{MILLI, TIMEOUT};
use longboat::{Extension, GroupId, ReplicaId};
use longboat_ranges::{MemoryStore, RangeStore};
use longboat_sim::World;
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::Context;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// The byte limit for a range's size and for its log, set to the lowest value allowed.
pub const LIMIT_BYTES: u64 = 1 << 10;

/// Draws settings for `store` under which small ranges split, merge and compact their logs.
pub fn draw_store(store: RangeStore, world: &World, rng: &mut fastrand::Rng) -> RangeStore {
    let store = store.split_bytes(LIMIT_BYTES).cache_bytes(1 << 10);
    let store = store.merge_delay(if rng.bool() { TIMEOUT / 10 } else { TIMEOUT });
    let store = if world.counts().features.has(Feature::Snapshots) { store.log_bytes(LIMIT_BYTES) } else { store };
    if rng.bool() { store.split_requests_per_second(1).load_tick(TIMEOUT / 20) } else { store }
}

/// Gives each host `store`, with the run's election timeout. A store loses some of its unsynced writes at each start.
pub fn install(store: RangeStore, world: &mut World, rng: fastrand::Rng) -> Context {
    let timing = world.around.swarm.replica(GroupId(1), ReplicaId(1), false);
    let store = store.group_config(|config| {
        config.election_timeout_ms = timing.election_timeout_nanos / MILLI;
        config.heartbeat_interval_ms = timing.heartbeat_interval_nanos / MILLI;
    });
    let rng = RefCell::new(rng);
    let disks = RefCell::new(BTreeMap::<u64, MemoryStore>::new());
    world.extend(move |directory| {
        let disk = disks.borrow_mut().entry(directory).or_default().clone();
        disk.lose_power(|unsynced| rng.borrow_mut().usize(..=unsynced));
        Box::new(store.clone().in_memory(&disk)) as Box<dyn Extension>
    })
}
