//! The load generator of Longboat: a cluster of three hosts in one process, closed-loop clients, and a report.
//!
//! It uses the public API alone, as any other program would; there is no path through the engine that only a benchmark
//! takes. `process` and `probe` look at the machine.

#![forbid(unsafe_code)]

pub mod harness;
pub mod machines;
pub mod report;
pub mod scenarios;

pub use harness::cluster::BoxError;
