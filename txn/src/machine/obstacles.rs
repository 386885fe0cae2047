//! The obstacles that a request has met and that a client must clear: the locks of other transactions, and expired
//! keys.

use super::{Cell, Date, TxnId};
use longboat_ranges::{Bytes, Position};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The locked keys of each transaction.
pub(crate) type Locks = BTreeMap<TxnId, Vec<Bytes>>;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Obstacles {
    pub(crate) locks: Locks,
    /// Each key with the version whose deadline has passed.
    pub(crate) expired: Vec<(Bytes, Position)>,
}

impl Obstacles {
    pub(crate) fn is_empty(&self) -> bool {
        self.locks.is_empty() && self.expired.is_empty()
    }

    /// Adds the cell to the obstacles if the cell blocks a read. Returns whether the cell was added.
    pub(super) fn note(&mut self, key: &Bytes, cell: &Cell, today: Date) -> bool {
        match (&cell.lock, &cell.head) {
            (Some(lock), _) => self.locks.entry(lock.id.clone()).or_default().push(key.clone()),
            (None, Some(head)) if head.is_expired(today) => self.expired.push((key.clone(), head.version)),
            (None, _) => return false,
        }
        true
    }
}
