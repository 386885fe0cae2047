//! `Read`: validates earlier reads and reads further keys, atomically within one range.
//!
//! Invariant: a read returns nothing beyond a locked or expired key. Its results end at the first such key, and it
//! reports all locked and expired keys in its page.

use super::PAGE_BYTES;
use crate::limits::ROWS_MAX;
use crate::machine::{Cell, Date, Head, Obstacles, Stamp, TxnId, hull, successor};
use longboat_ranges::{Abort, Bytes, Position, Row, Rows, Span};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Read {
    pub(crate) wanted: Wanted,
    pub(crate) stamps: Vec<Stamp>,
    /// The transaction whose locks the stamps ignore.
    pub(crate) own: Option<TxnId>,
    /// Whether the reader is a transaction. Only such a reader has stamps and needs the range's log position, which
    /// costs an extra lookup in the store.
    pub(crate) is_stamped: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Wanted {
    /// The keys to read, in ascending order. The list is empty if the query only validates stamps.
    Keys(Vec<Bytes>),
    Page {
        span: Span,
        is_reverse: bool,
        rows_max: usize,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Found {
    pub(crate) heads: Vec<(Bytes, Head)>,
    /// Where the read has ended, unless it is complete. The read covers the keys before this boundary, or in reverse
    /// the keys from this boundary on.
    pub(crate) boundary: Option<Bytes>,
    pub(crate) obstacles: Obstacles,
    pub(crate) at: Position,
    pub(crate) today: Date,
    /// Whether some stamp [is unsure](Stamp::is_unsure).
    pub(crate) is_unsure: bool,
}

impl Read {
    pub(super) fn span(&self) -> Span {
        match &self.wanted {
            Wanted::Keys(keys) => hull(keys.iter().map(|key| &key[..]), &self.stamps),
            Wanted::Page { span, .. } => self.stamps.iter().fold(span.clone(), |hull, stamp| hull.hull(&stamp.span())),
        }
    }

    /// Returns `None` if a stamp is no longer valid.
    pub(super) fn answer(self, rows: &Rows<'_>) -> Result<Option<Found>, Abort> {
        let mut found = Found {
            heads: Vec::new(),
            boundary: None,
            obstacles: Obstacles::default(),
            at: Position::default(),
            today: Date::today(rows)?,
            is_unsure: false,
        };
        if self.is_stamped {
            found.at = rows.position()?;
            if !Stamp::all_hold(&self.stamps, rows, found.at, self.own.as_ref(), |_| None)? {
                return Ok(None);
            }
            let mark = rows.mark()?;
            found.is_unsure = self.stamps.iter().any(|stamp| stamp.is_unsure(mark));
        }
        let keyed = |row: Result<Row, Abort>| row.map(|(key, row)| (Bytes::from(key), row));
        match self.wanted {
            Wanted::Keys(keys) => {
                let stored = keys.into_iter().filter_map(|key| Some(rows.get(&key).transpose()?.map(|row| (key, row))));
                found.fill(stored, false, usize::MAX)?;
            }
            Wanted::Page { span, is_reverse: false, rows_max } => {
                found.fill(rows.scan(span).map(keyed), false, rows_max)?
            }
            Wanted::Page { span, rows_max, .. } => found.fill(rows.scan_back(span).map(keyed), true, rows_max)?,
        }
        Ok(Some(found))
    }
}

impl Found {
    /// Fills the answer with one page of `rows`. A page may have as many rows as a whole transaction may read, because
    /// a concurrent write between two pages would cause a conflict.
    fn fill(
        &mut self,
        rows: impl Iterator<Item = Result<(Bytes, Vec<u8>), Abort>>,
        is_reverse: bool,
        rows_max: usize,
    ) -> Result<(), Abort> {
        let boundary =
            |key: &Bytes, covers_key| if covers_key == is_reverse { key.clone() } else { successor(key).into() };
        let mut bytes = 0;
        // Expired keys do not count towards `rows_max`. Otherwise a scan with a small limit would find and delete them
        // one at a time.
        let mut possible_heads = 0;
        for (visited, row) in (1..).zip(rows) {
            let (key, row) = row?;
            let cell = Cell::decode(&row)?;
            bytes += key.len() + row.len();
            possible_heads +=
                usize::from(cell.lock.is_some() || cell.head.as_ref().is_some_and(|it| !it.is_expired(self.today)));
            if self.obstacles.note(&key, &cell, self.today) {
                self.boundary.get_or_insert_with(|| boundary(&key, false));
            } else if self.boundary.is_none() {
                self.heads.extend(cell.head.map(|head| (key.clone(), head)));
            }
            if possible_heads >= rows_max || visited > ROWS_MAX || bytes >= PAGE_BYTES {
                self.boundary.get_or_insert_with(|| boundary(&key, true));
                break;
            }
        }
        Ok(())
    }
}
