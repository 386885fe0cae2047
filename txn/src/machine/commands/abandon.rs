//! `Abandon`: aborts a transaction that has not committed, by removing the lock of its primary key.

use super::Output;
use super::finish::release;
use crate::machine::{Cell, RESOLVED_LOCKS, TxnId};
use longboat_ranges::{Abort, Rows};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Abandon {
    pub(crate) id: TxnId,
}

impl Abandon {
    pub(super) fn apply(self, rows: &mut Rows<'_>) -> Result<Output, Abort> {
        let Self { id } = &self;
        if release(rows, id, &id.primary, false)? {
            rows.count(RESOLVED_LOCKS, 1);
            return Ok(Output::Done);
        }
        Ok(if Cell::load(rows, &id.primary)?.has_record(id) { Output::Committed } else { Output::Gone })
    }
}
