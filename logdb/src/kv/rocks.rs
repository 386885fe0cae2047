//! The RocksDB store. Its write-ahead log is off, and both column families are flushed atomically.
//!
//! Every error is final, except a full disk. RocksDB then discards the unfinished file and keeps its memtables. After a
//! failed flush it refuses writes, and after a failed compaction it goes on without compactions. Its `SstFileManager`
//! looks at the free space every five seconds, and resumes once a write buffer or the compaction fits. No call waits
//! for that, since the caller may be the only thread that can free space.

use super::bindings::{self, DB};
use super::{Kv, KvBatch, KvError, KvErrorKind, KvResult, LogKey, Row, TABLES, Table, group_key};
use crate::{OpenError, RocksEnv, RocksLimits};
use longboat_io::says_lost_on_disk;
use longboat_raft::GroupId;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DBCompressionType, Direction,
    ErrorKind, FlushOptions, IteratorMode, Options, WriteBatch, WriteOptions,
};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

/// Each column family's share of the write buffer, in fifths.
const WRITE_BUFFER_FIFTHS: [usize; 2] = [1, 4];
/// The newest table format that every supported RocksDB reads. Version 7 needs RocksDB 10.4.
const TABLE_FORMAT: i32 = 6;
/// Bloom filter size of the log table. The filter lets the rebuild of a corrupt store look up a row without reading
/// unrelated corrupt blocks.
const FILTER_BITS_PER_KEY: f64 = 24.0;
/// The usual overhead of one change in a write batch, in bytes, besides the key and the value.
const CHANGE_BYTES: usize = 8;
/// How RocksDB's messages for `ENOSPC` begin. The `rocksdb` crate does not expose the subcode.
const NO_SPACE: &str = "IO error: No space left on device";
/// A flush waits for a compaction at this many level 0 files, which is one below `level0_slowdown_writes_trigger`.
const LEVEL0_FILES_MAX: u64 = 19;
/// The interval between attempts while RocksDB has stopped writes.
const STALL_POLL: Duration = Duration::from_millis(5);

impl From<rocksdb::Error> for KvError {
    fn from(e: rocksdb::Error) -> Self {
        let (kind, why) = (e.kind(), e.into_string());
        let other = if why.starts_with(NO_SPACE) { KvErrorKind::NoSpace } else { KvErrorKind::Other };
        Self { kind: if is_damaged(&kind, &why) { KvErrorKind::Damaged } else { other }, why }
    }
}

/// Whether an error means corrupt data. RocksDB reports both an unreadable sector and too many open files as I/O
/// errors. Only the system's text at the end tells them apart, as in
/// `IO error: While pread offset 0 len 4096: /data/kv/000012.sst: Input/output error`.
fn is_damaged(kind: &ErrorKind, why: &str) -> bool {
    match kind {
        ErrorKind::Corruption => true,
        ErrorKind::IOError => says_lost_on_disk(why),
        _ => false,
    }
}

/// Whether an error message reports a corrupt or unreadable file, as opposed to a failed write.
pub(super) fn is_corrupt_file(why: &str) -> bool {
    why.starts_with("Corruption") || (why.contains("While pread") && says_lost_on_disk(why))
}

/// RocksDB with two column families.
pub(crate) struct RocksKv {
    db: DB,
    no_wal: WriteOptions,
    failed: OnceLock<KvError>,
}

impl RocksKv {
    pub(crate) fn open(dir: &Path, env: Option<&RocksEnv>, limits: RocksLimits) -> Result<Self, OpenError> {
        Self::open_with(dir, env, limits, false)
    }

    /// Opens a store read-only, even if some of its table files cannot be opened. Reads that need those files fail.
    pub(super) fn open_corrupt(dir: &Path, env: Option<&RocksEnv>, limits: RocksLimits) -> Result<Self, OpenError> {
        Self::open_with(dir, env, limits, true)
    }

    /// Like [`RocksKv::open_corrupt`], but with default options, because loading the tuned options writes a file.
    pub(super) fn open_read_only(dir: &Path) -> Result<Self, OpenError> {
        let mut options = Options::default();
        options.set_paranoid_checks(false);
        options.set_max_open_files(RocksLimits::default().open_files_max.try_into().unwrap_or(i32::MAX));
        let db = DB::open_cf_for_read_only(&options, dir, TABLES, false);
        let db = db.map_err(|e| OpenError::KeyValue(e.to_string()))?;
        Ok(Self { db, no_wal: WriteOptions::default(), failed: OnceLock::new() })
    }

