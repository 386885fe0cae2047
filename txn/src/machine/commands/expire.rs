//! `Expire`: deletes the keys that a query has found to be past their deadline.
//!
//! A key exists until this command deletes it. So clocks choose when a key expires, but never make two readers
//! disagree.

use super::Output;
use crate::machine::{Cell, EXPIRED_KEYS};
use longboat_ranges::{Abort, Bytes, Position, Rows};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Expire {
    /// Each key with its expired version. A key that has been written or locked since is left alone.
    pub(crate) keys: Vec<(Bytes, Position)>,
}

impl Expire {
    pub(super) fn apply(self, rows: &mut Rows<'_>) -> Result<Output, Abort> {
        let mut deleted = 0;
        for (key, version) in &self.keys {
            let mut cell = Cell::load(rows, key)?;
            if cell.lock.is_none() && cell.head.as_ref().is_some_and(|head| head.version == *version) {
                cell.set(rows, None)?;
                cell.save(rows, key)?;
                deleted += 1;
            }
        }
        rows.count(EXPIRED_KEYS, deleted);
        Ok(Output::Done)
    }
}
