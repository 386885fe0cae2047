//! Library code for the examples and their drivers: three on-disk state machines, the Redis protocol, and client loads.

#![forbid(unsafe_code)]

pub mod client;
pub mod disk;
pub mod drivers;
mod ordered;
pub mod output;
pub mod range;
pub mod resp;
pub mod shared;
