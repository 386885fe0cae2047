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
/// How long a host that has opened without replicas waits for connected peers to start theirs.
const START_PATIENCE: Duration = Duration::from_secs(60);
/// How often such a host asks the peers that have cleared it. They may have started more replicas since.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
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
    /// A host learns this within seconds of connecting, also without a catalog. It ends once the members are replaced,
    /// and each host that has reported it says so, or has been retired or declared lost.
    pub fn fenced(&self) -> Option<Fenced> {
        FenceReports::of(&self.node).fenced
    }
}

/// What a host has learned from its peers since it started.
#[derive(Clone, Debug, Default)]
pub struct FenceReports {
    fenced: Option<Fenced>,
    is_settled: bool,
    is_patient: bool,
    answered: BTreeSet<HostId>,
    /// It has had peers, and all of them had answered. Those that join later cannot have fenced it before.
    is_complete: bool,
}

impl FenceReports {
    /// The latest reports. Does not block.
    pub fn of(node: &Node) -> Self {
        node.controller.fence_reports.lock().clone()
    }

    /// Whether a peer has fenced the host.
    pub fn is_fenced(&self) -> bool {
        self.fenced.is_some()
    }

    /// Whether every known peer has answered, or has had its time to connect.
    pub fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Whether the host has opened without replicas a short while ago, and so waits for peers that cannot tell yet.
    pub fn is_patient(&self) -> bool {
        self.is_patient
    }

    /// The peers that may have fenced the host without its knowing.
    pub fn awaited(&self, node: &Node) -> Vec<HostId> {
        let hosts = if self.is_complete { BTreeSet::new() } else { node.hosts() };
        hosts.into_iter().filter(|host| *host != node.rpc().id() && !self.answered.contains(host)).collect()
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
    let (mut fenced, mut is_unsure) = (Vec::new(), !groups.is_empty() && host.peers.starts() == 0);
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

/// Runs until the host closes. `was_empty` says that the host has opened without replicas.
pub(super) async fn watch(node: Arc<Node>, was_empty: bool) {
    let rpc = node.rpc();
    let (grace, patience) = (rpc.after(CONNECT_GRACE), rpc.after(START_PATIENCE));
    let (mut cleared, mut recheck_at) = (BTreeSet::new(), rpc.after(RECHECK_INTERVAL));
    // Each peer's last report. Nothing else ends it: other peers may be wiped too, and fenced replicas can serve each other.
    let mut standing = BTreeMap::<HostId, Vec<GroupId>>::new();
    while node.sleep(INTERVAL).await.is_ok() {
        let is_patient = was_empty && rpc.now() < patience;
        if rpc.now() >= recheck_at && (is_patient || node.host().registry.running_count() == 0) {
            cleared.clear();
            recheck_at = rpc.after(RECHECK_INTERVAL);
        }
        // A peer that was down can tell only after its restart.
        let incarnation = |host: HostId| Some((host, node.host().stores.standing(host)?.incarnation));
        let peers = node.host().stores.hosts().into_iter().filter_map(incarnation);
        let open: BTreeMap<_, _> = peers.filter(|peer| !cleared.contains(peer)).collect();
        let known = node.hosts();
        let asked = open.keys().copied().filter(|host| known.contains(host));
        let mut reports = FenceReports { is_patient, ..FenceReports::of(&node) };
        for (host, answer) in rpc.call_all(asked, &ListFenced, CALL_TIMEOUT).all().await {
            let groups = match answer {
                Ok(Some(groups)) => groups,
                Err(error) if !error.is_transient() => Vec::new(),
                Ok(None) | Err(_) => continue,
            };
            if groups.is_empty() {
                cleared.insert((host, open[&host]));
            }
            reports.answered.insert(host);
            standing.insert(host, groups);
        }
        standing.retain(|host, groups| known.contains(host) && !groups.is_empty());
        let has_all = reports.awaited(&node).is_empty();
        reports.is_complete |= has_all && !reports.answered.is_empty();
        reports.is_settled |= has_all || rpc.now() >= grace;
        let before = std::mem::replace(&mut reports.fenced, summarize(rpc.id(), &standing));
        if let (None, Some(fenced)) = (before, &reports.fenced) {
            tracing::error!("{fenced}");
        }
        *node.controller.fence_reports.lock() = reports;
    }
}

fn summarize(own: HostId, standing: &BTreeMap<HostId, Vec<GroupId>>) -> Option<Fenced> {
    let groups: BTreeSet<_> = standing.values().flatten().copied().collect();
    (!groups.is_empty()).then(|| Fenced {
        host: own,
        count: groups.len(),
        groups: groups.into_iter().take(NAMED_MAX).collect(),
        reported_by: standing.keys().copied().collect(),
    })
}
