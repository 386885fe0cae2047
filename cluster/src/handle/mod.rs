//! The public handle for operations on a whole cluster. Each feature defines its methods either here or in its own
//! directory.

mod placement;
mod rebalance;
mod shards;
pub(crate) mod verify;

pub use rebalance::PendingRebalance;
pub use shards::ShardsReport;

use crate::Node;
use std::sync::Arc;

/// Operates on the whole cluster, from any host. `NodeHost::cluster` returns it.
///
/// The handle is cheap to clone, and does not keep its host open.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(crate) node: Arc<Node>,
}

impl Cluster {
    #[doc(hidden)]
    pub fn new(node: Arc<Node>) -> Self {
        Self { node }
    }

    #[doc(hidden)]
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }
}
