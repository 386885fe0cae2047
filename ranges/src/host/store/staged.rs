//! `Staged`: the writes of several commands of one log entry. Each command sees the writes of the earlier commands, and
//! the store gets all writes in one batch.

use super::buffer::Buffer;
use crate::model::span::Span;
use crate::model::store::overlay::overlay;
use crate::model::store::{Batch, Order, ReadStore, RowIter};
use std::io;
use std::sync::Arc;

pub(crate) struct Staged<'a> {
    store: &'a dyn ReadStore,
    buffer: Arc<Buffer>,
}

impl<'a> Staged<'a> {
    pub(crate) fn new(store: &'a dyn ReadStore) -> Self {
        Self { store, buffer: Arc::default() }
    }

    pub(crate) fn add(&mut self, batch: &Batch) {
        assert!(!batch.deletes_spans(), "later commands would read the deleted rows");
        self.buffer.append(batch);
    }

    /// Only the `last` command may delete spans.
    pub(crate) fn finish(self, last: &Batch) -> Batch {
        let mut batch = self.buffer.to_batch();
        batch.append(last);
        batch
    }
}

impl ReadStore for Staged<'_> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.buffer.view().get(key).map_or_else(|| self.store.get(key), Ok)
    }

    fn scan(&self, span: &Span, order: Order) -> RowIter<'_> {
        overlay(self.buffer.view(), self.store.scan(span, order), span, order)
    }
}
