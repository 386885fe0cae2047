//! RocksDB's options, and those that an application may change.

use super::file_sizes::{COMPACTION_FILES, FILE_BYTES_MAX};
use longboat::driven::memory_share;
use rocksdb::statistics::StatsLevel;
use rocksdb::{BlockBasedIndexType, BlockBasedOptions, Cache, DBCompressionType, Options};
use std::ops::RangeInclusive;

/// Pinned, so that a program can go back to any supported version of RocksDB.
const TABLE_FORMAT: i32 = 6;
const FILTER_BITS_PER_KEY: f64 = 10.0;
const OPEN_FILES_MAX: i32 = 4096;
/// The store takes this part of the process's memory limit: two thirds for its cache, and the rest for two memtables.
const MEMORY_DIVISOR: u64 = 4;
const MEMORY_BYTES: RangeInclusive<u64> = 24 << 20..=384 << 20;

/// Defaults that the bindings have no method for.
const UNBOUND_DEFAULTS: &str = concat!(
    // With fallocate, each file reserves tens of megabytes, which may be all that the disk has left.
    "allow_fallocate=false;",
    // Nested span deletions in a memtable need memory quadratic in their number.
    "memtable_max_range_deletions=128;",
    // A large row begins a new block, so that a read of the small rows before it does not load it.
    "block_based_table_factory={block_size_deviation=99}",
);

/// These change only speed and space. Others can hide rows from scans, as `prefix_extractor` does, or delete them, as
/// `compaction_style` does. A star stands for any ending.
const ACCEPTED: &[&str] = &[
    "allow_concurrent_memtable_write",
    "allow_fallocate",
    "blob_*",
    "block_based_table_factory*",
    "bottommost_compression*",
    "bytes_per_sync",
    "compaction_pri",
    "compaction_readahead_size",
    "compression*",
    "db_write_buffer_size",
    "delayed_write_rate",
    "disable_auto_compactions",
    "enable_blob_*",
    "hard_pending_compaction_bytes_limit",
    "keep_log_file_num",
    "level0_*",
    "level_compaction_dynamic_level_bytes",
    "max_background_*",
    "max_bytes_for_level_*",
    "max_compaction_bytes",
    "max_log_file_size",
    "max_manifest_file_size",
    "max_open_files",
    "max_subcompactions",
    "max_total_wal_size",
    "max_write_buffer_number",
    "min_blob_size",
    "min_write_buffer_number_to_merge",
    "num_levels",
    "optimize_filters_for_hits",
    "periodic_compaction_seconds",
    "soft_pending_compaction_bytes_limit",
    "stats_dump_period_sec",
    "target_file_size_*",
    "use_direct_*",
    "use_fsync",
    "wal_bytes_per_sync",
    "write_buffer_size",
];

/// The application's settings of RocksDB.
#[derive(Clone)]
pub(crate) struct Tuning {
    pub(crate) cache_bytes: usize,
    /// An option string.
    pub(crate) overrides: String,
}

impl Default for Tuning {
    fn default() -> Self {
        Self { cache_bytes: (memory_share(MEMORY_DIVISOR, MEMORY_BYTES) / 3 * 2) as usize, overrides: String::new() }
    }
}

impl Tuning {
    /// The defaults, changed by the option string.
    pub(crate) fn options(&self) -> Result<Options, String> {
        let mut options = Options::default();
        options.set_block_based_table_factory(&self.table_options());
        options.create_if_missing(true);
        options.set_max_open_files(OPEN_FILES_MAX);
        options.set_write_buffer_size(self.memtable_bytes() as usize);
        options.set_max_compaction_bytes(FILE_BYTES_MAX * COMPACTION_FILES);
        // Both files grow with every flush and compaction, by default without a limit and to a gigabyte.
        options.set_keep_log_file_num(4);
        options.set_max_log_file_size(1 << 20);
        options.set_max_manifest_file_size(16 << 20);
        // The default depends on the features of `rocksdb`, and a build with fewer could not read the files.
        options.set_compression_type(DBCompressionType::None);
        // Otherwise the journal's syncs wait behind that of a whole SST file.
        options.set_bytes_per_sync(1 << 20);
        // With this option a failed write to the WAL is final, so no batch follows a torn one.
        options.set_manual_wal_flush(true);
        options.enable_statistics();
        options.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
        let mut options = options.get_options_from_string(UNBOUND_DEFAULTS).unwrap_or(options);
        if self.overrides.is_empty() {
            return Ok(options);
        }
        check_names(&self.overrides)?;
        options.get_options_from_string(&self.overrides).map_err(|error| error.to_string())
    }

    fn table_options(&self) -> BlockBasedOptions {
        let mut blocks = BlockBasedOptions::default();
        blocks.set_format_version(TABLE_FORMAT);
        blocks.set_block_cache(&Cache::new_lru_cache(self.cache_bytes));
        blocks.set_bloom_filter(FILTER_BITS_PER_KEY, false);
        // Indexes and filters grow with the data, so the cache holds them, in parts of about a block.
        if !self.overrides("no_block_cache") {
            blocks.set_cache_index_and_filter_blocks(true);
            blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
            blocks.set_partition_filters(true);
        }
        blocks
    }

    pub(super) fn memtable_bytes(&self) -> u64 {
        memory_share(MEMORY_DIVISOR, MEMORY_BYTES) / 6
    }

    /// Whether the option string sets this option.
    pub(super) fn overrides(&self, name: &str) -> bool {
        self.overrides.split([';', '{', '=']).any(|word| word.trim().rsplit('.').next() == Some(name))
    }
}

/// Checks all names but those in a value that begins with a brace.
fn check_names(overrides: &str) -> Result<(), String> {
    let mut depth = 0;
    for option in overrides.split(';') {
        let (name, value) =
            option.split_once('=').map_or((option.trim(), ""), |(name, value)| (name.trim(), value.trim()));
        let matches = |pattern: &&str| pattern.strip_suffix('*').map_or(*pattern == name, |it| name.starts_with(it));
        if depth == 0 && !name.is_empty() && !ACCEPTED.iter().any(matches) {
            return Err(format!("has the option {name:?}, but may only have {}", ACCEPTED.join(", ")));
        }
        if depth > 0 || value.starts_with('{') {
            depth = (depth + option.matches('{').count()).saturating_sub(option.matches('}').count());
        }
    }
    Ok(())
}

/// From `rocksdb` 0.25 on, the method of `Options` shadows this one.
#[allow(dead_code)]
trait OptionString {
    fn get_options_from_string(&mut self, _text: &str) -> Result<Options, &'static str> {
        Err("an option string needs rocksdb 0.25 or later")
    }
}

impl OptionString for Options {}
