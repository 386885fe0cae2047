//! The lifecycle state of every replica on a host.
//!
//! ```text
//! stopped -> running -> (unloading) -> stopped -> removing -> tombstone
//!               `-----> quarantined -------------'
//! ```
//!
//! Lock order: `stopped`, then `unloading`, `removing` or `tombstones`, then `running`, then `quarantined` or `failed`.
//! A replica is added to its next map before it leaves the previous map, or with `stopped` locked, so a scan in lock
//! order finds every replica.

pub mod ancestors;
pub(crate) mod deferrals;
pub mod factories;
pub mod hosted;
mod imports;
pub(crate) mod machine_closes;
pub mod merged;
pub mod placement_file;
pub mod splits;
mod tombstones;
mod unstarted;

use crate::error::StartError;
use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::group::status::Failure;
use crate::state::lifecycle::Lifecycle;
use ahash::AHashMap;
use longboat_logdb::{Bootstrap, GroupState, REPLICA_NOT_KNOWN};
use longboat_raft::prefetch::prefetch;
use longboat_raft::{GroupEpoch, GroupId, Membership, ReplicaId, Term};
use longboat_rsm::RequestError;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tombstones::Tombstones;

/// The replicas of a host, by lifecycle state.
#[derive(Default)]
pub struct ReplicaRegistry {
    /// The stored state of replicas that are not running.
    stopped: Mutex<AHashMap<GroupId, GroupState>>,
    /// Changed only with `stopped` locked.
    tombstones: Mutex<Tombstones>,
    /// The stored state of stopped replicas whose state machine still has its storage open. They are also in `running`.
    unloading: Mutex<AHashMap<GroupId, GroupState>>,
    /// Groups whose tombstone is not durable yet or whose files are being deleted, with repeated removal requests.
    removing: Mutex<AHashMap<GroupId, Vec<Reply<()>>>>,
    running: RwLock<AHashMap<GroupId, Arc<GroupShared>>>,
    /// Replicas stopped by an invariant violation. They stay here until the host restarts or their data is removed.
    quarantined: Mutex<AHashMap<GroupId, Quarantined>>,
    /// The replicas that stopped without being asked to or being removed.
    failed: Mutex<BTreeMap<GroupId, Failure>>,
    /// The groups from which the replicas descend.
    pub ancestors: ancestors::Ancestors,
    /// The groups whose replicas a restore is replacing.
    pub imports: imports::Imports,
}

/// The members that a replica began with on this host, and the members that it knows now.
pub(super) struct Memberships {
    pub(super) group: GroupId,
    pub(super) epoch: GroupEpoch,
    pub(super) initial: Arc<Membership>,
    pub(super) current: Arc<Membership>,
}

struct Quarantined {
    epoch: GroupEpoch,
    members: Arc<Membership>,
    initial: Arc<Membership>,
    /// Known once all of the replica's batches are durable.
    settled: Option<Box<Settled>>,
}

/// The final state of a quarantined replica.
pub(crate) struct Settled {
    pub(crate) vote: (Term, ReplicaId),
    pub(crate) bootstrap: Bootstrap,
    pub(crate) shared: Weak<GroupShared>,
}

/// Lookups.
impl ReplicaRegistry {
    pub(super) fn get(&self, group: GroupId) -> Option<Arc<GroupShared>> {
        // The caller is about to use the replica. Prefetching overlaps the replica's cache misses with the cache miss
        // on the reference count.
        self.running.read().get(&group).inspect(|shared| prefetch::<GroupShared>(shared)).cloned()
    }

    /// The running replicas, in no particular order.
    pub fn running(&self) -> Vec<Arc<GroupShared>> {
        self.running.read().values().cloned().collect()
    }

    /// The groups that have a running, stopped or quarantined replica, in no particular order. A group may appear
    /// twice.
    pub fn groups(&self) -> Vec<GroupId> {
        let (stopped, running, quarantined) = (self.stopped.lock(), self.running.read(), self.quarantined.lock());
        stopped.keys().chain(running.keys()).chain(quarantined.keys()).copied().collect()
    }

