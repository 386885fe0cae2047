//! `Scan`: the rows of a span, page by page and across ranges.
//!
//! Invariant: it advances only with a page that it has received, so an error or a dropped future loses no row.

use super::Ranges;
use crate::client::call::Access;
use crate::model::codec::Blob;
use crate::model::error::Result;
use crate::model::machine::RangeMachine;
use crate::model::message::{Query, Target};
use crate::model::page::Page;
use crate::model::span::Span;
use crate::model::store::Row;
use longboat_cluster::blocking::block_on;
use std::collections::VecDeque;

const DEFAULT_PAGE_ROWS: u32 = 1_000;

/// The rows of a span, from [`Ranges::scan`]. It is a blocking [`Iterator`]; async code calls [`Scan::next_page`].
///
/// Each page is read from one range at one moment. A scan therefore returns every row that existed during the whole
/// scan, once and in order. But a scan is not a snapshot of its span.
#[must_use = "a scan does nothing until it is used"]
pub struct Scan<M: RangeMachine> {
    ranges: Ranges<M>,
    /// The keys that have not been fetched.
    rest: Option<Span>,
    fetched: VecDeque<Row>,
    /// The whole span.
    span: Span,
    is_reverse: bool,
    page_rows: u32,
    /// The iterator has yielded an error.
    has_failed: bool,
}

impl<M: RangeMachine> Scan<M> {
    pub(super) fn new(ranges: Ranges<M>, span: Span) -> Self {
        let (rest, fetched) = (Some(span.clone()).filter(|span| !span.is_empty()), VecDeque::new());
        Self { ranges, rest, fetched, span, is_reverse: false, page_rows: DEFAULT_PAGE_ROWS, has_failed: false }
    }

    /// Returns the remaining rows in descending order.
    pub fn reverse(self) -> Self {
        let span = self.remaining();
        Self { is_reverse: true, page_rows: self.page_rows, ..Self::new(self.ranges, span) }
    }

    /// Sets the maximum number of rows in a page, at least 1. The default is 1,000. A page also ends after 1 MiB, and
    /// at the end of a range.
    pub fn page_rows(self, rows: u32) -> Self {
        Self { page_rows: rows.max(1), ..self }
    }

    /// The span of keys that the scan has not returned yet. A new scan of these keys, on any host, continues this scan.
    pub fn remaining(&self) -> Span {
        match (self.fetched.front(), &self.rest) {
            (Some((next, _)), _) if self.is_reverse => self.span.intersection(&Span::from(&[][..]..=&next[..])),
            (Some((next, _)), _) => self.span.starting_at(next),
            (None, Some(rest)) => rest.clone(),
            (None, None) => self.span.before(&[]),
        }
    }

    /// Returns the next rows, at least one, or `None` at the end.
    ///
    /// # Errors
    /// Fails if the page cannot be read. The scan keeps its position, so you can repeat the call.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Row>>> {
        self.fetch().await?;
        Ok(Some(Vec::from(std::mem::take(&mut self.fetched))).filter(|rows| !rows.is_empty()))
    }

    async fn fetch(&mut self) -> Result<()> {
        while let Some(span) = self.rest.clone().filter(|_| self.fetched.is_empty()) {
            let (ranges, target) = (self.ranges.clone(), Target::of(&span, self.is_reverse));
            let query = Query::Scan { span, is_reverse: self.is_reverse, rows_max: self.page_rows };
            let page = async move { ranges.ask(&target, query, ranges.staleness_max, &mut ranges.deadline()).await };
            let (_, Page { rows, rest }) = self.ranges.call(Access::Read, page).await?;
            self.fetched.extend(rows.into_iter().map(|(Blob(key), Blob(value))| (key, value)));
            self.rest = rest;
        }
        Ok(())
    }
}

impl<M: RangeMachine> Iterator for Scan<M> {
    type Item = Result<Row>;

    /// Blocks while a page is fetched. An error is the last item.
    fn next(&mut self) -> Option<Result<Row>> {
        if self.fetched.is_empty()
            && !self.has_failed
            && let Err(error) = block_on(self.fetch())
        {
            self.has_failed = true;
            return Some(Err(error));
        }
        self.fetched.pop_front().map(Ok)
    }
}

impl<M: RangeMachine> std::fmt::Debug for Scan<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scan").field("remaining", &self.remaining()).finish_non_exhaustive()
    }
}
