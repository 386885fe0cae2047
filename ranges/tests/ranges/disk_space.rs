//! Deleted rows, old replies and old entries return their space.

use crate::support::*;
use longboat::{HealthCause, HostId, NodeHostConfig};
use longboat_ranges::{Abort, Kv, RangeMachine, RangeStore, Ranges, Rows, Span};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;
use testkit::{Hosts, TIMEOUT, temp_dir, until, wait_for};

/// The sizes of the files of a store that have one of these extensions.
fn file_sizes(data_dir: &Path, extensions: &[&str]) -> Vec<u64> {
    let paths = fs::read_dir(data_dir.join("ranges")).unwrap().map(|entry| entry.unwrap().path());
    let files = paths.filter(|path| path.extension().is_some_and(|found| extensions.iter().any(|it| *it == found)));
    files.filter_map(|path| Some(path.metadata().ok()?.len())).collect()
}

fn stored_bytes(data_dir: &Path) -> u64 {
    file_sizes(data_dir, &["sst", "log"]).iter().sum()
}

/// Has `delete` remove the first 90 % of 3,000 rows, and waits until the disk and the listed size show the deletion.
fn assert_space_returns(delete: impl FnOnce(&Ranges<Kv>, usize)) {
    const ROWS: usize = 3_000;
    const LIVE_BYTES: u64 = ROWS as u64 / 10 * 10_000;
    let mut hosts = start(1, |_| store());
    let rows = fill(&create::<Kv>(&hosts, "kv", 1), 0..ROWS, 10_000);
    // Opening turns RocksDB's log into a table.
    hosts.restart(1);
    let kv = kv(&hosts[1]);
    wait_for("a measurement", || range_of(&kv, "").bytes > Some(6 * LIVE_BYTES));

    delete(&kv, ROWS / 10 * 9);
    wait_for("the listed size", || range_of(&kv, "").bytes.is_some_and(|bytes| bytes < LIVE_BYTES * 3 / 2));
    wait_for("the space", || stored_bytes(hosts.dir(1)) < 2 * LIVE_BYTES);
    assert!(collect(kv.scan(..)) == rows[ROWS / 10 * 9..]);
}

#[test]
fn the_space_of_a_large_span_returns() {
    assert_space_returns(|kv, rows| kv.delete_span(..key(rows)).wait().unwrap());
}

#[test]
fn the_space_of_many_small_spans_returns() {
    assert_space_returns(|kv, rows| {
        (0..rows).step_by(100).for_each(|first| kv.delete_span(key(first)..key(first + 100)).wait().unwrap());
    });
}

#[test]
fn the_space_of_single_rows_returns() {
    assert_space_returns(|kv, rows| {
        for first in (0..rows).step_by(100) {
            let calls = Vec::from_iter((first..first + 100).map(|number| kv.delete(key(number))));
            calls.into_iter().for_each(|call| assert!(call.wait().unwrap()));
        }
    });
}

#[test]
fn the_space_of_a_deletion_just_before_a_restart_returns() {
    let mut hosts = start(1, |_| store());
    fill(&create::<Kv>(&hosts, "kv", 1), 0..3_000, 10_000);
    hosts.restart(1);
    wait_for("a measurement", || range_of(&kv(&hosts[1]), "").bytes > Some(18_000_000));
    kv(&hosts[1]).delete_span(..key(2_700)).wait().unwrap();
    wait_for("the listed size", || range_of(&kv(&hosts[1]), "").bytes < Some(4_000_000));
    hosts.restart(1);
    wait_for("the space", || stored_bytes(hosts.dir(1)) < 6_000_000);
}

#[test]
fn closing_interrupts_a_compaction() {
    let (mut hosts, stores) = start_in_memory(1, store());
    let kv = create::<Kv>(&hosts, "kv", 1);
    stores[1].stall_compaction();
    fill(&kv, 0..300, 10_000);
    wait_for("a measurement", || range_of(&kv, "").bytes > Some(1_800_000));
    kv.delete_span(..).wait().unwrap();
    wait_for("the compaction", || stores[1].stall_compaction());
    hosts.close(1);
}

