//! Longboat's deterministic simulator: complete hosts on one thread, with fault injection and invariant checks.
//!
//! The production step, log writer, apply and snapshot code of several hosts runs in seeded order over a simulated
//! clock, network and disk. A [`World`] is the state of one simulation run. [`run`] runs one seed, and the
//! [`check::oracle`] checks invariants after every step. Equal seeds give equal runs: [`Report::hash`] covers all
//! inputs and outputs.
//!
//! A run must not use threads, real time, sockets, files or system randomness.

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
