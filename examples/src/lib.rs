//! Library code for the examples: `sharded_kv`, a key-value server that spreads hash slots over Raft groups,
//! `range_kv`, which keeps ranges of keys in RocksDB, and `disk_kv`, which has one on-disk group.

#![forbid(unsafe_code)]

pub mod client;
pub mod disk;
pub mod drivers;
pub mod host;
pub mod kv;
mod ordered;
pub mod output;
pub mod range;
pub mod resp;
pub mod server;
pub mod slot_map;
pub mod slots;
