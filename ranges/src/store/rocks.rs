//! The store on RocksDB. It uses only calls that every supported version of `rocksdb` has.

use super::combined::Combined;
use super::{Mutation, Order, ReadStore, Row, RowIter, Store};
use crate::span::Span;
use rocksdb::{BlockBasedOptions, Cache, DBCompressionType, DBWithThreadMode, FlushOptions, IngestExternalFileOptions};
use rocksdb::{
    CompactOptions, IteratorMode, Options, ReadOptions, SingleThreaded, SnapshotWithThreadMode, SstFileWriter,
    WriteBatch,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

/// `rocksdb::DB` becomes another type when any crate in the build enables `multi-threaded-cf`.
type Db = DBWithThreadMode<SingleThreaded>;
type Snapshot<'a> = SnapshotWithThreadMode<'a, Db>;

/// The span deletions after which the memtable is flushed. Nested ones need memory quadratic in their number.
const SPAN_DELETIONS_MAX: u64 = 128;
/// Fewer bytes are not worth a file of their own.
const INGEST_BYTES_MIN: usize = 1 << 20;
/// Pinned, so that a program can go back to any supported version of RocksDB.
const TABLE_FORMAT: i32 = 6;
const FILTER_BITS_PER_KEY: f64 = 10.0;
const OPEN_FILES_MAX: i32 = 4096;

pub(crate) struct Rocks {
    db: Db,
    options: Options,
    /// The directory for files that are about to be ingested.
    incoming: PathBuf,
    files: AtomicU64,
    span_deletions: AtomicU64,
}

self_cell::self_cell!(
    struct View {
        owner: Arc<Rocks>,
        #[covariant]
        dependent: Snapshot,
    }
);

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
    // Saves a system call per command. The Raft log has whatever a crash loses.
    options.set_manual_wal_flush(true);
    // With fallocate, each file reserves tens of megabytes, which may be all that the disk has left.
    let mut options = options.get_options_from_string("allow_fallocate=false").unwrap_or(options);
    if overrides.is_empty() {
        Ok(options)
    } else {
        options.get_options_from_string(overrides).map_err(|e| e.to_string())
    }
}

/// From `rocksdb` 0.25 on, the method of `Options` shadows this one.
#[allow(dead_code)]
trait OptionString {
    fn get_options_from_string(&mut self, _text: &str) -> Result<Options, &'static str> {
        Err("an option string needs rocksdb 0.25 or later")
    }
}

impl OptionString for Options {}

impl Rocks {
    pub(crate) fn exists(dir: &Path) -> io::Result<bool> {
        dir.join("CURRENT").try_exists()
    }

    pub(crate) fn open(dir: &Path, options: Options) -> io::Result<Combined<Self>> {
        let db = Db::open(&options, dir).map_err(io::Error::other)?;
        let incoming = dir.join("incoming");
        fs::create_dir_all(&incoming)?;
        fs::read_dir(&incoming)?.try_for_each(|leftover| fs::remove_file(leftover?.path()))?;
        Ok(Combined::new(Self { db, options, incoming, files: AtomicU64::new(0), span_deletions: AtomicU64::new(0) }))
    }

    fn ingest_through(&self, path: &Path, rows: Vec<Row>) -> Result<(), rocksdb::Error> {
        let (mut file, mut options) = (SstFileWriter::create(&self.options), IngestExternalFileOptions::default());
        file.open(path)?;
        rows.into_iter().try_for_each(|(key, value)| file.put(key, value))?;
        file.finish()?;
        options.set_move_files(true);
        self.db.ingest_external_file_opts(&options, vec![path])
    }

    fn rows(&self, mut options: ReadOptions, span: &Span, order: Order) -> RowIter<'_> {
        if span.is_empty() {
            return Box::new(std::iter::empty());
        }
        options.set_iterate_lower_bound(span.start());
        span.end().into_iter().for_each(|end| options.set_iterate_upper_bound(end));
        options.fill_cache(order != Order::Bulk);
        let mode = if order == Order::Descending { IteratorMode::End } else { IteratorMode::Start };
        let rows = self.db.iterator_opt(mode, options);
        Box::new(rows.map(|row| row.map(|(key, value)| (key.into(), value.into())).map_err(io::Error::other)))
    }
}

impl ReadStore for Rocks {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.db.get(key).map_err(io::Error::other)
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        self.rows(ReadOptions::default(), span, order)
    }
}

impl ReadStore for View {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.borrow_dependent().get(key).map_err(io::Error::other)
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        let mut options = ReadOptions::default();
        options.set_snapshot(self.borrow_dependent());
        self.borrow_owner().rows(options, span, order)
    }
}

impl Store for Rocks {
    fn view(self: Arc<Self>) -> Box<dyn ReadStore> {
        Box::new(View::new(self, |rocks| rocks.db.snapshot()))
    }

    fn write(&self, mutations: Vec<Mutation>) -> io::Result<()> {
        let (mut batch, mut needs_flush) = (WriteBatch::default(), false);
        for mutation in mutations {
            match mutation {
                Mutation::Put(key, value) => batch.put(key, value),
                Mutation::Delete(key) => batch.delete(key),
                Mutation::DeleteSpan(span) => {
                    batch.delete_range(span.start(), span.end().expect("a deleted span has an end"));
                    let deletions = self.span_deletions.fetch_add(1, Ordering::Relaxed) + 1;
                    needs_flush |= deletions.is_multiple_of(SPAN_DELETIONS_MAX);
                }
            }
        }
        if !batch.is_empty() {
            self.db.write(batch).map_err(io::Error::other)?;
        }
        if needs_flush {
            let mut options = FlushOptions::default();
            options.set_wait(false);
            // The batch is written, so this must not fail it.
            if let Err(error) = self.db.flush_opt(&options) {
                tracing::warn!(%error, "cannot flush the store of the ranges");
            }
        }
        Ok(())
    }

    fn ingest(&self, rows: Vec<Row>) -> io::Result<()> {
        if rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() < INGEST_BYTES_MIN {
            return self.write(rows.into_iter().map(|(key, value)| Mutation::Put(key, value)).collect());
        }
        let path = self.incoming.join(format!("{}.sst", self.files.fetch_add(1, Ordering::Relaxed)));
        let ingested = self.ingest_through(&path, rows).map_err(io::Error::other);
        // A success has removed it, and the next opening does if this fails.
        drop(fs::remove_file(&path));
        ingested
    }

    fn sync(&self) -> io::Result<()> {
        self.db.flush_wal(true).map_err(io::Error::other)
    }

    fn reclaim(&self, span: &Span) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        self.db.compact_range_opt(Some(span.start()), span.end(), &options);
    }
}
