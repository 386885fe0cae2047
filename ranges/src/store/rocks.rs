//! The store on RocksDB. It uses only calls that every supported version of `rocksdb` has.
//!
//! Invariant: every batch is synced before the next one is written. RocksDB does not sync a write-ahead log (WAL) when it
//! starts the next one, and does not notice an older WAL that ends early. A power cut could otherwise lose a batch and keep
//! later batches, whose applied index would stop Raft from replaying the lost commands.

use super::combined::Combined;
use super::damage;
use super::wal::Wal;
use super::{Batch, Freed, Mutation, Order, ReadStore, Row, RowIter, Store};
use crate::span::Span;
use parking_lot::Mutex;
use rocksdb::{BottommostLevelCompaction, CompactOptions, DBWithThreadMode, FlushOptions, IngestExternalFileOptions};
use rocksdb::{IteratorMode, Options, PerfContext, PerfMetric, ReadOptions, SingleThreaded};
use rocksdb::{SnapshotWithThreadMode, SstFileWriter, WriteBatch};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

/// `rocksdb::DB` becomes another type when any crate in the build enables `multi-threaded-cf`.
pub(super) type Db = DBWithThreadMode<SingleThreaded>;
type Snapshot<'a> = SnapshotWithThreadMode<'a, Db>;

/// How long small batches wait to be combined.
const WRITE_DELAY: Duration = Duration::from_millis(250);
/// The span deletions after which the memtable is flushed. Nested ones need memory quadratic in their number.
const SPAN_DELETIONS_MAX: u64 = 128;
/// Fewer bytes are not worth a file of their own.
const INGEST_BYTES_MIN: usize = 1 << 20;
/// The deleted rows before a scan's first row that are worth a compaction. Stepping over them takes about a millisecond.
const SKIPPED_ROWS_MAX: u64 = 4096;
/// No scan adds to this many spans that await their compaction.
const FREED_SPANS_MAX: usize = 256;

pub(crate) struct Rocks {
    db: Arc<Db>,
    wal: Mutex<Wal>,
    listing: Arc<damage::Files>,
    options: Options,
    /// The directory for files that are about to be ingested.
    incoming: PathBuf,
    files: AtomicU64,
    span_deletions: AtomicU64,
    freed: Arc<Freed>,
}

self_cell::self_cell!(
    struct View {
        owner: Arc<Rocks>,
        #[covariant]
        dependent: Snapshot,
    }
);

impl Rocks {
    pub(crate) fn exists(dir: &Path) -> io::Result<bool> {
        dir.join("CURRENT").try_exists()
    }

    pub(crate) fn open(
        dir: &Path,
        options: Options,
        freed: Arc<Freed>,
        listing: Arc<damage::Files>,
    ) -> io::Result<Combined<Self>> {
        let wal = Mutex::new(Wal::check(dir, &options)?);
        let db = Arc::new(Db::open(&options, dir).map_err(|error| damage::noted(dir, error))?);
        let incoming = dir.join("incoming");
        fs::create_dir_all(&incoming)?;
        fs::read_dir(&incoming)?.try_for_each(|leftover| fs::remove_file(leftover?.path()))?;
        let (files, span_deletions) = Default::default();
        listing.set_store(Some(Arc::clone(&db)));
        // By default a thread counts every comparison of two keys.
        let stop_counting = || rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::Disable);
        Combined::new(
            Self { db, wal, listing, options, incoming, files, span_deletions, freed },
            WRITE_DELAY,
            stop_counting,
        )
    }

    fn failed(&self, error: rocksdb::Error) -> io::Error {
        damage::noted(self.db.path(), error)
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
        let (counters, skipped) = (PerfContext::default(), PerfMetric::InternalDeleteSkippedCount);
        let before = counters.metric(skipped);
        let rows = self.db.iterator_opt(mode, options);
        let is_slow = counters.metric(skipped).wrapping_sub(before) > SKIPPED_ROWS_MAX;
        let mut rows =
            rows.map(|row| row.map(|(key, value)| (key.into(), value.into())).map_err(|error| self.failed(error)));
        if !is_slow {
            return Box::new(rows);
        }
        let first: Option<io::Result<Row>> = rows.next();
        self.note_skipped(&match (&first, order) {
            (Some(Ok((key, _))), Order::Descending) => span.after(key),
            (Some(Ok((key, _))), _) => span.before(key),
            _ => span.clone(),
        });
        Box::new(first.into_iter().chain(rows))
    }

    /// Otherwise each scan from the head of a queue would step over all rows that the queue has had since the last flush.
    fn note_skipped(&self, span: &Span) {
        if let Some(end) = span.end().filter(|_| self.freed.count() < FREED_SPANS_MAX) {
            self.freed.add((span.start().to_vec(), end.to_vec()));
        }
    }
}

