//! The settings of the range store and of change streams: defaults and validation.

use crate::config::{ConfigError, memory_limit, within};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The settings of a `RangeStore` of `longboat-ranges`, whose methods describe them. One that is set here replaces the value
/// from the program. A host without that store ignores them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RangeOptions {
    /// The size above which a range splits. At least 1 KiB.
    pub split_bytes: Option<u64>,
    /// The requests per second above which a range splits, or 0 for no such limit. At most 1,000,000,000.
    pub split_requests_per_second: Option<u64>,
    /// The size up to which two ranges merge by themselves. At most 2 MiB.
    pub merge_bytes: Option<u64>,
    /// How long a range must be nearly idle before it merges. From 10 ms to a day.
    pub merge_delay_ms: Option<u64>,
    /// How much of its log a range keeps. At least 1 KiB.
    pub log_bytes: Option<u64>,
    /// The size of RocksDB's block cache. From 1 MiB to 1 TiB.
    pub cache_bytes: Option<u64>,
    /// Whether RocksDB compresses new tables with LZ4.
    pub compression: Option<bool>,
    /// An option string for RocksDB.
    pub rocksdb_options: Option<String>,
    /// Where RocksDB is.
    pub directory: Option<PathBuf>,
    /// Whether the store turns on [`LeadershipOptions::balance`](crate::LeadershipOptions::balance).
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
    /// The most that all replicas on the host keep together. Beyond it, **the cursors with the most lag expire** on all hosts.
    /// It is checked four times a second, and needs feature level 4. Default: 0, for no limit. Range: 1 MiB to 1 TiB.
    pub backlog_bytes_max: u64,
}

impl StreamOptions {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        match self.backlog_bytes_max {
            0 => Ok(()),
            bytes => within("streams.backlog_bytes_max", bytes, 1 << 20, 1 << 40),
        }
    }

    /// The size above which health warns.
    pub(crate) fn share_bytes(&self) -> u64 {
        match self.backlog_bytes_max {
            0 => memory_limit::share(8, 16 << 20..=256 << 20),
            bytes => bytes / 2,
        }
    }
}