    fn open_with(dir: &Path, env: Option<&RocksEnv>, limits: RocksLimits, corrupt: bool) -> Result<Self, OpenError> {
        let failed = |e: rocksdb::Error| OpenError::KeyValue(e.to_string());
        let mut options = Self::options(dir)?;
        options.set_max_open_files(limits.open_files_max.try_into().unwrap_or(i32::MAX));
        if let Some(RocksEnv(env)) = env {
            options.set_env(env);
        }
        let families = TABLES.iter().zip(WRITE_BUFFER_FIFTHS).map(|(name, fifths)| {
            let mut family = Options::default();
            family.set_write_buffer_size(limits.write_buffer_bytes / 5 * fifths);
            family.set_max_write_buffer_number(2);
            // Set the compression explicitly. The default depends on the Cargo features of `rocksdb`, and a build with
            // fewer features could not read the files.
            family.set_compression_type(DBCompressionType::None);
            family.set_level_compaction_dynamic_level_bytes(true);
            let mut blocks = BlockBasedOptions::default();
            blocks.set_format_version(TABLE_FORMAT);
            blocks.set_block_cache(&Cache::new_lru_cache(limits.block_cache_bytes / TABLES.len()));
            blocks.set_block_size(16 << 10);
            if *name == TABLES[Table::Log as usize] {
                blocks.set_bloom_filter(FILTER_BITS_PER_KEY, false);
                // Partition the index and the Bloom filters, so that they are loaded through the bounded block cache.
                // Unpartitioned filters stay in memory, which then grows with the log.
                blocks.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
                blocks.set_partition_filters(true);
            }
            family.set_block_based_table_factory(&blocks);
            ColumnFamilyDescriptor::new(*name, family)
        });
        let db = if corrupt {
            options.set_paranoid_checks(false);
            DB::open_cf_descriptors_read_only(&options, dir, families, false).map_err(failed)?
        } else {
            DB::open_cf_descriptors(&options, dir, families).map_err(failed)?
        };
        let mut no_wal = WriteOptions::default();
        no_wal.disable_wal(true);
        Ok(Self { db, no_wal, failed: OnceLock::new() })
    }

    fn options(dir: &Path) -> Result<Options, OpenError> {
        // Disable automatic resume, so that RocksDB resumes only after a full disk. The host stops on any other error,
        // and a resumed store could have lost rows. Also disable the flush on close, since checkpoints decide when to
        // flush. With fallocate, each flush and compaction would reserve tens of megabytes, which may be all that the
        // disk has left.
        let settings = "max_bgerror_resume_count=0\navoid_flush_during_shutdown=true\nallow_fallocate=false";
        let mut options = bindings::options_with(settings, dir).map_err(|e| OpenError::KeyValue(e.to_string()))?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        // A checkpoint spans both column families, and there is no write-ahead log to repair either.
        options.set_atomic_flush(true);
        options.set_max_background_jobs(2);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_max_manifest_file_size(16 << 20);
        options.set_bytes_per_sync(1 << 20);
        options.set_stats_dump_period_sec(0);
        Ok(options)
    }

    pub(super) fn apply(&self, batch: &KvBatch) -> KvResult<()> {
        self.check_failed()?;
        let mut no_wait = WriteOptions::default();
        no_wait.disable_wal(true);
        no_wait.set_no_slowdown(true);
        loop {
            match self.db.write_opt(self.encode(batch), &no_wait) {
                Err(e) if e.kind() == ErrorKind::Incomplete => self.check_compactions()?,
                written => return self.latch(written),
            }
            if self.property(Table::Log, "rocksdb.is-write-stopped") == 0 {
                // RocksDB is only delaying writes, and has not stopped them.
                return self.latch(self.db.write_opt(self.encode(batch), &self.no_wal));
            }
            std::thread::sleep(STALL_POLL);
        }
    }

    /// The files that RocksDB needs in order to open again: `CURRENT`, the manifest that `CURRENT` names, and the
    /// tables.
    pub(super) fn needed_files(&self) -> BTreeSet<PathBuf> {
        let (dir, tables) = (self.db.path(), self.db.live_files().unwrap_or_default());
        let current = dir.join("CURRENT");
        let manifest = longboat_io::read_short_text(&current).ok().map(|name| dir.join(name.trim_end()));
        let tables = tables.iter().map(|file| dir.join(file.name.trim_start_matches('/')));
        tables.chain(manifest).chain([current]).collect()
    }