impl Drop for Rocks {
    fn drop(&mut self) {
        self.listing.set_store(None);
    }
}

impl ReadStore for Rocks {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.db.get(key).map_err(|error| self.failed(error))
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        self.rows(ReadOptions::default(), span, order)
    }
}

impl ReadStore for View {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.borrow_dependent().get(key).map_err(|error| self.borrow_owner().failed(error))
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

    fn write(&self, mutations: Batch) -> io::Result<()> {
        let (mut batch, mut needs_flush) = (WriteBatch::with_capacity_bytes(mutations.bytes()), false);
        for mutation in mutations.iter() {
            match mutation {
                Mutation::Put(key, value) => batch.put(key, value),
                Mutation::Delete(key) => batch.delete(key),
                Mutation::DeleteSpan(start, end) => {
                    batch.delete_range(start, end);
                    let deletions = self.span_deletions.fetch_add(1, Ordering::Relaxed) + 1;
                    needs_flush |= deletions.is_multiple_of(SPAN_DELETIONS_MAX);
                }
            }
        }
        if !batch.is_empty() {
            self.wal.lock().append(&self.db, batch).map_err(|error| self.failed(error))?;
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
            return self.write(Batch::of_rows(rows));
        }
        let path = self.incoming.join(format!("{}.sst", self.files.fetch_add(1, Ordering::Relaxed)));
        let ingested = self.ingest_through(&path, rows).map_err(|error| self.failed(error));
        // A success has removed it, and the next opening does if this fails.
        drop(fs::remove_file(&path));
        ingested
    }

    fn sync(&self) -> io::Result<()> {
        self.wal.lock().require_all()
    }

    fn reclaim(&self, span: &Span) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        // A file that only moves to the last level keeps its deletions.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.db.compact_range_opt(Some(span.start()), span.end(), &options);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tuning;
    use longboat_cluster::blocking::block_on;

    #[test]
    fn deleted_rows_that_slow_a_scan_down_are_compacted_away() {
        let (dir, freed) = (tempfile::tempdir().expect("is created"), Arc::<Freed>::default());
        let options = tuning::options(1 << 20, "").expect("are valid");
        let rocks = Rocks::open(dir.path(), options, Arc::clone(&freed), Arc::default()).expect("opens");
        let (key, deleted) = (|number: u64| [&b"k"[..], &number.to_be_bytes()].concat(), 2 * SKIPPED_ROWS_MAX);
        let mut batch = Batch::of_rows((0..=2 * deleted).map(|number| (key(number), [])));
        (0..=2 * deleted).filter(|number| *number != deleted).for_each(|number| batch.delete(&key(number)));
        rocks.write(batch).and_then(|()| rocks.sync()).expect("writes");

        let all = Span::from(key(0)..key(u64::MAX));
        let scan = |order| Vec::from_iter(rocks.scan(&all, order).map(|row| row.expect("reads").0));
        for (order, skipped) in
            [(Order::Ascending, all.before(&key(deleted))), (Order::Descending, all.after(&key(deleted)))]
        {
            assert_eq!(scan(order), [key(deleted)]);
            let noted = Vec::from_iter(block_on(freed.take()).into_iter().map(|(start, end)| Span::from(start..end)));
            assert_eq!(noted, [skipped]);
        }
        rocks.reclaim(&all.before(&key(deleted)));
        assert_eq!((scan(Order::Ascending), freed.count()), (vec![key(deleted)], 0));
    }
}
