//! A store in memory for tests, which can lose its unsynced writes.

use crate::model::span::Span;
use crate::model::store::{Batch, Mutation, Order, ReadStore, Row, RowIter, Store};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// A store in memory that stands in for one host's RocksDB in tests. See
/// [`RangeStore::in_memory`](crate::RangeStore::in_memory).
///
/// Clones share their contents, so the store outlives a restart of the host.
#[derive(Clone, Default)]
pub struct MemoryStore(Arc<Mutex<Contents>>);

#[derive(Default)]
struct Contents {
    latest: View,
    durable: Map,
    unsynced: Vec<Batch>,
    is_full: bool,
    stalls_compactions: bool,
    is_compacting: bool,
}

/// A write copies the map while a view shares it.
#[derive(Clone, Default)]
pub(super) struct View(Arc<Map>);

impl MemoryStore {
    /// Simulates a power loss, while the host is closed. `keep` gets the number of unsynced writes, and returns how
    /// many of the earliest writes survive.
    pub fn lose_power(&self, keep: impl FnOnce(usize) -> usize) {
        let contents = &mut *self.0.lock();
        let kept = keep(contents.unsynced.len());
        contents.unsynced.drain(..).take(kept).for_each(|batch| apply(&mut contents.durable, &batch));
        contents.latest = View(Arc::new(contents.durable.clone()));
    }

    /// Sets whether writes fail, as on a full disk.
    pub fn set_full(&self, is_full: bool) {
        self.0.lock().is_full = is_full;
    }

    /// Makes the next compaction last until the host closes. Returns whether that compaction has begun.
    #[doc(hidden)]
    pub fn stall_compaction(&self) -> bool {
        let mut contents = self.0.lock();
        contents.stalls_compactions = true;
        contents.is_compacting
    }

    /// The size of all keys and values, including the crate's own rows.
    pub fn bytes(&self) -> usize {
        self.0.lock().latest.0.iter().map(|(key, value)| key.len() + value.len()).sum()
    }
}

impl std::fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryStore").finish_non_exhaustive()
    }
}

fn apply(map: &mut Map, batch: &Batch) {
    for mutation in batch.iter() {
        match mutation {
            Mutation::Put(key, value) => drop(map.insert(key.to_vec(), value.to_vec())),
            Mutation::Delete(key) => drop(map.remove(key)),
            Mutation::DeleteSpan(start, end) => map.retain(|key, _| !(start..end).contains(&&key[..])),
        }
    }
}

impl Contents {
    fn change(&mut self, batch: &Batch) -> io::Result<()> {
        if self.is_full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        apply(Arc::make_mut(&mut self.latest.0), batch);
        Ok(())
    }
}

impl View {
    fn into_rows(self, mut span: Span, order: Order) -> RowIter<'static> {
        Box::new(std::iter::from_fn(move || {
            let mut rows = self.0.range::<[u8], _>(span.bounds());
            let (key, value) = if order == Order::Descending { rows.next_back() } else { rows.next() }?;
            span = if order == Order::Descending { span.before(key) } else { span.after(key) };
            Some(Ok((key.clone(), value.clone())))
        }))
    }
}

impl ReadStore for View {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        self.clone().into_rows(span.clone(), order)
    }
}

impl ReadStore for MemoryStore {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.0.lock().latest.get(key)
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        self.0.lock().latest.clone().into_rows(span.clone(), order)
    }
}

impl Store for MemoryStore {
    fn view(self: Arc<Self>) -> Box<dyn ReadStore> {
        Box::new(self.0.lock().latest.clone())
    }

    fn write(&self, batch: Batch) -> io::Result<()> {
        let mut contents = self.0.lock();
        contents.change(&batch)?;
        contents.unsynced.push(batch);
        Ok(())
    }

    /// The rows are durable at once, like a file that RocksDB ingests.
    fn ingest(&self, rows: Vec<Row>) -> io::Result<()> {
        let batch = Batch::of_rows(rows);
        let mut contents = self.0.lock();
        contents.change(&batch)?;
        apply(&mut contents.durable, &batch);
        Ok(())
    }

    fn reclaim(&self, spans: &mut VecDeque<Span>) -> Result<(), Span> {
        spans.clear();
        let mut contents = self.0.lock();
        contents.is_compacting = contents.stalls_compactions;
        while contents.stalls_compactions {
            MutexGuard::unlocked(&mut contents, || std::thread::sleep(Duration::from_millis(10)));
        }
        contents.is_compacting = false;
        Ok(())
    }

    fn stop_compactions(&self) {
        self.0.lock().stalls_compactions = false;
    }

    fn sync(&self) -> io::Result<()> {
        let contents = &mut *self.0.lock();
        contents.unsynced.drain(..).for_each(|batch| apply(&mut contents.durable, &batch));
        Ok(())
    }
}