    /// Whether this host has a replica that is past joining or waiting for its seat, among the groups that `is_counted`
    /// selects.
    pub(crate) fn has_begun(&self, is_counted: impl Fn(GroupId) -> bool) -> bool {
        let is_stored = |s: &GroupState| s.quarantined.is_some() || !stored_membership(s).hosts.is_empty();
        let is_running = |shared: &GroupShared| !shared.is_unseated() && !shared.membership().hosts.is_empty();
        let (stopped, running, quarantined) = (self.stopped.lock(), self.running.read(), self.quarantined.lock());
        stopped.values().any(|state| is_counted(state.group) && is_stored(state))
            || running.values().any(|shared| is_counted(shared.group) && is_running(shared))
            || quarantined.keys().any(|group| is_counted(*group))
    }

    /// The number of running replicas.
    pub fn running_count(&self) -> usize {
        self.running.read().len()
    }

    /// Maps running groups to their step workers. Holds a read lock: drop it before calling the registry again.
    pub(crate) fn router(&self) -> impl Fn(GroupId) -> Option<usize> + '_ {
        let running = self.running.read();
        move |group| running.get(&group).map(|shared| shared.worker())
    }

    /// The stored state or tombstone of a group that is not running.
    pub fn stored(&self, group: GroupId) -> Option<GroupState> {
        let stopped = self.stopped.lock();
        stopped.get(&group).cloned().or_else(|| self.tombstones.lock().state(group))
    }

    /// The group's running replica and its [stored](Self::stored) state at one moment. Separate lookups could both miss
    /// a replica that starts or stops.
    pub fn find(&self, group: GroupId) -> (Option<Arc<GroupShared>>, Option<GroupState>) {
        let stopped = self.stopped.lock();
        (self.get(group), stopped.get(&group).cloned().or_else(|| self.tombstones.lock().state(group)))
    }

    /// The number of tombstones recorded since the host opened, including those loaded from the log store.
    pub(crate) fn removals(&self) -> u64 {
        self.tombstones.lock().inserted()
    }

    /// Maps the stored states of all stopped replicas, in no particular order.
    pub fn filter_stored<T>(&self, map: impl FnMut(&GroupState) -> Option<T>) -> Vec<T> {
        self.stopped.lock().values().filter_map(map).collect()
    }

    /// Calls `inspect` with the group's stored state and its running replica. The group cannot start or stop meanwhile.
    pub fn inspect(&self, group: GroupId, inspect: impl FnOnce(Option<&GroupState>, Option<&GroupShared>)) {
        let stopped = self.stopped.lock();
        inspect(stopped.get(&group), self.get(group).as_deref());
    }

    /// Whether the group had a replica here that is not running now.
    pub(crate) fn was_here(&self, group: GroupId) -> bool {
        let is_stopped = self.stopped.lock().contains_key(&group) || self.tombstones.lock().contains(group);
        (is_stopped || self.is_quarantined(group)) && !self.running.read().contains_key(&group)
    }

    pub(crate) fn is_unloading(&self, group: GroupId) -> bool {
        self.unloading.lock().contains_key(&group)
    }

    pub(crate) fn is_removing(&self, group: GroupId) -> bool {
        self.removing.lock().contains_key(&group)
    }

    /// Whether an invariant violation has stopped the group's replica.
    pub fn is_quarantined(&self, group: GroupId) -> bool {
        self.quarantined.lock().contains_key(&group)
    }

    /// The groups stopped by a failure or an invariant violation, and not restarted or deleted since.
    pub fn failed(&self) -> Vec<GroupId> {
        let _no_transitions = self.stopped.lock();
        let mut groups: Vec<_> = self.failed.lock().keys().copied().collect();
        groups.extend(self.running.read().values().filter(|shared| has_failed(shared)).map(|shared| shared.group));
        groups.extend(self.quarantined.lock().keys());
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Why the group's replica has stopped, if a failure stopped it.
    pub(crate) fn failure(&self, group: GroupId) -> Option<Failure> {
        self.failed.lock().get(&group).cloned()
    }

    /// Visits the failures in group order, under a lock.
    pub(crate) fn each_failure(&self, visit: impl FnMut(&Failure)) {
        self.failed.lock().values().for_each(visit);
    }

    pub(crate) fn quarantined_vote(&self, group: GroupId) -> Option<(Term, ReplicaId)> {
        self.quarantined.lock().get(&group)?.settled.as_ref().map(|settled| settled.vote)
    }

    /// The membership of every group, including stopped and quarantined ones, which may run again.
    pub(super) fn memberships(&self) -> Vec<Memberships> {
        let (stopped, running, quarantined) = (self.stopped.lock(), self.running.read(), self.quarantined.lock());
        let of = |group, epoch, initial, current| Memberships { group, epoch, initial, current };
        let running =
            running.values().map(|s| of(s.group, s.epoch(), Arc::clone(&s.initial_membership), s.membership()));
        let stopped = stopped
            .values()
            .map(|s| of(s.group, s.bootstrap.epoch, Arc::new(s.bootstrap.membership.clone()), stored_membership(s)));
        let quarantined =
            quarantined.iter().map(|(group, q)| of(*group, q.epoch, Arc::clone(&q.initial), Arc::clone(&q.members)));
        running.chain(stopped).chain(quarantined).collect()
    }

    /// The membership of one group, whatever its state.
    pub fn membership(&self, group: GroupId) -> Option<(GroupEpoch, Arc<Membership>)> {
        let stopped = self.stopped.lock();
        if let Some(shared) = self.running.read().get(&group) {
            return Some((shared.epoch(), shared.membership()));
        }
        let stored = stopped.get(&group).map(|s| (s.bootstrap.epoch, stored_membership(s)));
        stored.or_else(|| self.quarantined.lock().get(&group).map(|q| (q.epoch, Arc::clone(&q.members))))
    }

    /// Calls `read` with the state of a stopped or unloading group and no lock held, then `write` with the result if
    /// the state is unchanged. The group cannot start during `write`. Returns false if the group is neither stopped nor
    /// unloading.
    pub(crate) fn rewrite_stopped<T>(
        &self,
        group: GroupId,
        read: impl FnOnce(&GroupState) -> Option<T>,
        write: impl FnOnce(T),
    ) -> bool {
        let mut maps = [&self.stopped, &self.unloading].into_iter();
        let found = maps.find_map(|map| Some((map, map.lock().get(&group)?.clone())));
        let Some((map, state)) = found else { return false };
        let value = read(&state);
        let map = map.lock();
        if let Some(value) = value.filter(|_| map.get(&group) == Some(&state)) {
            write(value);
        }
        true
    }
}

