//! Keeps the IDs of restored groups' ancestors in use on every host, since the cluster may have no other record of
//! them. An online restore adds the groups themselves, so that none is bootstrapped before its import. The groups that
//! an offline restore of an earlier release has left out count too.

use super::List;
use super::census::Census;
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
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct KeepAncestors(pub(crate) BTreeSet<GroupId>);

impl Method for KeepAncestors {
    const ID: u8 = 144;
    type Reply = Result<(), ClusterError>;
}

/// The ancestors of a restored group that do not exist. A range does not need its ancestors' IDs to stay in use.
pub(crate) fn absent(census: &Census, group: GroupId, links: &Links) -> Vec<GroupId> {
    let ancestors = links.line(group).map(|(_, (parent, _), _)| parent);
    ancestors.filter(|ancestor| !links.prior_splits.is_empty() && !census.exists(*ancestor)).collect()
}

/// Loads the recorded IDs, and serves the calls that add IDs.
pub(crate) fn start(node: &Node, file: PeerFile) -> io::Result<()> {
    node.host().registry.ancestors.add_restored(&List::ANCESTORS.read(&file)? | &List::UNRESTORED.read(&file)?);
    let file = Arc::new(Mutex::new(file));
    node.serve(move |node, KeepAncestors(groups), _| {
        let file = Arc::clone(&file);
        async move {
            node.host().registry.ancestors.add_restored(groups.clone());
            let written = node.placement().on_pool(move |_, _| {
                let file = file.lock();
                Ok(List::ANCESTORS.read(&file).and_then(|known| List::ANCESTORS.write(&file, &(&known | &groups))))
            });
            written.await?.map_err(|error| ClusterError::Failed { host: node.rpc().id(), reason: error.to_string() })
        }
    });
    Ok(())
}
