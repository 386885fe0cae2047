//! `Commit`: a whole transaction in one log entry.

use super::Output;
use super::admit::admit;
use crate::machine::{COMMITS, Stamp, Write};
use longboat_ranges::{Abort, Rows};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Commit {
    /// At most one write per key, in the order of the keys.
    pub(crate) writes: Vec<Write>,
    pub(crate) stamps: Vec<Stamp>,
    /// Whether the output reports the commit's log position. Each replica must then store that output in an extra row.
    pub(crate) reports_position: bool,
}

impl Commit {
    pub(super) fn apply(self, rows: &mut Rows<'_>) -> Result<Output, Abort> {
        let cells = match admit(rows, &self.writes, &self.stamps)? {
            Ok(cells) => cells,
            Err(refusal) => return Ok(refusal),
        };
        for (Write { key, value }, mut cell) in self.writes.into_iter().zip(cells) {
            if value.is_some() || cell.head.is_some() {
                cell.set(rows, value)?;
                cell.save(rows, &key)?;
            }
        }
        rows.count(COMMITS, 1);
        Ok(if self.reports_position { Output::DoneAt(rows.position()?) } else { Output::Done })
    }
}
