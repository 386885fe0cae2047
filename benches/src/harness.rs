//! Clusters, clients and measurements shared by the scenarios.

pub mod children;
pub mod client;
pub mod cluster;
pub mod load;
pub mod obey;
pub mod probe;
pub mod process;
pub mod slow_link;
