//! An on-disk key-value state machine with one RocksDB per replica.
//!
//! - The applied index is written atomically with the commands' changes, so it is exact after any crash.
//! - Applying does not sync, because the Raft log can replay whatever a power failure loses.
//! - Snapshots are written from a checkpoint while commands continue.
//! - A received snapshot is restored beside the old state and replaces it atomically.
//!
//! The file `current` names the active subdirectory. Other subdirectories are still being read or were left by a crash.

mod state;

pub use state::{Change, DiskKv, Done, Question, Shown};
