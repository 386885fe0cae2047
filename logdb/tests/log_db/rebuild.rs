//! Corruption of log rows in real RocksDB files loses only the entries in those rows, and never fails the store.

use crate::support::*;
use longboat_logdb::{KeyValue, LogDb, ReadError, Update};
use longboat_raft::Rng;
use std::fs;
use std::ops::RangeInclusive;
use std::path::PathBuf;

/// Incompressible, and larger than a RocksDB block.
fn payload(group: u64, index: u64) -> Vec<u8> {
    let mut rng = Rng::new(group << 32 | index);
    (0..2200).flat_map(|_| rng.next().to_le_bytes()).collect()
}

fn fill(host: &mut RealHost, log: &mut dyn LogDb, groups: &[u64], indexes: RangeInclusive<u64>) {
    for i in indexes {
        for &group in groups {
            write(host, log, vec![append(group, hard(1, 1, i), i, &[&payload(group, i)])]);
            housekeep(log);
        }
    }
}

/// The entries that read as corrupt. All others must be intact.
fn lost(log: &dyn LogDb, group: u64, indexes: RangeInclusive<u64>) -> Vec<u64> {
    let is_lost = |&i: &u64| match read(&*log.reader(), group, i, i, 1) {
        Err(ReadError::Damaged(_)) => true,
        seen => {
            assert!(seen.expect("readable") == [(1, i, payload(group, i))], "group {group}, entry {i}");
            false
        }
    };
    indexes.filter(is_lost).collect()
}

/// Flips a bit in each table file that contains `needle`, at `offset(position of the needle, file length)`.
fn flip(host: &RealHost, needle: &[u8], offset: fn(usize, usize) -> usize) -> Vec<PathBuf> {
    let files = fs::read_dir(host.config.data_dir.join("kv")).expect("listed").map(|e| e.expect("listed").path());
    let flip = |path: PathBuf| {
        let mut bytes = fs::read(&path).expect("read");
        let at = offset(bytes.windows(needle.len()).position(|w| w == needle)?, bytes.len());
        bytes[at] ^= 1;
        fs::write(&path, bytes).expect("written");
        Some(path)
    };
    let flipped: Vec<_> = files.filter(|p| p.extension().is_some_and(|e| e == "sst")).filter_map(flip).collect();
    assert!(!flipped.is_empty(), "no table file has the row");
    flipped
}

/// A closed store with ten entries in each of groups 1 to 3.
fn three_groups(mut host: RealHost) -> RealHost {
    let (mut log, ..) = host.open().expect("opens");
    fill(&mut host, &mut *log, &[1, 2, 3], 1..=10);
    host
}

fn reclaim_all(log: &dyn LogDb) {
    let mut job = log.reader().reclaim().expect("a job");
    while job.step(1 << 20).expect("reclaimed") != longboat_io::JobState::Done {}
}

fn compact(host: &mut RealHost, log: &mut dyn LogDb, group: u64, to: u64) {
    write(host, log, vec![Update { compact_to: Some(pos(1, to)), ..state(group, hard(1, 1, 10)) }]);
}

#[test]
fn deleting_a_corrupt_row_loses_nothing() {
    for on_request in [true, false] {
        let mut host = three_groups(RealHost::new(KeyValue::RocksDb));
        flip(&host, &payload(2, 1)[..32], |at, _| at);
        let (mut log, ..) = host.open().expect("opens");
        compact(&mut host, &mut *log, 2, 4);
        if on_request {
            reclaim_all(&*log);
        }
        fill(&mut host, &mut *log, &[1, 2, 3], 11..=20);
        let (log, _) = reopen(&mut host, log);
        assert_eq!([lost(&*log, 1, 1..=20), lost(&*log, 2, 5..=20), lost(&*log, 3, 1..=20)].concat(), [0; 0]);
    }
}

#[test]
fn rocksdb_compaction_of_a_corrupt_row_loses_only_that_row() {
    let mut host = three_groups(RealHost::new(KeyValue::RocksDb));
    flip(&host, &payload(2, 1)[..32], |at, _| at);
    let (mut log, ..) = host.open().expect("opens");
    // More flushes than RocksDB accepts without a compaction.
    fill(&mut host, &mut *log, &[1, 2, 3], 11..=90);
    let (log, _) = reopen(&mut host, log);
    assert_eq!(lost(&*log, 2, 1..=1), [1]);
    assert_eq!([lost(&*log, 1, 1..=90), lost(&*log, 2, 3..=90), lost(&*log, 3, 1..=90)].concat(), [0; 0]);
}

#[test]
fn a_corrupt_row_does_not_hide_the_rows_of_other_files() {
    for group in [1, 3] {
        let mut host = RealHost::new(KeyValue::RocksDb);
        let (mut log, ..) = host.open().expect("opens");
        fill(&mut host, &mut *log, &[2], 1..=3);
        fill(&mut host, &mut *log, &[1, 3], 1..=5);
        drop(log);
        flip(&host, &payload(group, 1)[..32], |at, _| at);
        let (log, ..) = host.open().expect("opens");
        assert_eq!([lost(&*log, 2, 1..=3), lost(&*log, 4 - group, 1..=5), lost(&*log, group, 3..=5)].concat(), [0; 0]);
        assert_eq!(lost(&*log, group, 1..=1), [1]);
    }
}

#[test]
fn a_store_opens_and_compacts_after_losing_a_whole_file() {
    let mut host = three_groups(RealHost::new(KeyValue::RocksDb));
    let (mut log, ..) = host.open().expect("opens");
    fill(&mut host, &mut *log, &[4], 1..=12);
    drop(log);
    // The magic number of the file with the group's last row.
    flip(&host, &payload(2, 10)[..32], |_, length| length - 1);
    let (mut log, ..) = host.open().expect("opens");
    assert_eq!(lost(&*log, 2, 10..=10), [10]);
    compact(&mut host, &mut *log, 2, 9);
    fill(&mut host, &mut *log, &[4], 13..=30);
    let (log, _) = reopen(&mut host, log);
    assert_eq!([lost(&*log, 2, 10..=10), lost(&*log, 4, 13..=30)].concat(), [10]);
}

#[test]
fn an_archived_segment_whose_references_are_lost_is_freed_after_a_restart() {
    let mut host = three_groups(RealHost::new(KeyValue::RocksDb).keeping());
    // Only files of the log table have a filter.
    flip(&host, b"partitionedfilter.", |_, _| 0);
    let (mut log, ..) = host.open().expect("opens");
    assert_eq!(lost(&*log, 2, 1..=1), [1]);
    compact(&mut host, &mut *log, 2, 2);
    reclaim_all(&*log);
    drop(log);
    let (mut log, ..) = host.open().expect("opens without any rows of group 2");
    (1..=3).for_each(|group| compact(&mut host, &mut *log, group, 10));
    reclaim_all(&*log);
    let (log, _) = reopen(&mut host, log);
    assert_eq!(log.stats().archived_segments, 0);
}
