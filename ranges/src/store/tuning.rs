//! RocksDB's options, and those that an application may change.

use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, Options};

/// Pinned, so that a program can go back to any supported version of RocksDB.
const TABLE_FORMAT: i32 = 6;
const FILTER_BITS_PER_KEY: f64 = 10.0;
const OPEN_FILES_MAX: i32 = 4096;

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

/// The defaults, changed by the application's option string.
pub(crate) fn options(cache_bytes: usize, overrides: &str) -> Result<Options, String> {
    let (mut options, mut blocks) = (Options::default(), BlockBasedOptions::default());
    blocks.set_format_version(TABLE_FORMAT);
    blocks.set_block_cache(&Cache::new_lru_cache(cache_bytes));
    blocks.set_bloom_filter(FILTER_BITS_PER_KEY, false);
    options.set_block_based_table_factory(&blocks);
    options.create_if_missing(true);
    options.set_max_open_files(OPEN_FILES_MAX);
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
    // With fallocate, each file reserves tens of megabytes, which may be all that the disk has left.
    let mut options = options.get_options_from_string("allow_fallocate=false").unwrap_or(options);
    if overrides.is_empty() {
        Ok(options)
    } else {
        check_names(overrides)?;
        options.get_options_from_string(overrides).map_err(|e| e.to_string())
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
