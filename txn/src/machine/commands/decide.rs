//! `Decide`: commits a prepared transaction, at its primary key.

use super::Output;
use super::finish::release;
use crate::machine::cell::Record;
use crate::machine::{COMMITS, CONFLICTS, Cell, Locks, TxnId};
use longboat_ranges::{Abort, Bytes, Rows};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Decide {
    pub(crate) id: TxnId,
    /// The written keys in the primary key's range, which this command applies.
    pub(crate) keys: Vec<Bytes>,
    /// The written keys in other ranges. If there are none, no commit record is stored.
    pub(crate) others: Vec<Bytes>,
}

impl Decide {
    pub(super) fn apply(self, rows: &mut Rows<'_>) -> Result<Output, Abort> {
        let Self { id, keys, others } = self;
        let mut primary = Cell::load(rows, &id.primary)?;
        // A recovery or a restore may have brought back a lock that was abandoned.
        let is_same_tenure = rows.position()?.tenure == id.locked_at.tenure;
        let Some(lock) = primary.unlock(&id).filter(|_| is_same_tenure) else { return Ok(refuse(rows)) };
        if !others.is_empty() && !primary.add_record(Record { locked_at: id.locked_at, date: lock.date, keys: others })
        {
            return Ok(refuse(rows));
        }
        primary.set(rows, lock.value)?;
        primary.save(rows, &id.primary)?;
        for key in keys.iter().filter(|key| **key != id.primary) {
            release(rows, &id, key, true)?;
        }
        rows.count(COMMITS, 1);
        Ok(Output::Done)
    }
}

fn refuse(rows: &Rows<'_>) -> Output {
    rows.count(CONFLICTS, 1);
    Output::Conflict(Locks::new())
}
