//! Activates or stops a replica that has waited for its seat (the catalog's permission to create it). See
//! `group/seat.rs`.

use crate::step::StepWorker;
use longboat_logdb::SnapshotRecord;
use longboat_raft::Time;
use longboat_rsm::RequestError;

impl StepWorker {
    /// Performs the steps that the start of an unseated replica has skipped.
    pub(super) fn seat(&mut self, slot: u32, snapshot: Option<SnapshotRecord>) {
        self.table.seat(slot);
        // Count this as a start, which invalidates any notice that has told the replica's peers that it is not running.
        self.host.peers.count_start();
        let replica = self.table.replica(slot);
        let recover = snapshot.as_ref().map(|record| record.meta.clone());
        replica.restore_snapshots(&self.cx.io, snapshot, &[], recover, false);
        let hard_state = replica.empty_update().hard_state;
        self.cx.pipeline.push(replica.first_write(hard_state, None).into_update());
        if let Some(update) = replica.first_snapshot_update(hard_state) {
            self.cx.pipeline.push(update);
            replica.core.await_restored_state();
        }
        replica.load(&mut self.cx, replica.at());
        replica.shared.set_unseated(false);
    }

    pub(super) fn refuse_seat(&mut self, now: Time, slot: u32, reason: String) {
        let shared = &self.table.replica(slot).shared;
        tracing::error!(group = %shared.group, replica = %shared.replica, reason, "cannot begin the replica");
        shared.begin_stopping();
        let error = RequestError::NotBegun(reason);
        self.stop(now, slot, &error, &error);
    }
}
