//! Clusters, state machines and other fixtures for the tests of `longboat` and of the crates above it.
//!
//! Host IDs are plain numbers from 1, and every helper outside [`process`] panics if it fails. The crates below
//! `longboat` do not use this crate, so that their tests compile without waiting for `longboat`.
#![allow(clippy::unwrap_used)]

mod config;
mod disk;
mod events;
mod groups;
mod hosts;
mod journal;
mod machines;
mod network;
mod older_store;
mod probe;
pub mod process;
mod requests;
mod restore;
pub mod s3;
mod states;
mod system;
mod wait;

pub use config::{bootstrap, group_config, host_config, members, voters};
pub use disk::SlowDisk;
pub use events::Events;
pub use groups::{Groups, nth_after};
pub use hosts::{Hosts, Setup, add_absent_peer, connect};
pub use journal::damage_journal;
pub use machines::{Filed, InFile, InMemory, Sink, State, TestMachine, Viewed};
pub use network::Network;
pub use older_store::older_store;
pub use probe::{Call, Probe};
pub use process::Process;
pub use requests::{export, put, put_batch, read, read_once, snapshot, start_alone, write};
pub use restore::{complete_backup, restore_with_deleted, with_a_catalog};
pub use states::{Counters, KEYS, List, Shard, Sum};
pub use system::{await_closed_store, copy_dir, count_files, flip_a_bit, has_files, relay, temp_dir, tunnel};
pub use wait::{SetOnDrop, TIMEOUT, assert_has, until, wait_for};
