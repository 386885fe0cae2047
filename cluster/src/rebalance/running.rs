//! Tracks which decommissions have an executor on this host, so that the controller can detect interrupted
//! decommissions.

use crate::Node;
use crate::rpc::{Method, Rpc};
use longboat_raft::HostId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The hosts that local executors are decommissioning.
#[derive(Clone, Default)]
pub(crate) struct Decommissions(Arc<Mutex<Vec<Weak<HostId>>>>);

impl Decommissions {
    /// Registers a running decommission of `host`, until the returned value is dropped.
    pub(crate) fn enter(&self, host: HostId) -> Arc<HostId> {
        let (entry, mut all) = (Arc::new(host), self.0.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&entry));
        entry
    }
}

#[derive(Serialize, Deserialize)]
struct ListDecommissions;

impl Method for ListDecommissions {
    const ID: u8 = 84;
    type Reply = Vec<HostId>;
}

pub(super) fn serve(node: &Node) {
    node.serve(|node, ListDecommissions, _| async move {
        node.decommissions.0.lock().iter().filter_map(Weak::upgrade).map(|host| *host).collect()
    });
}

/// Returns the hosts that an executor on any of `hosts` is decommissioning. A host that does not answer counts as
/// having no executor.
pub(crate) async fn running_decommissions(rpc: &Rpc, hosts: Vec<HostId>) -> BTreeSet<HostId> {
    rpc.call_all(hosts, &ListDecommissions, LIST_TIMEOUT).all().await.into_values().flatten().flatten().collect()
}
