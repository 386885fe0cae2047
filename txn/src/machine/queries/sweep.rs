//! `Swept`: the old locks, old records and expired keys in one page of a range.

use super::PAGE_BYTES;
use crate::machine::{Cell, Date, Locks, Obstacles, TxnId, successor};
use longboat_ranges::{Abort, Bytes, Rows, Span};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The sweeper ignores locks and commit records below this age, so that the transaction's own client can clean them up.
const GRACE: Duration = Duration::from_secs(5);
const PAGE_ROWS: usize = 1_000;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Swept {
    pub(crate) obstacles: Obstacles,
    /// The keys that each committed transaction may still have locked.
    pub(crate) records: Locks,
    /// The number and the size of the visited rows.
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
    /// The keys after the page, through the last row that the span has now. This bound lets a pass end even while
    /// higher keys keep being inserted.
    pub(crate) rest: Option<Span>,
    /// How soon another of these rows will need a sweep, even if nothing is written.
    pub(crate) due_in: Option<Duration>,
}

impl Swept {
    pub(super) fn of(rows: &Rows<'_>, span: Span) -> Result<Self, Abort> {
        let today = Date::today(rows)?;
        let mut swept = Self::default();
        for row in rows.scan(&span) {
            let (key, row) = row?;
            let key = Bytes::from(key);
            swept.visit(&key, &Cell::decode(&row)?, today);
            swept.rows += 1;
            swept.bytes += key.len() + row.len();
            if swept.rows >= PAGE_ROWS || swept.bytes >= PAGE_BYTES {
                let last = rows.scan_back(&span).next().transpose()?;
                swept.rest = last.map(|(last, _)| Span::from(successor(&key)..=last)).filter(|rest| !rest.is_empty());
                break;
            }
        }
        Ok(swept)
    }

    fn visit(&mut self, key: &Bytes, cell: &Cell, today: Date) {
        if let Some(lock) = &cell.lock {
            // A lock may remain after the sweeper has tried to clear it, if another client has just ended the lock's
            // transaction.
            self.postpone(GRACE);
            if today.distance(lock.date) >= GRACE {
                self.obstacles.note(key, cell, today);
            }
        } else if !self.obstacles.note(key, cell, today)
            && let Some(deadline) = cell.head.as_ref().and_then(|head| head.value.deadline)
        {
            self.postpone(today.distance(deadline));
        }
        for record in cell.records() {
            if today.distance(record.date) < GRACE {
                self.postpone(GRACE);
            } else {
                self.records.insert(TxnId { primary: key.clone(), locked_at: record.locked_at }, record.keys.clone());
            }
        }
    }

    fn postpone(&mut self, delay: Duration) {
        self.due_in = Some(self.due_in.map_or(delay, |due_in| due_in.min(delay)));
    }
}
