//! Tests of the three kinds of state machine, their sessions and their snapshots, through the public API.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod guards;
mod kinds;
mod recoveries;
mod session_batches;
mod support;
