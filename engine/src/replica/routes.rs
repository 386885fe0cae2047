//! Where a replica's peers are, and whose messages it accepts.

use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::state::peers::fencing::PeerStores;
use longboat_logdb::{Record, Update};
use longboat_raft::{Body, Event, History, HostId, Index, Message, Output, ReplicaId};
use std::sync::Arc;

/// The most routes kept to future and former members.
const ROUTES_MAX: usize = 256;

/// Why a message must not reach the core.
pub(crate) enum Rejection {
    /// The message is for another replica, or its sender is known to be on another host.
    Misdirected,
    Fenced,
}

impl Replica {
    /// The host of a member, if known.
    pub fn host_of(&self, id: ReplicaId) -> Option<HostId> {
        let learnt = || self.cold.routes.iter().find(|r| r.0 == id).map(|r| r.1);
        self.core.membership().host_of(id).or_else(learnt)
    }

    /// Checks the recipient and the sender of a message that has come from `host`.
    #[inline]
    pub(crate) fn admit_message(
        &mut self,
        stores: &PeerStores,
        host: HostId,
        message: &Message,
    ) -> Result<(), Rejection> {
        match self.core.membership().host_of(message.from) {
            _ if message.to != self.config.replica => Err(Rejection::Misdirected),
            None => self.admit_outsider(stores, host, message),
            Some(known) if known != host => Err(Rejection::Misdirected),
            Some(_) if self.is_fenced(stores, message.from) => Err(Rejection::Fenced),
            Some(_) => Ok(()),
        }
    }

    /// Checks a future or former member. A member with no known host may send from any host. This is how a joining
    /// replica learns its leader's host, whose ID the handshake has verified.
    #[cold]
    #[inline(never)]
    fn admit_outsider(&mut self, stores: &PeerStores, host: HostId, message: &Message) -> Result<(), Rejection> {
        let (from, members) = (message.from, self.core.membership());
        if self.host_of(from).is_some_and(|known| known != host) {
            return Err(Rejection::Misdirected);
        }
        // A removed member's vote request is harmless: the core only answers it with a removal notice, and changes no
        // state.
        let gets_notice = matches!(message.body, Body::RequestVote { .. }) && self.core.removed_may_go();
        let name = (self.config.group, self.history.epoch(), from);
        let is_fenced = || stores.is_former_member_fenced(host, name, &self.shared.initial_membership);
        if members.removed.contains(&from) && !gets_notice && is_fenced() {
            return Err(Rejection::Fenced);
        }
        Self::set_route(&mut self.cold.routes, from, host);
        Ok(())
    }

    /// Whether the member's host has lost its store, so that the member may contradict its earlier promises.
    #[inline]
    pub(crate) fn is_fenced(&mut self, stores: &PeerStores, from: ReplicaId) -> bool {
        let version = stores.version();
        if self.fences != version {
            self.fences = version;
            self.find_fenced(stores);
        }
        self.cold.get().is_some_and(|cold| cold.fenced.contains(&from))
    }

    #[inline(never)]
    fn find_fenced(&mut self, stores: &PeerStores) {
        let fenced = stores.fenced(self.config.group, self.history.epoch(), self.core.membership());
        if fenced != self.cold.fenced {
            self.cold.fenced = fenced;
        }
    }

    /// Clears the commit index in a heartbeat to a fenced member, because that index assumes that the recipient still
    /// has the entries that it acknowledged. A fenced member's host may run another replica under that ID. That replica
    /// lacks the entries, and would treat the commit index as an invariant violation.
    #[inline]
    pub(crate) fn withhold_commit_from_fenced(&mut self, stores: &PeerStores, message: &mut Message) {
        if let Body::Heartbeat { commit, .. } = &mut message.body
            && self.is_fenced(stores, message.to)
        {
            *commit = Index::ZERO;
        }
    }

    /// Keeps routes to removed members. Must run before `out` is sent, since `out` notifies those members of their
    /// removal.
    pub(crate) fn keep_routes(&mut self, out: &Output) {
        if out.events.iter().any(|event| matches!(event, Event::MembershipChanged { .. })) {
            self.keep_removed_routes();
        }
    }

    #[cold]
    #[inline(never)]
    fn keep_removed_routes(&mut self) {
        // New members must be checked for fencing.
        self.fences = 0;
        let before = self.shared.membership();
        let now = Arc::clone(self.core.shared_membership());
        for (&id, member) in before.hosts.iter().filter(|(id, _)| !now.hosts.contains_key(id)) {
            Self::set_route(&mut self.cold.routes, id, member.host);
        }
    }

    #[cold]
    #[inline(never)]
    fn set_route(routes: &mut Vec<(ReplicaId, HostId)>, id: ReplicaId, host: HostId) {
        match routes.iter_mut().find(|r| r.0 == id) {
            Some(route) => route.1 = host,
            None => {
                // Evict the oldest: the number of former members is unbounded.
                if routes.len() >= ROUTES_MAX {
                    routes.remove(0);
                }
                routes.push((id, host));
            }
        }
    }

    /// Gives a joining replica, which has neither members nor a log yet, its group's current epoch and fingerprint.
    pub(crate) fn adopt_history(&mut self, cx: &mut StepContext, history: History) {
        self.history = history;
        // In the new epoch or origin, a replica ID may be on another host, and this term may have another leader.
        if let Some(cold) = self.cold.get_mut() {
            cold.routes.clear();
        }
        self.core.forget_leader();
        self.shared.set_history(history);
        // This bootstrap record precedes the replica's first write under the new epoch and fingerprint, and becomes
        // durable in the same sync.
        let record = Some(Box::new(Record::Bootstrap(self.stored_state().bootstrap)));
        cx.pipeline.push(Update { record, ..self.empty_update() });
    }
}
