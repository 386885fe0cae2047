//! The key-value store that an application can supply, and its adapter.
//!
//! Both tables share one key space: each key is prefixed with its table's number.

use super::{Kv, KvBatch, KvError, KvErrorKind, KvResult, Row, Table};
use longboat_io::file_system::catch_panic;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

/// An ordered key-value store that replaces RocksDB in a host's log store.
///
/// The log store writes to its journal first. Background checkpoints later move each group's Raft state and live
/// entries here, so no request waits for a write to this store. Keys and values are opaque, and keys are ordered
/// bytewise. One host uses the whole key space.
///
/// Methods block and are called from several threads at once. A panic counts as an error. An error from `write` or
/// `flush` fails the host. Reads should fail with [`io::ErrorKind::InvalidData`] only if the data is lost for good.
///
/// # Durability
/// After a crash the store must hold a prefix of the batches, each complete, that includes every batch written before
/// the last successful [`flush`](Self::flush). The journal overwrites its copy of the data once `flush` has returned.
pub trait LogBackend: Send + Sync + 'static {
    /// Applies a batch atomically and in order: `Some` stores a value, and `None` deletes the key if it exists. Later
    /// reads see the batch, but it need not be durable yet.
    fn write(&self, batch: &[(&[u8], Option<&[u8]>)]) -> io::Result<()>;

    /// Makes all visible batches durable, including those that an earlier process wrote without a flush.
    fn flush(&self) -> io::Result<()>;

    /// Returns the greatest key that is less than or equal to `key`, with its value.
    fn floor(&self, key: &[u8]) -> io::Result<Option<(Vec<u8>, Vec<u8>)>>;

    /// Calls `visit` with each key and value in ascending order, from the first key that is greater than or equal to
    /// `from`, until it returns `false`. `visit` does not call the store, so a lock may be held.
    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()>;

    /// Returns the approximate size of all keys and values, for statistics. The default is zero.
    fn size_bytes(&self) -> u64 {
        0
    }
}

/// A [`LogBackend`] in a configuration.
#[derive(Clone)]
pub struct CustomBackend(pub Arc<dyn LogBackend>);

impl fmt::Debug for CustomBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CustomBackend")
    }
}

/// Adapts a [`LogBackend`] to [`Kv`].
#[derive(Debug)]
pub(crate) struct CustomKv {
    backend: CustomBackend,
    /// The first write error, which is kept to fail all later writes. Otherwise a later batch could be stored without
    /// the batch that failed.
    failed: OnceLock<KvError>,
}

impl CustomKv {
    /// Flushes the back end first. It may contain a checkpoint that is not durable yet, and the journal is about to
    /// overwrite the segments that this checkpoint replaces.
    pub(crate) fn open(backend: CustomBackend) -> KvResult<Self> {
        let kv = Self { backend, failed: OnceLock::new() };
        kv.flush()?;
        Ok(kv)
    }

    fn call<T>(&self, what: &str, call: impl FnOnce(&dyn LogBackend) -> io::Result<T>) -> KvResult<T> {
        catch_panic(|| call(&*self.backend.0)).map_err(|error| KvError {
            why: format!("cannot {what} the log back end: {error}"),
            kind: if error.kind() == io::ErrorKind::InvalidData { KvErrorKind::Damaged } else { KvErrorKind::Other },
        })
    }

    fn change(&self, what: &str, call: impl FnOnce(&dyn LogBackend) -> io::Result<()>) -> KvResult<()> {
        self.failed.get().cloned().map_or(Ok(()), Err)?;
        self.call(what, call).map_err(|error| self.failed.get_or_init(|| error).clone())
    }
}

fn prefixed(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table as u8][..], key].concat()
}

impl Kv for CustomKv {
    fn write(&self, batch: KvBatch) -> KvResult<()> {
        let changes: Vec<_> = batch.changes().map(|(table, key, value)| (prefixed(table, key), value)).collect();
        let changes: Vec<_> = changes.iter().map(|(key, value)| (&key[..], *value)).collect();
        self.change("write to", |backend| backend.write(&changes))
    }

    fn get(&self, table: Table, key: &[u8]) -> KvResult<Option<Vec<u8>>> {
        Ok(self.at_or_before(table, key)?.filter(|(found, _)| found == key).map(|(_, value)| value))
    }

    fn at_or_before(&self, table: Table, key: &[u8]) -> KvResult<Option<Row>> {
        let row = self.call("read from", |backend| backend.floor(&prefixed(table, key)))?;
        Ok(row.and_then(|(key, value)| Some((key.strip_prefix(&[table as u8])?.to_vec(), value))))
    }

    fn scan(&self, table: Table, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> KvResult<()> {
        let mut in_table =
            |key: &[u8], value: &[u8]| key.strip_prefix(&[table as u8]).is_some_and(|key| visit(key, value));
        self.call("scan", |backend| backend.scan(&prefixed(table, from), &mut in_table))
    }

    fn flush(&self) -> KvResult<()> {
        self.change("flush", |backend| backend.flush())
    }

    fn bytes(&self) -> u64 {
        self.call("measure", |backend| Ok(backend.size_bytes())).unwrap_or(0)
    }
}
