//! `Purge`: deletes the record of a commit. The command is sent only after `Finish` has unlocked every key that the
//! commit record lists.

use super::Output;
use crate::machine::{Cell, TxnId};
use longboat_ranges::{Abort, Rows};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Purge {
    pub(crate) id: TxnId,
}

impl Purge {
    pub(super) fn apply(self, rows: &mut Rows<'_>) -> Result<Output, Abort> {
        let mut primary = Cell::load(rows, &self.id.primary)?;
        if primary.has_record(&self.id) {
            primary.remove_record(&self.id);
            primary.save(rows, &self.id.primary)?;
        }
        Ok(Output::Done)
    }
}