    /// Fails if writes are stalled by compactions that may be waiting for space.
    fn check_compactions(&self) -> KvResult<()> {
        let is_behind = |table| self.property(table, "rocksdb.num-files-at-level0") >= LEVEL0_FILES_MAX;
        // RocksDB's error count never falls. So once there has been an error, any later compaction backlog fails the
        // call instead of making it wait, even if the error was long ago.
        if (is_behind(Table::State) || is_behind(Table::Log)) && self.has_had_errors() {
            let why = format!("{NO_SPACE}: compactions are behind");
            return Err(KvError { why, kind: KvErrorKind::NoSpace });
        }
        Ok(())
    }

    /// Whether RocksDB has had background errors, which it counts in its default column family.
    fn has_had_errors(&self) -> bool {
        self.db.property_int_value("rocksdb.background-errors").is_ok_and(|errors| errors > Some(0))
    }

    fn property(&self, table: Table, name: &str) -> u64 {
        self.db.property_int_value_cf(self.family(table), name).ok().flatten().unwrap_or(0)
    }

    fn encode(&self, batch: &KvBatch) -> WriteBatch {
        let families = [Table::State, Table::Log].map(|table| self.family(table));
        let mut out = WriteBatch::with_capacity_bytes(batch.bytes() + batch.changes().len() * CHANGE_BYTES);
        for (table, key, value) in batch.changes() {
            match value {
                Some(value) => out.put_cf(families[table as usize], key, value),
                None => out.delete_cf(families[table as usize], key),
            }
        }
        out
    }

    fn family(&self, table: Table) -> &ColumnFamily {
        self.db.cf_handle(TABLES[table as usize]).expect("both families were opened")
    }

    /// Remembers the first error, so that all later writes fail with it. A full disk is not remembered.
    fn latch<T>(&self, result: Result<T, rocksdb::Error>) -> KvResult<T> {
        result.map_err(|e| match KvError::from(e) {
            e if e.kind == KvErrorKind::NoSpace => e,
            e => self.failed.get_or_init(|| e).clone(),
        })
    }

    fn check_failed(&self) -> KvResult<()> {
        self.failed.get().cloned().map_or(Ok(()), Err)
    }
}

impl std::fmt::Debug for RocksKv {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RocksKv").field("path", &self.db.path()).field("failed", &self.failed.get()).finish()
    }
}

impl Kv for RocksKv {
    fn write(&self, batch: KvBatch) -> KvResult<()> {
        self.apply(&batch)
    }

    fn get(&self, table: Table, key: &[u8]) -> KvResult<Option<Vec<u8>>> {
        self.db.get_cf(self.family(table), key).map_err(KvError::from)
    }

    fn group_rows(&self, groups: &[GroupId]) -> KvResult<Vec<Option<Vec<u8>>>> {
        // A checkpoint reads most groups, and an iterator step costs a fraction of a lookup.
        let mut rows = self.db.raw_iterator_cf(self.family(Table::State));
        let row = |group: &GroupId| {
            let key = &group_key(*group)[..];
            if rows.key().is_some_and(|at| at < key) {
                rows.next();
                rows.status()?;
            }
            if rows.key().is_none_or(|at| at < key) {
                rows.seek(key);
                rows.status()?;
            }
            Ok(rows.item().filter(|(at, _)| *at == key).map(|(_, value)| value.to_vec()))
        };
        groups.iter().map(row).collect()
    }

    fn at_or_before(&self, table: Table, key: &[u8]) -> KvResult<Option<Row>> {
        let mut rows = self.db.raw_iterator_cf(self.family(table));
        rows.seek_for_prev(key);
        rows.status().map_err(KvError::from)?;
        Ok(rows.item().map(|(k, v)| (k.to_vec(), v.to_vec())))
    }

