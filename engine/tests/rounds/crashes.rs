//! Crashes a host at every step of saving a snapshot: while it is written, between its rename and its record, between
//! the record and log compaction, and while older snapshots are deleted.

use crate::fixtures::data_disk;
use crate::guards::SoleLeader;
use crate::list::List;
use crate::log::log_goes_on_from_a_snapshot;
use crate::single_host::{SingleHost, replica_events, voters};
use longboat_engine::{ReplicaConfig, ReplicaEvent, SnapshotOptions, SnapshotOutcome, Start};
use longboat_io::sim::{SimDisk, SimOp, StoppingDisk};
use longboat_io::{RealDisk, SharedDisk};
use longboat_logdb::KeyValue;
use longboat_raft::Index;
use std::sync::Arc;
use tempfile::TempDir;

/// Seeds per crash point. The seed determines what survives a power loss.
const SEEDS: u64 = 4;

/// A disk with a group that has applied ten values and has a snapshot of them.
fn prepared(kept: u32) -> SimDisk {
    let disk = data_disk(kept.into());
    let mut led = SoleLeader::on(SingleHost::open_simulated(&disk).unwrap(), voters(1), keeping(kept));
    led.put(0..10);
    led.saved();
    disk.kill();
    disk
}

fn keeping(kept: u32) -> impl Fn(&mut ReplicaConfig) {
    move |config| config.snapshots_kept = kept
}

/// The state is recovered from an older snapshot and the log, and a new snapshot replaces the unreadable one.
#[test]
fn a_snapshot_that_the_disk_cannot_read_is_replaced() {
    let disk = prepared(2);
    let mut led = SoleLeader::on(SingleHost::open_simulated(&disk).unwrap(), Start::Restart, keeping(2));
    led.put(10..20);
    let newest = led.saved();
    led.put(20..25);
    disk.kill();
    drop(led);
    let single = SingleHost::open_simulated(&disk).unwrap();
    single.host.shared.events.listen();
    let config = ReplicaConfig { snapshots_kept: 2, ..SingleHost::config(1) };
    let shared = single.start_machine(config, Start::Restart, List::default());
    // The log was read at startup, so the next read is of the snapshot.
    disk.inject_code(SimOp::Read, 0, 5);
    let mut led = SoleLeader { dir: None, single, shared, fails: Arc::default() };
    led.settle();
    led.single.pass(300);
    led.settle();
    assert!(disk.has_faulted());
    assert_eq!(led.values(), (0..25).collect::<Vec<_>>());
    let damaged = |(_, what)| matches!(what, ReplicaEvent::SnapshotDamaged { index, .. } if index == newest);
    assert!(replica_events(&led.single.host.shared).any(damaged), "the unreadable snapshot was not reported");
    assert!(led.files().last().is_some_and(|&index| index >= newest), "the unreadable snapshot was not replaced");
}

/// Applies ten more values and requests a snapshot, whose save `stop` interrupts. Returns the index reported as saved.
fn interrupted_save(led: &mut SoleLeader, context: &str, stop: impl FnOnce()) -> Index {
    led.put(10..20);
    assert_eq!(led.values(), (0..20).collect::<Vec<_>>(), "{context}");
    let pending = led.ask(SnapshotOptions::default()).unwrap();
    stop();
    led.settle();
    match pending.wait_timeout(std::time::Duration::ZERO) {
        Ok(Ok(SnapshotOutcome::Saved { index })) => index,
        _ => Index::ZERO,
    }
}

/// Restarts the group after [`interrupted_save`], and checks that it has lost nothing and keeps working.
fn assert_recovers(single: SingleHost, kept: u32, reported: Index, context: &str) {
    let mut led = SoleLeader::on(single, Start::Restart, keeping(kept));
    assert_eq!(led.values(), (0..20).collect::<Vec<_>>(), "{context}");
    let files = led.files();
    assert!(files.last().is_some_and(|&newest| newest >= reported), "{context}: {files:?}, {reported} was reported");
    log_goes_on_from_a_snapshot(&led, kept, context);
    led.put(20..30);
    assert!(led.saved() > reported, "{context}");
    log_goes_on_from_a_snapshot(&led, kept, context);
}

/// Crashes after `changes` disk changes while saving a second snapshot. Returns whether the crash point was reached.
fn crash_after(disk: &SimDisk, changes: u64, kept: u32, power: bool) -> bool {
    let context = format!("{changes} changes, {kept} kept, power loss: {power}");
    let mut led = SoleLeader::on(SingleHost::open_simulated(disk).unwrap(), Start::Restart, keeping(kept));
    let reported = interrupted_save(&mut led, &context, || disk.stop_after(changes));
    let stopped = disk.is_stopped();
    if power {
        disk.power_loss()
    } else {
        disk.kill()
    };
    drop(led);
    assert_recovers(SingleHost::open_simulated(disk).unwrap(), kept, reported, &context);
    stopped
}

fn crash_at_every_step(kept: u32) {
    let base = prepared(kept);
    for changes in 0.. {
        let mut stopped = false;
        for seed in 0..SEEDS {
            let disk = base.fork();
            disk.reseed(seed);
            stopped |= crash_after(&disk, changes, kept, seed % 2 == 1);
        }
        if !stopped {
            assert!(changes > 12, "only {changes} steps were seen");
            return;
        }
    }
}

#[test]
fn a_snapshot_survives_a_death_at_every_step_of_its_life() {
    crash_at_every_step(1);
}

#[test]
fn two_kept_snapshots_survive_a_crash_at_every_step() {
    crash_at_every_step(2);
}

/// Uses the production store on the real file system, which is stopped between any two changes.
#[test]
fn snapshot_survives_a_crash_at_every_step_on_a_real_disk_with_rocksdb() {
    let mut changes = 0;
    while crash_on_real_disk_after(changes, 1 + (changes % 2) as u32) {
        changes += 1;
    }
    assert!(changes > 12, "only {changes} steps were seen");
}

/// Like [`crash_after`], on the real file system with RocksDB.
fn crash_on_real_disk_after(changes: u64, kept: u32) -> bool {
    let (dir, context) = (TempDir::new().unwrap(), format!("{changes} changes, {kept} kept"));
    let disk = StoppingDisk::new(Arc::new(RealDisk));
    let open = |disk: SharedDisk| {
        SingleHost::open_with(disk, dir.path(), None, KeyValue::RocksDb, SingleHost::engine()).unwrap()
    };
    let mut led = SoleLeader::on(open(Arc::new(disk.clone())), voters(1), keeping(kept));
    led.put(0..10);
    led.saved();
    let reported = interrupted_save(&mut led, &context, || disk.stop_after(changes));
    let stopped = disk.is_stopped();
    disk.stop_after(0);
    drop(led);
    assert_recovers(open(Arc::new(RealDisk)), kept, reported, &context);
    stopped
}
