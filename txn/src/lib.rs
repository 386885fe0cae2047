//! Strictly serializable transactions over any keys of a sharded key space on [Longboat](longboat). Ranges split, merge
//! and move underneath, and the application does not notice.
//!
//! | To | Use |
//! | --- | --- |
//! | Add a key space to a host | [`Transactional::transactional`], or run `longboat serve` |
//! | Get a handle | [`Db::new`] on a host, [`Db::connect`] in a front end |
//! | Read and write several keys atomically | [`Db::transact`], with a [`Tx`] |
//! | Let a key expire | [`Db::put_for`], [`Tx::put_until`] |
//! | Hold a lock with a fencing token | [`Db::acquire`], [`Tx::require`] |
//! | Keep a cache current | [`Db::subscribe`] |
//! | Read more than a transaction may | [`Db::scan`], [`BackupEntries`] |
//!
//! [`limits`] lists the limits of a transaction.
//!
//! # Examples
//! ```
//! use longboat_ranges::RangeStore;
//! use longboat_txn::{Db, Error, Transactional};
//!
//! # let directory = tempfile::tempdir()?;
//! # let data_dir = directory.path().to_owned();
//! let host = RangeStore::new().transactional("files").open_dev(data_dir)?;
//! let db = Db::new(&host, "files")?;
//! # let db = db.with_timeout(std::time::Duration::from_secs(60));
//! db.put("draft", "some text").wait()?; // `.await` works as well
//!
//! let rename = db.transact(async |tx| {
//!     let Some(text) = tx.get("draft").await? else { return Ok(false) };
//!     tx.delete("draft");
//!     tx.put("final", text);
//!     Ok::<_, Error>(true)
//! });
//! assert!(rename.wait()?);
//! assert_eq!(db.get("draft").wait()?, None);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![forbid(unsafe_code)]

mod client;
mod entry;
mod error;
#[cfg(feature = "host")]
mod host;
pub mod limits;
mod machine;

#[cfg(feature = "steps")]
#[doc(hidden)]
pub use client::steps;
pub use client::{BackupEntries, Db, Lease, Request, Scan, Tx};
pub use entry::{Entry, Version};
pub use error::{Error, ErrorKind};
#[cfg(feature = "host")]
pub use host::Transactional;
pub use longboat_ranges::{Span, Subscription};
