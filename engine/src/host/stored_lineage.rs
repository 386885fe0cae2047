//! Reads the lineage of a replica that is not running.

use longboat_logdb::{GroupState, LogReader};
use longboat_raft::Index;
use longboat_rsm::lineage::Lineage;
use longboat_rsm::snapshot::SnapshotStore;
use longboat_rsm::split::SplitEntry;
use std::io;

/// Bytes of entries that are read at once.
const READ_BYTES: usize = 1 << 20;

/// The lineage in the replica's newest snapshot, with the splits in the rest of its log. A split whose outcome is not
/// in the log counts as accepted. A witness stores neither. Blocks on the disk.
///
/// # Errors
/// If the snapshot or an entry cannot be read.
pub fn stored_lineage(snapshots: &SnapshotStore, log: &dyn LogReader, state: &GroupState) -> io::Result<Lineage> {
    let (group, mut lineage, mut last) = (state.group, Lineage::default(), Index::ZERO);
    let failed = |what: String| io::Error::other(format!("cannot read the splits of group {group} from {what}"));
    let replica = state.bootstrap.replica;
    if let Some(snapshot) = state.snapshot.as_ref().filter(|snapshot| !snapshot.is_of_witness(replica)) {
        last = snapshot.meta.pos.index;
        if snapshot.bytes > 0 {
            let read = snapshots.open(group, replica, last).and_then(|mut reader| reader.lineage());
            lineage = read.map_err(|error| failed(format!("its snapshot at index {last}: {error}")))?;
        }
    }
    last = last.max(state.start.index);
    while last < state.last.index {
        let next = last.next();
        let runs = log.entries(group, next, state.last.index, READ_BYTES);
        let runs = runs.map_err(|error| failed(format!("entry {next}: {error}")))?;
        last = runs.last().ok_or_else(|| failed(format!("entry {next}: it is missing")))?.last();
        for run in &runs {
            match SplitEntry::of(run) {
                Some(SplitEntry::Begin(begin)) => lineage.add(begin.child, run.first(), begin.nonce),
                Some(SplitEntry::End { index, accepted: false }) => lineage.remove(index),
                _ => {}
            }
        }
    }
    Ok(lineage)
}
