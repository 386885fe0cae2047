//! The client: transactions as ordinary code over the commands and queries of the machine. The client runs on a host
//! and in a front end alike, and must not depend on the module `host`.

mod backup;
mod commit;
mod db;
mod lease;
mod reader;
mod request;
pub(crate) mod resolve;
mod scan;
mod scanned;
pub(crate) mod sender;
#[cfg(feature = "steps")]
pub mod steps;
mod subscribe;
mod transact;
mod tx;
mod workspace;

pub use backup::BackupEntries;
pub use db::Db;
pub use lease::Lease;
pub use request::Request;
pub use scan::Scan;
pub use tx::Tx;

/// Copies a key or a value of the application.
fn copy(bytes: impl AsRef<[u8]>) -> longboat_ranges::Bytes {
    longboat_ranges::Bytes::copy_from_slice(bytes.as_ref())
}
