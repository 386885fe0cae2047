//! Replaces a RocksDB that has a corrupt log block by a copy of its readable rows.
//!
//! RocksDB can neither drop such a block nor compact past it, and it rejects all writes once a compaction has tried.
//! The first operation that meets the corruption rebuilds the store and is then repeated. Meanwhile writes wait and
//! other reads continue. The copy includes unflushed batches, so callers notice only the missing rows.
//!
//! The copy is made in a subdirectory whose name records its progress, so opening can resume after a crash.

use super::rocks::{RocksKv, is_corrupt_file};
use super::{KEY_CHECKPOINTING, Kv, KvBatch, KvError, KvErrorKind, KvResult, LogKey, Row, Table, salvage};
use crate::{OpenError, RocksEnv, RocksLimits, missing};
use longboat_io::{Disk, RealDisk};
use longboat_raft::GroupId;
use parking_lot::{Mutex, RwLock};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// An incomplete copy.
const COPYING: &str = "rebuild.copying";
/// A complete copy. The old files are being deleted.
const COPIED: &str = "rebuild.copied";
/// The old files have been deleted, and the copy's files are being moved up into the store's directory.
const MOVING: &str = "rebuild.moving";

/// A RocksDB store that survives corrupt log rows, and defers writes while the disk is full.
#[derive(Debug)]
pub(crate) struct RebuildingKv {
    dir: PathBuf,
    env: Option<RocksEnv>,
    limits: RocksLimits,
    /// Held during writes and rebuilds. Locked before `db`.
    writer: Mutex<Writer>,
    /// The open database, or an error if it could not be reopened.
    db: RwLock<KvResult<RocksKv>>,
}

#[derive(Debug, Default)]
struct Writer {
    /// The log keys written since the last checkpoint completed, without their values.
    pending: KvBatch,
    /// Whether the last rebuild failed after it began to copy rows. A rebuild that could not begin is cheap to retry.
    rebuild_failed: bool,
    /// The batches that RocksDB has not accepted yet, for example because the disk is full. The queue stays short,
    /// because a checkpoint job stops as soon as these batches cannot be written.
    deferred: VecDeque<KvBatch>,
}

impl RebuildingKv {
    pub(crate) fn open(dir: &Path, env: Option<&RocksEnv>, limits: RocksLimits) -> Result<Self, OpenError> {
        install(dir)?;
        let (db, corrupt) = match RocksKv::open(dir, env, limits) {
            Err(OpenError::KeyValue(why)) if is_corrupt_file(&why) => {
                (RocksKv::open_corrupt(dir, env, limits)?, Some(why))
            }
            db => (db?, None),
        };
        let kv =
            Self { dir: dir.to_owned(), env: env.cloned(), limits, writer: Mutex::default(), db: RwLock::new(Ok(db)) };
        if let Some(why) = corrupt {
            kv.rebuild(&mut kv.writer.lock(), &why)?;
        }
        salvage::recount_archive(&kv)?;
        Ok(kv)
    }

    fn with_db<T>(&self, op: impl FnOnce(&RocksKv) -> KvResult<T>) -> KvResult<T> {
        op(self.db.read().as_ref().map_err(KvError::clone)?)
    }

    /// Runs `op`. If `op` meets corruption, rebuilds the store and runs `op` again.
    fn repairing<T>(&self, writer: &mut Writer, mut op: impl FnMut(&RocksKv) -> KvResult<T>) -> KvResult<T> {
        match self.with_db(&mut op) {
            Err(e) if is_corrupt_file(&e.why) => self.rebuild(writer, &e.why).and_then(|()| self.with_db(op)),
            result => result,
        }
    }

    fn read<T>(&self, mut op: impl FnMut(&RocksKv) -> KvResult<T>) -> KvResult<T> {
        self.with_db(&mut op).or_else(|e| {
            let mut writer = self.writer.lock();
            // Reads are too frequent for every read to retry a failed rebuild.
            if writer.rebuild_failed { Err(e) } else { self.repairing(&mut writer, op) }
        })
    }

