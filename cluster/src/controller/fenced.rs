//! Tells a host that its peers have fenced its replicas. They ignore such a replica, so it cannot find out by itself.
//!
//! A host asks each peer once after it starts, and again for as long as that peer reports a fenced member. This needs
//! no catalog.

use crate::rpc::Method;
use crate::{Cluster, Node};
use longboat_raft::{GroupId, HostId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The time between two rounds of questions. Each costs the peer a pass over its groups.
const INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The most groups in a peer's answer: about 1 MB.
const GROUPS_MAX: usize = 100_000;
/// The most groups that a report names.
const NAMED_MAX: usize = 10;

/// This host's members that other hosts ignore, because it has been started on another data directory than theirs.
/// Returned by [`Cluster::fenced`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Fenced {
    /// This host.
    pub host: HostId,
    /// The number of groups whose member on this host is fenced.
    pub count: usize,
    /// The first ten of them.
    pub groups: Vec<GroupId>,
    /// The hosts that say so.
    pub reported_by: Vec<HostId>,
}

impl fmt::Display for Fenced {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, count, .. } = self;
        write!(
            f,
            "host {host} is fenced in {count} of its groups, because it has been started on an empty or wrong data \
             directory; check the path, then wait for the controller or run `longboat repair {host}`; if this stays, \
             `longboat cluster health` has the remedy"
        )
    }
}

impl Cluster {
    /// Returns what the other hosts have fenced on this one, if anything. Does not block.
    ///
    /// A host learns this within seconds of connecting, also without a catalog. It ends once the members are replaced.
    pub fn fenced(&self) -> Option<Fenced> {
        self.node.controller.fenced.0.lock().clone()
    }
}

#[derive(Default)]
pub(super) struct Latest(Mutex<Option<Fenced>>);

/// Asks for the groups that have a fenced member on the calling host.
#[derive(Serialize, Deserialize)]
struct ListFenced;

impl Method for ListFenced {
    const ID: u8 = 81;
    /// `None` while the host closes.
    type Reply = Option<Vec<GroupId>>;
}

pub(super) fn serve(node: &Arc<Node>) {
    node.serve(|node, ListFenced, call| async move {
        let host = Arc::clone(node.host());
        let list = move |_: &_, _: &_| {
            let replicas = host.registry.running().into_iter().filter_map(|shared| host.hosted_replica(shared.group));
            let fenced = replicas.filter(|hosted| {
                let is_callers = |id: &_| hosted.membership.host_of(*id) == Some(call.from);
                hosted.fenced.iter().any(is_callers)
            });
            Ok(BTreeSet::from_iter(fenced.map(|hosted| hosted.group)).into_iter().take(GROUPS_MAX).collect())
        };
        node.placement().on_pool(list).await.ok()
    });
}

/// Runs until the host closes.
pub(super) async fn watch(node: Arc<Node>) {
    let (own, mut cleared) = (node.rpc().id(), BTreeSet::new());
    while node.sleep(INTERVAL).await.is_ok() {
        // A peer that was down can tell only after its restart.
        let incarnation = |host: HostId| Some((host, node.host().stores.standing(host)?.incarnation));
        let peers = node.host().stores.hosts().into_iter().filter_map(incarnation);
        let open: BTreeMap<_, _> = peers.filter(|peer| !cleared.contains(peer)).collect();
        let known = node.hosts();
        let asked = open.keys().copied().filter(|host| known.contains(host));
        let mut reports = BTreeMap::new();
        for (host, answer) in node.rpc().call_all(asked, &ListFenced, CALL_TIMEOUT).all().await {
            match answer {
                Ok(Some(groups)) if !groups.is_empty() => drop(reports.insert(host, groups)),
                Ok(None) => {}
                Err(error) if error.is_transient() => {}
                Ok(Some(_)) | Err(_) => drop(cleared.insert((host, open[&host]))),
            }
        }
        let groups: BTreeSet<_> = reports.values().flatten().copied().collect();
        let fenced = (!groups.is_empty()).then(|| Fenced {
            host: own,
            count: groups.len(),
            groups: groups.into_iter().take(NAMED_MAX).collect(),
            reported_by: reports.keys().copied().collect(),
        });
        let before = std::mem::replace(&mut *node.controller.fenced.0.lock(), fenced.clone());
        if let (None, Some(fenced)) = (before, fenced) {
            tracing::error!("{fenced}");
        }
    }
}
