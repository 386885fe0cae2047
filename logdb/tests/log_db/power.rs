//! Simultaneous power loss for the journal (on the simulated disk) and RocksDB (on its `FaultInjectionTestFS`).
//!
//! Power fails after a given number of operations on either one, so it can fail between any two steps of a checkpoint,
//! a flush or a manifest update. Neither is written after that.

use crate::driver::Driver;
use crate::scenarios::keep_and_let_go;
use crate::support::*;
use crate::workload::seeded_steps;
use longboat_faultfs::PowerFs;
use longboat_io::sim::SimDisk;
use longboat_logdb::{KeyValue, RocksEnv, SharedLogConfig};
use std::sync::Arc;

/// The number of steps in a run, and the number of steps after its power loss.
const STEPS: usize = 90;
const STEPS_AFTER: usize = 12;
/// The default number of power loss points to try, and the environment variable that overrides it.
const POINTS: u64 = 40;
const POINTS_VARIABLE: &str = "LONGBOAT_POWER_POINTS";

/// A store whose journal and RocksDB lose power together.
fn power_host(seed: u64) -> (SimHost, Arc<PowerFs>, tempfile::TempDir) {
    // The power losses are simulated, so the directory can be in memory, where syncs are free.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).expect("a temporary directory");
    let power = Arc::new(PowerFs::new());
    let base = SharedLogConfig { seed: Some(seed), ..small(dir.path(), KeyValue::RocksDb) };
    let config = SharedLogConfig {
        segment_bytes: SEGMENT_BYTES / 2,
        journal_bytes_max: 2 * SEGMENT_BYTES,
        // Every other run archives segments, and keeps references to them in RocksDB.
        archive_span_bytes_min: if seed.is_multiple_of(2) { 1 } else { u64::MAX },
        rocks_env: Some(RocksEnv(power.env())),
        ..base
    };
    (SimHost { config, ..SimHost::new(seed) }, power, dir)
}

/// The point at which the power fails.
#[derive(Clone, Copy, Debug)]
enum Moment {
    Journal(u64),
    RocksDb(u64),
    Never,
}

/// The outcome of a run.
#[derive(Clone, Copy, Debug)]
struct Outcome {
    /// The number of changes to the journal's files, and to RocksDB's files.
    journal: u64,
    rocksdb: u64,
    /// The power failed before the last step.
    midway: bool,
}

/// Cuts and restores the power of both the journal and RocksDB. The store must be closed.
fn lose_power(disk: &SimDisk, power: &PowerFs, seed: u64) {
    power.cut();
    disk.power_loss();
    // With an even seed, all unsynced data is lost.
    power.restore(if seed.is_multiple_of(2) { 0 } else { seed as u32 | 1 });
}

/// Runs steps until the power fails. Then opens the store, cuts the power again at once, runs more steps, and opens the
/// store once more. The driver checks each open against the durable batches.
fn run(seed: u64, moment: Moment) -> Outcome {
    let (mut host, power, _dir) = power_host(seed);
    let disk = host.disk.clone();
    match moment {
        Moment::Journal(changes) => disk.stop_after(changes),
        Moment::RocksDb(changes) => power.stop_after(changes),
        Moment::Never => {}
    }
    let mut driver = Driver::new(&mut host);
    let through = driver
        .open()
        .and_then(|()| match seed % 4 {
            // Segments are archived, emptied by compaction and reused.
            2 => keep_and_let_go(&mut driver),
            _ => seeded_steps(seed, STEPS).iter().try_for_each(|step| driver.step(step)),
        })
        .and_then(|()| driver.drain());
    let outcome = Outcome { journal: disk.changes(), rocksdb: power.changes(), midway: through.is_err() };
    if let (Moment::Never, Err(stopped)) = (moment, &through) {
        panic!("nothing failed, but {stopped:?}");
    }
    for _ in 0..2 {
        driver.log = None;
        disk.clear_faults();
        lose_power(&disk, &power, seed);
        driver.open().expect("opens after a power loss");
    }
    for step in seeded_steps(seed + 1000, STEPS_AFTER) {
        driver.step(&step).expect("the disks work again");
    }
    driver.drain().expect("the disks work again");
    driver.log = None;
    lose_power(&disk, &power, seed + 1);
    driver.open().expect("opens after a power loss with nothing under way");
    outcome
}

#[test]
fn a_power_loss_of_journal_and_rocksdb_at_any_moment_loses_nothing_durable() {
    let points = std::env::var(POINTS_VARIABLE).ok().and_then(|n| n.parse().ok()).unwrap_or(POINTS);
    let (mut struck, mut midway) = (0, 0);
    for seed in 1.. {
        let all = run(seed, Moment::Never);
        assert!(all.rocksdb > 100, "{all:?}: RocksDB had nothing to do");
        // Try five power loss points in the journal and five in RocksDB. The points are spread over the run, and vary
        // with the seed.
        for n in 0..5 {
            let at = |changes: u64| (changes * n + seed * 7 % 10 * changes / 10) / 5 % changes;
            for moment in [Moment::Journal(at(all.journal)), Moment::RocksDb(at(all.rocksdb))] {
                midway += u64::from(run(seed, moment).midway);
                struck += 1;
                if struck == points {
                    println!("{struck} power losses, {midway} of them midway, nothing durable was lost");
                    // RocksDB's background threads make the number of its changes vary between runs.
                    assert!(midway * 10 >= struck * 8, "only {midway} of {struck} midway");
                    return;
                }
            }
        }
    }
}
