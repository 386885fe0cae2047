//! Checks an option string for the range store's RocksDB, as far as that needs no RocksDB.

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

/// The endings of the options that are sizes. RocksDB reads their digits and one letter, and ignores the rest.
const SIZES: &[&str] = &[
    "_size",
    "_size_base",
    "_level_base",
    "_bytes",
    "_bytes_limit",
    "bytes_per_sync",
    "_rate",
    "block_cache",
    "capacity",
];

/// Checks all options but those in a value that begins with a brace.
///
/// # Errors
/// The constraint that the string violates.
pub fn check(options: &str) -> Result<(), String> {
    let mut depth = 0;
    for option in options.split(';') {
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
    options.split([';', '{', '}']).filter_map(|option| option.rsplit_once('=')).try_for_each(check_value)
}

fn check_value((name, value): (&str, &str)) -> Result<(), String> {
    let has_earlier_value = name.split_once('=').is_some_and(|(_, rest)| rest.trim().contains(char::is_whitespace));
    if name.contains(',') || has_earlier_value {
        return Err("must have semicolons between its options".to_owned());
    }
    let unit = value.trim().trim_start_matches(|c: char| c.is_ascii_digit()).to_ascii_uppercase();
    let is_size = SIZES.iter().any(|ending| name.trim().ends_with(ending)) && value.trim().len() > unit.len();
    let is_whole = ["", "K", "M", "G", "T"].contains(&unit.trim_end_matches('B').trim_end_matches('I'));
    if is_size && !is_whole {
        return Err(format!("must give {} as a whole number, directly followed by K, M, G or nothing", name.trim()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_that_rocksdb_would_misread_are_refused() {
        for good in [
            "",
            "write_buffer_size=128M; max_background_jobs = 4;",
            "write_buffer_size=128MiB;max_bytes_for_level_multiplier=7.5",
            "level_compaction_dynamic_level_bytes=true;block_based_table_factory={block_size=16k}",
        ] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for (bad, advice) in [
            ("max_backgroud_jobs=4", "may only have"),
            ("max_background_jobs=4,write_buffer_size=128M", "semicolons"),
            ("write_buffer_size=128M\nmax_background_jobs=4", "semicolons"),
            ("write_buffer_size=128M max_background_jobs=4", "semicolons"),
            ("delayed_write_rate=1.5M", "whole number"),
            ("block_based_table_factory={block_cache=1.5G}", "whole number"),
            ("write_buffer_size=1.5G", "whole number"),
            ("block_based_table_factory={block_size=16 KiB}", "whole number"),
        ] {
            assert!(check(bad).is_err_and(|limit| limit.contains(advice)), "{bad}");
        }
    }
}
