//! The requests of a simulation run: client traffic and operator actions.

pub mod client;
pub mod consumers;
pub mod gray;
pub mod leadership;
pub(crate) mod maintenance;
mod mistakes;
pub mod mixed;
pub mod operator;
pub(crate) mod sessions;
pub mod splits;
