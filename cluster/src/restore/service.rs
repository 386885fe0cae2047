//! Every host's side of a restore. Each request is idempotent.

use super::RETRY_PAUSE;
use super::turn::is_restoring;
use crate::locate::AwaitsRestore;
use crate::rpc::{Context, Method};
use crate::{ClusterError, Node};
use longboat_raft::{GroupEpoch, GroupId, History, HostId, ReplicaId, Time};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

type Result<T> = std::result::Result<T, ClusterError>;

/// How long a request is awaited before its host is asked whether it has arrived.
const PROBE_DELAY: Duration = Duration::from_secs(2);
const ATTEMPTS_MAX: usize = 3;

/// Deletes these replicas of earlier epochs, if the replicas are still in the given epochs.
#[derive(Serialize, Deserialize)]
pub(crate) struct Clear(pub(crate) Vec<(GroupId, ReplicaId, GroupEpoch)>);

impl Method for Clear {
    const ID: u8 = 141;
    type Reply = Result<()>;
}

/// Forgets the deletions from before these epochs, since the groups are back.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Revive(pub(crate) Vec<(GroupId, GroupEpoch)>);

impl Method for Revive {
    const ID: u8 = 142;
    type Reply = Result<()>;
}

pub(crate) fn serve(node: &Node) {
    node.serve(clear);
    node.serve(revive);
    node.serve(awaits_restore);
    node.serve(super::retire::serve);
    node.serve(super::space::serve);
    super::staging::serve(node);
}

/// Makes a request of a restore, and repeats it if it is lost. The call fails before the deadline if the host stays
/// silent.
pub(super) async fn ask<T, M>(node: &Node, host: HostId, request: M, deadline: Time) -> Result<T>
where
    M: Method<Reply = Result<T>>,
{
    let (rpc, mut attempts) = (node.rpc(), 0);
    loop {
        attempts += 1;
        let reply = rpc.attempt(host, &request, PROBE_DELAY.min(rpc.until(deadline)), rpc.until(deadline));
        match reply.await {
            Err(error) if error.is_transient() && attempts < ATTEMPTS_MAX && rpc.now() < deadline => {
                node.sleep(RETRY_PAUSE).await?;
            }
            answer => return rpc.outcome(host, answer),
        }
    }
}

async fn awaits_restore(node: Arc<Node>, AwaitsRestore(group): AwaitsRestore, call: Context) -> Option<bool> {
    let (factories, timeout) = (&node.host().factories, node.rpc().until(call.deadline) / 4);
    let Ok(catalog) = node.catalog() else { return Some(false) };
    if factories.is_catalog(group) || factories.deleted(group).is_some() {
        return Some(false);
    }
    Some(match catalog.group(group, timeout).await.ok()? {
        Some(record) if record.is_unimported() => true,
        // The group's new epoch is recorded just before its hosts install the group.
        Some(record) if !record.is_deleted() => is_restoring(&catalog.summary(timeout).await.ok()?),
        _ => false,
    })
}

async fn clear(node: Arc<Node>, Clear(replicas): Clear, _: Context) -> Result<()> {
    for (group, replica, epoch) in replicas {
        node.placement().remove_obsolete(group, replica, epoch).await?;
    }
    Ok(())
}

async fn revive(node: Arc<Node>, Revive(lives): Revive, _: Context) -> Result<()> {
    let has_catalog = node.catalog_record().is_some();
    let flushed = node.placement().on_pool(move |placement, _| {
        let Some(file) = placement.host().factories.catalog() else { return Ok(Ok(())) };
        for (group, epoch) in lives {
            // In a cluster without a catalog, keep a deletion record that still lists hosts: nothing else tells those
            // hosts of the deletion.
            let deleted = file.deleted(group).filter(|deleted| has_catalog || deleted.hosts.is_empty());
            if deleted.is_some_and(|deleted| History(deleted.history).epoch() < epoch) {
                file.forget_deletion(group);
            }
        }
        Ok(file.flush())
    });
    flushed.await?.map_err(|error| ClusterError::Failed { host: node.rpc().id(), reason: error.to_string() })
}
