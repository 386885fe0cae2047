//! Checks the replicas that the rollback to a partial backup has kept, because that lacks their groups.
//!
//! The rollback brings lost hosts back, and its catalog knows nothing of these groups. So only the other hosts can say
//! that a recovery or a restore has ended the incarnation of such a replica, or has given its keys back to an ancestor.
//!
//! Invariant: a kept replica does not campaign until every host has answered, is retired or was declared lost.

use super::unchecked::KEPT;
use crate::catalog::{Command, GroupRecord};
use crate::epochs::REQUEST_TIMEOUT;
use crate::epochs::census::{Census, Holder};
use crate::restore::service::End;
use crate::timing::CONNECT_GRACE;
use crate::{ClusterError, Node};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{AdminRequest, EPOCH_MAX, PeerFile};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The pauses between two attempts, within [`CONNECT_GRACE`] and afterwards.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_LATER: Duration = Duration::from_secs(1);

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
        node.sleep(PAUSE_FIRST).await?;
    }
    let (grace, mut awaited) = (node.rpc().after(CONNECT_GRACE), BTreeSet::new());
    let mut displaced = BTreeMap::new();
    loop {
        let is_late = node.rpc().now() >= grace;
        let checked = end_superseded(&node, &groups, &mut displaced).await;
        let is_recorded = displaced.is_empty() || record(&node, &displaced).await.is_ok();
        match checked {
            Ok(Checked { silent, undecided }) if is_late && silent.is_empty() => {
                if is_recorded && undecided.is_empty() {
                    break;
                }
                release(&node, &undecided);
            }
            Ok(Checked { silent, .. }) if is_late && silent != awaited => {
                let remedy =
                    "restore and start them, or run `longboat cluster recover --lost` if they are gone for good";
                tracing::warn!(
                    ?silent,
                    remedy,
                    "the groups that the backup lacks wait for hosts that may have continued them"
                );
                awaited = silent;
            }
            _ => {}
        }
        node.sleep(if is_late { PAUSE_LATER } else { PAUSE_FIRST }).await?;
    }
    release(&node, &BTreeSet::new());
    if let Err(error) = node.on_pool(move || KEPT.write(&file, &BTreeSet::new())).await? {
        tracing::warn!(%error, "cannot record that the groups which a rollback has kept were checked");
    }
    Ok(())
}

/// Tells the catalog of displaced groups, so that no recovery continues one beside the heir of its keys.
async fn record(node: &Arc<Node>, displaced: &BTreeMap<GroupId, GroupRecord>) -> Result<(), ClusterError> {
    let (catalog, mut records) = (node.find_catalog(REQUEST_TIMEOUT).await?, Vec::new());
    for (&group, record) in displaced {
        if catalog
            .group(group, REQUEST_TIMEOUT)
            .await?
            .is_none_or(|known| !known.is_deleted() && known.epoch < record.epoch)
        {
            records.push((group, record.clone()));
        }
    }
    if records.is_empty() { Ok(()) } else { catalog.propose(&Command::Mirror(records), REQUEST_TIMEOUT).await }
}

struct Checked {
    /// The hosts that have not answered.
    silent: BTreeSet<HostId>,
    /// The groups whose keys an ancestor seems to have. They wait until that has a leader.
    undecided: BTreeSet<GroupId>,
}

/// Stops the replicas whose incarnations some host knows to have ended. Adds the records of the groups whose keys an
/// ancestor has.
async fn end_superseded(
    node: &Arc<Node>,
    groups: &BTreeSet<GroupId>,
    displaced: &mut BTreeMap<GroupId, GroupRecord>,
) -> Result<Checked, ClusterError> {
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
            let next = GroupEpoch(epoch.0 + 1).min(EPOCH_MAX);
            let parent = own.trace.links.as_ref().and_then(|links| Some(links.parent?.0));
            displaced.insert(group, GroupRecord::displaced(next, parent));
            end.0.push((group, next));
        } else if undone.contains(&None) {
            undecided.insert(group);
        }
    }
    if !end.0.is_empty() {
        node.rpc().ask(id, &end, REQUEST_TIMEOUT).await.map_err(|error| ClusterError::of_call(id, error))??;
    }
    Ok(Checked { silent: census.unreachable, undecided })
}

/// A child, its parent with the index of their split, and its nonce.
type Split = (GroupId, (GroupId, Index), u32);

/// The splits through which a replica got its keys. None if a descriptor says which keys it has.
fn splits_towards(census: &Census, Holder { replica, trace, .. }: &Holder<'_>) -> Vec<Split> {
    let links = trace.links.iter().filter(|links| links.keys.is_none() && !census.merges(replica.group));
    links.flat_map(|links| links.line(replica.group)).collect()
}

/// Whether a later incarnation of the parent lacks the split, and so has the child's keys. `None` while its replicas
/// may merely lag.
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
