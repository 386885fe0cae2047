//! What a request can learn about its replica besides the rows.

use serde::{Deserialize, Serialize};
use std::io;
use std::time::SystemTime;

/// A point in the sequence of commands for a key, from [`Rows::position`](crate::Rows::position).
///
/// The positions of a key only rise, also through splits, merges, restores and recoveries. The commands of a
/// [batch](crate::Ranges::write_many) may share a position. Positions of keys in different ranges are unrelated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// A counter that rises when a merge moves the key to another group. It also rises when the key is served again
    /// after a pause, a restore or a recovery. Between two positions with the same tenure, the key has lost no write.
    pub tenure: u64,
    /// An index in the log of the key's range.
    pub index: u64,
}

/// The replica that runs a request. [`Rows`](crate::Rows) documents the methods of this trait.
pub(crate) trait Context {
    fn is_query(&self) -> bool;

    fn position(&self) -> io::Result<Position>;

    fn mark(&self) -> Position;

    fn raise_mark(&self, position: Position);

    fn date(&self) -> SystemTime;

    fn count(&self, event: &'static str, amount: u64);
}
