//! The simulated environment: hosts, clocks, background jobs and the network.

pub mod clock;
mod extension;
pub mod host;
pub mod jobs;
pub mod network;
pub mod placement;
