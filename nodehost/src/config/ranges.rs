//! The settings of the range store and of change streams: defaults and validation.

use crate::config::{ConfigError, memory_limit, within};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The settings of a `RangeStore` of `longboat-ranges`. A value that is set here overrides the value that the program
/// has set. The defaults below are the store's, and apply if neither place sets a value. A host without a range store
/// ignores these settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RangeOptions {
    /// The key spaces to create once the cluster is founded, such as `["users", "orders"]`. `longboat serve` gives each
    /// of them transactions. Any other program must add each of them to its store. Give every host the same list.
    /// Default: empty. Maximum: 1,000 names.
    pub key_spaces: Vec<String>,
    /// Like `key_spaces`, for plain keys and values without transactions (`Kv`). The store adds these key spaces by
    /// itself. Default: empty. Maximum: 1,000 names.
    pub plain_key_spaces: Vec<String>,
    /// A range splits near its middle once its keys and values exceed this size. A range may overshoot the size by
    /// about an eighth before it splits.
    /// Default: 256 MiB. Range: 1 KiB to 1 PiB.
    pub split_bytes: Option<u64>,
    /// The requests per second above which a range of `Kv`, or of a machine with `SPLITS_BY_LOAD`, may split. 0
    /// means no such limit. Default: 2,500. Maximum: 1,000,000,000.
    pub split_requests_per_second: Option<u64>,
    /// The combined size up to which two ranges merge automatically, limited to a quarter of `split_bytes`. With 0,
    /// ranges merge only through `merge_at`. Default: 2 MiB. Maximum: 2 MiB.
    pub merge_bytes: Option<u64>,
    /// How long a range must be nearly idle before it merges, and how long the merged range then stays retired. Choose
    /// a value above the timeout of writes. Default: 30,000 ms. Range: 10 to 86,400,000 ms (one day).
    pub merge_delay_ms: Option<u64>,
    /// The size of the log that a range keeps, including the commands' outputs. The log stays between half and all of
    /// this size. If a replica is absent or behind, the other replicas keep more log, up to the size of the range, as
    /// long as four times the disk reserve is free. A replica that falls further behind gets a snapshot. Default:
    /// 8 MiB. Range: 1 KiB to 1 PiB.
    pub log_bytes: Option<u64>,
    /// The size of RocksDB's block cache, which also holds its indexes and filters. Default: 256 MiB, or a sixth of the
    /// process's memory limit if that is less, but at least 16 MiB. Range: 1 MiB to 1 TiB.
    pub cache_bytes: Option<u64>,
    /// Whether RocksDB compresses new tables with LZ4. Existing tables change as later compactions rewrite them.
    /// Default: `true`.
    pub compression: Option<bool>,
    /// An option string for RocksDB, such as `write_buffer_size=128M;max_background_jobs=4`. Only options for memory,
    /// files, compaction and compression are accepted. Validation checks the names and sizes, and RocksDB checks the
    /// other values when the host opens. The setting needs version 0.25 of the `rocksdb` crate. Default: `None`.
    pub rocksdb_options: Option<String>,
    /// The directory of RocksDB. Must not be empty. Default: `ranges` in the data directory.
    pub directory: Option<PathBuf>,
    /// Whether the store turns on [`leadership.balance`](crate::LeadershipOptions::balance), and spreads the leaders of
    /// busy ranges by their load. Default: `true`.
    pub balance_leaders: Option<bool>,
}

impl RangeOptions {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        for (field, value, low, high) in [
            ("ranges.split_bytes", self.split_bytes, 1 << 10, 1 << 50),
            ("ranges.split_requests_per_second", self.split_requests_per_second, 0, 1_000_000_000),
            ("ranges.merge_bytes", self.merge_bytes, 0, 2 << 20),
            ("ranges.merge_delay_ms", self.merge_delay_ms, 10, 86_400_000),
            ("ranges.log_bytes", self.log_bytes, 1 << 10, 1 << 50),
            ("ranges.cache_bytes", self.cache_bytes, 1 << 20, 1 << 40),
        ] {
            value.map_or(Ok(()), |value| within(field, value, low, high))?;
        }
        within("ranges.key_spaces", self.key_spaces.len() as u64, 0, 1_000)?;
        within("ranges.plain_key_spaces", self.plain_key_spaces.len() as u64, 0, 1_000)?;
        if let Some(options) = &self.rocksdb_options {
            let invalid = |limit| ConfigError { field: "ranges.rocksdb_options", value: "invalid".to_owned(), limit };
            super::rocksdb_options::check(options).map_err(invalid)?;
        }
        let has_path = self.directory.as_ref().is_none_or(|dir| !dir.as_os_str().is_empty());
        super::check(has_path, "ranges.directory", "empty", "must name a directory")
    }
}

/// The memory for the changes that watches and other cursors have not acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct StreamOptions {
    /// The maximum size of the changes that watches and cursors have not acknowledged, over all replicas on the host.
    /// Beyond this size, **the cursors with the most lag expire** on all hosts. The host checks the size four times a
    /// second.
    /// Default: 0, for no limit. Range: 1 MiB to 1 TiB.
    pub backlog_bytes_max: u64,
}

impl StreamOptions {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        match self.backlog_bytes_max {
            0 => Ok(()),
            bytes => within("streams.backlog_bytes_max", bytes, 1 << 20, 1 << 40),
        }
    }

    /// The size of unacknowledged changes above which the health check warns.
    pub(crate) fn share_bytes(&self) -> u64 {
        match self.backlog_bytes_max {
            0 => memory_limit::share(8, 16 << 20..=256 << 20),
            bytes => bytes / 2,
        }
    }
}
