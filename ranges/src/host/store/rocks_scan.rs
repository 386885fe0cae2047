//! Scans of RocksDB. A scan reports the deleted rows that slow it down, as at the head of a queue.

use super::rocks::Db;
use super::{Garbage, damage};
use crate::model::span::Span;
use crate::model::store::{Order, Row, Visitor};
use rocksdb::{DBRawIteratorWithThreadMode, PerfContext, PerfMetric, ReadOptions};
use std::io;
use std::ops::ControlFlow;

/// The consecutive deleted rows that are worth a compaction. Stepping over them takes about a millisecond.
pub(super) const SKIPPED_ROWS_MAX: u64 = 4096;

pub(super) struct Scan<'a> {
    db: &'a Db,
    garbage: &'a Garbage,
    cursor: DBRawIteratorWithThreadMode<'a, Db>,
    has_ended: bool,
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
            cursor: db.raw_iterator_opt(options),
            has_ended: false,
            counters: PerfContext::default(),
            span: span.clone(),
            is_descending: order == Order::Descending,
            last_key: None,
        }
    }

    pub(super) fn visit(mut self, visitor: &mut Visitor<'_>) -> io::Result<ControlFlow<()>> {
        while let Some((key, value)) = self.advance()? {
            if visitor(key, value).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn advance(&mut self) -> io::Result<Option<(&[u8], &[u8])>> {
        if self.has_ended {
            return Ok(None);
        }
        let before = self.counters.metric(PerfMetric::InternalDeleteSkippedCount);
        match (&self.last_key, self.is_descending) {
            (None, false) => self.cursor.seek_to_first(),
            (None, true) => self.cursor.seek_to_last(),
            (Some(_), false) => self.cursor.next(),
            (Some(_), true) => self.cursor.prev(),
        }
        let skipped = self.counters.metric(PerfMetric::InternalDeleteSkippedCount).wrapping_sub(before);
        let row = self.cursor.item();
        if skipped > SKIPPED_ROWS_MAX {
            self.garbage.add_skipped(self.gap(row.map(|(key, _)| key)), skipped);
        }
        match row {
            Some((key, _)) => key.clone_into(self.last_key.get_or_insert_default()),
            None => {
                self.has_ended = true;
                self.cursor.status().map_err(|error| damage::noted(self.db.path(), error))?;
            }
        }
        Ok(row)
    }

    /// The keys between the last row and the row at `next`.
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
        self.advance().map(|row| row.map(|(key, value)| (key.to_vec(), value.to_vec()))).transpose()
    }
}
