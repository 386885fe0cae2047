//! Checks an option string for the range store's RocksDB, as far as is possible without calling RocksDB.

/// The options that change only speed and space. Other options can hide rows from scans, as `prefix_extractor` does, or
/// delete rows, as `compaction_style` does. A star matches any suffix.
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

/// The name suffixes of the options that are fractions or lists. For any other number, RocksDB reads the digits and one
/// letter, and ignores the rest.
const NOT_INTEGERS: &[&str] = &["_multiplier", "_ratio", "_cutoff", "_threshold", "_additional", "_opts"];
const SEPARATORS: &str = "must have semicolons between its options";

/// Checks the options in the string, except for options that are nested in a value that begins with `{`.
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
    if options.split('}').skip(1).any(|rest| rest.trim_start().starts_with(|first| first != ';')) {
        return Err(SEPARATORS.to_owned());
    }
    options.split([';', '{', '}']).filter_map(|option| option.rsplit_once('=')).try_for_each(check_value)
}

/// `path` is the option's name, after the names of the options that contain it.
fn check_value((path, value): (&str, &str)) -> Result<(), String> {
    let is_name = |name: &str| {
        name.starts_with(char::is_alphabetic) && name.chars().all(|c| c.is_alphanumeric() || "_.".contains(c))
    };
    if !path.split('=').map(str::trim).all(is_name) {
        return Err(SEPARATORS.to_owned());
    }
    let name = path.trim();
    let value = value.trim();
    if !value.starts_with(|c: char| c.is_ascii_digit() || c == '.') || NOT_INTEGERS.iter().any(|it| name.ends_with(it))
    {
        return Ok(());
    }
    let unit = value.trim_start_matches(|c: char| c.is_ascii_digit()).to_ascii_uppercase();
    if !unit.is_empty() && (name.ends_with("_seconds") || name.ends_with("_sec")) {
        return Err(format!("must give {name} as a whole number of seconds, without a unit"));
    }
    if !["", "K", "M", "G", "T"].contains(&unit.trim_end_matches('B').trim_end_matches('I')) {
        return Err(format!("must give {name} as a whole number, directly followed by K, M, G or nothing"));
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
            "max_open_files=-1;compression_opts=-14:3:0;blob_garbage_collection_age_cutoff=.5",
            "block_based_table_factory={filter_policy=bloomfilter:10:false;block_cache={capacity=1G} } ;use_fsync=true",
        ] {
            assert_eq!(check(good), Ok(()), "{good}");
        }
        for (bad, advice) in [
            ("max_backgroud_jobs=4", "may only have"),
            ("max_background_jobs=4,write_buffer_size=128M", "semicolons"),
            ("write_buffer_size=128M\nmax_background_jobs=4", "semicolons"),
            ("write_buffer_size=128M max_background_jobs=4", "semicolons"),
            ("max_background_jobs=4:write_buffer_size=128M", "semicolons"),
            ("use_fsync=true&write_buffer_size=128M", "semicolons"),
            ("block_based_table_factory={block_size=16k}\nmax_background_jobs=4", "semicolons"),
            ("max_open_files=10,000", "whole number"),
            ("periodic_compaction_seconds=30m", "seconds"),
            ("blob_cache=.5G", "whole number"),
            ("delayed_write_rate=1.5M", "whole number"),
            ("block_based_table_factory={block_cache=1.5G}", "whole number"),
            ("write_buffer_size=1.5G", "whole number"),
            ("block_based_table_factory={block_size=16 KiB}", "whole number"),
        ] {
            assert!(check(bad).is_err_and(|limit| limit.contains(advice)), "{bad}");
        }
    }
}
