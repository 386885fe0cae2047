//! A sharded, ordered store on [Longboat](longboat). You write what a command does to rows. This crate stores the rows
//! in RocksDB, routes each request to its range, and applies each command exactly once. The crate also splits ranges as
//! they grow, and merges ranges that are nearly empty.
//!
//! A *key space* is a named, ordered set of rows. It is divided into *ranges*, each a Raft group that owns a [`Span`]
//! of keys.
//!
//! | To | Use |
//! | --- | --- |
//! | Store keys and values, without any code | [`Kv`] |
//! | Define commands and queries of your own | [`RangeMachine`], over [`Rows`] |
//! | Open a host with key spaces | [`RangeStore::open`], or [`RangeStore::open_dev`] to try it out |
//! | Write, read, scan and watch a key space | [`Ranges::new`] on a host, [`Ranges::connect`] in a front end |
//! | Keep a cache current | [`Ranges::subscribe`] |
//! | Read rows from a backup | [`BackupRows`] |
//! | Test your machine | the `testing` module (feature `testing`) |
//!
//! # Examples
//! ```
//! use longboat_ranges::{Abort, RangeMachine, RangeStore, Ranges, Rows, Span};
//!
//! struct Counters;
//!
//! impl RangeMachine for Counters {
//!     type Command = (String, u64); // Adds to a counter.
//!     type Output = u64;
//!     type Query = String;
//!     type Answer = u64;
//!     const NAME: &str = "counters";
//!
//!     fn command_span((name, _): &(String, u64)) -> Span {
//!         Span::key(name)
//!     }
//!
//!     fn query_span(name: &String) -> Span {
//!         Span::key(name)
//!     }
//!
//!     fn apply(rows: &mut Rows, (name, amount): (String, u64)) -> Result<u64, Abort> {
//!         let total = Self::lookup(rows, name.clone())?.checked_add(amount).ok_or(Abort::new("overflow"))?;
//!         rows.put(name, total.to_be_bytes())?;
//!         Ok(total)
//!     }
//!
//!     fn lookup(rows: &Rows, name: String) -> Result<u64, Abort> {
//!         let Some(bytes) = rows.get(name)? else { return Ok(0) };
//!         Ok(u64::from_be_bytes(bytes[..].try_into()?))
//!     }
//! }
//!
//! # let directory = tempfile::tempdir()?;
//! # let data_dir = directory.path().to_owned();
//! let host = RangeStore::new().space::<Counters>("counters").open_dev(data_dir)?;
//! let counters = Ranges::<Counters>::new(&host, "counters")?;
//! # let counters = counters.with_timeout(std::time::Duration::from_secs(60));
//!
//! assert_eq!(counters.write(("visits".into(), 5)).wait()?, 5);
//! assert_eq!(counters.read("visits".into()).wait()?, 5); // `.await` works as well
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![forbid(unsafe_code)]

mod client;
#[cfg(feature = "host")]
mod host;
#[cfg_attr(not(feature = "host"), expect(dead_code, reason = "only a host runs a machine and changes a descriptor"))]
mod model;
#[cfg(feature = "testing")]
pub mod testing;

/// The type to use for byte strings in your commands, queries and results. `Bytes` has the same encoding as `Vec<u8>`,
/// but serde copies it in one step instead of byte by byte.
pub use bytes::Bytes;
pub use client::call::Call;
pub use client::{BATCH_ITEMS_MAX, BackupRows, Change, Outcomes, Ranges, Scan, Subscription, Watch, WatchInfo};
#[cfg(feature = "host")]
pub use host::{local::LedRange, local::LocalRanges, range_store::RangeStore, store::memory::MemoryStore};
pub use model::context::Position;
pub use model::descriptor::RangeInfo;
pub use model::error::{Error, ErrorKind};
pub use model::kv::{Kv, KvCommand, KvOutput};
pub use model::machine::RangeMachine;
pub use model::rows::{Abort, KEY_BYTES_MAX, Rows, VALUE_BYTES_MAX};
pub use model::span::Span;
pub use model::step::MERGE_BYTES_MAX;
pub use model::store::Row;
