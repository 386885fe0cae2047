//! Deletes snapshot files: obsolete files, the files of removed replicas and, at start-up, orphans of a crash or failed
//! deletion.
//!
//! Invariant: orphan removal keeps the recorded snapshot, and older ones that the log still continues from.

use crate::events::{HostEvent, ReplicaEvent};
use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::group::snapshot::SaveOutcome;
use crate::snapshot::SnapshotIo;
use crate::state::HostShared;
use crate::util::Backoff;
use ahash::{AHashMap, AHashSet};
use longboat_io::{Job, JobState};
use longboat_logdb::GroupState;
use longboat_raft::{GroupEpoch, GroupId, Index, ReplicaId, plant};
use longboat_rsm::snapshot::{SnapshotError, SnapshotStore};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The epoch in the marker that an offline import leaves in the snapshot directory of a replica that it replaces. No
/// group reaches this epoch, so a replica that outlives a failed import ignores the marker.
const REPLACED: GroupEpoch = GroupEpoch(u64::MAX);

/// Deletes snapshot files that no record refers to, left by a crash or superseded. Returns the replicas whose
/// directories stay until their state machines' storage is deleted.
pub(crate) fn remove_orphans(
    snapshots: &SnapshotIo,
    states: &AHashMap<GroupId, GroupState>,
) -> Vec<(GroupId, ReplicaId)> {
    let (store, mut replaced) = (snapshots.store(), Vec::new());
    let found = match store.replicas() {
        Ok(found) => found,
        Err(error) => {
            tracing::warn!(%error, "cannot list the snapshot directories");
            return replaced;
        }
    };
    if plant::is("orphans-kept") {
        return replaced;
    }
    for (group, replica) in found {
        if states.get(&group).is_some_and(|s| s.quarantined.is_some()) {
            // A quarantined replica's snapshots are kept until its data is removed, since they may be the only copy of
            // the state.
            continue;
        }
        let is_recovering = snapshots.host.stores.recoveries.pending(group, states.get(&group)).is_some();
        let state = states.get(&group).filter(|s| s.bootstrap.replica == replica && !s.removed);
        // A removed replica's directory is deleted too: a power loss may have restored it.
        let removed = match state {
            // Any finished snapshot may be the first snapshot of the recovery's epoch, which has no record yet.
            _ if is_recovering => {
                store.list(group, replica).and_then(|all| store.remove_orphans(group, replica, &all).map(drop))
            }
            None if may_be_replaced(store, group, replica) => {
                replaced.push((group, replica));
                continue;
            }
            None => store.remove_replica(group, replica),
            Some(state) => {
                let keep = usable(store, group, replica, state);
                keep.and_then(|keep| store.remove_orphans(group, replica, &keep).map(drop))
            }
        };
        if let Err(error) = removed {
            tracing::warn!(%group, %replica, %error, "cannot delete orphaned snapshots");
        }
    }
    replaced
}

/// Whether a replica that is not stored may have left storage behind.
fn may_be_replaced(store: &SnapshotStore, group: GroupId, replica: ReplicaId) -> bool {
    store.distrusts_storage(group, replica, REPLACED).unwrap_or(true)
}

/// The recorded snapshot, and the older snapshots that the log continues from.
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

impl SnapshotIo {
    /// Deletes the replica's snapshots older than `below`.
    pub(crate) fn remove_older(&self, group: GroupId, replica: ReplicaId, below: Index) {
        self.spawn_removal(group, replica, below, None);
    }

    /// Deletes one snapshot. Its name cannot be reused until the deletion is done.
    pub(crate) fn remove_one(&self, group: GroupId, replica: ReplicaId, index: Index) {
        self.removing.lock().insert((group, index));
        self.spawn_removal(group, replica, Index::ZERO, Some(index));
    }

    fn spawn_removal(&self, group: GroupId, replica: ReplicaId, below: Index, only: Option<Index>) {
        let (store, removing) = (self.store.clone(), Arc::clone(&self.removing));
        let (host, backoff) = (Arc::clone(&self.host), Backoff::default());
        self.spawner.spawn(Box::new(RemoveJob { store, group, replica, below, only, removing, host, backoff }));
    }

    /// Deletes all files of a replica whose tombstone is durable, then completes the removal.
    pub(crate) fn remove_replica(&self, group: GroupId, replica: ReplicaId, reply: Reply<()>) {
        let (host, store, backoff) = (Arc::clone(&self.host), self.store.clone(), Backoff::default());
        self.spawner.spawn(Box::new(DeleteJob { host, store, group, replica, reply: Some(reply), backoff }));
    }

    /// Deletes the files that were written for a replica which did not start, unless the group has a replica here.
    pub(crate) fn remove_unstarted(&self, group: GroupId, replica: ReplicaId) {
        if self.host.registry.begin_cleanup(group) {
            let (host, store, backoff) = (Arc::clone(&self.host), self.store.clone(), Backoff::default());
            self.spawner.spawn(Box::new(DeleteJob { host, store, group, replica, reply: None, backoff }));
        }
    }

