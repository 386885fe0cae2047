//! Combines the batches of many commands into one sorted batch, which a dedicated thread writes. A combined write costs
//! far less than one write per command, and contains only the last version of each range's progress row.
//!
//! Invariants: a read sees every accepted batch, and never waits for a write to the store. Batches reach the store
//! atomically and in order. A batch that fails changes nothing, and the buffered batches stay readable. The thread only
//! saves time: a caller that needs the buffered batches in the store writes them itself, and gets the error.

use super::buffer::{Buffer, BufferView};
use crate::model::span::Span;
use crate::model::store::overlay::{overlay, visit_overlaid};
use crate::model::store::{Batch, Order, ReadStore, Row, RowIter, Store, Visitor};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// A larger batch bypasses the buffer, since it is large enough to justify its own sync.
const BATCH_BYTES_MAX: usize = FULL_BYTES;
/// The size at which a buffer is written: about ten thousand small commands. A larger buffer would delay a sync.
const FULL_BYTES: usize = 2 << 20;
/// The size at which writers wait for the store.
const OVERFULL_BYTES: usize = 2 * FULL_BYTES;

pub(crate) struct Combined<S: Store> {
    shared: Arc<Shared<S>>,
    /// Locked while a batch bypasses the buffer and is written directly to the store. Later batches wait for this lock
    /// before they are buffered, so they cannot overtake that batch.
    turn: Mutex<()>,
    thread: Option<JoinHandle<()>>,
}

struct Shared<S> {
    store: Arc<S>,
    /// Locked while buffers are written.
    writing: Mutex<()>,
    /// Never locked during I/O.
    held: Mutex<Held>,
    /// Wakes the writing thread.
    changed: Condvar,
}

#[derive(Default)]
struct Held {
    /// The buffer that takes new batches, and its size.
    open: Arc<Buffer>,
    open_bytes: usize,
    /// The previous buffer, until it has been written to the store.
    sealed: Option<Arc<Buffer>>,
    /// The store's own view, which all views share until the next write to the store has ended.
    stored: Option<Arc<dyn ReadStore>>,
    /// The last write of a buffer has failed.
    has_failed: bool,
    is_closed: bool,
}

/// The buffered rows at one moment: the older buffer, and then the newer buffer.
#[derive(Clone)]
struct HeldRows([Option<BufferView>; 2]);

struct View {
    store: Arc<dyn ReadStore>,
    held: HeldRows,
}

impl Held {
    fn rows(&self) -> HeldRows {
        HeldRows([self.sealed.as_ref().map(Buffer::view), (self.open_bytes > 0).then(|| self.open.view())])
    }

    fn seal(&mut self) {
        if self.open_bytes > 0 {
            // The next buffer is likely to grow as large.
            let next = Arc::new(Buffer::with_capacity(std::mem::take(&mut self.open_bytes) / 4 * 5));
            let unwritten = self.sealed.replace(std::mem::replace(&mut self.open, next));
            assert!(unwritten.is_none(), "buffers are written in order");
        }
    }
}

impl HeldRows {
    fn get(&self, store: &dyn ReadStore, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.0.iter().flatten().rev().find_map(|buffer| buffer.get(key)).map_or_else(|| store.get(key), Ok)
    }

    fn scan<'a>(self, store: &'a dyn ReadStore, span: &Span, order: Order) -> RowIter<'a> {
        self.0.into_iter().flatten().fold(store.scan(span, order), |older, buffer| overlay(buffer, older, span, order))
    }

    fn visit(
        &self,
        store: &dyn ReadStore,
        span: &Span,
        order: Order,
        visitor: &mut Visitor<'_>,
    ) -> io::Result<ControlFlow<()>> {
        let [older, newer] = &self.0;
        let stored = |visitor: &mut Visitor<'_>| store.visit(span, order, visitor);
        visit_overlaid(newer, |visitor| visit_overlaid(older, stored, span, order, visitor), span, order, visitor)
    }
}

