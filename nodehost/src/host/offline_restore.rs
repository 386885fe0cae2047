//! Handles the leftovers of an offline restore or import that a release up to 0.1.4 ran in a data directory.
//!
//! Invariant: a directory whose restore has not passed that release's checks does not serve, and keeps its data.

use longboat_cluster::epochs::List;
use longboat_engine::{PeerFile, PlacementFile};
use longboat_io::SharedDisk;
use longboat_logdb::GroupState;
use std::io;
use std::path::{Path, PathBuf};

/// The name prefix of the marker file that exists while a restore is writing.
const MARKER_PREFIX: &str = "restoring-";

/// Whether a restore was interrupted, or has replicas that await their check. Other unfinished states are detected from
/// the stored timeline record.
pub(super) fn is_unfinished(disk: &SharedDisk, dir: &Path, groups: &[GroupState]) -> io::Result<bool> {
    let file = PeerFile::new(disk.clone(), dir);
    let (unchecked, kept) = (List::UNCHECKED.read(&file)?, List::KEPT.read(&file)?);
    // The list of unchecked groups may be out of date. A replica whose log has grown has had a leader, and so has
    // passed the check.
    let is_unled = |state: &GroupState| state.snapshot.as_ref().is_some_and(|it| it.meta.pos == state.last);
    let waits =
        |state: &GroupState| kept.contains(&state.group) || (unchecked.contains(&state.group) && is_unled(state));
    let is_marker = |name: &PathBuf| name.to_string_lossy().starts_with(MARKER_PREFIX);
    Ok(groups.iter().any(|state| !state.removed && waits(state)) || disk.list(dir)?.iter().any(is_marker))
}

/// Whether the replica belongs to a later epoch of a group that is recorded as deleted.
fn outlives_deletion(placement: &PlacementFile, state: &GroupState) -> bool {
    let deleted = placement.deleted(state.group).map(|deleted| deleted.history().epoch());
    !state.removed && state.snapshot.is_some() && deleted.is_some_and(|epoch| epoch < state.bootstrap.epoch)
}

/// Removes the deletion records of the groups that an import or a restore has brought back, as an invitation to join
/// such a group would.
pub(super) fn end_deletions(placement: &PlacementFile, groups: &[GroupState]) {
    for state in groups.iter().filter(|state| outlives_deletion(placement, state)) {
        placement.forget_deletion(state.group);
    }
    // Only log a failed write, because a host must be able to open on a full disk. The next flush of the placement file
    // includes the change.
    if let Err(error) = placement.flush() {
        tracing::warn!(%error, "cannot record yet that deleted groups have been brought back");
    }
}
