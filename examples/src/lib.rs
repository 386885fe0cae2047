//! Library code for the examples: three on-disk state machines and the Redis protocol.

#![forbid(unsafe_code)]

pub mod disk;
mod ordered;
pub mod range;
pub mod resp;
pub mod shared;
