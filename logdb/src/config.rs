//! Log store configuration.

use crate::journal::format::BLOCK;
use crate::{CustomBackend, OpenError};
use longboat_raft::HostId;
use std::path::PathBuf;

/// Default segment size: large enough that sealing and checkpoints are rare, small enough to recycle soon.
pub const SEGMENT_BYTES_DEFAULT: u64 = 64 << 20;
/// Default size limit of the journal.
pub const JOURNAL_BYTES_MAX_DEFAULT: u64 = 1 << 30;
/// The smallest segment size, in bytes. It fits a header, a record and a footer for a few groups.
pub const SEGMENT_BYTES_MIN: u64 = 8 * BLOCK;
/// The largest segment, in bytes: offsets in a segment are 32 bits wide.
pub const SEGMENT_BYTES_MAX: u64 = 2 << 30;
/// Default segments per checkpoint. More segments give larger rows, but more work to repeat after a crash.
const CHECKPOINT_SEGMENTS_DEFAULT: usize = 4;

/// Default for `archive_span_bytes_min`. The value is twice the size of a reference. A row of even one small entry is
/// larger, and writing that row would need a read of the entry's frame.
const ARCHIVE_SPAN_BYTES_MIN_DEFAULT: u64 = 120;
const RECORD_BYTES_MAX_DEFAULT: usize = 4 << 20;

/// The default journal directory, inside the data directory.
pub(crate) const JOURNAL: &str = "journal";

/// The key-value store that holds checkpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KeyValue {
    /// RocksDB, on the machine's file system.
    #[cfg(feature = "rocksdb")]
    #[default]
    RocksDb,
    /// An in-memory store that writes to the log store's disk on flush. For the simulator and small tests.
    #[cfg_attr(not(feature = "rocksdb"), default)]
    Memory,
}

/// The memory and file descriptors that RocksDB may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RocksLimits {
    /// Memory for blocks of both column families. The log is read from memory or from the journal; rows are for
    /// followers that are far behind, and three hosts may share a process.
    pub block_cache_bytes: usize,
    /// Memory for rows of both column families that are not yet flushed. A pass ends with a flush of its own.
    pub write_buffer_bytes: usize,
    /// Open table files. The default is a quarter of the descriptors that a process usually has.
    pub open_files_max: u32,
}

impl Default for RocksLimits {
    fn default() -> Self {
        Self { block_cache_bytes: 8 << 20, write_buffer_bytes: 40 << 20, open_files_max: 256 }
    }
}

/// The I/O environment of RocksDB.
#[cfg(feature = "rocksdb")]
#[derive(Clone)]
pub struct RocksEnv(pub rocksdb::Env);

#[cfg(feature = "rocksdb")]
impl std::fmt::Debug for RocksEnv {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RocksEnv")
    }
}

/// Configuration of a [`crate::SharedLog`].
#[derive(Clone, Debug)]
pub struct SharedLogConfig {
    /// The host's directory. Made if it does not exist.
    pub data_dir: PathBuf,
    /// The journal's directory; `journal` under `data_dir` if not given.
    pub journal_dir: Option<PathBuf>,
    /// The host. A directory of another host is refused.
    pub host_id: HostId,
    /// Bytes of a segment. A change holds for segments made later.
    pub segment_bytes: u64,
    /// Soft size limit of the journal. Checkpointing starts at half of it. Above it, the store keeps writing and
    /// reports the pressure.
    pub journal_bytes_max: u64,
    /// Sealed segments per checkpoint. A checkpoint that is late also takes the segments that were filled meanwhile.
    pub settle_segments: usize,
    /// Minimum average of live bytes per group for a checkpoint to archive a segment instead of copying it into rows.
    /// `u64::MAX` disables archiving.
    pub archive_span_bytes_min: u64,
    /// Record size at which no more batches are added. Writes larger than the default add latency and are no cheaper
    /// per byte.
    pub record_bytes_max: usize,
    /// Size of the file that is deleted to open the store or free space on a full disk. The default, 0, creates none.
    pub ballast_bytes: u64,
    /// The key-value store to use.
    pub key_value: KeyValue,
    /// The application's key-value store, which overrides `key_value`.
    pub backend: Option<CustomBackend>,
    /// Whether the store's disk is the application's file system, which RocksDB does not use.
    pub custom_file_system: bool,
    /// The resources of RocksDB.
    pub rocks_limits: RocksLimits,
    /// The I/O environment of RocksDB; the real file system by default. Set by power loss tests.
    #[cfg(feature = "rocksdb")]
    pub rocks_env: Option<RocksEnv>,
    /// Derives IDs from this seed instead of system randomness, for reproducible runs. A recreated directory needs a
    /// different seed, or it would get the same store ID.
    pub seed: Option<u64>,
}

impl SharedLogConfig {
    /// The default configuration for a directory and a host.
    pub fn new(data_dir: impl Into<PathBuf>, host_id: HostId) -> Self {
        Self {
            data_dir: data_dir.into(),
            journal_dir: None,
            host_id,
            segment_bytes: SEGMENT_BYTES_DEFAULT,
            journal_bytes_max: JOURNAL_BYTES_MAX_DEFAULT,
            settle_segments: CHECKPOINT_SEGMENTS_DEFAULT,
            archive_span_bytes_min: ARCHIVE_SPAN_BYTES_MIN_DEFAULT,
            record_bytes_max: RECORD_BYTES_MAX_DEFAULT,
            ballast_bytes: 0,
            key_value: KeyValue::default(),
            backend: None,
            custom_file_system: false,
            rocks_limits: RocksLimits::default(),
            #[cfg(feature = "rocksdb")]
            rocks_env: None,
            seed: None,
        }
    }

    pub(crate) fn has_custom_storage(&self) -> bool {
        self.backend.is_some() || self.custom_file_system
    }

    pub(crate) fn journal_dir(&self) -> PathBuf {
        self.journal_dir.clone().unwrap_or_else(|| self.data_dir.join(JOURNAL))
    }

    pub(crate) fn validate(&self) -> Result<(), OpenError> {
        let refuse = |field: &str, value: u64, limit: String| {
            Err(OpenError::Config(format!("{field} is {value}, it must be {limit}")))
        };
        if self.host_id.is_zero() {
            return refuse("host_id", 0, "above 0".into());
        }
        if !(SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            let limit = format!("from {SEGMENT_BYTES_MIN} to {SEGMENT_BYTES_MAX}");
            return refuse("segment_bytes", self.segment_bytes, limit);
        }
        if !self.segment_bytes.is_multiple_of(BLOCK) {
            return refuse("segment_bytes", self.segment_bytes, format!("a multiple of {BLOCK}"));
        }
        if self.journal_bytes_max < 2 * self.segment_bytes {
            let limit = format!("at least two segments, {}", 2 * self.segment_bytes);
            return refuse("journal_bytes_max", self.journal_bytes_max, limit);
        }
        if self.settle_segments == 0 {
            return refuse("settle_segments", 0, "above 0".into());
        }
        Ok(())
    }
}
