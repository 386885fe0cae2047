//! Longboat's load generator: clusters, clients and reports.
//!
//! The load generator uses the public API like any other program; the engine has no benchmark-only path. The one
//! exception is [`scenarios::journal`], which measures the log store directly.

#![forbid(unsafe_code)]

pub mod harness;
pub mod machines;
pub mod report;
pub mod scenarios;

pub use harness::cluster::BoxError;
