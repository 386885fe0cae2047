//! Finds the managed replicas that a host lacks after a restart, such as the children of splits that it has missed.
//!
//! Invariant: the search ends only when no peer that answers names a replica that this host would start and has not
//! started yet.

use super::{counterparts, pause_after};
use crate::Node;
use crate::rpc::FanOut;
use crate::survey::Sighting;
use crate::timing::CONNECT_GRACE;
use longboat_raft::{GroupId, HostId, Member, Time};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The search for the replicas that a host lacks.
#[derive(Debug, Default)]
pub struct MissingReplicas {
    has_started: AtomicBool,
    /// The peers that are still being asked. Each maps to the groups that, by its last report, should have a replica on
    /// this host but have none.
    peers: Mutex<BTreeMap<HostId, Vec<GroupId>>>,
}

impl MissingReplicas {
    /// Starts the search, and the replicas that it finds. Only the first call has an effect. Call this after resuming
    /// the stored replicas.
    pub fn search(node: &Arc<Node>) {
        let running = node.host().registry.running();
        if node.missing.has_started.swap(true, Ordering::SeqCst) || running.is_empty() {
            return;
        }
        let mut peers = node.hosts();
        for replica in running {
            peers.extend(replica.membership().hosts.values().map(|member| member.host));
        }
        peers.remove(&node.rpc().id());
        *node.missing.peers.lock() = peers.iter().map(|peer| (*peer, Vec::new())).collect();
        let (task, began) = (Arc::clone(node), node.rpc().now());
        node.spawn(async move { drop(FanOut::new(peers, |peer| search_at(&task, peer, began)).all().await) });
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

async fn search_at(node: &Arc<Node>, peer: HostId, began: Time) {
    let (rpc, placement) = (node.rpc(), node.placement());
    let age = || Duration::from_nanos(rpc.now().nanos_since(began));
    let place = Member { host: rpc.id(), store: node.host().incarnations.store() };
    let is_missing = |other: &Sighting<'_>| {
        other.runs()
            && other.invites(place).is_some_and(|own| placement.lacks(other.row.group, own, &other.shape.machine))
    };
    loop {
        let may_be_absent = (rpc.is_unreachable(peer) || age() >= CONNECT_GRACE) && has_rejoined(node);
        match counterparts(node, peer).await {
            Ok(report) => {
                let missing = Vec::from_iter(report.sightings(peer).filter(is_missing).map(|other| other.row.group));
                if missing.is_empty() {
                    break;
                }
                missing.iter().for_each(|group| Arc::clone(placement).follow_up(peer, *group));
                node.missing.peers.lock().insert(peer, missing);
            }
            Err(_) if may_be_absent => break,
            Err(_) => {}
        }
        if node.sleep(pause_after(node, began)).await.is_err() {
            return;
        }
    }
    node.missing.peers.lock().remove(&peer);
}

/// Whether every local replica knows a leader or has caught up since the restart. Until then it may be this host that
/// is cut off, and not its peer.
fn has_rejoined(node: &Node) -> bool {
    let host = node.host();
    let mut own = host.registry.running().into_iter().filter(|replica| !host.factories.is_catalog(replica.group));
    own.all(|replica| replica.leader().is_some() || replica.published.has_caught_up())
}
