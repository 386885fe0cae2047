//! Handles messages from another *epoch* of a group. Each import starts an epoch, and every group message carries one.
//!
//! Invariants: a message from another epoch reaches no core. A replica changes its epoch only while it has no members
//! and hence no log, and records the new epoch before it writes or sends anything in it.

use crate::config::EPOCH_MAX;
use crate::events::ReplicaEvent;
use crate::step::StepWorker;
use longboat_raft::{GroupEpoch, HostId, Message, ReplicaId, Time, sometimes};
use longboat_rsm::RequestError;
use longboat_transport::wire::GoneReplica;
use std::sync::Arc;

impl StepWorker {
    /// A message of another epoch came. Returns whether it counts all the same.
    ///
    /// A replica that joins can't know how often its group was imported, and nobody speaks to it but members that do: they tell it. Once a
    /// snapshot has brought it members, those are of the epoch that it had then. Its term and its vote it keeps: they forbid, and promise nothing.
    pub(super) fn on_epoch_mismatch(&mut self, slot: u32, epoch: GroupEpoch, from: HostId, message: &Message) -> bool {
        let replica = self.table.replica(slot);
        let core = &replica.core;
        let knows_nothing = core.membership().hosts.is_empty() && core.last().index.is_zero();
        // No import makes a later one: whoever says so is broken, and what it says would last.
        let joins = knows_nothing && epoch <= EPOCH_MAX;
        if epoch < replica.epoch || message.to != replica.config.replica || !joins {
            self.reject_stale_epoch(slot, epoch, from, message.from);
            return false;
        }
        sometimes!("joined-after-an-import");
        replica.adopt_epoch(&self.cx, epoch);
        true
    }

    /// A replica of a history that an import has ended spoke: it is told. One of a later epoch is not: it knows more than
    /// this one, and will say so.
    pub(super) fn reject_stale_epoch(&mut self, slot: u32, epoch: GroupEpoch, host: HostId, replica: ReplicaId) {
        let as_of = self.host.starts();
        let own = self.table.replica(slot);
        // Without members it has no history, and ends none: its import was cut short, or nobody has told it anything yet.
        let has_history = !own.core.membership().hosts.is_empty();
        if epoch < own.epoch && has_history {
            let superseded = GoneReplica { group: own.config.group, epoch: own.epoch, replica, as_of };
            self.cx.outbound.push_gone(host, superseded);
        }
    }

    /// Another host says that this replica is gone, in a later epoch than its own: its group's history was ended by an import.
    /// Believed of hosts that its group had members on.
    pub(super) fn on_superseded(&mut self, now: Time, slot: u32, from: HostId, by: GroupEpoch) {
        let replica = self.table.replica(slot);
        let known = replica.core.membership().hosts.values().any(|m| m.host == from);
        if !known || replica.shared.stopping.swap(true, std::sync::atomic::Ordering::SeqCst) {
            return;
        }
        let shared = Arc::clone(&replica.shared);
        tracing::info!(group = %shared.group, replica = %shared.replica, %by, "group was imported into a later epoch; stopping the superseded replica");
        self.stop(now, slot, &RequestError::Superseded, &RequestError::Superseded);
        shared.emit(|| ReplicaEvent::Superseded { by });
    }
}
