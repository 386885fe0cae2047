//! Combines the batches of many commands into one, sorted by key. That costs a store far less than one write per command,
//! and leaves only the last version of each range's progress row.
//!
//! Invariants: a read sees every accepted batch, and never waits for a write to the store. Batches reach the store whole and
//! in order. A batch that fails changes nothing, and the held ones stay readable.

use super::{Mutation, Order, ReadStore, Row, RowIter, Store};
use crate::span::Span;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::io;
use std::ops::Deref;
use std::sync::Arc;

/// The most that is held: about a thousand small commands. More would delay the command that has to write them.
const HELD_BYTES_MAX: usize = 256 << 10;
/// What a mutation counts besides its key and value.
const MUTATION_BYTES: usize = 32;

/// Rows that hide stored ones. `None` is a deletion. Short keys are inline, so that a search stays in the tree's nodes.
pub(crate) type Writes = BTreeMap<SmallVec<[u8; 32]>, Option<Vec<u8>>>;

pub(crate) struct Combined<S: Store> {
    store: Arc<S>,
    /// The size of the held batches. Writers keep it locked, to take turns.
    held_bytes: Mutex<usize>,
    /// Never locked during I/O.
    held: Mutex<Arc<Writes>>,
}

struct View {
    store: Box<dyn ReadStore>,
    held: Arc<Writes>,
}

impl<S: Store> Combined<S> {
    pub(super) fn new(store: S) -> Self {
        Self { store: Arc::new(store), held_bytes: Mutex::new(0), held: Mutex::default() }
    }

    fn write_held(&self, held_bytes: &mut usize) -> io::Result<()> {
        let held = Arc::clone(&self.held.lock());
        if !held.is_empty() {
            self.store.write_sorted(&held)?;
            (*self.held.lock(), *held_bytes) = Default::default();
        }
        Ok(())
    }
}

impl<S: Store> ReadStore for Combined<S> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let held = self.held.lock().get(key).cloned();
        held.map_or_else(|| self.store.get(key), Ok)
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        // In this order, because rows move from the first to the second.
        let held = Arc::clone(&self.held.lock());
        overlay(held, self.store.scan(span, order), span, order)
    }
}

impl<S: Store> Store for Combined<S> {
    fn view(self: Arc<Self>) -> Box<dyn ReadStore> {
        // The lock keeps later batches out of the store. It may have the held ones already.
        let held = self.held.lock();
        Box::new(View { store: Arc::clone(&self.store).view(), held: Arc::clone(&held) })
    }

    fn write(&self, batch: Vec<Mutation>) -> io::Result<()> {
        let (bytes, mut held_bytes) = (size_to_hold(&batch), self.held_bytes.lock());
        let Some(bytes) = bytes else {
            self.write_held(&mut held_bytes)?;
            return self.store.write(batch);
        };
        // Otherwise each view would cost a copy of the held rows.
        let is_viewed = Arc::strong_count(&self.held.lock()) > 1;
        if is_viewed || *held_bytes + bytes > HELD_BYTES_MAX {
            self.write_held(&mut held_bytes)?;
        }
        *held_bytes += bytes;
        Arc::make_mut(&mut self.held.lock()).extend(batch.into_iter().map(|mutation| match mutation {
            Mutation::Put(key, value) => (SmallVec::from_slice(&key), Some(value)),
            Mutation::Delete(key) => (SmallVec::from_slice(&key), None),
            Mutation::DeleteSpan(_) => unreachable!("such a batch is not held"),
        }));
        Ok(())
    }

    fn ingest(&self, rows: Vec<Row>) -> io::Result<()> {
        self.store.ingest(rows)
    }

    fn sync(&self) -> io::Result<()> {
        self.write_held(&mut self.held_bytes.lock())?;
        self.store.sync()
    }

    fn reclaim(&self, span: &Span) {
        // The deletions may be among the held rows.
        if let Err(error) = self.write_held(&mut self.held_bytes.lock()) {
            return tracing::warn!(%error, "cannot free the space of deleted rows");
        }
        self.store.reclaim(span);
    }
}

impl<S: Store> Drop for Combined<S> {
    fn drop(&mut self) {
        if let Err(error) = self.write_held(&mut 0) {
            tracing::warn!(%error, "cannot store the last commands of the ranges; the next start applies them again");
        }
    }
}

impl ReadStore for View {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.held.get(key).cloned().map_or_else(|| self.store.get(key), Ok)
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        overlay(&*self.held, self.store.scan(span, order), span, order)
    }
}