impl<S: Store> Shared<S> {
    /// Writes all batches that were accepted before the call.
    fn write_held(&self) -> io::Result<()> {
        let _writing = self.writing.lock();
        self.write_sealed()?;
        self.held.lock().seal();
        self.write_sealed()
    }

    fn write_sealed(&self) -> io::Result<()> {
        let Some(sealed) = self.held.lock().sealed.clone() else { return Ok(()) };
        let written = self.change(|store| sealed.with_sorted(|mutations| store.write_all(mutations)));
        let mut held = self.held.lock();
        held.has_failed = written.is_err();
        written.map(|()| held.sealed = None)
    }

    /// Writes to the store, and discards the shared view that predates the write.
    fn change(&self, write: impl FnOnce(&S) -> io::Result<()>) -> io::Result<()> {
        let written = write(&self.store);
        let outdated = self.held.lock().stored.take();
        drop(outdated);
        written
    }

    /// Waits until the open buffer is full, or has had rows for `delay`. Returns `false` once the store closes.
    fn wait_for_rows(&self, delay: Duration) -> bool {
        let mut held = self.held.lock();
        self.changed.wait_while(&mut held, |held| !held.is_closed && (held.open_bytes == 0 || held.has_failed));
        self.changed.wait_while_for(&mut held, |held| !held.is_closed && held.open_bytes < FULL_BYTES, delay);
        !held.is_closed
    }
}

impl<S: Store + 'static> Combined<S> {
    /// Buffers batches for up to `delay` before they are written to `store`. The thread calls `on_start` first.
    pub(super) fn new(store: S, delay: Duration, on_start: fn()) -> io::Result<Self> {
        let (writing, held, changed) = Default::default();
        let shared = Arc::new(Shared { store: Arc::new(store), writing, held, changed });
        let writer = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("lb-ranges".to_owned()).spawn(move || {
            on_start();
            while writer.wait_for_rows(delay) {
                if let Err(error) = writer.write_held() {
                    tracing::warn!(%error, "cannot store the rows of the ranges; the next command tries again");
                }
            }
        })?;
        Ok(Self { shared, turn: Mutex::default(), thread: Some(thread) })
    }
}

/// A read looks at the buffered rows before the store, because rows move from the buffers to the store.
impl<S: Store> ReadStore for Combined<S> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let held = self.shared.held.lock().rows();
        held.get(&*self.shared.store, key)
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        let held = self.shared.held.lock().rows();
        held.scan(&*self.shared.store, span, order)
    }

    fn visit(&self, span: &Span, order: Order, visitor: &mut Visitor<'_>) -> io::Result<ControlFlow<()>> {
        let held = self.shared.held.lock().rows();
        held.visit(&*self.shared.store, span, order, visitor)
    }
}

impl<S: Store> Store for Combined<S> {
    fn view(self: Arc<Self>) -> Box<dyn ReadStore> {
        // The lock keeps later batches out of the store. The store may already have the sealed batches.
        let mut held = self.shared.held.lock();
        let store = Arc::clone(held.stored.get_or_insert_with(|| Arc::clone(&self.shared.store).view().into()));
        Box::new(View { store, held: held.rows() })
    }

    fn write(&self, batch: Batch) -> io::Result<()> {
        let shared = &self.shared;
        if batch.bytes() > BATCH_BYTES_MAX || batch.deletes_spans() {
            // The first write runs without the lock, so other writers wait only for the rows that arrive meanwhile.
            shared.write_held()?;
            let _turn = self.turn.lock();
            shared.write_held()?;
            return shared.change(|store| store.write(batch));
        }
        let (_turn, mut held) = (self.turn.lock(), shared.held.lock());
        if held.has_failed || held.open_bytes >= OVERFULL_BYTES {
            drop(held);
            shared.write_held()?;
            held = shared.held.lock();
        }
        let was_empty = held.open_bytes == 0;
        held.open_bytes = held.open.append(&batch);
        if was_empty || held.open_bytes >= FULL_BYTES {
            shared.changed.notify_one();
        }
        Ok(())
    }

