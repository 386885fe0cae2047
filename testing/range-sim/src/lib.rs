//! Runs a key space of the range store in the simulator's mixed workload. See `docs/internals/simulation.md`.
//!
//! This crate has the hosts, the callers and the operators. Each test supplies its own state machine, clients and
//! checks. The simulator polls the tasks, injects the faults and draws most features. A task reports a violation by a
//! panic.

#![forbid(unsafe_code)]

mod handle;
mod harness;
mod operators;
mod runbooks;
mod seeds;
mod store;

pub use handle::{Handle, Home};
pub use harness::{Caller, Counts, Harness, Host};
pub use seeds::{Start, run_seed, run_seeds};
pub use store::{LIMIT_BYTES, draw_store, install};

use std::time::Duration;

/// A millisecond, in nanoseconds.
pub const MILLI: u64 = 1_000_000;
/// The timeout of an operator's call.
pub const TIMEOUT: Duration = Duration::from_secs(2);
/// The mean time between two attempts.
pub const RETRY_NANOS: u64 = 50 * MILLI;
/// The voters of a new range.
const VOTERS: u64 = 3;
