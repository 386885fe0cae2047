//! What a crash, or a removal that failed, has left of snapshots goes when the host starts.
//!
//! Invariant: what a record names stays, and so do older snapshots from which the log goes on. Must not know: who starts later.

use crate::snapshot::SnapshotIo;
use ahash::AHashMap;
use longboat_logdb::GroupState;
use longboat_raft::{GroupId, Index, ReplicaId, plant};
use longboat_rsm::snapshot::{SnapshotError, SnapshotStore};

/// Removes snapshot files that no record names: a crash left them, or a newer one has replaced them.
pub(crate) fn remove_orphans(snapshots: &SnapshotIo, states: &AHashMap<GroupId, GroupState>) {
    let store = snapshots.store();
    let found = match store.replicas() {
        Ok(found) => found,
        Err(error) => {
            tracing::warn!(%error, "snapshot directories can't be listed");
            return;
        }
    };
    if plant::is("orphans-kept") {
        return;
    }
    for (group, replica) in found {
        if states.get(&group).is_some_and(|s| s.quarantined.is_some()) {
            // They go when its data is removed: until then they may be all that somebody has.
            continue;
        }
        let state = states.get(&group).filter(|s| s.bootstrap.replica == replica && !s.removed);
        // Of who is not here any more the directory goes, too: a power loss may have brought it back.
        let removed = match state {
            None => store.remove_replica(group, replica),
            Some(state) => {
                let keep = usable(store, group, replica, state);
                keep.and_then(|keep| store.remove_orphans(group, replica, &keep).map(drop))
            }
        };
        if let Err(error) = removed {
            tracing::warn!(%group, %replica, %error, "orphaned snapshots were not removed");
        }
    }
}

/// The snapshots that may be of use: the recorded one, and those before it from which the log goes on.
fn usable(
    store: &SnapshotStore,
    group: GroupId,
    replica: ReplicaId,
    state: &GroupState,
) -> Result<Vec<Index>, SnapshotError> {
    let Some(newest) = state.snapshot.as_ref().map(|s| s.meta.pos.index) else { return Ok(Vec::new()) };
    let older = store.list(group, replica)?.into_iter().filter(|&i| i >= state.start.index && i < newest);
    Ok(older.chain([newest]).collect())
}
