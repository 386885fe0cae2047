//! Clusters, clients and measurements shared by the scenarios.

pub(crate) mod child;
pub mod client;
pub mod cluster;
pub(crate) mod driver;
pub mod generator;
pub mod load;
pub mod probe;
pub mod process;
pub mod roles;
pub mod slow_link;
pub mod tuning;
