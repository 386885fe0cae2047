//! Handles cold read results, including committed entries that turn out to be corrupt.
//!
//! The store verifies its journal on open and quarantines groups with corrupt frames, but reads checkpointed entries
//! only on demand. Checkpointed entries are committed, and the term, vote and log extent are stored elsewhere, so the
//! replica has broken no promise and keeps voting and acknowledging.
//!
//! - A follower that needs the entry is sent a snapshot covering it. An in-memory state machine saves a snapshot if
//!   necessary, so its own restart no longer needs the entry either.
//! - If the local state machine needs the entry, the replica stops campaigning and serving, and requests a snapshot
//!   from the leader. If no other member can lead, the replica stops.
//!
//! Nothing is persisted about the corruption, which remains until the log is compacted past it.

use crate::events::ReplicaEvent;
use crate::step::StepWorker;
use longboat_logdb::ReadError;
use longboat_raft::{FetchError, Index, Run, sometimes};

impl StepWorker {
    /// Handles the result of a cold read starting at `lo`.
    pub(super) fn fetched(&mut self, slot: u32, ticket: u64, lo: Index, runs: Result<Vec<Run>, ReadError>) {
        let replica = self.table.replica(slot);
        let (group, id, guard) = (replica.config.group, replica.config.replica, replica.core.guard());
        let unread = |error: ReadError| match error {
            ReadError::Damaged(why) => {
                sometimes!("entry-damaged-when-read");
                tracing::error!(%group, replica = %id, index = %lo, why, "corrupt log entry; falling back to a snapshot");
                FetchError::Damaged
            }
            error => {
                tracing::debug!(%group, replica = %id, index = %lo, %error, "cold read failed");
                FetchError::Gone
            }
        };
        replica.core.fetched(ticket, runs.map_err(unread));
        if replica.core.guard() == guard {
            return;
        }
        let members = replica.core.membership();
        if !members.all_voters().any(|voter| voter != id && !members.is_witness(voter)) {
            return self
                .quarantine(slot, "a committed entry is corrupt, and no other member can lead and send a snapshot");
        }
        replica.shared.emit(|| ReplicaEvent::SnapshotNeeded);
    }
}