/// Transitions.
impl ReplicaRegistry {
    /// Registers groups found in the log store as stopped.
    pub fn restore(&self, states: impl IntoIterator<Item = GroupState>) {
        let mut stopped = self.stopped.lock();
        states.into_iter().for_each(|state| self.store(&mut stopped, state));
    }

    /// Registers an imported replica as stopped, in place of any tombstone.
    pub(crate) fn add_imported(&self, state: GroupState) {
        let mut stopped = self.stopped.lock();
        self.tombstones.lock().remove(state.group);
        stopped.insert(state.group, state);
    }

    fn store(&self, stopped: &mut AHashMap<GroupId, GroupState>, state: GroupState) {
        if state.removed {
            self.tombstones.lock().insert(state.group, &state.bootstrap);
        } else {
            stopped.insert(state.group, state);
        }
    }

    /// Frees unused capacity.
    pub(crate) fn shrink(&self) {
        self.stopped.lock().shrink_to_fit();
        self.unloading.lock().shrink_to_fit();
        self.removing.lock().shrink_to_fit();
        self.running.write().shrink_to_fit();
    }

    /// Registers all of `replicas` as running, or none. `restarted` are the replicas built from a stored state.
    pub(crate) fn start(
        &self,
        replicas: &[Arc<GroupShared>],
        restarted: &[GroupId],
        lifecycle: &Lifecycle,
    ) -> Result<(), StartError> {
        let mut stopped = self.stopped.lock();
        // The removal of a replica's data may have begun, or even finished, while the caller was reading the replicas'
        // logs.
        let removing = replicas.iter().map(|shared| shared.group).find(|group| self.is_removing(*group));
        let removed = || restarted.iter().copied().find(|group| !stopped.contains_key(group));
        if let Some(group) = removing.or_else(removed) {
            return Err(StartError::BeingRemoved(group));
        }
        let mut running = self.running.write();
        // Check this under the lock. A closing host sets the flag and then empties the map, so it would never stop a
        // replica that was added afterwards.
        if lifecycle.is_closing() {
            return Err(StartError::Closed("the host is closing".to_owned()));
        }
        for shared in replicas {
            stopped.remove(&shared.group);
            self.tombstones.lock().remove(shared.group);
            running.insert(shared.group, Arc::clone(shared));
            self.failed.lock().remove(&shared.group);
        }
        Ok(())
    }

