//! A host's side of an order that ends the earlier epochs of a group.

use crate::error::PlacementError;
use crate::{ClusterError, Node};
use longboat_engine::{EpochOrder, Starter};
use longboat_raft::{GroupEpoch, GroupId, Time};
use std::sync::Arc;
use std::time::Duration;

type Result<T> = std::result::Result<T, ClusterError>;

/// The polling interval of a wait for a local replica.
pub(crate) const POLL: Duration = Duration::from_millis(10);

/// Records orders, and waits until the replicas that they supersede have stopped. Returns the orders in force.
pub(crate) async fn accept(node: &Arc<Node>, orders: Vec<EpochOrder>, deadline: Time) -> Result<Vec<EpochOrder>> {
    let host = Arc::clone(node.host());
    let orders = on_pool(node, move |_| host.stores.recoveries.accept(orders)).await?;
    // A restart may have started a replica again since the replica was inspected.
    let has_members = |group| node.host().hosted_replica(group).is_some_and(|own| !own.membership.hosts.is_empty());
    let superseded = orders.iter().filter(|order| has_members(order.group)).map(|order| (order.group, order.epoch));
    stop_earlier(node, superseded.collect(), deadline).await?;
    Ok(orders)
}

/// Stops the replicas that are in an earlier epoch than the given epoch, and waits until their logs are durable.
pub(crate) async fn stop_earlier(node: &Arc<Node>, groups: Vec<(GroupId, GroupEpoch)>, deadline: Time) -> Result<()> {
    let earlier = |(group, epoch): (GroupId, GroupEpoch)| node.host().group(group).filter(|r| r.epoch() < epoch);
    let replicas: Vec<_> = groups.into_iter().filter_map(earlier).collect();
    if replicas.is_empty() {
        return Ok(());
    }
    let stopping = replicas.clone();
    let stop = move |starter: &Starter| {
        stopping.into_iter().for_each(|replica| starter.stop_incarnation(replica));
        Ok(())
    };
    on_pool(node, stop).await?;
    for replica in replicas {
        while node.host().group(replica.group).is_some_and(|now| Arc::ptr_eq(&now, &replica)) {
            pause(node, deadline, replica.group).await?;
        }
    }
    Ok(())
}

/// Waits before the next look at a local replica, or fails after the deadline.
pub(crate) async fn pause(node: &Node, deadline: Time, group: GroupId) -> Result<()> {
    if node.rpc().now() >= deadline {
        return Err(ClusterError::Timeout(format!("host {} waits for its replica of group {group}", node.rpc().id())));
    }
    node.sleep(POLL).await
}

/// Runs blocking work on the snapshot pool.
pub(crate) async fn on_pool<T: Send + 'static>(
    node: &Node,
    work: impl FnOnce(&Starter) -> std::io::Result<T> + Send + 'static,
) -> Result<T> {
    let done: std::result::Result<_, PlacementError> = node.placement().on_pool(|_, starter| Ok(work(starter))).await;
    done?.map_err(|error| ClusterError::Failed { host: node.rpc().id(), reason: error.to_string() })
}
