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
use crate::host::start::StartError;
use crate::step::StepWorker;
use longboat_logdb::{GroupState, LogReader, ReadError};
use longboat_raft::{GroupId, Index, Run, Unread, sometimes};

/// Bytes that a starting replica's log is read in at once.
const READ_BYTES: usize = 4 << 20;

/// The log that a starting replica has in memory: all that its state machine may need. If that is more than `bytes_max`, or an entry of
/// it is damaged, only what is not committed: the core reads the rest by tickets, a part at a time, and so comes to the entry itself.
pub(crate) fn read_log(
    reader: &dyn LogReader,
    state: &GroupState,
    applied: Index,
    bytes_max: usize,
) -> Result<Vec<Run>, StartError> {
    let (group, last) = (state.group, state.last.index);
    let read = match entries(reader, group, applied.next(), last, bytes_max) {
        Ok(None) => {
            sometimes!("log-longer-than-memory-at-a-start");
            entries(reader, group, applied.max(state.hard_state.commit).next(), last, usize::MAX)
        }
        Err(ReadError::Damaged(why)) => {
            sometimes!("entry-damaged-when-read");
            tracing::error!(%group, replica = %state.bootstrap.replica, why, "an entry is damaged, the log goes as far as that");
            entries(reader, group, applied.max(state.hard_state.commit).next(), last, usize::MAX)
        }
        read => read,
    };
    read.map(Option::unwrap_or_default).map_err(|source| StartError::Log { group, source })
}

/// `None` when these are more than `bytes_max`.
fn entries(
    reader: &dyn LogReader,
    group: GroupId,
    mut lo: Index,
    hi: Index,
    bytes_max: usize,
) -> Result<Option<Vec<Run>>, ReadError> {
    let (mut runs, mut bytes) = (Vec::new(), 0);
    while lo <= hi {
        let mut read = reader.entries(group, lo, hi, READ_BYTES)?;
        lo = read.last().expect("a read gives at least one entry").last().next();
        bytes += read.iter().map(Run::encoded_len).sum::<usize>();
        if bytes > bytes_max {
            return Ok(None);
        }
        runs.append(&mut read);
    }
    Ok(Some(runs))
}

impl StepWorker {
    /// A cold read of the entries from `lo` on is done.
    pub(crate) fn fetched(&mut self, slot: u32, ticket: u64, lo: Index, runs: Result<Vec<Run>, ReadError>) {
        let replica = self.replica(slot);
        let (group, id, guard) = (replica.config.group, replica.config.replica, replica.core.guard());
        let unread = |error: ReadError| match error {
            ReadError::Damaged(why) => {
                sometimes!("entry-damaged-when-read");
                tracing::error!(%group, replica = %id, index = %lo, why, "an entry is damaged, a snapshot takes its place");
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
            return self.quarantine(slot, "a committed entry is damaged, and nobody else can lead and has the state");
        }
        replica.shared.tell(|| ReplicaEvent::SnapshotNeeded);
    }
}
