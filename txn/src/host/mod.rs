//! What a host adds: the key space in its store, a handle, and the sweeper.

mod sweeper;

use crate::client::Db;
use crate::error::Result;
use crate::machine::Machine;
use longboat::NodeHost;
use longboat_ranges::{RangeStore, Ranges};

/// Adds key spaces with transactions to a [`RangeStore`]. Requires the `host` feature.
pub trait Transactional {
    /// Adds the key space `name`, which a [`Db`] reads and writes.
    ///
    /// Its ranges split by size. A transaction within one range is several times cheaper, so consider
    /// [`RangeStore::keep_together`]. [`RangeStore::split_by_load`] also spreads busy ranges.
    #[must_use]
    fn transactional(self, name: &str) -> Self;
}

impl Transactional for RangeStore {
    fn transactional(self, name: &str) -> Self {
        self.space::<Machine>(name).task(name, sweeper::run)
    }
}

impl Db {
    /// Returns a handle to the key space `name` on a host. Requires the `host` feature.
    ///
    /// # Errors
    /// See [`Db::connect`].
    pub fn new(host: &NodeHost, name: &str) -> Result<Self> {
        Ok(Self::over(Ranges::new(host, name)?))
    }
}
