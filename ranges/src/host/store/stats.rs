//! Reads RocksDB's own statistics.

use super::rocks::Db;
use longboat_cluster::monitor::StoreStats;

fn property(db: &Db, name: &str) -> u64 {
    db.property_int_value(name).ok().flatten().unwrap_or(0)
}

/// Whether RocksDB stops or delays writes, so that its flushes and compactions can catch up.
pub(super) fn is_throttled(db: &Db) -> bool {
    property(db, "rocksdb.is-write-stopped") > 0 || property(db, "rocksdb.actual-delayed-write-rate") > 0
}

pub(super) fn table_bytes(db: &Db) -> u64 {
    property(db, "rocksdb.total-sst-files-size")
}

pub(super) fn read(db: &Db) -> StoreStats {
    let statistics = db.property_value("rocksdb.options-statistics").ok().flatten().unwrap_or_default();
    let ticker = |name: &str| {
        let count = statistics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" COUNT : "));
        count.and_then(|count| count.parse().ok()).unwrap_or(0)
    };
    StoreStats {
        table_bytes: table_bytes(db),
        compaction_debt_bytes: property(db, "rocksdb.estimate-pending-compaction-bytes"),
        cache_bytes: property(db, "rocksdb.block-cache-usage"),
        memtable_bytes: property(db, "rocksdb.size-all-mem-tables"),
        cache_hits: ticker("rocksdb.block.cache.hit"),
        cache_misses: ticker("rocksdb.block.cache.miss"),
        stall_micros: ticker("rocksdb.stall.micros"),
        is_throttled: is_throttled(db),
    }
}
