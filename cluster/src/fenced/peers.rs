//! What a host's peers have said about its fences, and what it has yet to ask them.
//!
//! Invariants:
//! - A peer's report of a fence is kept while that peer is silent. The other peers cannot disprove it: they may have
//!   been wiped too, and fenced replicas can form a quorum with each other.
//! - A fence that has ended is never reinstated, even if a replica that missed the repair keeps reporting it.

use super::check::{Answer, CheckFences, Fence, ITEMS_MAX};
use crate::Node;
use crate::rpc::FanOut;
use longboat_raft::{GroupId, HostId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Peers {
    peers: BTreeMap<HostId, Peer>,
    /// The fences that have ended. The set is bounded by the number of members that this host has lost.
    ended: BTreeSet<Fence>,
}

#[derive(Default)]
struct Peer {
    fences: BTreeSet<Fence>,
    /// The peer's incarnation in which the peer found no fence in any of its groups, apart from the pending groups.
    cleared_in: Option<u64>,
    pending: BTreeSet<GroupId>,
}

impl Peers {
    /// Each fence that has not ended, with a peer that has reported it.
    pub(super) fn reports(&self) -> impl Iterator<Item = (HostId, Fence)> {
        let all = self.peers.iter().flat_map(|(host, peer)| peer.fences.iter().map(|fence| (*host, *fence)));
        all.filter(|(_, fence)| !self.ended.contains(fence))
    }

    /// Whether any fence has ended, as by a repair.
    pub(super) fn has_any_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Makes the next requests cover all groups.
    pub(super) fn recheck_all_groups(&mut self) {
        self.peers.values_mut().for_each(|peer| peer.cleared_in = None);
    }

    /// Asks the peers about fences, and returns those whose answer was conclusive. If an answer reveals a new fence,
    /// all peers are asked again, since one may know that the fence has ended.
    pub(super) async fn ask(&mut self, node: &Node, rechecks_pending: bool) -> Vec<HostId> {
        let before = self.known();
        let mut conclusive = self.ask_once(node, rechecks_pending).await;
        if !self.known().is_subset(&before) {
            conclusive.extend(self.ask_once(node, false).await);
        }
        conclusive
    }

    fn known(&self) -> BTreeSet<Fence> {
        BTreeSet::from_iter(self.reports().map(|(_, fence)| fence)).into_iter().take(ITEMS_MAX).collect()
    }

    async fn ask_once(&mut self, node: &Node, rechecks_pending: bool) -> Vec<HostId> {
        let incarnation = |host: HostId| Some((host, node.host().stores.standing(host)?.incarnation));
        let incarnations: BTreeMap<_, _> = node.hosts().into_iter().filter_map(incarnation).collect();
        self.peers.retain(|host, _| incarnations.contains_key(host));
        let (known, mut conclusive) = (self.known(), Vec::new());
        let mut calls = FanOut::new(incarnations.keys().copied(), |host| {
            let request = self.peers.entry(host).or_default().request(incarnations[&host], &known, rechecks_pending);
            async move { request?.ask(node.rpc(), host).await }
        });
        while let Some((host, answer)) = calls.next().await {
            let Some(answer) = answer else { continue };
            conclusive.extend(answer.is_conclusive().then_some(host));
            self.record(host, incarnations[&host], answer);
        }
        if !known.is_empty() {
            // Also ask this host itself: its new replicas may show that a repair has ended a fence.
            let own = CheckFences { only: Some(BTreeSet::new()), known }.answer(node, node.rpc().id()).await;
            self.ended.extend(own.into_iter().flat_map(|answer| answer.ended));
        }
        conclusive
    }

    fn record(&mut self, host: HostId, incarnation: u64, answer: Answer) {
        let peer = self.peers.entry(host).or_default();
        self.ended.extend(&answer.ended);
        peer.cleared_in = (answer.is_conclusive() && answer.fenced.is_subset(&self.ended)).then_some(incarnation);
        peer.fences.retain(|fence| answer.undecided.contains(fence));
        peer.fences.extend(answer.fenced);
        peer.pending = answer.pending;
    }
}

impl Peer {
    /// The next request, if there is anything to ask.
    fn request(&self, incarnation: u64, known: &BTreeSet<Fence>, rechecks_pending: bool) -> Option<CheckFences> {
        let is_cleared = self.cleared_in == Some(incarnation);
        let is_due = !is_cleared || !known.is_empty() || (rechecks_pending && !self.pending.is_empty());
        is_due.then(|| CheckFences { only: is_cleared.then(|| self.pending.clone()), known: known.clone() })
    }
}