    fn ingest(&self, rows: Vec<Row>) -> io::Result<()> {
        self.shared.change(|store| store.ingest(rows))
    }

    fn sync(&self) -> io::Result<()> {
        self.shared.write_held()?;
        self.shared.store.sync()
    }

    fn reclaim(&self, spans: &mut VecDeque<Span>) -> Result<(), Span> {
        // Flush the buffers first, because the deletions to be compacted may not have reached the store yet.
        if let Err(error) = self.shared.write_held() {
            tracing::warn!(%error, "cannot free the space of deleted rows");
            return spans.pop_front().map_or(Ok(()), Err);
        }
        self.shared.store.reclaim(spans)
    }

    fn stop_compactions(&self) {
        self.shared.store.stop_compactions();
    }

    fn table_bytes(&self) -> u64 {
        self.shared.store.table_bytes()
    }
}

impl<S: Store> Drop for Combined<S> {
    fn drop(&mut self) {
        self.shared.held.lock().is_closed = true;
        self.shared.changed.notify_one();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread that stores the rows of the ranges has panicked");
        }
        if let Err(error) = self.shared.write_held() {
            tracing::warn!(%error, "cannot store the last commands of the ranges; the next start applies them again");
        }
    }
}

impl ReadStore for View {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.held.get(&*self.store, key)
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        self.held.clone().scan(&*self.store, span, order)
    }

    fn visit(&self, span: &Span, order: Order, visitor: &mut Visitor<'_>) -> io::Result<ControlFlow<()>> {
        self.held.visit(&*self.store, span, order, visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::store::memory::MemoryStore;

    const NEVER: Duration = Duration::MAX;

    fn rows(store: &dyn ReadStore, span: &Span, order: Order) -> Vec<Row> {
        store.scan(span, order).collect::<io::Result<_>>().expect("reads do not fail")
    }

    /// The first `count` rows.
    fn visited(store: &dyn ReadStore, span: &Span, order: Order, count: usize) -> Vec<Row> {
        let mut rows = Vec::new();
        let flow = store.visit(span, order, &mut |key, value| {
            rows.push((key.to_vec(), value.to_vec()));
            if rows.len() == count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        assert_eq!(flow.expect("reads do not fail").is_break(), rows.len() == count);
        rows
    }

    fn all(store: &dyn ReadStore) -> Vec<Row> {
        rows(store, &Span::ALL, Order::Bulk)
    }

    fn random_span(rng: &mut fastrand::Rng) -> Span {
        Span::from(random_key(rng)..random_key(rng))
    }

    fn random_batch(rng: &mut fastrand::Rng) -> Batch {
        let mut batch = Batch::default();
        for _ in 0..rng.u8(..4) {
            let key = random_key(rng);
            match rng.u8(..50) {
                0 => batch.delete_span(&random_span(rng)),
                1 if rng.u8(..4) == 0 => batch.put(&key, &vec![rng.u8(..); rng.usize(..2 * BATCH_BYTES_MAX)]),
                2..20 => batch.delete(&key),
                _ => batch.put(&key, &rng.u64(..).to_le_bytes()),
            }
        }
        batch
    }

    /// Some keys differ only in trailing zeros, or only after the bytes that sorting compares as a number.
    fn random_key(rng: &mut fastrand::Rng) -> Vec<u8> {
        [vec![rng.u8(..4)], vec![0; [0, 1, 15, 40][rng.usize(..4)]], vec![rng.u8(..2)]].concat()
    }

    fn combine(inner: &MemoryStore, delay: Duration) -> Arc<Combined<MemoryStore>> {
        Arc::new(Combined::new(inner.clone(), delay, || {}).expect("starts its thread"))
    }

    #[test]
    fn it_behaves_like_a_plain_store_also_while_that_is_full() {
        [Duration::ZERO, NEVER].into_iter().for_each(compare_with_a_plain_store);
    }

    fn compare_with_a_plain_store(delay: Duration) {
        let (mut rng, inner, model) = (fastrand::Rng::with_seed(1), MemoryStore::default(), MemoryStore::default());
        let combined = combine(&inner, delay);
        // The states since the last sync. The inner store must always be in one of these states.
        let (mut states, mut old_view, mut failures) = (vec![Vec::new()], None, 0);
        for _ in 0..2_000 {
            match rng.u8(..20) {
                0 => inner.set_full(rng.u8(..3) == 0),
                1 => old_view = Some((Arc::clone(&combined).view(), all(&model))),
                2 if combined.sync().is_ok() => {
                    inner.lose_power(|_| 0);
                    states = vec![all(&model)];
                }
                _ => {
                    let batch = random_batch(&mut rng);
                    failures += u32::from(combined.write(batch.clone()).and_then(|()| model.write(batch)).is_err());
                    states.push(all(&model));
                }
            }
            assert!(states.contains(&all(&inner)));
            assert!(old_view.as_ref().is_none_or(|(view, rows)| all(&**view) == *rows));
            let (view, span, key) = (Arc::clone(&combined).view(), random_span(&mut rng), random_key(&mut rng));
            for store in [&*view, &*combined as &dyn ReadStore] {
                assert!(store.get(&key).ok() == model.get(&key).ok());
                for order in [Order::Ascending, Order::Descending] {
                    assert!(rows(store, &span, order) == rows(&model, &span, order));
                    let count = rng.usize(1..12);
                    assert!(visited(store, &span, order, count) == visited(&model, &span, order, count));
                }
            }
        }
        assert!(failures > 0);
    }

    #[test]
    fn views_are_whole_and_current_while_buffers_are_written() {
        let combined = combine(&MemoryStore::default(), Duration::ZERO);
        let count = |writer: u8| {
            for number in 0..2_000_u32 {
                let batch = Batch::of_rows([0, 1].map(|half| ([writer, half], number.to_be_bytes())));
                combined.write(batch).expect("writes");
                let rows = all(&*Arc::clone(&combined).view());
                assert!(rows.chunks(2).all(|halves| halves[0].1 == halves[1].1), "{rows:?}");
                assert!(rows.contains(&(vec![writer, 0], number.to_be_bytes().into())), "{number}: {rows:?}");
                assert_eq!(combined.get(&[writer, 1]).expect("reads"), Some(number.to_be_bytes().into()));
            }
        };
        std::thread::scope(|scope| (0..3).for_each(|writer| drop(scope.spawn(move || count(writer)))));
    }

    #[test]
    fn a_full_store_bounds_what_is_held_and_gets_it_once_it_has_space() {
        let (inner, value) = (MemoryStore::default(), vec![7; BATCH_BYTES_MAX / 2]);
        let combined = combine(&inner, NEVER);
        inner.set_full(true);
        let is_accepted = |number: &u8| combined.write(Batch::of_rows([([*number], &value)])).is_ok();
        let accepted = (0..u8::MAX).take_while(is_accepted).count();
        assert!(accepted * value.len() <= 2 * OVERFULL_BYTES && combined.sync().is_err());
        inner.set_full(false);
        combined.sync().expect("has space");
        assert_eq!(all(&inner).len(), accepted);
    }

    #[test]
    fn small_batches_reach_the_store_as_one_when_it_closes() {
        let inner = MemoryStore::default();
        let combined = combine(&inner, NEVER);
        (0..100).for_each(|number| combined.write(Batch::of_rows([([number], [])])).expect("writes"));
        drop(combined);
        inner.lose_power(|batches| {
            assert_eq!(batches, 1);
            batches
        });
        assert_eq!(all(&inner).len(), 100);
    }
}
