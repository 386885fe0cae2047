//! Handles messages from another *history* of a group: another epoch, which each import starts, or another origin.
//!
//! Invariants: such a message reaches no core. A replica changes its epoch or origin only while it has no members and
//! hence no log, and records the new values before it writes or promises anything under them.

use crate::events::ReplicaEvent;
use crate::step::StepWorker;
use longboat_raft::{GroupEpoch, History, HostId, Message, ReplicaId, Time, sometimes};
use longboat_rsm::RequestError;
use longboat_transport::wire::{OriginNotice, StoppedReplica};
use std::sync::Arc;

impl StepWorker {
    /// Handles a message whose epoch and fingerprint (its *history*) differ from the replica's. Returns whether to step
    /// it anyway.
    ///
    /// A joining replica cannot know its group's epoch and fingerprint, so it adopts those of the members that contact
    /// it. They are fixed once a snapshot has told the replica who the members are. The replica keeps its term and
    /// vote, which is safe because they only restrict what it may do.
    pub(super) fn on_other_history(
        &mut self,
        now: Time,
        slot: u32,
        history: History,
        from: HostId,
        message: &Message,
    ) -> bool {
        let replica = self.table.replica(slot);
        if replica.conflicts_with(history) {
            let group = replica.config.group;
            let theirs = OriginNotice { group, history, replica: message.from, has_data: false, wants_reply: true };
            self.on_origin_mismatch(now, slot, from, &theirs, true);
            return false;
        }
        let (epoch, own) = (history.epoch(), replica.history.epoch());
        let is_news = epoch > own || (epoch == own && history.has_fingerprint());
        if is_news && replica.is_blank() && message.to == replica.config.replica {
            sometimes!(epoch > own, "joined-after-an-import");
            replica.adopt_history(&mut self.cx, history);
        } else if epoch != own {
            self.reject_stale_epoch(slot, epoch, from, message.from);
            return false;
        }
        true
    }

    pub(super) fn on_origin_notice(&mut self, now: Time, from: HostId, theirs: &OriginNotice) {
        if let Some(slot) = self.table.find(theirs.group)
            && self.table.replica(slot).conflicts_with(theirs.history)
        {
            self.guarded(slot, |w| w.on_origin_mismatch(now, slot, from, theirs, false));
        }
    }

    fn on_origin_mismatch(&mut self, now: Time, slot: u32, from: HostId, theirs: &OriginNotice, is_message: bool) {
        let replica = self.table.replica(slot);
        let must_stop = replica.on_origin_mismatch(&mut self.cx, now, from, theirs, is_message);
        if !must_stop || !replica.shared.begin_stopping() {
            return;
        }
        let (shared, error) = (Arc::clone(&replica.shared), RequestError::OriginMismatch);
        tracing::error!(group = %shared.group, replica = %shared.replica, %error, "stopping the replica and keeping its data");
        self.stop(now, slot, &error, &error);
        shared.emit(|| ReplicaEvent::OriginRejected);
    }

    /// Notifies a sender that an import has ended its epoch. A sender in a later epoch will notify this replica
    /// instead.
    pub(super) fn reject_stale_epoch(&mut self, slot: u32, epoch: GroupEpoch, host: HostId, replica: ReplicaId) {
        let as_of = self.host.starts();
        let own = self.table.replica(slot);
        // A replica without members supersedes nothing: its import was interrupted, or it has not been contacted yet.
        let has_history = !own.core.membership().hosts.is_empty();
        if epoch < own.history.epoch() && has_history {
            let superseded = StoppedReplica { group: own.config.group, epoch: own.history.epoch(), replica, as_of };
            self.cx.outbound.push_gone(host, superseded);
        }
    }

    /// Handles a notice that an import has superseded this replica's epoch. Accepted only from hosts of its members.
    pub(super) fn on_superseded(&mut self, now: Time, slot: u32, from: HostId, by: GroupEpoch) {
        let replica = self.table.replica(slot);
        let known = replica.core.membership().hosts.values().any(|m| m.host == from);
        if !known || !replica.shared.begin_stopping() {
            return;
        }
        let shared = Arc::clone(&replica.shared);
        tracing::info!(group = %shared.group, replica = %shared.replica, %by, "group was imported into a later epoch; stopping the superseded replica");
        self.host.stores.recoveries.note_successor(shared.group, by);
        self.stop(now, slot, &RequestError::Superseded, &RequestError::Superseded);
        shared.emit(|| ReplicaEvent::Superseded { by });
    }
}
