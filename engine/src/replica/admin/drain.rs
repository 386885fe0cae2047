//! Determines which members could take over as leader, or keep the quorum, when this replica's host stops.
//!
//! A follower exchanges no messages with other followers, so this relies on what its host knows: which peers are
//! available, which replicas they have reported as stopped, and which are fenced.

use crate::replica::Replica;
use longboat_raft::{HostId, ReplicaId};
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Members and their hosts.
type Members = SmallVec<(ReplicaId, HostId), 4>;

impl Replica {
    /// The other voters that could lead once they are up to date. `hosts` are the available peers.
    pub(crate) fn successors(&mut self, hosts: &[HostId]) -> Members {
        let mut voters = self.available_voters(hosts);
        let members = self.core.membership();
        voters.retain(|(id, _)| members.voters.contains(id) && !members.is_witness(*id));
        voters
    }

    /// Whether this replica votes, and the other voters on `hosts` do not form a quorum.
    pub(crate) fn is_needed_for_quorum(&mut self, hosts: &[HostId]) -> bool {
        let others = self.available_voters(hosts);
        let lacks_majority = |voters: &BTreeSet<ReplicaId>| {
            !voters.is_empty() && 2 * others.iter().filter(|(id, _)| voters.contains(id)).count() <= voters.len()
        };
        let members = self.core.membership();
        self.core.is_voter() && (lacks_majority(&members.voters) || lacks_majority(&members.outgoing))
    }

    fn available_voters(&mut self, hosts: &[HostId]) -> Members {
        let members = self.core.membership();
        let placed = members.all_voters().filter_map(|id| Some((id, members.host_of(id)?)));
        let mut voters: Members = placed.filter(|(_, host)| hosts.contains(host)).collect();
        let local = Arc::clone(&self.shared.host);
        voters.retain(|&(id, host)| {
            let has_stopped = self.core.is_gone(id) && self.misses(id, &local.peers.peer(host));
            !has_stopped && !self.is_fenced(&local.stores, id)
        });
        voters
    }
}
