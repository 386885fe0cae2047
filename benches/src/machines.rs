//! The state machines that the benchmarks run.

pub mod bulk;
pub mod chain;
pub mod counter;
pub mod stored;
pub mod value;
