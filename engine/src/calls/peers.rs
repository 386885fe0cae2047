//! `Peers`: the peers of a stripe, and which of them a round must visit.
//!
//! Invariant: a peer that is not [at rest](Peer::is_at_rest) is *active*. A round visits only the active peers, so its
//! cost does not grow with the number of idle external clients.

use super::peer::Peer;
use longboat_raft::HostId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Peers {
    all: BTreeMap<HostId, Peer>,
    active: BTreeSet<HostId>,
}

impl Peers {
    pub(super) fn get(&self, host: HostId) -> Option<&Peer> {
        self.all.get(&host)
    }

    pub(super) fn get_mut(&mut self, host: HostId) -> Option<&mut Peer> {
        let peer = self.all.get_mut(&host)?;
        self.active.insert(host);
        Some(peer)
    }

    pub(super) fn get_or_add(&mut self, host: HostId) -> &mut Peer {
        self.active.insert(host);
        self.all.entry(host).or_default()
    }

    pub(super) fn remove(&mut self, host: HostId) -> Option<Peer> {
        self.active.remove(&host);
        self.all.remove(&host)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (HostId, &Peer)> {
        self.all.iter().map(|(host, peer)| (*host, peer))
    }

    pub(super) fn visit_all(&mut self, mut visit: impl FnMut(HostId, &mut Peer)) {
        for (host, peer) in &mut self.all {
            visit(*host, peer);
            if !peer.is_at_rest() {
                self.active.insert(*host);
            }
        }
    }

    pub(super) fn active(&self) -> impl Iterator<Item = (HostId, &Peer)> {
        self.active.iter().map(|host| (*host, &self.all[host]))
    }

    /// Visits the active peers from `first` on, and then the active peers before `first`.
    pub(super) fn visit_active(&mut self, first: HostId, mut visit: impl FnMut(HostId, &mut Peer)) {
        for host in self.active.range(first..).chain(self.active.range(..first)) {
            visit(*host, self.all.get_mut(host).expect("an active peer exists"));
        }
    }

    /// Ends a round: the peers that are at rest are no longer active.
    pub(super) fn settle(&mut self) {
        self.active.retain(|host| !self.all[host].is_at_rest());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{StoreId, Time};
    use longboat_transport::wire::CallId;

    fn visited(peers: &mut Peers, first: u64) -> Vec<u64> {
        let mut hosts = Vec::new();
        peers.visit_active(HostId(first), |host, _| hosts.push(host.0));
        hosts
    }

    #[test]
    fn a_round_visits_only_the_peers_that_have_work() {
        let queue_reply =
            |peer: &mut Peer| peer.closes(CallId { store: StoreId(1), incarnation: 1, number: 1 }, Time::ZERO);
        let mut peers = Peers::default();
        (0..1_000).for_each(|host| peers.get_or_add(HostId(host)).heard());
        peers.settle();
        assert_eq!(visited(&mut peers, 0), [0; 0]);

        queue_reply(peers.get_or_add(HostId(3)));
        peers.get_mut(HostId(500)).into_iter().for_each(queue_reply);
        peers.visit_all(|host, peer| [peer].into_iter().filter(|_| host == HostId(700)).for_each(queue_reply));
        peers.settle();
        assert_eq!(visited(&mut peers, 500), [500, 700, 3]);

        peers.remove(HostId(500));
        assert_eq!(peers.get_or_add(HostId(3)).take_unsent().len(), 1);
        peers.settle();
        assert_eq!(visited(&mut peers, 0), [700]);
    }
}
