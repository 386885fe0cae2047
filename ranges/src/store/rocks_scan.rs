//! Scans of RocksDB. They report the deleted rows that slow them down, as at the head of a queue.

use super::rocks::Db;
use super::{Garbage, Order, Row, damage};
use crate::span::Span;
use rocksdb::{DBRawIteratorWithThreadMode, PerfContext, PerfMetric, ReadOptions};
use std::io;

/// The consecutive deleted rows that are worth a compaction. Stepping over them takes about a millisecond.
pub(super) const SKIPPED_ROWS_MAX: u64 = 4096;

pub(super) struct Scan<'a> {
    db: &'a Db,
    garbage: &'a Garbage,
    /// `None` after the last item.
    cursor: Option<DBRawIteratorWithThreadMode<'a, Db>>,
    counters: PerfContext,
    span: Span,
    is_descending: bool,
    last_key: Option<Vec<u8>>,
}

impl<'a> Scan<'a> {
    /// The span must not be empty.
    pub(super) fn new(db: &'a Db, garbage: &'a Garbage, mut options: ReadOptions, span: &Span, order: Order) -> Self {
        options.set_iterate_lower_bound(span.start());
        span.end().into_iter().for_each(|end| options.set_iterate_upper_bound(end));
        options.fill_cache(order != Order::Bulk);
        Self {
            db,
            garbage,
            cursor: Some(db.raw_iterator_opt(options)),
            counters: PerfContext::default(),
            span: span.clone(),
            is_descending: order == Order::Descending,
            last_key: None,
        }
    }

    /// The keys between the last row and the `next` one.
    fn gap(&self, next: Option<&[u8]>) -> Span {
        let last = self.last_key.as_deref();
        let (lower, upper) = if self.is_descending { (next, last) } else { (last, next) };
        let rest = lower.map_or_else(|| self.span.clone(), |key| self.span.after(key));
        upper.map_or_else(|| rest.clone(), |key| rest.before(key))
    }
}

impl Iterator for Scan<'_> {
    type Item = io::Result<Row>;

    fn next(&mut self) -> Option<Self::Item> {
        let cursor = self.cursor.as_mut()?;
        let before = self.counters.metric(PerfMetric::InternalDeleteSkippedCount);
        match (&self.last_key, self.is_descending) {
            (None, false) => cursor.seek_to_first(),
            (None, true) => cursor.seek_to_last(),
            (Some(_), false) => cursor.next(),
            (Some(_), true) => cursor.prev(),
        }
        let skipped = self.counters.metric(PerfMetric::InternalDeleteSkippedCount).wrapping_sub(before);
        let row = cursor.item().map(|(key, value)| (key.to_vec(), value.to_vec()));
        if skipped > SKIPPED_ROWS_MAX {
            self.garbage.add_skipped(self.gap(row.as_ref().map(|(key, _)| &key[..])), skipped);
        }
        let Some(row) = row else {
            let error = self.cursor.take()?.status().err()?;
            return Some(Err(damage::noted(self.db.path(), error)));
        };
        self.last_key.get_or_insert_default().clone_from(&row.0);
        Some(Ok(row))
    }
}
