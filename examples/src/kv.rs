//! The replicated state of one data group: a range of slots and their keys, in memory or on disk.

mod codec;
mod disk;
mod memory;
mod shard;
mod snapshot;
mod stamp;
#[cfg(test)]
mod tests;

pub use disk::{Database, DiskShard};
pub use memory::Kv;
pub use shard::{Ownership, Shard, SplitPlan};
pub use stamp::{Stamp, Stamped};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// When a `SET` takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum When {
    /// In any case.
    Always,
    /// Only if the key is not there: `NX`.
    Absent,
    /// Only if the key is there: `XX`.
    Present,
}

/// A replicated command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Sets a key.
    Set {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
        /// On which condition.
        when: When,
    },
    /// Removes a key.
    Del {
        /// The key.
        key: Bytes,
    },
    /// Adds to a decimal number; a missing key counts as 0.
    Incr {
        /// The key.
        key: Bytes,
        /// The amount.
        by: i64,
    },
    /// Runs steps in order, with nothing between them. As in Redis, a step that fails does not undo the others.
    Transaction(Vec<Step>),
    /// A step of a merge, or the cancellation of a split.
    Reshard {
        /// The slot map's operation. A group ignores the steps of operations that it has completed, so a step may be
        /// repeated or arrive late.
        operation: u64,
        /// What to do.
        step: Reshard,
    },
}

/// A change to the slots of a group. The encoding is stored: only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reshard {
    /// Completes the operation with these slots: none to freeze the group, or the present ones to cancel a split.
    Assign(Range<u16>),
    /// Stores keys of a frozen group, in key order. They are not visible yet.
    Import(Vec<Pair>),
    /// Completes a merge, which makes the imported keys visible.
    Activate {
        /// The frozen group.
        source: u64,
        /// The slots of both groups.
        slots: Range<u16>,
        /// The first slot of the frozen group.
        at: u16,
        /// The number of imported keys.
        keys: u64,
    },
    /// Records that the group may serve in this epoch. It completes no operation. Needs feature level 3.
    Confirm(u64),
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Output {
    /// The key was set.
    Set,
    /// The condition did not hold; nothing changed.
    NotSet,
    /// Keys removed, or the number after an increment.
    Number(i64),
    /// The value is not an integer or would overflow; nothing changed.
    NoNumber,
    /// The answer to a query in a transaction.
    Read(Answer),
    /// The result of each step of a transaction.
    Steps(Vec<Output>),
    /// The group does not own the slot of a key; nothing changed.
    Moved,
    /// Another result, with the [`Stamp`] of its state machine.
    Stamped(u64, Box<Output>),
}

/// A read-only query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// The value of a key.
    Get(#[serde(with = "codec::bytes")] Bytes),
    /// Whether a key is there.
    Exists(#[serde(with = "codec::bytes")] Bytes),
    /// The number of keys in all slots.
    Count,
    /// The number of keys, if the group owns exactly these slots.
    CountIn(Range<u16>),
    /// The group's state apart from its keys.
    Describe,
    /// The next keys and values after this key, whether or not the group owns them.
    Page(Option<Vec<u8>>),
}

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The value, if the key is there.
    Value(#[serde(with = "codec::optional_bytes")] Option<Bytes>),
    /// A number: of keys, or 1 for a key that is there.
    Number(u64),
    /// The group does not own the slots.
    Moved,
    /// The answer to [`Query::Describe`].
    Shard(Box<Shard>),
    /// The answer to [`Query::Page`], which is empty after the last key.
    Page(Vec<Pair>),
    /// Another answer, with the [`Stamp`] of its state machine.
    Stamped(u64, Box<Answer>),
}

/// A part of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A command that changes one key.
    Write(Command),
    /// `Get`, `Exists` or `Count`, which sees the preceding steps.
    Read(Query),
}

impl Command {
    /// The key that it changes, or `None` if there may be several.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Set { key, .. } | Self::Del { key } | Self::Incr { key, .. } => Some(key),
            Self::Transaction(_) | Self::Reshard { .. } => None,
        }
    }

    /// The size of the keys and values that a client sent.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Set { key, value, .. } => key.len() + value.len(),
            Self::Del { key } | Self::Incr { key, .. } => key.len(),
            Self::Transaction(steps) => {
                let bytes = |step: &Step| match step {
                    Step::Write(command) => command.bytes(),
                    Step::Read(query) => query.key().map_or(0, Bytes::len),
                };
                steps.iter().map(bytes).sum()
            }
            Self::Reshard { .. } => 0,
        }
    }
}

impl Query {
    /// The key that it reads, or `None` if it concerns all.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Get(key) | Self::Exists(key) => Some(key),
            Self::Count | Self::CountIn(_) | Self::Describe | Self::Page(_) => None,
        }
    }
}

impl Step {
    /// The key that it uses, or `None` if it concerns all.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Write(command) => command.key(),
            Self::Read(query) => query.key(),
        }
    }
}
