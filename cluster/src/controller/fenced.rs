//! Tells a host that its peers have fenced its replicas. They ignore such a replica, so it cannot find out by itself.
//!
//! A host asks each peer about all groups after either has started. It then keeps asking about the fences that it knows,
//! and about the groups that the peer could not judge. This needs no catalog.

mod check;

pub(super) use check::serve;

use crate::rpc::FanOut;
use crate::{Cluster, Node};
use check::{Answer, CheckFences, Fence, ITEMS_MAX};
use longboat_raft::{GroupId, HostId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The time between two rounds of questions.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a starting host waits for the answers of peers that may be down.
const CONNECT_GRACE: Duration = Duration::from_secs(3);
/// How long a host that has opened without replicas waits for connected peers to start theirs.
const START_PATIENCE: Duration = Duration::from_secs(60);
/// How often a host that is not fenced asks again about pending groups, or about all groups if it may have been wiped.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);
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
    /// A host learns this within seconds of connecting, also without a catalog. It ends once a peer knows that the
    /// members are replaced, or the hosts that have reported it no longer have those groups.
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

/// What one peer has said.
#[derive(Default)]
struct Peer {
    /// They outlast its silence: other peers may be wiped too, and fenced replicas can serve each other.
    fences: BTreeSet<Fence>,
    /// The incarnation in which it has found no fence among all its groups, apart from the pending ones.
    cleared_in: Option<u64>,
    pending: BTreeSet<GroupId>,
}

impl Peer {
    /// The request of this round, if there is anything to ask.
    fn request(&self, incarnation: u64, known: &BTreeSet<Fence>, rechecks: bool) -> Option<CheckFences> {
        let is_cleared = self.cleared_in == Some(incarnation);
        let is_due = !is_cleared || !known.is_empty() || (rechecks && !self.pending.is_empty());
        is_due.then(|| CheckFences { only: is_cleared.then(|| self.pending.clone()), known: known.clone() })
    }

    fn record(&mut self, incarnation: u64, answer: Answer) {
        self.cleared_in = (answer.is_conclusive() && answer.fenced.is_empty()).then_some(incarnation);
        self.fences.retain(|fence| answer.undecided.contains(fence));
        self.fences.extend(answer.fenced);
        self.pending = answer.pending;
    }
}

/// Runs until the host closes. `was_empty` says that the host has opened without replicas.
pub(super) async fn watch(node: Arc<Node>, was_empty: bool) {
    let rpc = node.rpc();
    let (grace, patience) = (rpc.after(CONNECT_GRACE), rpc.after(START_PATIENCE));
    let (mut peers, mut recheck_at) = (BTreeMap::<HostId, Peer>::new(), rpc.after(RECHECK_INTERVAL));
    while node.sleep(INTERVAL).await.is_ok() {
        let (is_patient, rechecks) = (was_empty && rpc.now() < patience, rpc.now() >= recheck_at);
        if rechecks {
            recheck_at = rpc.after(RECHECK_INTERVAL);
            if is_patient || node.host().registry.running_count() == 0 {
                peers.values_mut().for_each(|peer| peer.cleared_in = None);
            }
        }
        let mut reports = FenceReports { is_patient, ..FenceReports::of(&node) };
        reports.answered.extend(ask_peers(&node, &mut peers, rechecks).await);
        let has_all = reports.awaited(&node).is_empty();
        reports.is_complete |= has_all && !reports.answered.is_empty();
        reports.is_settled |= has_all || rpc.now() >= grace;
        let before = std::mem::replace(&mut reports.fenced, summarize(rpc.id(), &peers));
        if let (None, Some(fenced)) = (before, &reports.fenced) {
            tracing::error!("{fenced}");
        }
        *node.controller.fence_reports.lock() = reports;
    }
}

/// Runs one round, and returns the peers whose answer was conclusive.
async fn ask_peers(node: &Node, peers: &mut BTreeMap<HostId, Peer>, rechecks: bool) -> Vec<HostId> {
    let incarnation = |host: HostId| Some((host, node.host().stores.standing(host)?.incarnation));
    let incarnations: BTreeMap<_, _> = node.hosts().into_iter().filter_map(incarnation).collect();
    peers.retain(|host, _| incarnations.contains_key(host));
    let known = BTreeSet::from_iter(peers.values().flat_map(|peer| &peer.fences));
    let known = known.into_iter().copied().take(ITEMS_MAX).collect();
    let calls = FanOut::new(incarnations.keys().copied(), |host| {
        let request = peers.entry(host).or_default().request(incarnations[&host], &known, rechecks);
        async move { request?.ask(node.rpc(), host).await }
    });
    let answers = Vec::from_iter(calls.all().await.into_iter().filter_map(|(host, answer)| Some((host, answer?))));
    // This comes first, so that a fence stays while any running replica reports it.
    let ended = BTreeSet::from_iter(answers.iter().flat_map(|(_, answer)| &answer.ended));
    peers.values_mut().for_each(|peer| peer.fences.retain(|fence| !ended.contains(fence)));
    let conclusive = answers.iter().filter(|(_, answer)| answer.is_conclusive()).map(|(host, _)| *host).collect();
    for (host, answer) in answers {
        peers.entry(host).or_default().record(incarnations[&host], answer);
    }
    conclusive
}

fn summarize(own: HostId, peers: &BTreeMap<HostId, Peer>) -> Option<Fenced> {
    let groups: BTreeSet<_> = peers.values().flat_map(|peer| &peer.fences).map(|fence| fence.group).collect();
    (!groups.is_empty()).then(|| Fenced {
        host: own,
        count: groups.len(),
        groups: groups.into_iter().take(NAMED_MAX).collect(),
        reported_by: peers.iter().filter(|(_, peer)| !peer.fences.is_empty()).map(|(host, _)| *host).collect(),
    })
}
