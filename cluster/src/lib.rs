//! The cluster layer: everything that involves groups on other hosts. The engine runs without it.
//!
//! A [`Node`] is this layer on one host. Its operations are tasks on the host's poller that use only the host's clock
//! and calls, so the simulator can drive them. The exceptions are backups, rebalances, decommissions and repairs, which
//! block and therefore run on threads of their own.
//!
//! The modules form layers, and each imports only from those before it. `tests/layers.rs` lists the exceptions.
//!
//! 1. [`rpc`]: the known hosts, and typed calls to them. [`planner`]: decides where replicas belong.
//!    [`versions`]: finalizes the versions of the application's factories.
//! 2. [`identity`]: the cluster record, and the hosts that have left.
//! 3. [`client`]: proposals and reads for groups on any host. [`stream`]: change streams. [`external`]: both for a
//!    process that is no host.
//! 4. [`catalog`]: the record of the cluster's groups, hosts and policy.
//! 5. `survey`: asks all hosts and the catalog, and lists how the groups differ from the policy.
//! 6. [`split`]: requests a split. [`placement`]: creates, moves and deletes replicas.
//! 7. [`ownership`]: which group owns which keys.
//! 8. [`epochs`]: what a group needs in order to begin a new epoch.
//! 9. [`backup`], [`restore`], and [`recovery`], which brings back groups that have lost their quorum.
//! 10. [`fenced`]: tells a host that its peers ignore its replicas. [`rebalance`]: carries out the planner's steps.
//!     [`controller`]: does so without an operator. [`restart`]: whether a host can stop. [`upkeep`]: creates the
//!     catalog, and keeps it and the hosts in agreement. [`view`]: the cluster's health. [`monitor`]: the sources of
//!     metrics.
//! 11. [`Node`] and [`Cluster`] assemble these.
#![forbid(unsafe_code)]

pub mod backup;
pub mod blocking;
pub mod catalog;
pub mod client;
pub mod controller;
pub mod envelope;
pub mod epochs;
mod error;
pub mod external;
pub mod fenced;
mod handle;
pub mod identity;
mod locate;
pub mod monitor;
mod node;
mod nonce;
pub mod ownership;
mod pending;
pub mod placement;
pub mod planner;
mod plants;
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
pub use handle::{Cluster, PendingRebalance, ShardsReport};
pub use node::Node;
pub use pending::PendingCluster;
#[doc(hidden)]
pub use plants::PLANTS;
pub use survey::StrayReason;
