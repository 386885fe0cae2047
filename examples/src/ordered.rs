//! Unsynced writes to a shared RocksDB, of which a power cut keeps a prefix.
//!
//! RocksDB starts a new write-ahead log (WAL) with each memtable, and does not sync the old WAL. A power cut could
//! therefore lose a batch and keep a later batch, whose applied index would stop Longboat from applying the lost
//! commands again.
//!
//! Invariant: a memtable is replaced only here, right after a sync. RocksDB itself would replace a full memtable at the
//! next write, so this module flushes when the memtable is half full.

use longboat::MachineError;
use parking_lot::Mutex;
use rocksdb::{DB, FlushOptions, WriteBatch};

/// Half of RocksDB's default `write_buffer_size`, which the database must keep.
const FLUSH_BYTES: usize = 32 << 20;
/// An upper bound of the bytes that a memtable needs for an entry, in addition to its key and value.
const ENTRY_BYTES: usize = 64;

/// Makes all writes, flushes and ingests of one database.
#[derive(Debug, Default)]
pub(crate) struct OrderedWriter {
    /// The column families besides the default one.
    families: &'static [&'static str],
    /// The size of the writes since the last flush. The lock keeps writes from coming between a sync and a flush.
    unflushed_bytes: Mutex<usize>,
}

impl OrderedWriter {
    pub(crate) fn new(families: &'static [&'static str]) -> Self {
        Self { families, unflushed_bytes: Mutex::new(0) }
    }

    pub(crate) fn write(&self, db: &DB, batch: WriteBatch) -> Result<(), MachineError> {
        let mut unflushed_bytes = self.unflushed_bytes.lock();
        if *unflushed_bytes >= FLUSH_BYTES {
            self.begin_flush(db).map_err(MachineError::user)?;
            *unflushed_bytes = 0;
        }
        *unflushed_bytes += batch.size_in_bytes() + batch.len() * ENTRY_BYTES;
        db.write(batch).map_err(MachineError::user)
    }

    /// Syncs, and then makes a call that may replace a memtable, such as a flush or an ingest.
    pub(crate) fn after_sync(
        &self,
        db: &DB,
        call: impl FnOnce(&DB) -> Result<(), rocksdb::Error>,
    ) -> Result<(), MachineError> {
        let _no_writes = self.unflushed_bytes.lock();
        db.flush_wal(true).and_then(|()| call(db)).map_err(MachineError::user)
    }

    fn begin_flush(&self, db: &DB) -> Result<(), rocksdb::Error> {
        let mut options = FlushOptions::default();
        options.set_wait(false);
        db.flush_wal(true)?;
        db.flush_opt(&options)?;
        self.families.iter().try_for_each(|name| db.flush_cf_opt(db.cf_handle(name).expect("it was opened"), &options))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use longboat_faultfs::PowerFs;

    #[test]
    fn a_wal_is_synced_before_the_next_one_is_written() {
        for (entries, value_bytes) in [(1, 600_000), (2_000, 0)] {
            let dir = tempfile::tempdir().unwrap();
            let power = PowerFs::new();
            let mut options = rocksdb::Options::default();
            options.create_if_missing(true);
            options.set_env(&power.env());
            let newest_wal = || {
                let names = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
                names.filter(|name| name.to_string_lossy().ends_with(".log")).max()
            };
            let db = DB::open(&options, &dir).unwrap();
            let writer = OrderedWriter::default();
            let first_wal = newest_wal();
            let mut keys = 0_u32..;
            while newest_wal() == first_wal {
                let mut batch = WriteBatch::default();
                keys.by_ref().take(entries).for_each(|key| batch.put(key.to_be_bytes(), vec![1; value_bytes]));
                writer.write(&db, batch).unwrap();
            }
            power.cut();
            drop(db);
            power.restore(0);
            let kept = DB::open(&options, &dir).unwrap().iterator(rocksdb::IteratorMode::Start).count();
            assert_eq!(kept, keys.start as usize - entries, "only the batch in the new WAL may be lost");
        }
    }
}
