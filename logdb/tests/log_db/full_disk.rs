//! A disk that fills while RocksDB flushes or compacts delays checkpoints, but neither fails the store nor loses data.

use crate::driver::Driver;
use crate::support::*;
use crate::workload::{Action, seeded_steps};
use longboat_faultfs::PowerFs;
use longboat_logdb::{KeyValue, RocksEnv};
use std::time::Duration;

/// The journal is on a simulated disk, which never fills.
fn host(seed: u64, dir: &tempfile::TempDir, fs: &PowerFs) -> SimHost {
    let mut host = if seed.is_multiple_of(2) { SimHost::tiny(seed).keeping() } else { SimHost::tiny(seed) };
    host.config.data_dir = dir.path().to_owned();
    (host.config.key_value, host.config.rocks_env) = (KeyValue::RocksDb, Some(RocksEnv(fs.env())));
    host
}

/// Runs a workload without restarts.
fn work(driver: &mut Driver<'_>, seed: u64, steps: usize) {
    for step in seeded_steps(seed, steps) {
        if !matches!(step.action(driver.groups()), Action::Reopen { .. }) {
            driver.step(&step).expect("the store does not fail");
        }
    }
    driver.drain().expect("the store does not fail");
}

fn segments(driver: &Driver<'_>) -> u64 {
    driver.log.as_ref().expect("open").stats().segments
}

/// Fills the disk with `fill` and continues the workload. Then frees the space, with or without a restart.
fn run(seed: u64, restarts: bool, fill: impl FnOnce(&PowerFs)) {
    let (dir, fs) = (tempfile::tempdir().expect("a temporary directory"), PowerFs::new());
    let mut host = host(seed, &dir, &fs);
    let mut driver = Driver::new(&mut host);
    driver.open().expect("opens");
    fill(&fs);
    let mut seeds = seed * 1000..(seed + 1) * 1000;
    while !fs.is_full() || segments(&driver) < 10 {
        work(&mut driver, seeds.next().expect("the disk fills and the journal grows"), 10);
    }
    work(&mut driver, seed, 20);
    if restarts {
        driver.log = None;
        fs.make_room();
        driver.open().expect("opens with all that was written");
    } else {
        fs.make_room();
    }
    // RocksDB looks for free space every five seconds.
    let has_caught_up = (0..12_000).any(|_| {
        std::thread::sleep(Duration::from_millis(10));
        driver.housekeep(u32::MAX).expect("the store does not fail");
        segments(&driver) <= 4
    });
    assert!(has_caught_up, "checkpoints did not resume");
    work(&mut driver, seed + 1, 40);
    driver.open().expect("opens with all that was written");
}

#[test]
fn a_disk_that_fills_in_a_flush_or_a_compaction_only_delays_checkpoints() {
    // The runs are concurrent, because each waits for RocksDB. The points at which the disk fills cover table files and
    // the manifest.
    std::thread::scope(|scope| {
        for seed in 0..4 {
            scope.spawn(move || run(seed, seed >= 2, PowerFs::fill_in_compaction));
        }
        for seed in 0..14 {
            scope.spawn(move || run(seed, seed % 5 == 4, |fs| fs.fill_after(fs.changes() + 30 + seed)));
        }
    });
}
