//! Committed entries that turn out to be damaged on the disk when somebody reads them.
//!
//! The store checks all of its journal when it opens, and quarantines whose frames are damaged there. What was settled is
//! read only when it is needed. It is committed, and the replica's term, its vote and which entries it has are known from elsewhere: so
//! it has forgotten nothing that it promised, and goes on voting and acknowledging.
//!
//! - A follower needs such an entry: it is sent a snapshot that has it. Of a state machine in memory one is saved if there is none,
//!   and so this replica does not need the entry itself any more when it starts anew.
//! - The own state machine needs it: the replica neither campaigns nor serves, and asks the leader for a snapshot that has it. Where
//!   nobody else could lead there is none to come, and the replica stops.
//!
//! Nothing more has to be made durable about it: the damage stays where it is until the log is truncated behind such a snapshot.

use crate::events::ReplicaEvent;
use crate::step::StepWorker;
use longboat_logdb::ReadError;
use longboat_raft::{Index, Run, Unread, sometimes};

impl StepWorker {
    /// A cold read of the entries from `lo` on is done.
    pub(super) fn fetched(&mut self, slot: u32, ticket: u64, lo: Index, runs: Result<Vec<Run>, ReadError>) {
        let replica = self.table.replica(slot);
        let (group, id, guard) = (replica.config.group, replica.config.replica, replica.core.guard());
        let unread = |error: ReadError| match error {
            ReadError::Damaged(why) => {
                sometimes!("entry-damaged-when-read");
                tracing::error!(%group, replica = %id, index = %lo, why, "corrupt log entry; falling back to a snapshot");
                Unread::Damaged
            }
            error => {
                tracing::debug!(%group, replica = %id, index = %lo, %error, "cold read failed");
                Unread::Gone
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