    fn scan(&self, table: Table, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> KvResult<()> {
        for row in self.db.iterator_cf(self.family(table), IteratorMode::From(from, Direction::Forward)) {
            let (key, value) = row.map_err(KvError::from)?;
            if !visit(&key, &value) {
                break;
            }
        }
        Ok(())
    }

    fn flush(&self) -> KvResult<()> {
        // First check with an empty write that RocksDB accepts writes. Flushing while it has stopped writes would
        // allocate new memtables.
        self.apply(&KvBatch::default())?;
        self.check_compactions()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let families = [self.family(Table::State), self.family(Table::Log)];
        self.latch(self.db.flush_cfs_opt(&families, &options))
    }

    fn log_file_bytes(&self, keys: &Range<LogKey>) -> u64 {
        bindings::file_bytes(&self.db, self.family(Table::Log), &keys.start, &keys.end)
    }

    fn compact_log(&self, keys: &Range<LogKey>) {
        if self.check_compactions().is_ok() {
            self.db.compact_range_cf(self.family(Table::Log), Some(&keys.start), Some(&keys.end));
        }
    }

    fn bytes(&self) -> u64 {
        let of = |table| self.property(table, "rocksdb.estimate-live-data-size");
        of(Table::State) + of(Table::Log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, io};

    /// The options in effect, as RocksDB reports them.
    fn options_in_effect(dir: &Path) -> String {
        let mut names: Vec<_> = fs::read_dir(dir)
            .expect("listed")
            .map(|e| e.expect("an entry").path())
            .filter(|p| p.file_name().is_some_and(|n| n.to_string_lossy().starts_with("OPTIONS-")))
            .collect();
        names.sort();
        fs::read_to_string(names.last().expect("written at open")).expect("read")
    }

    #[test]
    fn rocksdb_does_not_resume_after_errors_and_flushes_both_families_together() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let _kv = RocksKv::open(dir.path(), None, RocksLimits::default()).expect("opens");
        let options = options_in_effect(dir.path());
        let portable = ["format_version=6", "compression=kNoCompression"];
        for wanted in
            ["max_bgerror_resume_count=0", "atomic_flush=true", "allow_fallocate=false"].into_iter().chain(portable)
        {
            assert!(options.lines().any(|l| l.trim() == wanted), "{wanted} is not in effect:\n{options}");
        }
    }

    /// The RocksDB message for an errno, derived from a real message for another errno.
    fn message(dir: &Path, code: i32) -> String {
        const EISDIR: i32 = 21;
        let text = |code| {
            let error = io::Error::from_raw_os_error(code).to_string();
            error.split(" (os error").next().expect("there is a first part").to_owned()
        };
        let Err(OpenError::KeyValue(why)) = RocksKv::open(dir, None, RocksLimits::default()) else {
            panic!("its lock is a directory")
        };
        let front = why.strip_suffix(&text(EISDIR)).unwrap_or_else(|| panic!("it does not end as expected: {why}"));
        format!("{front}{}", text(code))
    }

    #[test]
    fn media_errors_are_corruption_and_transient_errors_are_not() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(dir.path().join("LOCK")).expect("made");
        // EIO; then ENOMEM, EACCES, EMFILE and ENOSPC.
        for (code, expected) in [(5, true), (12, false), (13, false), (24, false), (28, false)] {
            let why = message(dir.path(), code);
            assert!(why.starts_with("IO error: "), "{why}");
            assert_eq!(is_damaged(&ErrorKind::IOError, &why), expected, "{why}");
            assert!(!is_damaged(&ErrorKind::Busy, &why), "{why}");
        }
        assert!(is_damaged(&ErrorKind::Corruption, "Corruption: block checksum mismatch"));
    }

    #[test]
    fn failed_flush_stays_failed_after_the_cause_ends() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let (dir, away) = (parent.path().join("kv"), parent.path().join("away"));
        let kv = RocksKv::open(&dir, None, RocksLimits::default()).expect("opens");
        let batch = |v: u8| {
            let mut batch = KvBatch::default();
            batch.put(Table::State, vec![1], vec![v]);
            batch
        };
        kv.write(batch(1)).expect("written to memory");
        fs::rename(&dir, &away).expect("moved away");
        let failed = kv.flush().expect_err("there is no directory to flush to");
        fs::rename(&away, &dir).expect("moved back");
        assert_eq!(kv.flush(), Err(failed.clone()));
        assert_eq!(kv.write(batch(2)), Err(failed));
        // RocksDB itself stays failed too, not only this wrapper.
        assert!(kv.db.flush_cfs_opt(&[kv.family(Table::State)], &FlushOptions::default()).is_err());
        assert!(kv.db.put_cf_opt(kv.family(Table::State), [1], [3], &kv.no_wal).is_err());
    }
}