#[test]
fn deletions_of_small_spans_cause_no_flush() {
    const ROWS: usize = 20_000;
    let mut hosts = start(1, |_| store());
    let kv = create::<Kv>(&hosts, "kv", 1);
    fill(&kv, 0..ROWS, 0);
    (0..ROWS).step_by(70).for_each(|first| kv.delete_span(key(first)..key(first + 70)).wait().unwrap());
    hosts.close(1);
    assert_eq!(file_sizes(hosts.dir(1), &["sst"]), [0; 0]);
    hosts.open(1);
    assert_eq!(collect(crate::support::kv(&hosts[1]).scan(..)), []);
}

/// A volume in memory.
struct Volume(TempDir);

impl Volume {
    fn mount(bytes: u64) -> Option<Self> {
        let dir = temp_dir();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]).arg(dir.path());
        mount.output().is_ok_and(|output| output.status.success()).then(|| Self(dir))
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("--lazy").arg(self.0.path()).output());
    }
}

/// `LONGBOAT_VOLUME_MIB=1280` runs this test with the default settings, which are otherwise scaled to a quarter.
#[test]
fn a_volume_that_scattered_keys_have_filled_takes_writes_again_once_half_are_deleted() {
    let volume_bytes = variable("LONGBOAT_VOLUME_MIB").unwrap_or(320) << 20;
    let Some(volume) = Volume::mount(volume_bytes) else { return eprintln!("skipped: mounting a tmpfs needs root") };
    let dir = volume.0.path().join("data");
    let data_dir = dir.clone();
    let hosts = Hosts::start(1, move |setup| {
        let default = NodeHostConfig::default();
        let scaled = |bytes: u64| bytes * (volume_bytes >> 20) / 1280;
        setup.config = NodeHostConfig {
            data_dir: data_dir.clone(),
            host_id: setup.config.host_id,
            disk_reserve_bytes: scaled(default.disk_reserve_bytes),
            journal_segment_bytes: scaled(default.journal_segment_bytes),
            journal_bytes_max: scaled(default.journal_bytes_max),
            payload_bytes_max: 1 << 20,
            ..default
        };
        install(setup, RangeStore::new().space::<Kv>("kv"));
    });
    let kv = create::<Kv>(&hosts, "kv", 1);
    let brief = kv.with_timeout(Duration::from_secs(2));
    let mut rng = fastrand::Rng::with_seed(1);
    let mut kept = Vec::new();
    let mut is_refused = false;
    while !is_refused || hosts[1].health_of(HostId(1)).cause() != Some(HealthCause::LowDiskSpace) {
        let keys = Vec::from_iter((0..32).map(|_| rng.u64(..).to_be_bytes()));
        let calls = Vec::from_iter(keys.into_iter().map(|key| (key, brief.put(key, noise(key[7].into(), 16 << 10)))));
        let written = Vec::from_iter(calls.into_iter().filter_map(|(key, call)| call.wait().ok().map(|()| key)));
        is_refused = written.is_empty();
        kept.extend(written.into_iter().filter(|key| key[0] >= 0x80));
    }

    let full_bytes = stored_bytes(&dir);
    until("the deletion", || kv.delete_span(..[0x80]).wait().ok());
    wait_for("the space", || stored_bytes(&dir) < full_bytes / 10 * 6);
    println!("{} MiB shrank to {} MiB", full_bytes >> 20, stored_bytes(&dir) >> 20);
    until("a write", || kv.put([0], "").wait().ok());
    assert_eq!(collect(kv.scan(..[0x80])), [(vec![0], vec![])]);
    kept.into_iter().for_each(|key| assert!(kv.get(key).wait().unwrap() == Some(noise(key[7].into(), 16 << 10))));
}

/// The size of all files in a directory and below it.
fn tree_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| tree_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

