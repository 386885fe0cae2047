//! Shares a replica's cursor table with the threads that serve change streams.
//!
//! Invariant: the table is published before the applied index, so a reader that has seen an index sees its changes.

use crate::shared::GroupShared;
use longboat_rsm::cursor::Cursors;

impl GroupShared {
    /// The cursor table, if the group has cursors. It is at or past the applied index.
    pub fn cursors(&self) -> Option<Cursors> {
        self.cold.lock().as_ref()?.cursors.clone()
    }

    /// Publishes the state machine's table, which a control entry or a recovery may have replaced.
    pub(crate) fn publish_cursors(&self, cursors: Option<Cursors>) {
        let mut cold = self.cold.lock();
        if cursors.is_some() || cold.is_some() {
            let before = std::mem::replace(&mut cold.get_or_insert_default().cursors, cursors);
            drop(cold);
            // Outside the lock, because it may free a large backlog.
            drop(before);
        }
    }
}
