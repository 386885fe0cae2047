//! `Stamp`: what a read has seen, in a form that its range can test later.

use super::{Cell, TxnId};
use longboat_ranges::{Abort, Bytes, Position, Rows, Span};
use serde::{Deserialize, Serialize};

/// A stamp *holds* if its keys are as they were read, and no other transaction has locked any of them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Stamp {
    Key {
        key: Bytes,
        at: Position,
        exists: bool,
    },
    Span {
        span: Span,
        at: Position,
        heads: usize,
    },
    /// The key exists since this position, whatever its value. So the renewal of a lease conflicts with nothing.
    Life {
        key: Bytes,
        created: Position,
    },
}

impl Stamp {
    pub(crate) fn span(&self) -> Span {
        match self {
            Self::Key { key, .. } | Self::Life { key, .. } => Span::key(key),
            Self::Span { span, .. } => span.clone(),
        }
    }

    /// The only key of the stamp, unless the stamp is of a scan.
    pub(crate) fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Key { key, .. } | Self::Life { key, .. } => Some(key),
            Self::Span { .. } => None,
        }
    }

    /// The size of the keys that the stamp names.
    pub(crate) fn key_bytes(&self) -> usize {
        match self {
            Self::Key { key, .. } | Self::Life { key, .. } => key.len(),
            Self::Span { span, .. } => span.start().len() + span.end().map_or(0, <[u8]>::len),
        }
    }

    /// Moves the stamp to a position at which it has held.
    pub(crate) fn refresh(&mut self, held_at: Position) {
        if let Self::Key { at, .. } | Self::Span { at, .. } = self {
            *at = held_at;
        }
    }

    /// Whether a key may have been inserted and deleted again since the read. The stamp then holds, but it may not have
    /// held all the time.
    pub(super) fn is_unsure(&self, mark: Position) -> bool {
        matches!(self, Self::Key { at, exists: false, .. } | Self::Span { at, .. } if mark > *at)
    }

    /// Whether all `stamps` hold at the position `now` of the rows. The locks of `own` do not count.
    pub(super) fn all_hold(
        stamps: &[Self],
        rows: &Rows<'_>,
        now: Position,
        own: Option<&TxnId>,
    ) -> Result<bool, Abort> {
        for stamp in stamps {
            if !stamp.holds(rows, now, own)? {
                rows.count(super::CONFLICTS, 1);
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn holds(&self, rows: &Rows<'_>, now: Position, own: Option<&TxnId>) -> Result<bool, Abort> {
        let is_free = |cell: &Cell| cell.lock.as_ref().is_none_or(|lock| Some(&lock.id) == own);
        let is_unchanged = |cell: &Cell, at| is_free(cell) && cell.head.as_ref().is_none_or(|head| head.version <= at);
        match self {
            Self::Key { at, .. } | Self::Span { at, .. } if *at == now => Ok(true),
            // After a recovery or a restore, a row may be older than the row that was read.
            Self::Key { at, .. } | Self::Span { at, .. } if at.tenure != now.tenure => Ok(false),
            Self::Key { key, at, exists } => {
                let cell = Cell::load(rows, key)?;
                Ok(is_unchanged(&cell, *at) && cell.head.is_some() == *exists)
            }
            Self::Span { span, at, heads } => {
                let mut found = 0;
                for row in rows.scan(span) {
                    let cell = Cell::decode(&row?.1)?;
                    if !is_unchanged(&cell, *at) {
                        return Ok(false);
                    }
                    found += usize::from(cell.head.is_some());
                }
                Ok(found == *heads)
            }
            Self::Life { key, created } => {
                let cell = Cell::load(rows, key)?;
                Ok(is_free(&cell) && cell.head.is_some_and(|head| head.created == *created))
            }
        }
    }
}
