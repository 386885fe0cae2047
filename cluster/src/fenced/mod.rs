//! Tells a host that its peers have fenced its replicas. The peers ignore such a replica, so it cannot find out by
//! itself.
//!
//! A host asks each peer about all groups after either has started. It then keeps asking about the fences that it
//! knows, and about the groups that the peer could not judge. This needs no catalog.

mod check;
mod peers;

use crate::rpc::Method;
use crate::timing::CONNECT_GRACE;
use crate::{Cluster, Node};
use check::{Fence, ITEMS_MAX};
use longboat_raft::{GroupId, HostId};
use peers::Peers;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// How long a host that has opened without replicas waits for connected peers to start theirs.
const START_PATIENCE: Duration = Duration::from_secs(60);
/// The most groups that a report names.
const NAMED_MAX: usize = 10;

/// The members on this host that other hosts ignore, because this host was started on a data directory other than the
/// one that held those members. Returned by [`Cluster::fenced`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Fenced {
    /// This host.
    pub host: HostId,
    /// The number of groups whose member on this host is fenced.
    pub count: usize,
    /// The first ten of these groups.
    pub groups: Vec<GroupId>,
    /// The hosts that report the fences.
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
    /// Returns the members on this host that other hosts have fenced, if there are any. Does not block.
    ///
    /// A host learns of a fence within seconds of connecting, even without a catalog. A member is no longer reported
    /// once any host knows that it was removed or that its group was deleted. Nor is it reported once the hosts that
    /// fenced it no longer have its group, are retired, or were declared lost in a recovery.
    pub fn fenced(&self) -> Option<Fenced> {
        FenceReports::of(&self.node).fenced
    }
}

/// What a host has learned from its peers since it started.
#[derive(Clone, Debug, Default)]
pub struct FenceReports {
    fenced: Option<Fenced>,
    /// Each fence with each of its reporters.
    reporters: Arc<[(HostId, Fence)]>,
    is_settled: bool,
    is_patient: bool,
    answered: BTreeSet<HostId>,
    /// Whether this host has had peers, and all of them have answered at some point. No later peer is awaited, since a
    /// peer that joins later cannot have fenced this host before then.
    is_complete: bool,
}

impl FenceReports {
    /// The latest reports. Does not block.
    pub fn of(node: &Node) -> Self {
        node.fence_reports.lock().clone()
    }

    /// Whether a peer has fenced the host.
    pub fn is_fenced(&self) -> bool {
        self.fenced.is_some()
    }

    /// Whether every known peer has answered, or has had its time to connect.
    pub fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Whether the host has opened without replicas a short while ago and has not been repaired. It then waits for
    /// peers that cannot tell yet.
    pub fn is_patient(&self) -> bool {
        self.is_patient
    }

    /// The peers that may have fenced the host without its knowing.
    pub fn awaited(&self, node: &Node) -> Vec<HostId> {
        let hosts = if self.is_complete { BTreeSet::new() } else { node.hosts() };
        hosts.into_iter().filter(|host| *host != node.rpc().id() && !self.answered.contains(host)).collect()
    }
}

/// Asks a host for the fences that it knows of, each with a peer that has reported it.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListReports {
    /// The peer whose reports do not count.
    pub(crate) except: HostId,
}

impl Method for ListReports {
    const ID: u8 = 90;
    type Reply = Vec<(HostId, Fence)>;
}

pub(crate) fn serve(node: &Arc<Node>) {
    check::serve(node);
    node.serve(|node, ListReports { except }, _| async move {
        let (reporters, mut listed) = (FenceReports::of(&node).reporters, BTreeSet::new());
        reporters.iter().copied().filter(|(by, fence)| *by != except && listed.insert(*fence)).take(ITEMS_MAX).collect()
    });
}

/// Runs until the host closes. `was_empty` says that the host has opened without replicas.
pub(crate) async fn watch(node: Arc<Node>, was_empty: bool) {
    let rpc = node.rpc();
    let (grace, patience) = (rpc.after(CONNECT_GRACE), rpc.after(START_PATIENCE));
    let (mut peers, mut recheck_at) = (Peers::default(), rpc.after(node.timing().survey_interval));
    while node.sleep(node.timing().tick).await.is_ok() {
        let (is_patient, rechecks) = (was_empty && rpc.now() < patience, rpc.now() >= recheck_at);
        if rechecks {
            recheck_at = rpc.after(node.timing().survey_interval);
            if is_patient || node.host().registry.running_count() == 0 {
                peers.recheck_all_groups();
            }
        }
        let mut reports = FenceReports { is_patient, ..FenceReports::of(&node) };
        reports.answered.extend(peers.ask(&node, rechecks).await);
        reports.reporters = peers.reports().collect();
        reports.is_patient &= !peers.has_any_ended();
        let has_all = reports.awaited(&node).is_empty();
        reports.is_complete |= has_all && !reports.answered.is_empty();
        reports.is_settled |= has_all || rpc.now() >= grace;
        let before = std::mem::replace(&mut reports.fenced, summarize(rpc.id(), &peers));
        if let (None, Some(fenced)) = (before, &reports.fenced) {
            tracing::error!("{fenced}");
        }
        *node.fence_reports.lock() = reports;
    }
}

fn summarize(own: HostId, peers: &Peers) -> Option<Fenced> {
    let (reporters, groups): (BTreeSet<_>, BTreeSet<_>) = peers.reports().map(|(host, it)| (host, it.group)).unzip();
    (!groups.is_empty()).then(|| Fenced {
        host: own,
        count: groups.len(),
        groups: groups.into_iter().take(NAMED_MAX).collect(),
        reported_by: reporters.into_iter().collect(),
    })
}
