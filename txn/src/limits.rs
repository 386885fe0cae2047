//! The limits of a transaction. A transaction that exceeds a limit fails with [`ErrorKind::TooLarge`], without an
//! effect. No limit gets tighter when a range splits.
//!
//! A transaction also has a [timeout](crate::Db::with_timeout), and uses the keys of one key space.

use crate::error::{Error, ErrorKind, Result};

/// The maximum size of a key: 8 KiB.
pub const KEY_BYTES_MAX: usize = longboat_ranges::KEY_BYTES_MAX;
/// The maximum size of a value: 1 MiB.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of keys that a transaction writes, and separately of keys that it reads: 10,000 each.
pub const ROWS_MAX: usize = 10_000;
/// The maximum total size of the values that a transaction writes: 2 MiB.
pub const WRITTEN_BYTES_MAX: usize = 2 << 20;
/// The maximum total size of the keys that a transaction writes or gets, and of the bounds of its scans: 1 MiB.
pub const KEYS_BYTES_MAX: usize = 1 << 20;
/// The maximum total size of the keys and values that a transaction reads: 16 MiB.
pub const READ_BYTES_MAX: usize = 16 << 20;
/// The maximum total size of the values that a transaction replaces or deletes in one range: 16 MiB.
// Replicas use this limit to decide a command's outcome, so it must never change.
pub const REPLACED_BYTES_MAX: usize = 16 << 20;
/// The maximum number of read calls in a transaction: 1,000. Each call checks all earlier reads again, so read many
/// keys with [`get_many`](crate::Tx::get_many) or a scan.
pub const READ_CALLS_MAX: usize = 1_000;

/// Fails if `amount` exceeds `limit`. `what` names the amount and its unit.
pub(crate) fn check(what: &str, amount: usize, limit: usize) -> Result<()> {
    if amount <= limit {
        return Ok(());
    }
    Err(Error::new(ErrorKind::TooLarge, format_args!("{what}: {amount}, and the limit is {limit}")))
}

pub(crate) fn check_key(key: &[u8]) -> Result<()> {
    check("the bytes of a key", key.len(), KEY_BYTES_MAX)
}
