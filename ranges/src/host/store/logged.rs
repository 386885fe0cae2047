//! A store on a simulated file system: rows in memory, and a log of their batches.
//!
//! A crash may tear the unsynced end of the log. Opening keeps the batches that precede the first invalid batch.
//! Opening also rewrites the log, so that no later batch can reappear.

use super::memory::MemoryStore;
use crate::model::codec::{decode, encode};
use crate::model::span::Span;
use crate::model::store::{Batch, Order, ReadStore, RowIter, Store};
use longboat::{FileHandle, FileSystem};
use parking_lot::Mutex;
use siphasher::sip::SipHasher13;
use std::io;
use std::path::Path;
use std::sync::Arc;

pub(crate) struct LoggedStore {
    rows: MemoryStore,
    /// The file, and its length.
    log: Mutex<(Box<dyn FileHandle>, u64)>,
}

impl LoggedStore {
    pub(crate) fn open(files: &dyn FileSystem, dir: &Path) -> io::Result<Self> {
        let (path, next, found) = (dir.join("rows"), dir.join("rows.next"), MemoryStore::default());
        if files.exists(&path)? {
            let file = files.open(&path)?;
            let mut log = vec![0; file.size()? as usize];
            file.read_exact_at(&mut log, 0)?;
            let mut rest = &log[..];
            std::iter::from_fn(|| take_batch(&mut rest)).try_for_each(|batch| found.write(batch))?;
        }
        if files.exists(&next)? {
            files.remove_file(&next)?;
        }
        let store = Self { rows: MemoryStore::default(), log: Mutex::new((files.create(&next)?, 0)) };
        store.ingest(found.scan(&Span::ALL, Order::Bulk).collect::<io::Result<_>>()?)?;
        store.sync()?;
        files.rename(&next, &path)?;
        files.sync_dir(dir).map(|()| store)
    }
}

/// A record is a length, a hash and a batch.
fn take_batch(log: &mut &[u8]) -> Option<Batch> {
    let mut number = || Some(u64::from_le_bytes(log.split_off(..size_of::<u64>())?.try_into().ok()?));
    let (length, hash) = (number()?, number()?);
    let batch = log.split_off(..usize::try_from(length).ok()?)?;
    decode(batch).ok().filter(|_| SipHasher13::new().hash(batch) == hash)
}

impl ReadStore for LoggedStore {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.rows.get(key)
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        self.rows.scan(span, order)
    }
}

impl Store for LoggedStore {
    fn view(self: Arc<Self>) -> Box<dyn ReadStore> {
        Arc::new(self.rows.clone()).view()
    }

    fn write(&self, batch: Batch) -> io::Result<()> {
        let ((file, length), bytes) = (&mut *self.log.lock(), encode(&batch));
        let head = [bytes.len() as u64, SipHasher13::new().hash(&bytes)].map(u64::to_le_bytes);
        let record = [head.as_flattened(), &bytes].concat();
        file.write_all_at(&record, *length)?;
        *length += record.len() as u64;
        self.rows.write(batch)
    }

    fn sync(&self) -> io::Result<()> {
        self.log.lock().0.sync()?;
        self.rows.sync()
    }
}
