//! Keeps the IDs of restored groups' ancestors in use on every host, since the cluster may have no other record of them.

use super::census::Census;
use super::plan::Planned;
use super::unchecked::ANCESTORS;
use crate::forks::Forks;
use crate::rpc::Method;
use crate::survey::Links;
use crate::{ClusterError, Node};
use longboat_engine::PeerFile;
use longboat_raft::GroupId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

/// Has a host durably refuse new groups with these IDs.
#[derive(Serialize, Deserialize)]
pub(super) struct KeepAncestors(pub(super) BTreeSet<GroupId>);

impl Method for KeepAncestors {
    const ID: u8 = 144;
    type Reply = Result<(), ClusterError>;
}

/// The ancestors of a restored group that do not exist. A range needs none of their IDs.
pub(super) fn absent(census: &Census, group: GroupId, links: &Links) -> Vec<GroupId> {
    let ancestors = links.line(group).map(|(_, (parent, _), _)| parent);
    ancestors.filter(|ancestor| !links.prior_splits.is_empty() && !census.exists(*ancestor)).collect()
}

/// An absent ancestor of the plans whose ID another group has taken since. That may be gone again, and have left a child.
pub(super) fn find_taken(census: &Census, plans: &[Planned]) -> Option<GroupId> {
    let mut forks = Forks::default();
    for holder in census.groups().into_iter().flat_map(|group| census.current_holders(group)) {
        holder.trace.links.iter().for_each(|links| forks.add(holder.replica.group, links));
    }
    plans.iter().find_map(|plan| {
        plan.absent_ancestors.iter().copied().find(|&ancestor| {
            let has_forked = !forks.rivals(plan.life.group, &plan.links, ancestor).is_empty();
            has_forked || census.exists(ancestor) || census.is_being_created(ancestor)
        })
    })
}

/// Loads the recorded IDs, and serves the calls that add some.
pub(crate) fn start(node: &Node, file: PeerFile) -> io::Result<()> {
    node.host().registry.ancestors.add_restored(ANCESTORS.read(&file)?);
    let file = Arc::new(Mutex::new(file));
    node.serve(move |node, KeepAncestors(groups), _| {
        let file = Arc::clone(&file);
        async move {
            node.host().registry.ancestors.add_restored(groups.clone());
            let written = node.placement().on_pool(move |_, _| {
                let file = file.lock();
                Ok(ANCESTORS.read(&file).and_then(|known| ANCESTORS.write(&file, &(&known | &groups))))
            });
            written.await?.map_err(|error| ClusterError::Failed { host: node.rpc().id(), reason: error.to_string() })
        }
    });
    Ok(())
}
