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
/// How often a host without replicas asks the peers that have cleared it. They may have started more replicas since.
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
    /// A host learns this within seconds of connecting, also without a catalog. It ends once the members are replaced.
    pub fn fenced(&self) -> Option<Fenced> {
        FenceReports::of(&self.node).fenced
    }
}

/// What a host has learned from its peers since it started.
#[derive(Clone, Debug, Default)]
pub struct FenceReports {
    fenced: Option<Fenced>,
    is_settled: bool,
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

    /// The peers that may have fenced the host without its knowing.
    pub fn awaited(&self, node: &Node) -> Vec<HostId> {
        let hosts = if self.is_complete { BTreeSet::new() } else { node.hosts() };
        hosts.into_iter().filter(|host| *host != node.rpc().id() && !self.answered.contains(host)).collect()
    }
}

/// The groups that each peer has last reported. Its silence ends no fence.
#[derive(Default)]
struct Standing(BTreeMap<HostId, BTreeSet<GroupId>>);

impl Standing {
    /// Records a round of answers. A silent peer may have missed a repair, so its report of a group ends once another
    /// peer withdraws its own, or `is_repaired` says so.
    fn update(&mut self, answers: BTreeMap<HostId, BTreeSet<GroupId>>, is_repaired: impl Fn(GroupId) -> bool) {
        let mut withdrawn = BTreeSet::new();
        for (host, groups) in &answers {
            withdrawn.extend(self.0.remove(host).into_iter().flatten().filter(|group| !groups.contains(group)));
        }
        for groups in self.0.values_mut() {
            groups.retain(|group| !withdrawn.contains(group) && !is_repaired(*group));
        }
        self.0.extend(answers);
        self.0.retain(|_, groups| !groups.is_empty());
    }

    /// Drops the reports of hosts that were retired or declared lost.
    fn keep_only(&mut self, known: &BTreeSet<HostId>) {
        self.0.retain(|host, _| known.contains(host));
    }

    fn fenced(&self, own: HostId) -> Option<Fenced> {
        let groups: BTreeSet<_> = self.0.values().flatten().copied().collect();
        (!groups.is_empty()).then(|| Fenced {
            host: own,
            count: groups.len(),
            groups: groups.into_iter().take(NAMED_MAX).collect(),
            reported_by: self.0.keys().copied().collect(),
        })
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

/// Runs until the host closes.
pub(super) async fn watch(node: Arc<Node>) {
    let (own, mut cleared, mut standing) = (node.rpc().id(), BTreeSet::new(), Standing::default());
    let (grace, mut recheck_at) = (node.rpc().after(CONNECT_GRACE), node.rpc().after(RECHECK_INTERVAL));
    while node.sleep(INTERVAL).await.is_ok() {
        if node.rpc().now() >= recheck_at && node.host().registry.running_count() == 0 {
            cleared.clear();
            recheck_at = node.rpc().after(RECHECK_INTERVAL);
        }
        // A peer that was down can tell only after its restart.
        let incarnation = |host: HostId| Some((host, node.host().stores.standing(host)?.incarnation));
        let peers = node.host().stores.hosts().into_iter().filter_map(incarnation);
        let open: BTreeMap<_, _> = peers.filter(|peer| !cleared.contains(peer)).collect();
        let known = node.hosts();
        let asked = open.keys().copied().filter(|host| known.contains(host));
        let mut answers = BTreeMap::new();
        for (host, answer) in node.rpc().call_all(asked, &ListFenced, CALL_TIMEOUT).all().await {
            let groups = match answer {
                Ok(Some(groups)) => groups,
                Err(error) if !error.is_transient() => Vec::new(),
                Ok(None) | Err(_) => continue,
            };
            if groups.is_empty() {
                cleared.insert((host, open[&host]));
            }
            answers.insert(host, BTreeSet::from_iter(groups));
        }
        let mut reports = FenceReports::of(&node);
        reports.answered.extend(answers.keys());
        let has_all = reports.awaited(&node).is_empty();
        reports.is_complete |= has_all && !reports.answered.is_empty();
        reports.is_settled |= has_all || node.rpc().now() >= grace;
        standing.update(answers, |group| node.host().group(group).is_some_and(|own| own.published.has_caught_up()));
        standing.keep_only(&known);
        if let (None, Some(fenced)) = (std::mem::replace(&mut reports.fenced, standing.fenced(own)), &reports.fenced) {
            tracing::error!("{fenced}");
        }
        *node.controller.fence_reports.lock() = reports;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_of_a_silent_peer_stands_until_the_group_is_repaired() {
        let mut standing = Standing::default();
        let mut round = |answers: &[(u64, &[u64])], repaired: u64| {
            let groups = |ids: &[u64]| ids.iter().copied().map(GroupId).collect();
            let answers = answers.iter().map(|(host, ids)| (HostId(*host), groups(ids)));
            standing.update(answers.collect(), |group| group.0 == repaired);
            standing.fenced(HostId(9)).map_or(0, |fenced| fenced.count)
        };
        assert_eq!(round(&[(1, &[7, 8]), (2, &[7])], 7), 2);
        assert_eq!(round(&[(3, &[])], 0), 2);
        assert_eq!(round(&[(2, &[])], 0), 1);
        assert_eq!(round(&[], 8), 0);
    }
}
