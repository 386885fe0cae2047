//! The simulated environment: hosts, front ends, clocks, background jobs and the network.

pub mod clock;
mod extension;
pub(crate) mod front_ends;
pub mod host;
pub mod jobs;
pub mod network;
pub mod placement;
