//! Tracks the peers whose replica of the group has another origin, and decides which side stops.
//!
//! Safety does not depend on the decision, since replicas with different origins ignore each other's Raft messages.
//! Invariant: a replica with data stops only if the voters that may share its origin are too few for a quorum. Once the
//! replica's log has grown, those voters include every voter without data, since such a voter may yet join the replica.

use crate::events::ReplicaEvent;
use crate::net::origin::{expected_history, has_run, is_empty, notice};
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::state::peers::hosts_of;
use longboat_raft::{History, HostId, ReplicaId, StoreId, Time};
use longboat_transport::wire::OriginNotice;
use std::sync::atomic::Ordering;

/// The number of election timeouts for which a peer that was seen with another origin is excluded from the possible
/// quorum. The exclusion expires because the peer may have been replaced since.
const MISMATCH_TIMEOUTS: u64 = 4;

/// A peer's replica with another origin. There is at most one per host.
#[derive(Debug)]
pub(crate) struct Mismatch {
    host: HostId,
    store: Option<StoreId>,
    replica: ReplicaId,
    heard: Time,
    has_data: bool,
}

impl Replica {
    /// Whether the replica is joining and has neither members nor a log, so that it can adopt any epoch and origin.
    pub(crate) fn is_blank(&self) -> bool {
        self.core.membership().hosts.is_empty() && self.core.last().index.is_zero()
    }

    /// Whether a peer's history has the same epoch and another origin.
    pub(crate) fn conflicts_with(&self, theirs: History) -> bool {
        theirs.has_fingerprint()
            && !self.is_blank()
            && expected_history(self.history, &self.shared.initial_membership).conflicts_with(theirs)
    }

    /// Reports and answers a conflicting replica on `host`. Returns whether this replica must stop.
    ///
    /// Only a Raft message (`is_message`) or a new mismatch causes notices that want a reply, so every exchange ends.
    pub(crate) fn on_origin_mismatch(
        &mut self,
        cx: &mut StepContext,
        now: Time,
        host: HostId,
        theirs: &OriginNotice,
        is_message: bool,
    ) -> bool {
        let may_ask = self.record_mismatch(now, host, theirs, is_message) || is_message;
        let (state, leader, is_fenced) =
            (self.stored_state(), self.core.leader(), self.is_fenced(&cx.io.host.stores, theirs.replica));
        let (own, members) = (notice(&state), self.core.membership());
        if theirs.wants_reply {
            // A Raft message does not say whether its sender has data, so ask the peer for an origin notice, which
            // does.
            let wants_reply = is_message && (is_empty(&state) || own.has_data);
            cx.outbound.push_origin(host, OriginNotice { wants_reply, ..own });
        }
        // A joined replica knows all members only from its first snapshot on.
        let knows_members = state.snapshot.is_some() || !self.shared.initial_membership.hosts.is_empty();
        if !knows_members || leader.is_some_and(|leader| leader != self.config.replica) {
            return false;
        }
        let has_member = members.hosts.values().any(|member| member.host == host);
        if leader.is_none() && may_ask {
            // Ask the other members for their origins. A witness or non-voting member never campaigns, and would
            // otherwise hear only from the leader with the conflicting origin.
            for other in hosts_of(self.shared.host.config.host, members).into_iter().filter(|other| *other != host) {
                cx.outbound.push_origin(other, OriginNotice { wants_reply: true, ..own });
            }
        }
        if leader.is_none() && has_member && !has_run(&state) {
            self.shared.published.origin_disputed.store(true, Ordering::Release);
        }
        // Even a majority must not present an empty group in place of a group that has data. The empty replica loses
        // nothing by stopping.
        let hides_data = is_empty(&state) && theirs.has_data && !is_fenced && (has_member || members.hosts.len() == 1);
        let window = MISMATCH_TIMEOUTS * self.core.shared_config().election_timeout_nanos;
        let differs = |voter| {
            let mut recent = self.cold.mismatches.iter().filter(|m| now.nanos_since(m.heard) <= window);
            recent
                .any(|m| m.replica == voter && members.host_of(voter) == Some(m.host) && (m.has_data || !own.has_data))
        };
        hides_data || longboat_raft::quorum::is_blocked(members, differs)
    }

    /// Whether the host's current store is known to have used this replica ID with another origin.
    pub(crate) fn has_other_origin(&self, replica: ReplicaId, host: HostId) -> bool {
        let store = self.current_store_of(host);
        self.cold.mismatches.iter().any(|m| (m.host, m.store, m.replica) == (host, store, replica))
    }

    /// Records that a peer shares this replica's origin, as it does after it has rejoined.
    pub(crate) fn clear_mismatch(&mut self, replica: ReplicaId, host: HostId) {
        if let Some(cold) = self.cold.get_mut() {
            cold.mismatches.retain(|m| (m.host, m.replica) != (host, replica));
        }
    }

    fn current_store_of(&self, host: HostId) -> Option<StoreId> {
        self.shared.host.stores.standing(host).map(|position| position.store)
    }

    /// Returns whether the mismatch is new, and reports it if so.
    fn record_mismatch(&mut self, heard: Time, host: HostId, theirs: &OriginNotice, is_message: bool) -> bool {
        let peer = theirs.replica;
        let known = self.cold.mismatches.iter().find(|m| (m.host, m.replica) == (host, peer));
        let is_new = known.is_none();
        let has_data = if is_message { known.is_some_and(|m| m.has_data) } else { theirs.has_data };
        self.cold.mismatches.retain(|m| m.host != host);
        let store = self.current_store_of(host);
        self.cold.mismatches.push(Mismatch { host, store, replica: peer, heard, has_data });
        if is_new {
            let remedy = "create a group with the same members and the same export on every host; if the group has \
                already added the mismatched replica and that never had a log entry or snapshot, do not remove its \
                data: stop it and start it as a joining replica under the same replica ID; otherwise, to grow a group or \
                replace a mismatched replica, stop that replica, remove its data, start it with Join under a new replica \
                ID, and call add_voter or replace_replica";
            let (group, replica) = (self.config.group, self.config.replica);
            tracing::error!(%group, %replica, %host, %peer, remedy, "peer's replica was created from other members or another export; ignoring its messages");
            self.shared.emit(|| ReplicaEvent::OriginMismatch { host, peer, remedy });
        }
        is_new
    }
}
