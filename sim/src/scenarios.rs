//! Scripted scenarios for situations that random runs rarely reach.
//!
//! Each is a function that panics if the property in its name does not hold. They are in the library because both the
//! tests and `longboat-sim mutants` run them.

pub mod disk_full;
pub mod quiesce;
pub mod replay;
