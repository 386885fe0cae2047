//! The rows of all replicas of a host: one RocksDB, with one write batch for each round.
use rocksdb::{BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, Options, WriteBatch};
use std::path::Path;

/// A command is a key of this length, and then the value.
pub const KEY_BYTES: usize = 12;
/// A table's byte and a number precede a key, as in the range store.
const HEAD_BYTES: usize = 9;
const APPLIED: u8 = 2;
const DATA: u8 = 4;
const CACHE_BYTES: usize = 256 << 20;
/// The options of `ranges/src/host/store/tuning.rs`. test_compare.py checks that they are equal.
const TABLE_FORMAT: i32 = 6;
const FILTER_BITS_PER_KEY: f64 = 10.0;
const OPEN_FILES_MAX: i32 = 4096;
const MEMTABLE_BYTES: usize = 64 << 20;
const FILE_BYTES_MAX: u64 = 64 << 20;
const COMPACTION_FILES: u64 = 8;
const UNBOUND_DEFAULTS: &str = concat!(
    "allow_fallocate=false;",
    "memtable_max_range_deletions=128;",
    "block_based_table_factory={block_size_deviation=99}",
);

pub struct Rows {
    db: DB,
    batch: WriteBatch,
}

impl Rows {
    pub fn open(dir: &Path) -> Self {
        Self { db: DB::open(&options(CACHE_BYTES), dir).unwrap(), batch: WriteBatch::default() }
    }

    pub fn put(&mut self, command: &[u8]) {
        let (mut key, (user_key, value)) = ([DATA; HEAD_BYTES + KEY_BYTES], command.split_at(KEY_BYTES));
        key[HEAD_BYTES..].copy_from_slice(user_key);
        self.batch.put(key, value);
    }

    pub fn set_applied(&mut self, group: u64, index: u64) {
        let mut key = [APPLIED; HEAD_BYTES];
        key[1..].copy_from_slice(&group.to_be_bytes());
        self.batch.put(key, index.to_le_bytes());
    }

    /// Writes the round's batch. It needs no sync, because the Raft log keeps every entry.
    pub fn write(&mut self) {
        if !self.batch.is_empty() {
            self.db.write(std::mem::take(&mut self.batch)).unwrap();
        }
    }
}

fn background_jobs() -> i32 {
    std::thread::available_parallelism().map_or(0, |cores| cores.get() / 2).clamp(2, 16) as i32
}

fn options(cache_bytes: usize) -> Options {
    let (mut options, mut blocks) = (Options::default(), BlockBasedOptions::default());
    blocks.set_format_version(TABLE_FORMAT);
    blocks.set_block_size(12 << 10);
    blocks.set_block_cache(&Cache::new_lru_cache(cache_bytes));
    blocks.set_bloom_filter(FILTER_BITS_PER_KEY, false);
    blocks.set_cache_index_and_filter_blocks(true);
    blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    blocks.set_partition_filters(true);
    options.set_block_based_table_factory(&blocks);
    options.create_if_missing(true);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_max_background_jobs(background_jobs());
    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_max_compaction_bytes(FILE_BYTES_MAX * COMPACTION_FILES);
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(0.02);
    options.set_keep_log_file_num(4);
    options.set_max_log_file_size(1 << 20);
    options.set_max_manifest_file_size(16 << 20);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_bytes_per_sync(1 << 20);
    options.set_manual_wal_flush(true);
    options.get_options_from_string(UNBOUND_DEFAULTS).unwrap()
}
