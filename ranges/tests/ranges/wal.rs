//! Damage to RocksDB's write-ahead log (WAL) while its host is down.

use crate::support::*;
use longboat::SnapshotOptions;
use longboat_ranges::{Kv, Row};
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use testkit::{Hosts, TIMEOUT, assert_has, flip_a_bit, until};

/// Keeps the WAL of a full memtable, as a flush does until it has finished.
const DELAYED_FLUSH: &str = "write_buffer_size=3M;max_write_buffer_number=9;min_write_buffer_number_to_merge=8";

/// The files of host 1's store whose names have this ending, in order.
fn files(hosts: &Hosts, ending: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(hosts.dir(1).join("ranges")).unwrap().map(|entry| entry.unwrap().path());
    let mut files = Vec::from_iter(paths.filter(|path| path.is_file() && path.to_string_lossy().ends_with(ending)));
    files.sort();
    files
}

fn contents(hosts: &Hosts) -> BTreeMap<PathBuf, Vec<u8>> {
    files(hosts, "").into_iter().map(|file| (file.clone(), fs::read(file).unwrap())).collect()
}

/// Has host 1 sync its store, and compact the range's log.
fn compact_log(hosts: &Hosts) {
    let kv = kv(&hosts[1]);
    verify(hosts, &kv);
    let replica = hosts[1].replica(range_of(&kv, "").group).unwrap();
    let options = SnapshotOptions::default().with_compaction_overhead(0);
    until("a snapshot", || replica.request_snapshot(options.clone(), TIMEOUT).ok()?.wait().ok());
}

/// Starts hosts with rows in several WAL files. Also returns the length of host 1's oldest file before those rows.
fn start_filled(count: u64) -> (Hosts, Vec<Row>, u64) {
    let hosts = start(count, |_| store().log_bytes(64 << 20).rocksdb_options(DELAYED_FLUSH));
    let kv = create::<Kv>(&hosts, "kv", count);
    compact_log(&hosts);
    let synced_bytes = fs::metadata(&files(&hosts, ".log")[0]).unwrap().len();
    let rows = fill(&kv, 0..60, 300_000);
    (hosts, rows, synced_bytes)
}

fn truncate(file: &PathBuf, bytes: u64) {
    fs::File::options().write(true).open(file).unwrap().set_len(bytes).unwrap();
}

#[test]
fn raft_replays_the_lost_tail_of_an_older_file() {
    let (mut hosts, rows, synced_bytes) = start_filled(1);
    hosts.abort(1);
    let logs = files(&hosts, ".log");
    assert!(logs.len() > 1, "{logs:?}");
    truncate(&logs[0], synced_bytes);
    hosts.open(1);
    assert!(collect(kv(&hosts[1]).scan(..)) == rows, "rows are missing");
    assert_eq!(files(&hosts, ".damaged").len(), logs.len());
    hosts.restart(1);
    assert!(collect(kv(&hosts[1]).scan(..)) == rows);
}

#[test]
fn a_corrupt_file_is_kept_even_if_raft_can_replay_it() {
    let (mut hosts, rows, _) = start_filled(1);
    hosts.abort(1);
    let log = files(&hosts, ".log").remove(0);
    flip_a_bit(&log);
    let damaged = fs::read(&log).unwrap();
    hosts.open(1);
    assert!(collect(kv(&hosts[1]).scan(..)) == rows);
    assert!(fs::read(log.with_extension("damaged")).unwrap() == damaged);
}

#[test]
fn a_corrupt_file_is_kept_without_a_record_of_the_syncs_and_its_lost_range_is_reported() {
    let (mut hosts, ..) = start_filled(1);
    compact_log(&hosts);
    let group = range_of(&kv(&hosts[1]), "").group;
    hosts.close(1);
    // Release 0.1.3 has no such file.
    fs::remove_file(hosts.dir(1).join("ranges/SYNCED")).unwrap();
    let log = files(&hosts, ".log").remove(0);
    flip_a_bit(&log);
    hosts.open(1);
    assert!(log.with_extension("damaged").exists());
    until("the report", || hosts[1].cluster().ranges(TIMEOUT).wait().ok().filter(|map| map.stopped == [group]));
}

#[test]
fn a_store_that_has_lost_the_only_copy_of_rows_is_refused_and_left_unchanged() {
    let (mut hosts, rows, synced_bytes) = start_filled(1);
    compact_log(&hosts);
    hosts.close(1);
    let logs = files(&hosts, ".log");
    let intact = contents(&hosts);
    let damages: [&dyn Fn(); 5] = [
        &|| flip_a_bit(&logs[0]),
        &|| flip_a_bit(&logs[1]),
        &|| truncate(&logs[0], synced_bytes),
        &|| truncate(&logs[1], 0),
        &|| fs::remove_file(&logs[1]).unwrap(),
    ];
    for damage in damages {
        damage();
        let damaged = contents(&hosts);
        let error = hosts.try_open_with(1, |_| {}).unwrap_err().to_string();
        assert_has(&error, "is corrupt or incomplete");
        assert_has(&error, &logs[0].file_name().unwrap().to_string_lossy());
        assert!(contents(&hosts) == damaged, "the refusal changed a file");
        intact.iter().for_each(|(file, bytes)| fs::write(file, bytes).unwrap());
    }
    hosts.open(1);
    assert!(collect(kv(&hosts[1]).scan(..)) == rows);
}

#[test]
fn the_remedy_for_a_refused_store_copies_its_rows_from_the_other_hosts() {
    let (mut hosts, rows, _) = start_filled(3);
    compact_log(&hosts);
    hosts.close(1);
    flip_a_bit(&files(&hosts, ".log")[0]);
    assert_has(&hosts.try_open_with(1, |_| {}).unwrap_err().to_string(), "ranges.paired");
    let dir = hosts.dir(1).join("ranges");
    fs::rename(&dir, dir.with_extension("old")).unwrap();
    fs::remove_file(dir.with_extension("paired")).unwrap();
    hosts.open(1);
    verify(&hosts, &kv(&hosts[1]));
    assert!(collect(kv(&hosts[1]).scan(..)) == rows);
}

#[test]
fn a_torn_tail_and_a_corrupt_record_of_the_syncs_cost_nothing() {
    let (mut hosts, rows, _) = start_filled(1);
    compact_log(&hosts);
    hosts.abort(1);
    let log = files(&hosts, ".log").pop().unwrap();
    fs::write(&log, [fs::read(&log).unwrap(), vec![0; 4096], vec![1; 100_000]].concat()).unwrap();
    hosts.open(1);
    hosts.abort(1);
    flip_a_bit(&files(&hosts, "SYNCED")[0]);
    hosts.open(1);
    assert!(collect(kv(&hosts[1]).scan(..)) == rows && files(&hosts, ".damaged").is_empty());
}
