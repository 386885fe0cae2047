//! Tools for testing your state machine and the code around it. Requires the `testing` feature.
//!
//! | Tool | Tests | Runs on |
//! | --- | --- | --- |
//! | [`CommandBatch`] | one call of `apply_batch` | no host |
//! | [`Simulation`] | determinism, snapshots and crash safety, reproducibly from a seed | simulated hosts on the calling thread |
//! | [`Cluster`] | your application, through partitions, crashes and restarts | real hosts in this process |
//!
//! `docs/guide/testing-your-machine.md` has an example of each.

mod batch;
mod cluster;
mod network;
mod random;
mod simulation;
mod storage;

pub use batch::{BatchError, CommandBatch};
pub use cluster::{Cluster, ClusterBuilder, ClusterError};
pub use random::Random;
pub use simulation::{Failure, FailureKind, Report, Simulation};
pub use storage::Storage;
