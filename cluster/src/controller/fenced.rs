//! Tells a host that its peers have fenced its replicas. They ignore such a replica, so it cannot find out by itself.
//!
//! A host asks each peer once after it starts, and again for as long as that peer reports a fenced member or cannot
//! tell. This needs no catalog.

use crate::rpc::Method;
use crate::{Cluster, Node};
use longboat_engine::{HostShared, HostedState};
use longboat_raft::{GroupId, HostId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The time between two rounds of questions. Each costs the peer a pass over its groups.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a starting host waits for the answers of peers that may be down.
const CONNECT_GRACE: Duration = Duration::from_secs(3);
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
        FenceReports::of(&self.node).fenced
    }
}

/// What a host has learned from its peers since it started.
#[derive(Clone, Debug, Default)]
pub struct FenceReports {
    /// What they have fenced on it.
    pub fenced: Option<Fenced>,
    /// Every known peer has answered, or has had its time to connect. Until then the host may be fenced without knowing.
    pub is_settled: bool,
    /// At least one peer has answered.
    pub has_answer: bool,
}

impl FenceReports {
    /// The latest reports. Does not block.
    pub fn of(node: &Node) -> Self {
        node.controller.fence_reports.lock().clone()
    }
}

/// Asks for the groups that have a fenced member on the calling host.
#[derive(Serialize, Deserialize)]
struct ListFenced;

impl Method for ListFenced {
    const ID: u8 = 81;
    /// `None` if the host cannot tell yet, or closes.
    type Reply = Option<Vec<GroupId>>;
}

pub(super) fn serve(node: &Arc<Node>) {
    node.serve(|node, ListFenced, call| async move {
        let host = Arc::clone(node.host());
        node.placement().on_pool(move |_, _| Ok(list_fenced(&host, call.from))).await.ok().flatten()
    });
}

/// Only a running replica knows the current members. So a host clears nobody while its stopped ones may show a fence.
fn list_fenced(host: &HostShared, caller: HostId) -> Option<Vec<GroupId>> {
    let groups = BTreeSet::from_iter(host.registry.groups());
    let (mut fenced, mut is_unsure) = (Vec::new(), !groups.is_empty() && host.registry.running_count() == 0);
    for hosted in groups.into_iter().filter_map(|group| host.hosted_replica(group)) {
        if hosted.fenced.iter().any(|id| hosted.membership.host_of(*id) == Some(caller)) {
            match hosted.state {
                HostedState::Running => fenced.push(hosted.group),
                _ => is_unsure = true,
            }
        }
    }
    fenced.truncate(GROUPS_MAX);
    (!fenced.is_empty() || !is_unsure).then_some(fenced)
}

/// Runs until the host closes.
pub(super) async fn watch(node: Arc<Node>) {
    let (own, mut cleared) = (node.rpc().id(), BTreeSet::new());
    let grace = node.rpc().after(CONNECT_GRACE);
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
        let answered = BTreeSet::from_iter(cleared.iter().map(|(host, _)| *host).chain(reports.into_keys()));
        let before = FenceReports::of(&node);
        let is_complete = known.iter().all(|host| *host == own || answered.contains(host));
        let is_settled = before.is_settled || is_complete || node.rpc().now() >= grace;
        let has_answer = before.has_answer || !answered.is_empty();
        *node.controller.fence_reports.lock() = FenceReports { fenced: fenced.clone(), is_settled, has_answer };
        if let (None, Some(fenced)) = (before.fenced, fenced) {
            tracing::error!("{fenced}");
        }
    }
}
