//! An operator who adds voters that could never run: on an unknown host, or on the host of another voter.
//!
//! Invariant: such a voter never becomes a member, whichever replica gets the request and whatever faults occur.

use crate::swarm::{FaultKind, Swarm};
use crate::workload::operator::Operation;
use crate::world::World;
use longboat_engine::GroupShared;
use longboat_raft::{ConfigChange, HostId, Member, Rng, StoreId, Time};
use std::sync::Arc;

impl Swarm {
    /// Half of the operators make mistakes.
    pub(crate) fn draw_mistakes(&mut self, rng: &mut Rng) {
        // A host that has lost its data may take a new voter beside its fenced voter.
        let loses_data =
            [FaultKind::Wipe, FaultKind::PutBack, FaultKind::Corruption].iter().any(|f| self.faults.contains(f));
        if !self.operations.kinds.is_empty() && !loses_data && rng.chance(500) {
            self.operations.kinds.push(Operation::MisplaceVoter);
        }
    }
}

impl World {
    pub(crate) fn misplace_voter(&mut self, asked: HostId, shared: &Arc<GroupShared>, deadline: Time) {
        let members = shared.membership();
        let occupied: Vec<HostId> = members.voters.iter().filter_map(|voter| members.host_of(*voter)).collect();
        // A host can be unknown only with the production transport, since the simulated one has no address registry.
        let (host, after, why) = if self.around.swarm.streams.is_some() && self.operator.rng.chance(500) {
            (HostId(self.around.swarm.hosts + 1), None, "its host is unknown")
        } else if occupied.is_empty() {
            return;
        } else {
            // Make the change conditional on the current membership, because the host may have no voter in a later one.
            (*self.operator.rng.pick(&occupied), Some(members.change_id), "its host has another voter")
        };
        let replica = self.operator.next_replica();
        self.around.oracle.forbid_member(shared.group, replica, why);
        let change = ConfigChange { after, ..ConfigChange::add_voter(replica, Member { host, store: StoreId::ZERO }) };
        self.ask_change(asked, shared, change, deadline);
    }
}
