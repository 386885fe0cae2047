//! The seeded simulator of Longboat: whole hosts on one thread, with faults and checkers.
//!
//! The shipped step, log-writer, apply and snapshot code of several hosts runs from one thread in seeded order, over a
//! simulated clock, network and disk. [`run`] lives through the world of one seed; the [`oracle`] checks after every step.
//! Equal seeds give equal runs: [`Report::hash`] stands for all that went in and out.
//!
//! Must not know: threads, real time, sockets, files, the machine's random numbers.

#![forbid(unsafe_code)]

pub mod check;
pub mod env;
pub mod faults;
pub mod hash;
pub mod machines;
pub mod matrix;
pub mod model;
pub mod plants;
pub mod runner;
pub mod scenarios;
pub mod swarm;
pub mod workload;
pub mod world;

pub use runner::report::{Report, Totals, run, run_unattended};
pub use world::{Trace, World};
