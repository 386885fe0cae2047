//! `Status`: what the primary key of a transaction says about the transaction.

use crate::machine::{Cell, Date, TxnId};
use longboat_ranges::{Abort, Rows};
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Status {
    /// The transaction has neither committed nor aborted. `age` compares the wall clocks of two hosts, so it includes
    /// their skew.
    Undecided {
        age: Duration,
    },
    Committed,
    /// The transaction has aborted, or it has committed and left no lock. So a lock that remains may be dropped.
    Gone,
}

impl Status {
    pub(super) fn of(rows: &Rows<'_>, id: &TxnId) -> Result<Self, Abort> {
        let mut primary = Cell::load(rows, &id.primary)?;
        Ok(match primary.unlock(id) {
            Some(lock) => Self::Undecided { age: Date::today(rows)?.distance(lock.date) },
            None if primary.has_record(id) => Self::Committed,
            None => Self::Gone,
        })
    }
}
