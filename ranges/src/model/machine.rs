//! `RangeMachine`: the application's commands and queries.

use crate::model::rows::{Abort, KEY_BYTES_MAX, Rows};
use crate::model::span::{Shown, Span};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The commands and queries of a key space, over ordered rows. The [crate documentation](crate) has an example.
///
/// A machine has no state but its rows, and **every function must be deterministic**: no clocks, randomness or hash map
/// iteration order. A panic in [`apply`](Self::apply) stops the replica.
///
/// The four associated types are encoded with [postcard](https://docs.rs/postcard). Logs keep old commands, so change
/// the types only by appending enum variants.
pub trait RangeMachine: 'static {
    /// A write, replicated through the log of one range.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command. The output is replicated, so every build must return the same output for a command.
    /// Only the message of an [`Abort`] may differ.
    type Output: Serialize + DeserializeOwned + Send + 'static;
    /// A read.
    type Query: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a query.
    type Answer: Serialize + DeserializeOwned + Send + 'static;

    /// The machine's name, which ties a key space to this machine. A host or a handle whose machine has another name is
    /// refused. **Never change the name.**
    ///
    /// This name and the key space's name may have 56 bytes together. [`Kv`](crate::Kv) has the empty name.
    const NAME: &str;

    /// The machine's version. Raise it in each build that adds commands, and return the new version for those commands
    /// from [`command_version`](Self::command_version).
    const VERSION: u32 = 1;

    /// Whether a busy range splits even if it is small. Set this to `true` only if no request has keys of several
    /// [partitions](Self::partition), except through [`write_across`](crate::Ranges::write_across) and
    /// [`read_across`](crate::Ranges::read_across). Any other request across partitions fails once a split has divided
    /// its span between two ranges.
    const SPLITS_BY_LOAD: bool = false;

    /// The machine's `VERSION` in which this command was introduced. The command is refused until every host has that
    /// version, and `longboat upgrade finalize` has run. See [`Factory::version`](longboat::Factory::version).
    fn command_version(_command: &Self::Command) -> u32 {
        1
    }

    /// Whether a command deletes more than it writes. Only such commands are accepted while the hosts have less free
    /// disk space than `disk_reserve_bytes`. In that state the commands use no client session to detect duplicates, so
    /// a command that may have been applied is not retried.
    fn frees_space(_command: &Self::Command) -> bool {
        false
    }

    /// The keys that a command may read and write. The command goes to the range that has all of these keys.
    fn command_span(command: &Self::Command) -> Span;

    /// The keys that a query may read.
    fn query_span(query: &Self::Query) -> Span;

    /// Applies a command atomically. The command's reads see its own writes.
    ///
    /// # Errors
    /// An [`Abort`] discards the command's writes, and fails the call with
    /// [`ErrorKind::Aborted`](crate::ErrorKind::Aborted).
    fn apply(rows: &mut Rows<'_>, command: Self::Command) -> Result<Self::Output, Abort>;

    /// Answers a query from the rows at one moment.
    ///
    /// # Errors
    /// An [`Abort`] fails the call.
    fn lookup(rows: &Rows<'_>, query: Self::Query) -> Result<Self::Answer, Abort>;

    /// The prefix of `key` that names its *partition*. A split never separates the rows of a partition, so one request
    /// can always use [all of them](Span::prefix). By default each row is a partition of its own.
    ///
    /// The function must accept any bytes, and must never change. If it returns a prefix that is shorter than the key,
    /// it must return the same prefix for every key that begins with that prefix. A range does not split while the
    /// function panics at one of the range's keys.
    ///
    /// # Examples
    /// ```
    /// /// The key through its first slash.
    /// fn partition(key: &[u8]) -> &[u8] {
    ///     key.split_inclusive(|byte| *byte == b'/').next().unwrap_or(key)
    /// }
    /// assert_eq!(partition(b"alice/orders/7"), b"alice/");
    /// ```
    fn partition(key: &[u8]) -> &[u8] {
        key
    }
}

/// Describes why no range may start at `key`, or succeeds if a range may start there.
pub(crate) fn check_boundary<M: RangeMachine>(key: &[u8]) -> Result<(), String> {
    // A boundary may be one byte longer than a key, because the span of the longest key ends at such a boundary.
    if key.len() > KEY_BYTES_MAX + 1 {
        return Err(format!("the boundary has {} bytes, and a key at most {KEY_BYTES_MAX}", key.len()));
    }
    match M::partition(key) {
        partition if partition == key => Ok(()),
        partition => Err(format!("the boundary {} is inside the partition {}", Shown(key), Shown(partition))),
    }
}
