//! A replica's quiesced state, and how a quiesced leader learns that a stopped member has returned.
//!
//! A quiesced leader sends no heartbeats, and a joining or non-campaigning replica cannot announce itself. Host
//! heartbeats therefore count replica starts. A stop notice is stored with that count ([`Starts`]), and is valid until
//! the member's host starts another replica.
//!
//! Invariant: a quiesced leader omits a member from its sums only while the stop notice is valid. Otherwise the member
//! is *lagging*, like one on a suspected host: the sums differ until the hosts compare their groups, and the member
//! responds or the notice is repeated. This holds if the notice and the heartbeat are reordered or lost.

use crate::replica::Replica;
use crate::shared::{Peer, PeerTable};
use longboat_raft::{GroupEpoch, GroupId, HostId, ReplicaId, Role, Term, Time};
use longboat_transport::wire::{QuiescedGroup, Side, Starts};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Replica {
    /// Handles a stop notice from a member's host.
    pub(crate) fn on_replica_stopped(&mut self, now: Time, member: ReplicaId, as_of: Starts) {
        self.forget_returned();
        self.core.replica_gone(now, member);
        if !self.core.is_gone(member) {
            // Not a member, or this replica itself.
            return;
        }
        let missed = &mut self.cold.missed;
        match missed.iter_mut().find(|m| m.0 == member) {
            // Keep the newer notice, regardless of arrival order.
            Some((_, known)) => *known = as_of.max(*known),
            None => missed.push((member, as_of)),
        }
    }

    /// Whether an omitted member has stopped, and its host has started no replica since the notice.
    pub(crate) fn misses(&self, member: ReplicaId, host: &Peer) -> bool {
        let said = || self.cold.missed.iter().find(|m| m.0 == member).map(|m| m.1);
        let holds = || said().is_some_and(|as_of| as_of >= host.started());
        self.core.is_gone(member) && holds()
    }

    /// Drops the stop notices of members that have responded since.
    pub(crate) fn forget_returned(&mut self) {
        if let Some(cold) = self.cold.get_mut() {
            cold.missed.retain(|m| self.core.is_gone(m.0));
        }
    }

    /// Tells the core which members are on suspected hosts.
    pub(crate) fn sync_suspicions(&mut self, now: Time, peers: &PeerTable) {
        let version = peers.version();
        if std::mem::replace(&mut self.suspicions, version) == version {
            return;
        }
        let members = Arc::clone(self.core.shared_membership());
        let members = members.hosts.iter().map(|(id, member)| (*id, member.host));
        for (id, host) in members.chain(self.cold.routes.iter().copied()) {
            if id != self.config.replica {
                self.core.set_suspected(now, id, peers.is_suspected(host));
            }
        }
    }

    /// The state to index for a quiesced replica, or `None` if a relevant member's host is unknown.
    pub(crate) fn quiesced_state(&self, peers: &PeerTable) -> Option<Quiesced> {
        let core = &self.core;
        let (own, leader) = (self.shared.host.config.host, core.leader()?);
        let mut quiesced = Quiesced {
            group: self.config.group,
            epoch: self.shared.epoch(),
            replica: self.config.replica,
            term: core.term(),
            leader,
            roles: SmallVec::new(),
        };
        if core.role() != Role::Leader {
            quiesced.roles.push((self.host_of(leader).filter(|h| *h != own)?, PeerRole::Follows));
            return Some(quiesced);
        }
        // A host has one replica per group. If a membership violates that, the first one wins.
        let mut roles: BTreeMap<HostId, PeerRole> = BTreeMap::new();
        for member in core.membership().replicas().filter(|r| *r != self.config.replica) {
            let host = self.host_of(member)?;
            let role = match core.lagging().contains(&member) {
                true if self.misses(member, &peers.peer(host)) => PeerRole::Misses,
                lagging => PeerRole::Leads { member, lagging },
            };
            roles.entry(host).or_insert(role);
        }
        quiesced.roles = roles.into_iter().collect();
        Some(quiesced)
    }
}

/// A quiesced replica's view of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quiesced {
    pub(crate) group: GroupId,
    pub(crate) epoch: GroupEpoch,
    pub(crate) replica: ReplicaId,
    pub(crate) term: Term,
    pub(crate) leader: ReplicaId,
    pub(crate) roles: SmallVec<[(HostId, PeerRole); 2]>,
}

/// A quiesced replica's relation to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerRole {
    /// It leads this member, which is `lagging` if it was omitted without being known to have stopped.
    Leads { member: ReplicaId, lagging: bool },
    /// It leads, and the member there has stopped.
    Misses,
    /// It follows the leader there.
    Follows,
}

impl Quiesced {
    /// Its contribution to the sums for `host`.
    pub(crate) fn summary_for(&self, host: HostId) -> Option<(Side, QuiescedGroup)> {
        self.roles.iter().find(|t| t.0 == host).and_then(|t| self.told(t.1))
    }

    pub(crate) fn told(&self, role: PeerRole) -> Option<(Side, QuiescedGroup)> {
        let Self { group, epoch, term, leader, replica, .. } = *self;
        let (side, member, lagging) = match role {
            PeerRole::Leads { member, lagging } => (Side::Led, member, lagging),
            PeerRole::Follows => (Side::Followed, replica, false),
            PeerRole::Misses => return None,
        };
        Some((side, QuiescedGroup { group, epoch, member, term, leader, lagging }))
    }
}