    fn write_deferred(&self, writer: &mut Writer) -> KvResult<()> {
        while let Some(batch) = writer.deferred.pop_front() {
            if let Err(e) = self.repairing(writer, |db| db.apply(&batch)) {
                writer.deferred.push_front(batch);
                return Err(e);
            }
            for (table, key, value) in batch.changes() {
                match (table, value) {
                    (Table::Log, Some(_)) => writer.pending.put(table, key, []),
                    (Table::State, None) if key == KEY_CHECKPOINTING => writer.pending = KvBatch::default(),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn rebuild(&self, writer: &mut Writer, why: &str) -> KvResult<()> {
        let failed = |e: OpenError| KvError {
            why: format!("cannot rebuild the store after `{why}`: {e}"),
            kind: KvErrorKind::Damaged,
        };
        if let Err(e) = self.copy(writer, why) {
            // If this fails too, the next open removes the copy.
            let _ = RealDisk.remove_dir_all(&self.dir.join(COPYING));
            return Err(failed(e));
        }
        let mut db = self.db.write();
        // Closes the old store. From here on a failure is final, because the copy would not have later writes.
        *db = Err(KvError { why: why.to_owned(), kind: KvErrorKind::Damaged });
        let installed = advance(&self.dir, COPYING, COPIED).and_then(|()| install(&self.dir));
        *db = installed
            .map_err(OpenError::Io)
            .and_then(|()| RocksKv::open(&self.dir, self.env.as_ref(), self.limits))
            .map_err(failed);
        db.as_ref().map_err(KvError::clone)?;
        writer.rebuild_failed = false;
        tracing::info!(dir = %self.dir.display(), "rebuilt the RocksDB store");
        Ok(())
    }

    fn copy(&self, writer: &mut Writer, why: &str) -> Result<(), OpenError> {
        let (path, needed) = (self.dir.join(COPYING), self.bytes());
        RealDisk.remove_dir_all(&path)?;
        // Do not start a copy that would fill the disk, because journal writes would then fail.
        if let Some(free) = RealDisk.free_bytes(&self.dir).ok().filter(|free| *free < needed) {
            return Err(OpenError::KeyValue(format!(
                "the copy needs {needed} bytes of disk space, but {free} are free"
            )));
        }
        let copy = RocksKv::open(&path, self.env.as_ref(), self.limits)?;
        tracing::error!(dir = %self.dir.display(), why, "RocksDB file is corrupt; rebuilding the store from its readable rows; check the disk");
        writer.rebuild_failed = true;
        Ok(self.with_db(|db| salvage::copy(db, &copy, &writer.pending))?)
    }
}

impl Kv for RebuildingKv {
    fn write(&self, batch: KvBatch) -> KvResult<()> {
        let mut writer = self.writer.lock();
        writer.deferred.push_back(batch);
        match self.write_deferred(&mut writer) {
            Err(e) if e.kind == KvErrorKind::NoSpace => Ok(()),
            written => written,
        }
    }

    fn catch_up(&self) -> KvResult<()> {
        self.write_deferred(&mut self.writer.lock())
    }

    fn get(&self, table: Table, key: &[u8]) -> KvResult<Option<Vec<u8>>> {
        self.read(|db| db.get(table, key))
    }

    fn group_rows(&self, groups: &[GroupId]) -> KvResult<Vec<Option<Vec<u8>>>> {
        self.read(|db| db.group_rows(groups))
    }

    fn at_or_before(&self, table: Table, key: &[u8]) -> KvResult<Option<Row>> {
        self.read(|db| db.at_or_before(table, key))
    }

    fn scan(&self, table: Table, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> KvResult<()> {
        // If the scan is retried after a rebuild, it resumes just after the last key visited.
        let mut next = from.to_vec();
        self.read(|db| {
            db.scan(table, &next.clone(), &mut |key, value| {
                key.clone_into(&mut next);
                next.push(0);
                visit(key, value)
            })
        })
    }

    fn flush(&self) -> KvResult<()> {
        let mut writer = self.writer.lock();
        self.write_deferred(&mut writer)?;
        self.repairing(&mut writer, RocksKv::flush)
    }

    fn log_file_bytes(&self, keys: &Range<LogKey>) -> u64 {
        self.db.read().as_ref().map_or(0, |db| db.log_file_bytes(keys))
    }

    fn compact_log(&self, keys: &Range<LogKey>) {
        if let Ok(db) = &*self.db.read() {
            db.compact_log(keys);
        }
        // A failed compaction shows only in the next write, so write now. If a rebuild does not help, the error is kept
        // and fails later writes.
        let _ = self.write(KvBatch::default());
    }

    fn bytes(&self) -> u64 {
        self.db.read().as_ref().map_or(0, RocksKv::bytes)
    }

    fn missing_file(&self) -> Option<PathBuf> {
        // The lock keeps a rebuild from replacing the files. A custom RocksDB environment may keep the files anywhere.
        let db = self.db.read();
        let db = db.as_ref().ok().filter(|_| self.env.is_none())?;
        missing::find(&RealDisk, 1, || db.needed_files())
    }
}

/// Opens a store without changing any file. Corruption fails the reads that meet it, and starts no rebuild.
pub(crate) fn open_read_only(dir: &Path) -> Result<Box<dyn Kv>, OpenError> {
    if RealDisk.exists(&dir.join(COPIED))? || RealDisk.exists(&dir.join(MOVING))? {
        let why = format!("a rebuild of {} was interrupted; start the host to complete it", dir.display());
        return Err(OpenError::KeyValue(why));
    }
    // The `rocksdb` crate would create a missing directory.
    if !dir.is_dir() {
        return Err(OpenError::Corrupt(format!("{} is missing", dir.display())));
    }
    Ok(Box::new(RocksKv::open_read_only(dir)?))
}

/// Replaces the closed store in `dir` by its complete copy, if there is one, and discards an incomplete one.
fn install(dir: &Path) -> io::Result<()> {
    RealDisk.remove_dir_all(&dir.join(COPYING))?;
    if RealDisk.exists(&dir.join(COPIED))? {
        // The subdirectory's name records the rebuild's stage, and must be durable before that stage's work begins.
        RealDisk.sync_dir(dir)?;
        rocksdb::DB::destroy(&rocksdb::Options::default(), dir).map_err(io::Error::other)?;
        advance(dir, COPIED, MOVING)?;
    }
    let moving = dir.join(MOVING);
    if RealDisk.exists(&moving)? {
        RealDisk.sync_dir(dir)?;
        for name in RealDisk.list(&moving)? {
            RealDisk.rename(&moving.join(&name), &dir.join(name))?;
        }
        RealDisk.sync_dir(dir)?;
        RealDisk.remove_dir_all(&moving)?;
        RealDisk.sync_dir(dir)?;
    }
    Ok(())
}

/// Makes the work of the rebuild's current stage durable, and renames the copy's directory to record the next stage.
fn advance(dir: &Path, from: &str, to: &str) -> io::Result<()> {
    RealDisk.sync_dir(dir)?;
    RealDisk.rename(&dir.join(from), &dir.join(to))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn put(kv: &dyn Kv, value: u8) {
        let mut batch = KvBatch::default();
        batch.put(Table::Log, vec![1], vec![value]);
        kv.write(batch).expect("written");
    }

    #[test]
    fn an_interrupted_rebuild_is_discarded_or_completed() {
        for (stage, expected) in [(COPYING, 1), (COPIED, 2), (MOVING, 2)] {
            let temp = tempfile::tempdir().expect("a temporary directory");
            let (dir, copy) = (temp.path(), temp.path().join(stage));
            for (path, value) in [(dir, 1), (&*copy, 2)].into_iter().skip(usize::from(stage == MOVING)) {
                let kv = RocksKv::open(path, None, RocksLimits::default()).expect("opens");
                put(&kv, value);
                kv.flush().expect("flushed");
            }
            match stage {
                COPIED => fs::remove_file(dir.join("CURRENT")).expect("removed"),
                MOVING => fs::rename(copy.join("CURRENT"), dir.join("CURRENT")).expect("moved"),
                _ => {}
            }
            fs::write(dir.join("stray"), "").expect("written");
            let kv = RebuildingKv::open(dir, None, RocksLimits::default()).expect("opens");
            assert_eq!(kv.get(Table::Log, &[1]), Ok(Some(vec![expected])), "{stage}");
            assert!(!copy.exists() && dir.join("stray").exists(), "{stage}");
        }
    }

    #[test]
    fn a_read_retries_a_rebuild_that_could_not_begin() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let kv = RebuildingKv::open(dir.path(), None, RocksLimits::default()).expect("opens");
        // Nothing refers to this row, so a rebuild drops it.
        put(&kv, 7);
        kv.writer.lock().pending = KvBatch::default();
        let read = |db: &RocksKv| -> KvResult<()> {
            match db.get(Table::Log, &[1])? {
                Some(_) => {
                    Err(KvError { why: "Corruption: block checksum mismatch".to_owned(), kind: KvErrorKind::Damaged })
                }
                None => Ok(()),
            }
        };
        let obstacle = dir.path().join(COPYING);
        fs::write(&obstacle, "").expect("written");
        assert!(kv.read(read).is_err());
        fs::remove_file(&obstacle).expect("removed");
        assert_eq!(kv.read(read), Ok(()));
    }

    #[test]
    fn a_rebuild_keeps_the_rows_of_an_unfinished_checkpoint() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let kv = RebuildingKv::open(dir.path(), None, RocksLimits::default()).expect("opens");
        put(&kv, 7);
        kv.rebuild(&mut kv.writer.lock(), "test").expect("rebuilt");
        assert_eq!(kv.get(Table::Log, &[1]), Ok(Some(vec![7])));
    }
}
