//! Finds the managed replicas that a host lacks after a restart, such as the children of splits that it has missed.
//!
//! Invariant: the search ends only when no peer that answers names a replica that this host would start and has not, or
//! leads a managed group whose member here is stored and has not run. That may lack its factory, or the record of it.

use super::{PAUSE_MIN, counterparts};
use crate::Node;
use crate::rpc::FanOut;
use crate::survey::Sighting;
use longboat_engine::calls::CallError;
use longboat_raft::{GroupId, HostId, Member, ReplicaId, Time};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a peer that is not known to be unreachable may take to connect.
const CONNECT_GRACE: Duration = Duration::from_secs(3);
/// The longest pause between two listings of a peer.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The search for the replicas that a host lacks.
#[derive(Debug, Default)]
pub struct MissingReplicas {
    has_started: AtomicBool,
    /// The peers that are still asked, and the groups in which each has last found this host missing.
    peers: Mutex<BTreeMap<HostId, Vec<GroupId>>>,
}

impl MissingReplicas {
    /// Starts the search, and the replicas that it finds. Only the first call counts. Make it after resuming the stored ones,
    /// with those that have stayed `unstarted`.
    pub fn search(node: &Arc<Node>, unstarted: BTreeMap<GroupId, ReplicaId>) {
        let running = node.host().registry.running();
        if node.missing.has_started.swap(true, Ordering::SeqCst) || (running.is_empty() && unstarted.is_empty()) {
            return;
        }
        let mut peers = node.hosts();
        let groups = running.iter().map(|replica| replica.group).chain(unstarted.keys().copied());
        for (_, members) in groups.filter_map(|group| node.host().registry.membership(group)) {
            peers.extend(members.hosts.values().map(|member| member.host));
        }
        peers.remove(&node.rpc().id());
        *node.missing.peers.lock() = peers.iter().map(|peer| (*peer, Vec::new())).collect();
        let (task, began) = (Arc::clone(node), node.rpc().now());
        node.spawn(
            async move { drop(FanOut::new(peers, |peer| search_at(&task, peer, began, &unstarted)).all().await) },
        );
    }

    /// Whether the host may still lack a replica.
    pub fn is_searching(&self) -> bool {
        !self.peers.lock().is_empty()
    }

    /// The groups that are known to be missing.
    pub fn groups(&self) -> BTreeSet<GroupId> {
        self.peers.lock().values().flatten().copied().collect()
    }
}

async fn search_at(node: &Arc<Node>, peer: HostId, began: Time, unstarted: &BTreeMap<GroupId, ReplicaId>) {
    let (rpc, placement) = (node.rpc(), node.placement());
    let age = || Duration::from_nanos(rpc.now().nanos_since(began));
    let place = Member { host: rpc.id(), store: node.host().incarnations.store() };
    let is_missing = |other: &Sighting<'_>| {
        other.runs()
            && other.invites(place).is_some_and(|own| placement.lacks(other.row.group, own, &other.shape.machine))
    };
    // Only a leader shows that such a replica is still needed, but the restart may have caused an election.
    let is_unstarted = |other: &Sighting<'_>| {
        let is_member = unstarted.get(&other.row.group).is_some_and(|own| other.shape.members.contains(*own));
        let is_managed = other.shape.machine.is_some() && !other.shape.is_catalog();
        is_member
            && is_managed
            && (other.leads() || age() < CONNECT_GRACE)
            && node.host().group(other.row.group).is_none()
    };
    loop {
        let may_be_absent = (rpc.is_unreachable(peer) || age() >= CONNECT_GRACE) && has_rejoined(node);
        match counterparts(node, peer).await {
            Ok(report) => {
                let mut missing =
                    Vec::from_iter(report.sightings(peer).filter(is_missing).map(|other| other.row.group));
                missing.iter().for_each(|group| Arc::clone(placement).follow_up(peer, *group));
                missing.extend(report.sightings(peer).filter(is_unstarted).map(|other| other.row.group));
                if missing.is_empty() {
                    break;
                }
                node.missing.peers.lock().insert(peer, missing);
            }
            Err(CallError::OlderBuild) => break,
            Err(_) if may_be_absent => break,
            Err(_) => {}
        }
        if node.sleep((age() / 16).clamp(PAUSE_MIN, PAUSE_MAX)).await.is_err() {
            return;
        }
    }
    node.missing.peers.lock().remove(&peer);
}

/// Whether every replica has found its group. Until then it may be this host that is cut off, and not its peer.
fn has_rejoined(node: &Node) -> bool {
    let host = node.host();
    let mut own = host.registry.running().into_iter().filter(|replica| !host.factories.is_catalog(replica.group));
    own.all(|replica| replica.leader().is_some() || replica.published.has_caught_up())
}
