//! `Staged`: the writes of several commands of one log entry. Each command reads those of the earlier ones, and the store
//! gets them all in one batch.

use super::buffer::Buffer;
use super::{Batch, Order, ReadStore, RowIter, overlay};
use crate::span::Span;
use std::io;
use std::sync::Arc;

/// The size at which it takes no further command.
const FULL_BYTES: usize = 1 << 20;

pub(crate) struct Staged<'a> {
    store: &'a dyn ReadStore,
    buffer: Arc<Buffer>,
    /// The writes of the command that has filled it. Reads do not see them.
    last: Option<Batch>,
}

impl<'a> Staged<'a> {
    pub(crate) fn new(store: &'a dyn ReadStore) -> Self {
        Self { store, buffer: Arc::default(), last: None }
    }

    /// It must not be full.
    pub(crate) fn add(&mut self, batch: Batch) {
        assert!(!self.is_full(), "a command has read outdated rows");
        if batch.deletes_spans() {
            self.last = Some(batch);
        } else if self.buffer.append(&batch) >= FULL_BYTES {
            self.last = Some(Batch::default());
        }
    }

    /// Replicas decide by it, so it depends only on the commands, and its rule must never change.
    pub(crate) fn is_full(&self) -> bool {
        self.last.is_some()
    }

    pub(crate) fn into_batch(self) -> Batch {
        let mut batch = self.buffer.to_batch();
        self.last.iter().for_each(|last| batch.append(last));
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
