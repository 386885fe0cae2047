//! What the store assumes about RocksDB's reads, memory and compactions.
#![allow(clippy::unwrap_used)]

use super::combined::Combined;
use super::rocks::{Db, Rocks};
use super::rocks_scan::SKIPPED_ROWS_MAX;
use super::tuning::Tuning;
use super::{Garbage, compaction};
use crate::model::span::Span;
use crate::model::store::{Batch, Order, ReadStore, Store};
use rocksdb::{PerfContext, PerfMetric};
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use testkit::temp_dir;

const CACHE_BYTES: usize = 1 << 20;

fn tuning(overrides: &str) -> Tuning {
    Tuning { cache_bytes: CACHE_BYTES, overrides: overrides.to_owned(), compresses: true }
}

fn open(dir: &Path, garbage: &Arc<Garbage>) -> Combined<Rocks> {
    let (options, garbage) = (tuning("").options().unwrap(), Arc::clone(garbage));
    let tuning = Tuning { compresses: false, ..tuning("") };
    Rocks::open(dir, options, tuning, garbage, Arc::default(), Arc::default()).unwrap()
}

/// A bare RocksDB with these rows in its last level.
fn compacted(dir: &Path, overrides: &str, rows: u64, value_bytes: impl Fn(u64) -> usize) -> Db {
    let db = Db::open(&tuning(overrides).options().unwrap(), dir).unwrap();
    let mut batch = rocksdb::WriteBatch::default();
    (0..rows).for_each(|number| batch.put(key(number), vec![7; value_bytes(number)]));
    db.write(batch).unwrap();
    compaction::reclaim(&db, &mut [Span::ALL].into()).unwrap();
    compaction::reclaim(&db, &mut [Span::ALL].into()).unwrap();
    db
}

fn key(number: u64) -> Vec<u8> {
    [&b"k"[..], &number.to_be_bytes()].concat()
}

fn property(db: &Db, name: &str) -> u64 {
    db.property_int_value(name).unwrap().unwrap()
}

#[test]
fn deleted_rows_that_slow_a_scan_down_are_compacted_away_wherever_they_lie() {
    let (dir, garbage) = (temp_dir(), Arc::<Garbage>::default());
    let rocks = open(dir.path(), &garbage);
    let gap = 2 * SKIPPED_ROWS_MAX;
    let kept = [key(gap), key(2 * gap)];
    let mut batch = Batch::of_rows((0..=3 * gap).map(|number| (key(number), [])));
    (0..=3 * gap).map(key).filter(|key| !kept.contains(key)).for_each(|key| batch.delete(&key));
    rocks.write(batch).and_then(|()| rocks.sync()).unwrap();

    let all = Span::from(key(0)..key(u64::MAX));
    let gaps = [all.before(&kept[0]), all.after(&kept[0]).before(&kept[1]), all.after(&kept[1])];
    for order in [Order::Ascending, Order::Descending] {
        assert_eq!(rocks.scan(&all, order).count(), 2);
        assert_eq!(garbage.take_due(), gaps);
    }
    let mut spans = VecDeque::from(gaps);
    rocks.reclaim(&mut spans).unwrap();
    assert_eq!((spans.len(), rocks.scan(&all, Order::Ascending).count(), garbage.due_count()), (0, 2, 0));
}

#[test]
fn only_spans_in_one_file_share_a_compaction() {
    let dir = temp_dir();
    let db = compacted(dir.path(), "target_file_size_base=1M", 4_000, |_| 1_000);
    let mut spans = VecDeque::from([1, 5, 3_990].map(|number| Span::key(key(number))));
    compaction::reclaim(&db, &mut spans).unwrap();
    assert_eq!(spans, [Span::key(key(3_990))]);
}

#[test]
fn a_cancelled_compaction_is_no_success() {
    let dir = temp_dir();
    let db = compacted(dir.path(), "", 100, |_| 1_000);
    db.cancel_all_background_work(true);
    let span = Span::from(key(10)..key(20));
    assert_eq!(compaction::reclaim(&db, &mut [span.clone()].into()), Err(span));
}

#[test]
fn a_store_whose_compactions_are_stopped_keeps_its_last_writes_and_its_garbage() {
    let (dir, garbage) = (temp_dir(), Arc::<Garbage>::default());
    let rocks = open(dir.path(), &garbage);
    rocks.write(Batch::of_rows([(key(1), [1])])).unwrap();
    rocks.reclaim(&mut [Span::ALL].into()).unwrap();
    garbage.add_unclaimed(Span::ALL);
    rocks.stop_compactions();
    assert_eq!(rocks.reclaim(&mut garbage.take_due()), Err(Span::ALL));
    rocks.write(Batch::of_rows([(key(2), [2])])).and_then(|()| rocks.sync()).unwrap();
    drop(rocks);

    let garbage = Arc::<Garbage>::default();
    assert_eq!(open(dir.path(), &garbage).get(&key(2)).unwrap(), Some(vec![2]));
    assert_eq!(garbage.take_due(), [Span::ALL]);
}

#[test]
fn a_small_row_between_large_ones_costs_about_a_block() {
    const SMALL_ROWS: u64 = 20;
    let dir = temp_dir();
    let db = compacted(dir.path(), "", 2 * SMALL_ROWS, |number| if number % 2 == 0 { 100 } else { 1 << 20 });
    let mut counters = PerfContext::default();
    counters.reset();
    (0..SMALL_ROWS).for_each(|number| assert_eq!(db.get(key(2 * number)).unwrap().unwrap().len(), 100));
    let bytes = counters.metric(PerfMetric::BlockReadByte) / SMALL_ROWS;
    assert!((100..=4096).contains(&bytes), "{bytes} bytes per read");
}

#[test]
fn indexes_and_filters_take_no_memory_beside_the_cache() {
    const ROWS: u64 = 200_000;
    let dir = temp_dir();
    let db = compacted(dir.path(), "", ROWS, |_| 100);
    (0..ROWS).step_by(10).for_each(|number| assert!(db.get(key(number)).unwrap().is_some()));
    assert_eq!(property(&db, "rocksdb.block-cache-capacity"), CACHE_BYTES as u64);
    // The Bloom filter alone takes over a byte per row, so this bound shows that it is not kept outside the block
    // cache.
    let bytes = property(&db, "rocksdb.estimate-table-readers-mem");
    assert!(bytes < ROWS / 10, "{bytes} bytes");
}

#[test]
fn an_option_string_may_turn_the_cache_off() {
    for overrides in
        ["block_based_table_factory={no_block_cache=true}", "block_based_table_factory.no_block_cache = true"]
    {
        let dir = temp_dir();
        assert!(compacted(dir.path(), overrides, 1, |_| 1).get(key(0)).unwrap().is_some());
    }
}