    /// Deletes any copy of a lost snapshot that a former leader sent. A copy that is being received now is left to the
    /// core.
    pub(crate) fn remove_copy(&self, group: GroupId, replica: ReplicaId, lost: Index) {
        // Mark the snapshot as being deleted first, so that a transfer which starts after the check below sees the mark
        // and waits. A finishing transfer is not missed, because it is marked as received before it leaves the list of
        // running transfers.
        self.removing.lock().insert((group, lost));
        if self.receives.is_coming(group) || self.has_received(group, lost) {
            self.removing.lock().remove(&(group, lost));
        } else {
            self.remove_one(group, replica, lost);
        }
    }

    /// Whether the snapshot at `index` is still being deleted.
    pub(crate) fn is_removing(&self, group: GroupId, index: Index) -> bool {
        self.removing.lock().contains(&(group, index))
    }

    /// Deletes a snapshot received for a replica that has since stopped, unless its stored state refers to it.
    pub(crate) fn stray(&self, shared: &GroupShared, index: Index) {
        if self.take_received(shared.group, index).is_some() {
            self.remove_unrecorded(shared, index);
        }
    }

    /// Deletes a snapshot that was saved for a replica that has since stopped.
    pub(crate) fn stray_save(&self, shared: &GroupShared, outcome: &SaveOutcome) {
        if outcome.result.is_ok() && outcome.request.export_to().is_none() {
            self.remove_unrecorded(shared, outcome.index);
        }
    }

    fn remove_unrecorded(&self, shared: &GroupShared, index: Index) {
        let group = shared.group;
        self.host.registry.inspect(group, |stored, running| {
            let named = stored.and_then(|s| s.snapshot.as_ref()).is_some_and(|s| s.meta.pos.index == index);
            let starts = running.is_some_and(|now| !std::ptr::eq(now, shared));
            let recorded = index.0 <= shared.published.snapshot.load(Ordering::Relaxed);
            // A split may be about to start the group from a file of the same name.
            if !named && !recorded && !starts && !self.host.splits.is_seeding(group) {
                tracing::debug!(%group, replica = %shared.replica, %index, "snapshot completed for a stopped replica");
                self.remove_one(group, shared.replica, index);
            }
        });
    }
}

/// Removes either all snapshots below an index, or a single snapshot.
struct RemoveJob {
    store: SnapshotStore,
    group: GroupId,
    replica: ReplicaId,
    below: Index,
    only: Option<Index>,
    removing: Arc<Mutex<AHashSet<(GroupId, Index)>>>,
    host: Arc<HostShared>,
    backoff: Backoff,
}

impl Drop for RemoveJob {
    /// Also runs when a closing pool drops the job.
    fn drop(&mut self) {
        if let Some(index) = self.only {
            self.removing.lock().remove(&(self.group, index));
        }
    }
}

impl Job for RemoveJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let now = self.host.clock.now();
        if self.backoff.is_waiting(now) {
            return JobState::Blocked;
        }
        let found = match self.only {
            Some(index) => Ok(vec![index]),
            None => self.store.list(self.group, self.replica),
        };
        let removed = found.and_then(|found| {
            for index in found.into_iter().filter(|&i| self.only.is_some() || i < self.below) {
                self.store.remove(self.group, self.replica, index)?;
                tracing::debug!(group = %self.group, replica = %self.replica, %index, "snapshot removed");
                if self.only.is_none() {
                    let what = ReplicaEvent::SnapshotCompacted { index };
                    self.host.events.emit(HostEvent::Replica { group: self.group, replica: self.replica, what });
                }
            }
            Ok(())
        });
        if let Err(error) = removed {
            if self.backoff.failed(now) {
                return JobState::Blocked;
            }
            // The next start deletes the files as orphans.
            tracing::warn!(group = %self.group, replica = %self.replica, %error, "cannot delete older snapshots");
        }
        JobState::Done
    }
}

/// Deletes the files of a replica whose tombstone is durable, or that never started.
struct DeleteJob {
    host: Arc<HostShared>,
    store: SnapshotStore,
    group: GroupId,
    /// The request to remove the replica, whose state machine's storage is then deleted too.
    reply: Option<Reply<()>>,
    replica: ReplicaId,
    backoff: Backoff,
}

impl Job for DeleteJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let (group, replica, now) = (self.group, self.replica, self.host.clock.now());
        if self.backoff.is_waiting(now) {
            return JobState::Blocked;
        }
        if let Err(error) = self.store.remove_replica(group, replica) {
            if self.backoff.failed(now) {
                return JobState::Blocked;
            }
            // The next start deletes the files as orphans.
            tracing::warn!(%group, %replica, %error, "cannot delete the files of a removed replica");
        }
        if self.reply.is_some()
            && let Err(error) = self.host.factories.delete_storage(group, replica)
        {
            tracing::warn!(%group, error, "a removed replica's storage remains until the host restarts");
        }
        // Finish the removal before replying, since the client may immediately start the group under a new replica ID.
        let waiting = self.host.registry.finish_removal(group);
        self.reply.take().into_iter().chain(waiting).for_each(|mut reply| reply.resolve(Ok(())));
        JobState::Done
    }
}