    /// Records the final state of a stopped replica whose state machine still has its storage open.
    pub(crate) fn begin_unloading(&self, state: GroupState) {
        self.unloading.lock().insert(state.group, state);
    }

    /// Marks a replica as stopped, so that it can be started again. Returns the registry's handle.
    pub(crate) fn finish_stop(&self, state: GroupState) -> Option<Arc<GroupShared>> {
        let mut stopped = self.stopped.lock();
        self.unloading.lock().remove(&state.group);
        // Record the failure before removing the replica, so that a caller who no longer finds the replica does find
        // the failure.
        if let Some(failed) = self.get(state.group).filter(|shared| has_failed(shared)) {
            self.record_failure(Failure::of(&failed));
        }
        let shared = self.running.write().remove(&state.group);
        if !shared.as_ref().is_some_and(|shared| shared.is_unseated()) {
            self.store(&mut stopped, state);
        }
        shared
    }

    /// Remembers why a replica stops, until it is restarted or its data is removed.
    pub(crate) fn record_failure(&self, failure: Failure) {
        self.failed.lock().insert(failure.status.group, failure);
    }

    /// Keeps the group from running until the host restarts, or its data is removed.
    pub fn quarantine(&self, group: GroupId, epoch: GroupEpoch, members: Arc<Membership>) {
        let initial = self.get(group).map(|shared| Arc::clone(&shared.initial_membership)).unwrap_or_default();
        self.quarantined.lock().insert(group, Quarantined { epoch, members, initial, settled: None });
        self.running.write().remove(&group);
    }

    /// Records the final state of a quarantined replica, once it is durable.
    pub(crate) fn settle_quarantine(&self, group: GroupId, settled: Box<Settled>) {
        if let Some(quarantined) = self.quarantined.lock().get_mut(&group) {
            quarantined.settled = Some(settled);
        }
    }

    /// Validates a request to remove a group's data. Returns `reply` for the caller to continue with, or `None` if a
    /// removal is in progress already and will resolve `reply`.
    pub(crate) fn request_removal(
        &self,
        group: GroupId,
        reply: Reply<()>,
        lifecycle: &Lifecycle,
    ) -> Result<Option<Reply<()>>, RequestError> {
        let running = self.get(group);
        if running.as_ref().is_some_and(|shared| !shared.is_stopping()) {
            return Err(RequestError::StillRunning(group));
        }
        let stopped = self.stopped.lock();
        // Until the tombstone is durable a crash brings the data back, so a repeated request must not report "not
        // found".
        if let Some(waiting) = self.removing.lock().get_mut(&group) {
            // Check this under the lock. A host sets these flags and then fails the waiting requests, so a request that
            // was added afterwards would never resolve.
            if lifecycle.has_failed() || lifecycle.is_closing() {
                return Err(RequestError::Stopped);
            }
            waiting.push(reply);
            return Ok(None);
        }
        let state = stopped.get(&group);
        if running.is_none() && state.is_none() && !self.is_quarantined(group) {
            return Err(RequestError::GroupNotFound(group));
        }
        if state.is_some_and(|s| s.quarantined.is_some() && s.bootstrap.replica == REPLICA_NOT_KNOWN) {
            return Err(RequestError::ReplicaNotKnown(group));
        }
        Ok(Some(reply))
    }

