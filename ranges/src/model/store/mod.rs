//! What the crate needs of an ordered store, and the keys and batches that it passes to a store.

mod batch;
pub(crate) mod keys;
pub(crate) mod overlay;

pub(crate) use batch::{Batch, Mutation};
pub(crate) use keys::Prefix;

use crate::model::span::Span;
use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// The total size of the rows' keys and values.
pub(crate) fn size_of_rows(rows: &[Row]) -> u64 {
    rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
}

/// The rows of a scan. An error is the last item.
pub(crate) type RowIter<'a> = Box<dyn Iterator<Item = io::Result<Row>> + 'a>;

/// Receives the key and value of each row of a scan, until the visitor returns `Break`.
pub(crate) type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Ascending,
    Descending,
    /// Ascending order, for a scan in which the rows are not worth caching.
    Bulk,
}

/// The latest state of a store, or a view of it.
pub(crate) trait ReadStore: Send + Sync {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_>;

    /// Like [`ReadStore::scan`], but a store need not copy the rows.
    fn visit(&self, span: &Span, order: Order, visitor: &mut Visitor<'_>) -> io::Result<ControlFlow<()>> {
        for row in self.scan(span, order) {
            let (key, value) = row?;
            if visitor(&key, &value).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// An ordered store. After a crash it has all synced batches, and a prefix of the unsynced batches.
pub(crate) trait Store: ReadStore {
    /// The state at this moment.
    fn view(self: Arc<Self>) -> Box<dyn ReadStore>;

    /// Applies the mutations atomically, in order.
    fn write(&self, batch: Batch) -> io::Result<()>;

    /// Like [`Store::write`], for borrowed mutations that are not in one `Batch`.
    fn write_all(&self, mutations: &[Mutation<'_>]) -> io::Result<()> {
        self.write(mutations.iter().copied().collect())
    }

    /// Adds many ascending rows whose keys were never used. A crash may keep these rows although it loses earlier
    /// batches.
    fn ingest(&self, rows: Vec<Row>) -> io::Result<()> {
        self.write(Batch::of_rows(rows))
    }

    fn sync(&self) -> io::Result<()>;

    /// Takes one or more of the first `spans`, which are ordered by their start, and frees the space of their deleted
    /// rows. Returns their keys if the compaction may have failed. May take long.
    fn reclaim(&self, spans: &mut VecDeque<Span>) -> Result<(), Span> {
        spans.clear();
        Ok(())
    }

    /// Interrupts [`Store::reclaim`], and all later compactions, because the store is about to close. Does not block.
    fn stop_compactions(&self) {}

    /// The size of the files that compactions rewrite.
    fn table_bytes(&self) -> u64 {
        0
    }
}
