//! `Finish`: applies or drops the locks of a transaction whose outcome is known. The command may be repeated or
//! delayed.

use super::Output;
use crate::machine::{Cell, RESOLVED_LOCKS, TxnId};
use longboat_ranges::{Abort, Bytes, Rows};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Finish {
    pub(crate) id: TxnId,
    pub(crate) keys: Vec<Bytes>,
    pub(crate) commits: bool,
    /// Whether the transaction's own client sends this command. Only the metrics differ.
    pub(crate) is_own: bool,
}

impl Finish {
    pub(super) fn apply(self, rows: &mut Rows<'_>) -> Result<Output, Abort> {
        let mut released = 0;
        for key in &self.keys {
            released += u64::from(release(rows, &self.id, key, self.commits)?);
        }
        if !self.is_own {
            rows.count(RESOLVED_LOCKS, released);
        }
        Ok(Output::Done)
    }
}

/// Removes the lock that `id` has on `key`, and returns whether there was such a lock.
pub(super) fn release(rows: &mut Rows<'_>, id: &TxnId, key: &[u8], commits: bool) -> Result<bool, Abort> {
    let mut cell = Cell::load(rows, key)?;
    let Some(lock) = cell.unlock(id) else { return Ok(false) };
    if commits {
        cell.set(rows, lock.value)?;
    }
    cell.save(rows, key).map(|()| true)
}
