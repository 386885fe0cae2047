//! Checks the replicas that the rollback to a partial backup has kept, because that lacks their groups.
//!
//! The rollback brings lost hosts back, and its catalog knows nothing of these groups. So only the other hosts can say that
//! a recovery or a restore has ended the life of such a replica, or has given its keys back to an ancestor.
//!
//! Invariant: a kept replica does not campaign until the hosts that are up have been asked.

use super::REQUEST_TIMEOUT;
use super::census::{Census, Holder};
use super::service::End;
use super::unchecked::KEPT;
use crate::{ClusterError, Node};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{AdminRequest, EPOCH_MAX, PeerFile};
use longboat_raft::{GroupEpoch, GroupId, Index};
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
            Ok(Checked { is_complete: true, undecided }) if is_late && undecided.is_empty() => break,
            Ok(Checked { undecided, .. }) if is_late => {
                release(&node, &undecided);
                pause = PAUSE_SERVING;
            }
            _ => {}
        }
        node.sleep(pause).await?;
    }
    release(&node, &BTreeSet::new());
    if let Err(error) = node.on_pool(move || KEPT.write(&file, &BTreeSet::new())).await? {
        tracing::warn!(%error, "cannot record that the groups which a rollback has kept were checked");
    }
    Ok(())
}

struct Checked {
    /// All hosts have answered.
    is_complete: bool,
    /// The groups whose keys an ancestor seems to have. They wait until that has a leader.
    undecided: BTreeSet<GroupId>,
}

/// Stops the replicas whose lives some host knows to be over.
async fn end_superseded(node: &Arc<Node>, groups: &BTreeSet<GroupId>) -> Result<Checked, ClusterError> {
    let id = node.rpc().id();
    let local = Census::of_hosts(node, [id].into(), Some(groups)).await?;
    let own = Vec::from_iter(groups.iter().flat_map(|group| local.replicas(*group)));
    let ancestors = own.iter().flat_map(|own| splits_towards(&local, own)).map(|(_, (ancestor, _), _)| ancestor);
    let asked = BTreeSet::from_iter(ancestors.chain(groups.iter().copied()));
    let census = Census::of_hosts(node, node.hosts(), Some(&asked)).await?;
    let (mut end, mut undecided) = (End(Vec::new()), BTreeSet::new());
    for own in &own {
        let (group, epoch) = (own.replica.group, own.replica.epoch);
        let undone = Vec::from_iter(splits_towards(&local, own).into_iter().map(|split| is_undone(&census, split)));
        if census.begun_epoch(group) > epoch {
            end.0.push((group, census.begun_epoch(group)));
        } else if undone.contains(&Some(true)) {
            end.0.push((group, GroupEpoch(epoch.0 + 1).min(EPOCH_MAX)));
        } else if undone.contains(&None) {
            undecided.insert(group);
        }
    }
    if !end.0.is_empty() {
        node.rpc().ask(id, &end, REQUEST_TIMEOUT).await.map_err(|error| ClusterError::of_call(id, error))??;
    }
    Ok(Checked { is_complete: census.unreachable.is_empty(), undecided })
}

/// A child, its parent with the index of their split, and its nonce.
type Split = (GroupId, (GroupId, Index), u32);

/// The splits through which a replica got its keys. None if a descriptor says which keys it has.
fn splits_towards(census: &Census, Holder { replica, trace, .. }: &Holder<'_>) -> Vec<Split> {
    let links = trace.links.iter().filter(|links| links.keys.is_none() && !census.merges(replica.group));
    links.flat_map(|links| links.line(replica.group)).collect()
}

/// Whether a later life of the parent lacks the split, and so has the child's keys. `None` while its replicas may merely lag.
fn is_undone(census: &Census, (child, (parent, index), nonce): Split) -> Option<bool> {
    let has_it = |holder: &Holder<'_>| Some(holder.trace.links.as_ref()?.has_split(child, index, nonce));
    let mut holders = census.holders(parent);
    holders.retain(|holder| holder.replica.epoch > FIRST_EPOCH && !holder.trace.is_unchecked && !holder.has_ended());
    if holders.iter().filter_map(has_it).max() != Some(false) || index.is_zero() || census.merges(parent) {
        return Some(false);
    }
    let is_certain = |Holder { replica, trace, .. }: &Holder<'_>| {
        let leads = replica.leader == Some(replica.replica);
        trace.is_loaded && (replica.applied >= index || (leads && trace.last < index))
    };
    holders.iter().any(|holder| has_it(holder) == Some(false) && is_certain(holder)).then_some(true)
}

fn release(node: &Node, except: &BTreeSet<GroupId>) {
    let host = node.host();
    for group in host.registry.kept.groups().into_iter().filter(|group| !except.contains(group)) {
        host.registry.kept.remove(group);
        // Any round of the replica starts its campaign.
        drop(host.group(group).map(|replica| replica.request(node.rpc().after(REQUEST_TIMEOUT), AdminRequest::Elect)));
    }
}
