//! The cluster layer: everything that involves groups on other hosts. The engine runs without it.
//!
//! A [`Node`] is this layer on one host. Its operations are tasks on the host's poller that use only the host's clock
//! and calls, so the simulator can drive them. The exceptions are backups, rebalances, decommissions and repairs, which
//! block and therefore run on threads of their own.
//!
//! - [`rpc`]: the known hosts, and typed calls to them.
//! - [`catalog`]: the record of the cluster's groups, hosts and policy.
//! - [`upkeep`]: creates the catalog, and keeps it and the hosts in agreement.
//! - [`client`]: proposals and reads for groups on any host.
//! - [`placement`]: creates, moves and deletes replicas.
//! - [`split`]: requests a split. Its rules for the log are in the engine.
//! - [`stream`]: change streams.
//! - [`backup`]: backups of a host or of the cluster.
//! - [`controller`]: repairs and balances without an operator.
//! - [`planner`], [`rebalance`]: decide where replicas belong, and move them there.
//! - [`restart`]: whether a host can stop, and whether it has all its replicas again.
//! - [`versions`]: finalizes the versions of the application's factories.
//! - `survey`: asks all hosts and the catalog, and lists how the groups differ from the policy.
//! - [`view`]: the health, hosts and groups of the whole cluster.
//! - [`monitor`]: the sources of the metrics of stores, backups and health.
//! - [`ownership`]: which group owns which keys.
//! - `claims`: which recorded groups may own the keys of one that is restored or recovered.
//! - [`recovery`]: brings back groups that have lost their quorum.
//! - [`restore`]: brings back groups from a backup, and checks those that were restored offline.
#![forbid(unsafe_code)]

pub mod backup;
pub mod blocking;
pub mod catalog;
mod claims;
pub mod client;
pub mod controller;
mod error;
pub mod forks;
mod handle;
mod locate;
pub mod monitor;
mod node;
pub mod ownership;
mod pending;
pub mod placement;
pub mod planner;
pub mod rebalance;
pub mod recovery;
pub mod restart;
pub mod restore;
mod retry;
pub mod rpc;
pub mod split;
pub mod stream;
mod survey;
pub mod timing;
pub mod upkeep;
pub mod versions;
pub mod view;

pub use error::ClusterError;
pub use handle::verify::{UnverifiedGroup, VerifyOptions, VerifyOutcome, VerifyProgress, VerifyReport};
pub use handle::{Cluster, PendingCluster, PendingRebalance};
pub use node::Node;