/// `None` for a batch that is large, or deletes a span.
fn size_to_hold(batch: &[Mutation]) -> Option<usize> {
    let sizes = batch.iter().map(|mutation| match mutation {
        Mutation::Put(key, value) => Some(MUTATION_BYTES + key.len() + value.len()),
        Mutation::Delete(key) => Some(MUTATION_BYTES + key.len()),
        Mutation::DeleteSpan(_) => None,
    });
    sizes.sum::<Option<usize>>().filter(|bytes| *bytes <= HELD_BYTES_MAX)
}

/// Changes the `stored` rows of a scan of `span` by `writes`.
pub(crate) fn overlay<'a>(
    writes: impl Deref<Target = Writes> + 'a,
    stored: RowIter<'a>,
    span: &Span,
    order: Order,
) -> RowIter<'a> {
    if writes.range::<[u8], _>(span.bounds()).next().is_none() {
        return stored;
    }
    let (mut rest, mut stored, is_descending) = (span.clone(), stored.peekable(), order == Order::Descending);
    Box::new(std::iter::from_fn(move || {
        loop {
            let mut written = writes.range::<[u8], _>(rest.bounds());
            let written = if is_descending { written.next_back() } else { written.next() };
            let Some((key, value)) = written else { return stored.next() };
            let precedes = |(other, _): &Row| if is_descending { other[..] > key[..] } else { other[..] < key[..] };
            if let Some(row) = stored.next_if(|row| row.as_ref().map_or(true, precedes)) {
                // An error is the last item.
                if row.is_err() {
                    rest = rest.before(&[]);
                }
                return Some(row);
            }
            stored.next_if(|row| row.as_ref().is_ok_and(|(other, _)| other[..] == key[..]));
            rest = if is_descending { rest.before(key) } else { rest.after(key) };
            if let Some(value) = value {
                return Some(Ok((key.to_vec(), value.clone())));
            }
        }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::memory::MemoryStore;

    fn rows(store: &dyn ReadStore, span: &Span, order: Order) -> Vec<Row> {
        store.scan(span, order).collect::<io::Result<_>>().expect("reads do not fail")
    }

    fn all(store: &dyn ReadStore) -> Vec<Row> {
        rows(store, &Span::ALL, Order::Bulk)
    }

    fn random_span(rng: &mut fastrand::Rng) -> Span {
        Span::new(vec![rng.u8(..32)], Some(vec![rng.u8(..32)]))
    }

    fn random_mutation(rng: &mut fastrand::Rng) -> Mutation {
        let key = vec![rng.u8(..32)];
        match rng.u8(..50) {
            0 => Mutation::DeleteSpan(random_span(rng)),
            1 => Mutation::Put(key, vec![rng.u8(..); rng.usize(..2 * HELD_BYTES_MAX)]),
            2..20 => Mutation::Delete(key),
            _ => Mutation::Put(key, rng.u64(..).to_le_bytes().into()),
        }
    }

    #[test]
    fn it_behaves_like_a_plain_store_also_while_that_is_full() {
        let (mut rng, inner, model) = (fastrand::Rng::with_seed(1), MemoryStore::default(), MemoryStore::default());
        let combined = Arc::new(Combined::new(inner.clone()));
        // The states since the last sync. The inner store must always have one of them.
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
                    let batch = Vec::from_iter((0..rng.u8(..4)).map(|_| random_mutation(&mut rng)));
                    failures += u32::from(combined.write(batch.clone()).and_then(|()| model.write(batch)).is_err());
                    states.push(all(&model));
                }
            }
            assert!(states.contains(&all(&inner)));
            assert!(old_view.as_ref().is_none_or(|(view, rows)| all(&**view) == *rows));
            let (view, span, key) = (Arc::clone(&combined).view(), random_span(&mut rng), [rng.u8(..32)]);
            for store in [&*view, &*combined as &dyn ReadStore] {
                assert!(store.get(&key).ok() == model.get(&key).ok());
                for order in [Order::Ascending, Order::Descending] {
                    assert!(rows(store, &span, order) == rows(&model, &span, order));
                }
            }
        }
        assert!(failures > 0);
    }

    #[test]
    fn small_batches_reach_the_store_as_one_when_it_closes() {
        let inner = MemoryStore::default();
        let combined = Combined::new(inner.clone());
        (0..100).for_each(|number| combined.write(vec![Mutation::Put(vec![number], Vec::new())]).expect("writes"));
        drop(combined);
        inner.lose_power(|batches| {
            assert_eq!(batches, 1);
            batches
        });
        assert_eq!(all(&inner).len(), 100);
    }
}