#[test]
fn a_watch_can_release_its_backlog_below_the_disk_reserve_and_that_frees_space() {
    const MIB: u64 = 1 << 20;
    let Some(volume) = Volume::mount(320 * MIB) else { return eprintln!("skipped: mounting a tmpfs needs root") };
    let dir = volume.0.path().join("data");
    let data_dir = dir.clone();
    let hosts = Hosts::start(1, move |setup| {
        (setup.config.data_dir, setup.config.disk_reserve_bytes) = (data_dir.clone(), 128 * MIB);
        (setup.config.journal_segment_bytes, setup.config.journal_bytes_max) = (4 * MIB, 32 * MIB);
        setup.config.payload_bytes_max = 1 << 20;
        install(setup, manual_store(NEVER).log_bytes(MIB));
    });
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.split_at(key(16)).wait().unwrap();
    let mut returning = kv.watch("returning", ..key(16)).wait().unwrap();
    drop(kv.watch("abandoned", key(16)..).wait().unwrap());
    fill(&kv, 0..32, MIB as usize / 4);
    let snapshot_bytes = || tree_bytes(&dir.join("snapshots"));
    wait_for("the backlogs in snapshots", || snapshot_bytes() > 2 * MIB);

    let other_file = vec![0; (320 * MIB - tree_bytes(&dir) - 90 * MIB) as usize];
    fs::write(volume.0.path().join("other"), other_file).unwrap();
    wait_for("the reserve", || hosts[1].health_of(HostId(1)).cause() == Some(HealthCause::LowDiskSpace));
    returning.by_ref().take(16).for_each(|change| drop(change.unwrap()));
    returning.ack().wait().unwrap();
    assert!(kv.unwatch("abandoned", key(16)..).wait().unwrap());
    wait_for("the space", || snapshot_bytes() < 2 * MIB);
    assert_eq!(hosts[1].health_of(HostId(1)).cause(), Some(HealthCause::LowDiskSpace));
}

/// Each command returns 16 KB.
struct Verbose;

impl RangeMachine for Verbose {
    type Command = ();
    type Output = String;
    type Query = ();
    type Answer = ();
    const NAME: &str = "verbose";

    fn command_span((): &()) -> Span {
        Span::key("")
    }

    fn query_span((): &()) -> Span {
        Span::key("")
    }

    fn apply(_: &mut Rows, (): ()) -> Result<String, Abort> {
        Ok("x".repeat(16_000))
    }

    fn lookup(_: &Rows, (): ()) -> Result<(), Abort> {
        Ok(())
    }
}

#[test]
fn stored_replies_count_towards_the_size_of_the_log() {
    const LOG_BYTES: usize = 1 << 20;
    let (hosts, stores) = start_in_memory(1, store().space::<Verbose>("verbose").log_bytes(LOG_BYTES as u64));
    let ranges = create::<Verbose>(&hosts, "verbose", 1);
    (0..500).for_each(|_| drop(ranges.write(()).wait().unwrap()));
    // A snapshot may be late. Commands alone would fill half of the log only after 8,000 commands.
    let is_small = (0..2_000).any(|_| ranges.write(()).wait().is_ok() && stores[1].bytes() < LOG_BYTES * 3 / 2);
    assert!(is_small, "{} bytes", stores[1].bytes());
}

#[test]
fn a_range_at_rest_leaves_a_restart_nothing_to_replay() {
    let mut hosts = start(1, |_| store());
    let group = range_of(&create::<Kv>(&hosts, "kv", 1), "").group;
    for restarts in [false, true] {
        fill(&kv(&hosts[1]), 0..1_000, 10);
        if restarts {
            hosts.restart(1);
        }
        wait_for("a snapshot", || {
            let log = hosts[1].replica(group).ok().and_then(|replica| replica.log_info(TIMEOUT).ok()?.wait().ok());
            log.is_some_and(|log| log.last.0 - log.snapshot.0 < 256)
        });
    }
}
