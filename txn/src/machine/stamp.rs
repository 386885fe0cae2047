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
    /// Requires only that the key has existed since the log position `created`, whatever its value. So renewing a lease
    /// does not conflict with the transactions that require the lease.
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

    /// Advances the stamp to a log position at which it was found to be still valid.
    pub(crate) fn refresh(&mut self, held_at: Position) {
        if let Self::Key { at, .. } | Self::Span { at, .. } = self {
            *at = held_at;
        }
    }

    /// Whether a key may have been inserted and deleted again since the read. The stamp is then valid now, but may have
    /// been invalid in between.
    pub(super) fn is_unsure(&self, mark: Position) -> bool {
        matches!(self, Self::Key { at, exists: false, .. } | Self::Span { at, .. } if mark > *at)
    }

    /// Whether all `stamps` are still valid at `now`, the range's current log position. The locks of the transaction
    /// `own` are ignored. `loaded` returns the cells that the caller has already read.
    pub(super) fn all_hold<'a>(
        stamps: &[Self],
        rows: &Rows<'_>,
        now: Position,
        own: Option<&TxnId>,
        loaded: impl Fn(&Bytes) -> Option<&'a Cell>,
    ) -> Result<bool, Abort> {
        for stamp in stamps {
            let holds = match stamp {
                Self::Key { at, .. } | Self::Span { at, .. } if *at == now => true,
                // After a recovery or a restore, a row may be older than the row that was read.
                Self::Key { at, .. } | Self::Span { at, .. } if at.tenure != now.tenure => false,
                Self::Key { key, .. } | Self::Life { key, .. } => match loaded(key) {
                    Some(cell) => stamp.accepts(cell, own),
                    None => stamp.accepts(&Cell::load(rows, key)?, own),
                },
                Self::Span { span, heads, .. } => stamp.count_heads(rows, span, own)? == Some(*heads),
            };
            if !holds {
                rows.count(super::CONFLICTS, 1);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Counts the committed values in `span`. Returns `None` if some key is locked or was written after the read.
    fn count_heads(&self, rows: &Rows<'_>, span: &Span, own: Option<&TxnId>) -> Result<Option<usize>, Abort> {
        let mut heads = 0;
        for row in rows.scan(span) {
            let cell = Cell::decode(&row?.1)?;
            if !self.accepts(&cell, own) {
                return Ok(None);
            }
            heads += usize::from(cell.head.is_some());
        }
        Ok(Some(heads))
    }

    /// Whether the cell of one of the stamp's keys is unchanged since the read, and not locked by another transaction.
    fn accepts(&self, cell: &Cell, own: Option<&TxnId>) -> bool {
        let is_unchanged = match (self, &cell.head) {
            (Self::Key { at, exists, .. }, Some(head)) => *exists && head.version <= *at,
            (Self::Key { exists, .. }, None) => !exists,
            (Self::Span { at, .. }, head) => head.as_ref().is_none_or(|head| head.version <= *at),
            (Self::Life { created, .. }, head) => head.as_ref().is_some_and(|head| head.created == *created),
        };
        is_unchanged && cell.lock.as_ref().is_none_or(|lock| Some(&lock.id) == own)
    }
}
