//! Handles messages from another *epoch* of a group. Each import starts an epoch, and every group message carries one.
//!
//! Invariants: a message from another epoch reaches no core. A replica changes its epoch only while it has no members
//! and hence no log, and records the new epoch before it writes or sends anything in it.

use crate::config::EPOCH_MAX;
use crate::events::ReplicaEvent;
use crate::step::StepWorker;
use longboat_raft::{GroupEpoch, HostId, Message, ReplicaId, Time, sometimes};
use longboat_rsm::RequestError;
use longboat_transport::wire::StoppedReplica;
use std::sync::Arc;

impl StepWorker {
    /// Handles a message from another epoch. Returns whether to step it anyway.
    ///
    /// A joining replica cannot know its group's epoch, so it adopts that of the members that contact it. The epoch is
    /// fixed once a snapshot brings it members. It keeps its term and vote, which only restrict it.
    pub(super) fn on_epoch_mismatch(&mut self, slot: u32, epoch: GroupEpoch, from: HostId, message: &Message) -> bool {
        let replica = self.table.replica(slot);
        let core = &replica.core;
        let knows_nothing = core.membership().hosts.is_empty() && core.last().index.is_zero();
        // No import exceeds `EPOCH_MAX`: such a sender is faulty, and its epoch would be persisted.
        let joins = knows_nothing && epoch <= EPOCH_MAX;
        if epoch < replica.epoch || message.to != replica.config.replica || !joins {
            self.reject_stale_epoch(slot, epoch, from, message.from);
            return false;
        }
        sometimes!("joined-after-an-import");
        replica.adopt_epoch(&self.cx, epoch);
        true
    }

    /// Notifies a sender that an import has ended its epoch. A sender in a later epoch will notify this replica
    /// instead.
    pub(super) fn reject_stale_epoch(&mut self, slot: u32, epoch: GroupEpoch, host: HostId, replica: ReplicaId) {
        let as_of = self.host.starts();
        let own = self.table.replica(slot);
        // A replica without members supersedes nothing: its import was interrupted, or it has not been contacted yet.
        let has_history = !own.core.membership().hosts.is_empty();
        if epoch < own.epoch && has_history {
            let superseded = StoppedReplica { group: own.config.group, epoch: own.epoch, replica, as_of };
            self.cx.outbound.push_gone(host, superseded);
        }
    }

    /// Handles a notice that an import has superseded this replica's epoch. Accepted only from hosts of its members.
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
