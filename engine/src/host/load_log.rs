//! Reads the log of a starting replica into memory, within the memory budget.

use crate::error::StartError;
use longboat_logdb::{GroupState, LogReader, ReadError};
use longboat_raft::{GroupId, Index, Run, sometimes};

/// Bytes per read.
pub(super) const READ_BYTES: usize = 4 << 20;

/// Reads all entries that the state machine may need. If the entries exceed `bytes_max` or an entry is corrupt, reads
/// only the uncommitted entries. The core fetches the rest incrementally, and finds any corruption then.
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
            tracing::error!(%group, replica = %state.bootstrap.replica, why, "corrupt log entry; the log can be replayed only up to it");
            entries(reader, group, applied.max(state.hard_state.commit).next(), last, usize::MAX)
        }
        read => read,
    };
    read.map(Option::unwrap_or_default).map_err(|source| StartError::Log { group, source })
}

/// Returns `None` if the entries exceed `bytes_max`.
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
        lo = read.last().expect("a read returns at least one entry").last().next();
        bytes += read.iter().map(Run::encoded_len).sum::<usize>();
        if bytes > bytes_max {
            return Ok(None);
        }
        runs.append(&mut read);
    }
    Ok(Some(runs))
}