    /// Replaces a stopped replica's state by a tombstone, and returns the replica's ID for the caller to write the
    /// tombstone. Returns `None` if `reply` has joined a removal in progress, or has been refused.
    pub(crate) fn begin_removal(&self, group: GroupId, mut reply: Reply<()>) -> Option<(ReplicaId, Reply<()>)> {
        let mut stopped = self.stopped.lock();
        if let Some(waiting) = self.removing.lock().get_mut(&group) {
            waiting.push(reply);
            return None;
        }
        let Some(bootstrap) =
            stopped.remove(&group).map(|state| state.bootstrap).or_else(|| self.removable_quarantine(group))
        else {
            // The replica was restarted or removed since the request was validated.
            let is_running = self.running.read().contains_key(&group);
            reply.resolve(Err(if is_running {
                RequestError::StillRunning(group)
            } else if self.is_quarantined(group) {
                RequestError::Busy
            } else {
                RequestError::GroupNotFound(group)
            }));
            return None;
        };
        let replica = bootstrap.replica;
        self.failed.lock().remove(&group);
        // Block starts of the group until the removal ends. A start submits its bootstrap record at once, so that
        // record would be written before the tombstone, which waits in this round's batch.
        self.removing.lock().insert(group, Vec::new());
        self.tombstones.lock().insert(group, &bootstrap);
        self.quarantined.lock().remove(&group);
        Some((replica, reply))
    }

    /// The bootstrap record of a quarantined replica, if the replica no longer uses the log or its state machine's
    /// storage.
    fn removable_quarantine(&self, group: GroupId) -> Option<Bootstrap> {
        let quarantined = self.quarantined.lock();
        let Settled { bootstrap, shared, .. } = quarantined.get(&group)?.settled.as_deref()?;
        let (bootstrap, shared) = (bootstrap.clone(), Weak::clone(shared));
        drop(quarantined);
        shared.upgrade().is_none_or(|shared| !shared.machine.holds_storage()).then_some(bootstrap)
    }

    /// Blocks starts of a group that has no replica here until [`Registry::finish_removal`], so that its files can be
    /// deleted. Returns false if it has a replica, or is being removed.
    pub(crate) fn begin_cleanup(&self, group: GroupId) -> bool {
        let stopped = self.stopped.lock();
        let is_used = stopped.contains_key(&group) || self.get(group).is_some() || self.is_quarantined(group);
        let is_free = !is_used && !self.is_removing(group);
        if is_free {
            self.removing.lock().insert(group, Vec::new());
        }
        is_free
    }

    /// Drops the tombstones of finished removals that `is_obsolete` selects. Returns their groups and last replicas.
    pub(crate) fn drop_tombstones(&self, is_obsolete: impl Fn(GroupId) -> bool) -> Vec<(GroupId, ReplicaId)> {
        let _no_transitions = self.stopped.lock();
        let mut obsolete = self.tombstones.lock().groups();
        obsolete.retain(|group| !self.is_removing(*group) && is_obsolete(*group));
        let mut tombstones = self.tombstones.lock();
        obsolete.into_iter().filter_map(|group| Some((group, tombstones.forget(group)?))).collect()
    }

    /// Lets the group start under a new replica ID. Returns the requests that joined the removal.
    pub(crate) fn finish_removal(&self, group: GroupId) -> Vec<Reply<()>> {
        self.removing.lock().remove(&group).unwrap_or_default()
    }

    /// Fails the requests that joined a removal, because the host has failed or closed.
    pub(crate) fn abandon_removals(&self) {
        let waiting: Vec<_> = self.removing.lock().values_mut().map(std::mem::take).collect();
        // Dropping a reply wakes its client, which must not happen under the lock.
        drop(waiting);
    }

    /// Unregisters all running replicas of a closed host.
    pub(super) fn take_running(&self) -> Vec<Arc<GroupShared>> {
        self.running.write().drain().map(|(_, shared)| shared).collect()
    }
}

fn has_failed(shared: &GroupShared) -> bool {
    matches!(shared.refusal(), Some(error) if !matches!(error, RequestError::Stopped | RequestError::Removed))
}

/// The newest membership in a stopped group's records.
fn stored_membership(state: &GroupState) -> Arc<Membership> {
    Arc::new(state.snapshot.as_ref().map_or(&state.bootstrap.membership, |s| &s.meta.membership).clone())
}
