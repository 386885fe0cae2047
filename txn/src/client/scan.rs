//! `Scan`: the entries of a span, outside a transaction.
//!
//! Invariant: a scan advances only with a page that it returns, so an error or a dropped future loses no entry.

use super::Db;
use super::reader::Reader;
use super::sender::Sender;
use crate::entry::Entry;
use crate::error::Result;
use longboat_ranges::Span;
use std::collections::VecDeque;

const DEFAULT_PAGE_ROWS: usize = 1_000;

/// The entries of a span, from [`Db::scan`]. It is a blocking [`Iterator`]; async code calls [`Scan::next_page`].
///
/// Each page has only committed values, from one instant. A scan returns every key that existed during the whole scan,
/// once and in order. But its pages are from different instants, so it may miss a key that a transaction moves. Use
/// [`Tx::scan`](crate::Tx::scan) or a backup to see one state.
#[derive(Debug)]
#[must_use = "a scan does nothing until it is used"]
pub struct Scan {
    db: Db,
    /// The keys that have not been fetched.
    rest: Span,
    fetched: VecDeque<Entry>,
    is_reverse: bool,
    page_rows: usize,
    /// The iterator has yielded an error.
    has_failed: bool,
}

impl Scan {
    pub(super) fn new(db: Db, span: Span) -> Self {
        Self {
            db,
            rest: span,
            fetched: VecDeque::new(),
            is_reverse: false,
            page_rows: DEFAULT_PAGE_ROWS,
            has_failed: false,
        }
    }

    /// Returns the remaining entries in descending order.
    pub fn reverse(self) -> Self {
        Self { rest: self.remaining(), fetched: VecDeque::new(), is_reverse: true, ..self }
    }

    /// Sets the maximum number of entries in a page, at least 1. The default is 1,000. A page also ends after about
    /// 10,000 entries, after 1 MiB, and at the end of a range.
    pub fn page_rows(self, rows: u32) -> Self {
        Self { page_rows: rows.max(1) as usize, ..self }
    }

    /// The span of keys that the scan has not returned yet. A new scan of these keys continues this scan.
    pub fn remaining(&self) -> Span {
        let fetched = self.fetched.iter().map(|entry| Span::key(&entry.key));
        let rest = Some(self.rest.clone()).filter(|rest| !rest.is_empty());
        fetched.chain(rest).reduce(|hull, span| hull.hull(&span)).unwrap_or_else(|| self.rest.clone())
    }

    /// Returns the next entries, at least one, or `None` at the end. Each page has the handle's timeout.
    ///
    /// # Errors
    /// Fails if the page cannot be read. The scan keeps its position, so you can repeat the call.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Entry>>> {
        self.fetch().await?;
        Ok(Some(Vec::from(std::mem::take(&mut self.fetched))).filter(|entries| !entries.is_empty()))
    }

    async fn fetch(&mut self) -> Result<()> {
        let mut sender = Sender::new(self.db.clone());
        while self.fetched.is_empty() && !self.rest.is_empty() {
            let before = self.rest.clone();
            let heads = Reader::plain(&sender).page(&mut self.rest, self.is_reverse, self.page_rows).await?;
            self.fetched.extend(heads.into_iter().map(|(key, head)| Entry::stored(key, head)));
            // Progress restarts the timeout, because any number of empty ranges may come before the next entry.
            if self.rest != before {
                sender = sender.renewed();
            }
        }
        Ok(())
    }
}

impl Iterator for Scan {
    type Item = Result<Entry>;

    /// Blocks while a page is fetched. An error is the last item.
    fn next(&mut self) -> Option<Result<Entry>> {
        if self.fetched.is_empty()
            && !self.has_failed
            && let Err(error) = pollster::block_on(self.fetch())
        {
            self.has_failed = true;
            return Some(Err(error));
        }
        self.fetched.pop_front().map(Ok)
    }
}
