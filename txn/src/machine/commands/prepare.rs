//! `Prepare`: locks the keys that a transaction writes in one range.

use super::Output;
use super::admit::admit;
use crate::machine::cell::Lock;
use crate::machine::{Date, Stamp, TxnId, Write};
use longboat_ranges::{Abort, Bytes, Position, Rows};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Prepare {
    pub(crate) primary: Bytes,
    /// `None` in the command that locks the primary key. That command comes first, and it outputs the log position that
    /// the later `Prepare` commands pass here.
    pub(crate) locked_at: Option<Position>,
    pub(crate) date: Date,
    /// At most one write per key, in the order of the keys.
    pub(crate) writes: Vec<Write>,
    /// The stamps of the keys that the transaction both reads and writes. The locks keep these reads valid until the
    /// transaction commits or aborts.
    pub(crate) stamps: Vec<Stamp>,
}

impl Prepare {
    pub(super) fn apply(self, rows: &mut Rows<'_>) -> Result<Output, Abort> {
        let cells = match admit(rows, &self.writes, &self.stamps)? {
            Ok(cells) => cells,
            Err(refusal) => return Ok(refusal),
        };
        let id = TxnId { primary: self.primary, locked_at: self.locked_at.unwrap_or(rows.position()?) };
        for (Write { key, value }, mut cell) in self.writes.into_iter().zip(cells) {
            cell.lock = Some(Lock { id: id.clone(), date: self.date, value });
            cell.save(rows, &key)?;
        }
        Ok(if self.locked_at.is_none() { Output::DoneAt(id.locked_at) } else { Output::Done })
    }
}
