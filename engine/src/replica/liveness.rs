//! The failure detection that a replica delegates to its host, and how a leader learns that a stopped member has
//! started again.
//!
//! A resting or quiesced leader sends no heartbeats, and a joining or non-campaigning replica cannot announce itself.
//! Each host heartbeat therefore carries the number of replicas that its sender has started. A stop notice is stored
//! with that count ([`Starts`]), and is valid until the member's host starts another replica.
//!
//! Invariant: such a leader omits a member from its host's heartbeat checksums (the *sums*) only while the member's
//! stop notice is valid. Otherwise the member is *lagging*, like a member on a suspected host: the sums differ until
//! the hosts compare their groups, and the member responds or the notice is repeated. This holds if the notice and the
//! heartbeat are reordered or lost.

use crate::replica::Replica;
use crate::state::peers::{Peer, PeerTable};
use longboat_raft::{GroupEpoch, GroupId, HostId, Progress, ReplicaId, Role, Term, Time, quorum};
use longboat_transport::wire::{QuiescedGroup, Side, Starts};
use smallvec::SmallVec;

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

    /// Whether a member is known to have stopped, and its host has started no replica since the stop notice.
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

    /// Whether the member on `host` cannot answer: for this replica's election timeout, its host has been silent or its
    /// step worker has stalled.
    pub(crate) fn suspects(&self, peers: &PeerTable, host: HostId) -> bool {
        let timeout_nanos = self.core.shared_config().election_timeout_nanos;
        peers.is_suspected_within(host, timeout_nanos)
            || peers.has_stalled_worker(host, self.config.group, timeout_nanos)
    }

    /// Whether `host` has a stalled disk, and a leader could be elected without both this replica and the member on
    /// `host`. That member answers heartbeats, and would otherwise keep a leader in office although the leader can
    /// commit nothing.
    pub(crate) fn ignores_stalled_disk(&self, peers: &PeerTable, host: HostId) -> bool {
        let is_stalled = |member| self.host_of(member).is_some_and(|host| peers.has_stalled_disk(host));
        peers.has_stalled_disk(host)
            && !quorum::is_blocked(self.core.membership(), |member| member == self.config.replica || is_stalled(member))
    }

    /// Whether a quorum of voters can store a vote and exchange messages with this replica in both directions.
    pub(crate) fn could_be_elected(&self, peers: &PeerTable) -> bool {
        let is_lost = |host| self.suspects(peers, host) || peers.is_suspected_by(host) || peers.has_stalled_disk(host);
        !quorum::is_blocked(self.core.membership(), |member| self.host_of(member).is_some_and(is_lost))
    }

    /// Tells the core which members are on suspected hosts.
    #[inline]
    pub(crate) fn sync_suspicions(&mut self, now: Time, peers: &PeerTable) {
        let version = peers.version();
        if self.suspicions != version {
            self.suspicions = version;
            self.report_suspicions(now, peers);
        }
    }

    #[inline(never)]
    fn report_suspicions(&mut self, now: Time, peers: &PeerTable) {
        let members = Arc::clone(self.core.shared_membership());
        let members = members.hosts.iter().map(|(id, member)| (*id, member.host));
        for (id, host) in members.chain(self.cold.routes.iter().copied()) {
            if id != self.config.replica {
                self.core.set_suspected(now, id, self.suspects(peers, host) || self.ignores_stalled_disk(peers, host));
            }
        }
    }

    /// The peer hosts that this replica relies on its host's failure detector to watch, if there are any.
    pub(crate) fn liveness_entry(&self, peers: &PeerTable) -> Result<Option<LivenessEntry>, UnknownHost> {
        let core = &self.core;
        let Some(leader) = core.leader() else {
            return if core.is_quiesced() { Err(UnknownHost) } else { Ok(None) };
        };
        let roles = if core.role() == Role::Leader {
            self.member_roles(peers)?
        } else if core.is_delegated() || core.is_quiesced() {
            let host = self.host_of(leader).filter(|host| *host != self.shared.host.config.host);
            [(host.ok_or(UnknownHost)?, PeerRole::Follows)].into()
        } else {
            SmallVec::new()
        };
        let (group, epoch, replica, term) = (self.config.group, self.shared.epoch(), self.config.replica, core.term());
        Ok((!roles.is_empty()).then_some(LivenessEntry { group, epoch, replica, term, leader, roles }))
    }

    /// A leader's relation to the hosts of the members that it sends no heartbeats.
    fn member_roles(&self, peers: &PeerTable) -> Result<PeerRoles, UnknownHost> {
        let (core, mut roles) = (&self.core, PeerRoles::new());
        for member in core.membership().replicas().filter(|r| *r != self.config.replica) {
            let is_delegated = core.progress(member).is_some_and(Progress::is_delegated);
            let is_skipped = core.shared_config().delegates && core.is_absent(member) && !is_delegated;
            if !(is_delegated || is_skipped || core.is_quiesced()) {
                continue;
            }
            let host = self.host_of(member).ok_or(UnknownHost)?;
            let role = match if core.is_quiesced() { core.lagging().contains(&member) } else { is_skipped } {
                true if self.misses(member, &peers.peer(host)) => PeerRole::Misses,
                lagging => PeerRole::Leads { member, lagging },
            };
            // A host has one replica per group. If a membership violates that, the first member on the host is used.
            if roles.iter().all(|(other, _)| *other != host) {
                roles.push((host, role));
            }
        }
        Ok(roles)
    }
}

/// The replica would delegate the failure detection of a member, but does not know which host the member is on.
pub(crate) struct UnknownHost;

type PeerRoles = SmallVec<(HostId, PeerRole), 2>;

/// A delegated or quiesced replica's view of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LivenessEntry {
    pub(crate) group: GroupId,
    pub(crate) epoch: GroupEpoch,
    pub(crate) replica: ReplicaId,
    pub(crate) term: Term,
    pub(crate) leader: ReplicaId,
    pub(crate) roles: PeerRoles,
}

/// The relation of a delegated or quiesced replica to one peer host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerRole {
    /// The replica leads this member. The member is `lagging` if the leader has stopped sending to it without knowing
    /// that it has stopped.
    Leads { member: ReplicaId, lagging: bool },
    /// The replica leads, and the member on the peer has stopped.
    Misses,
    /// The replica follows the leader on the peer.
    Follows,
}

impl LivenessEntry {
    /// The replica's contribution to the heartbeat sums for `host`.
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
