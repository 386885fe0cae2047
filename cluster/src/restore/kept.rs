//! Checks the replicas that the rollback to a partial backup has kept, because that lacks their groups.
//!
//! The rollback brings lost hosts back, and its catalog knows nothing of these groups. So only the other hosts can say that
//! a recovery or a restore has ended the life of such a replica.
//!
//! Invariant: a kept replica does not campaign until the hosts that are up have been asked.

use super::REQUEST_TIMEOUT;
use super::census::Census;
use super::service::End;
use super::unchecked::KEPT;
use crate::{ClusterError, Node};
use longboat_engine::{AdminRequest, PeerFile};
use longboat_raft::GroupId;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long the replicas wait for hosts that do not answer, once this one is on its timeline.
const CONNECT_GRACE: Duration = Duration::from_secs(3);
/// The pauses between two attempts, while the replicas wait and afterwards.
const PAUSE_WAITING: Duration = Duration::from_millis(100);
const PAUSE_SERVING: Duration = Duration::from_secs(1);

/// Holds back the replicas that the data directory lists as kept, and checks them in the background.
pub(super) fn start(node: &Arc<Node>, file: &PeerFile) -> io::Result<()> {
    let (registry, mut groups) = (&node.host().registry, KEPT.read(file)?);
    groups.retain(|group| registry.stored(*group).is_some());
    if !groups.is_empty() {
        registry.kept.extend(groups.iter().copied());
        let (this, file) = (Arc::clone(node), file.clone());
        node.spawn(async move { drop(run(this, file, groups).await) });
    }
    Ok(())
}

/// Fails only if the host closes.
async fn run(node: Arc<Node>, file: PeerFile, groups: BTreeSet<GroupId>) -> Result<(), ClusterError> {
    while node.host().timeline_status().id.is_none() {
        node.sleep(PAUSE_WAITING).await?;
    }
    let (grace, mut pause) = (node.rpc().after(CONNECT_GRACE), PAUSE_WAITING);
    loop {
        let is_late = node.rpc().now() >= grace;
        match end_superseded(&node, &groups).await {
            // Gossip may not have named every host before.
            Ok(true) if is_late => break,
            Ok(false) if is_late => {
                release(&node);
                pause = PAUSE_SERVING;
            }
            _ => {}
        }
        node.sleep(pause).await?;
    }
    release(&node);
    if let Err(error) = node.on_pool(move || KEPT.write(&file, &BTreeSet::new())).await? {
        tracing::warn!(%error, "cannot record that the groups which a rollback has kept were checked");
    }
    Ok(())
}

/// Stops the replicas whose lives some host knows to be over. Returns whether all hosts have answered.
async fn end_superseded(node: &Arc<Node>, groups: &BTreeSet<GroupId>) -> Result<bool, ClusterError> {
    let census = Census::of_hosts(node, node.hosts(), Some(groups)).await?;
    let own = groups.iter().filter_map(|group| node.host().hosted_replica(*group));
    let ended = own.filter_map(|own| Some((own.group, census.begun_epoch(own.group))).filter(|it| it.1 > own.epoch));
    let (id, end) = (node.rpc().id(), End(ended.collect()));
    if !end.0.is_empty() {
        node.rpc().ask(id, &end, REQUEST_TIMEOUT).await.map_err(|error| ClusterError::of_call(id, error))??;
    }
    Ok(census.unreachable.is_empty())
}

fn release(node: &Node) {
    let host = node.host();
    for group in host.registry.kept.groups() {
        host.registry.kept.remove(group);
        // Any round of the replica starts its campaign.
        drop(host.group(group).map(|replica| replica.request(node.rpc().after(REQUEST_TIMEOUT), AdminRequest::Elect)));
    }
}
