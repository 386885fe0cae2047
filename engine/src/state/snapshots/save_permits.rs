//! Limits a host's concurrent saves, each of which holds a file open and may pause its group.
//!
//! Among the waiting automatic saves, the group whose snapshot frees the most log goes next. User requests count
//! towards the limit for automatic saves, but wait only for other user requests, in arrival order. The limit for user
//! requests counts replicas instead of requests, so that repeated requests to one slow replica cannot use it up.
//!
//! Exports have permits of their own. An export that hangs on an unresponsive volume keeps its permit even after it is
//! aborted. So a replica's exports are counted per directory, and an aborted export delays only other exports to the
//! same directory, up to an overall limit.
//!
//! Invariant: a permit is held until its request ends in any way or its state machine stalls.

use crate::group::snapshot::SnapshotRequest;
use crate::group::{GroupShared, reason};
use crate::mailbox::Command;
use crate::mailbox::apply_queue::ReplicaKey;
use ahash::AHashSet;
use longboat_raft::plant;
use longboat_rsm::{RequestError, SnapshotRefusal};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// The replicas that may serve user requests at once, unless more automatic saves are allowed.
const REQUESTED_MAX: usize = 32;
/// The most exports of one replica to one directory. Each may keep a thread and a file until its volume responds.
const REPLICA_EXPORTS_MAX: usize = 4;
/// The most concurrent exports of a host, as a multiple of the most concurrent exports to one directory.
const FULL_DIRECTORIES_MAX: usize = 2;

#[derive(Debug, Default)]
struct State {
    running: usize,
    /// How many of the running saves are automatic.
    own: usize,
    /// The waiting groups, with the log bytes that each would free.
    waiting: Vec<(u64, Arc<GroupShared>)>,
    /// A save was postponed because the pool was stuck.
    held: bool,
    /// The user requests that hold permits, oldest first.
    holders: Vec<Holder>,
    /// The number of the last holder.
    granted: u64,
    /// The user requests that wait, at most one per replica.
    queue: VecDeque<(ReplicaKey, Weak<GroupShared>, SnapshotRequest)>,
    /// The replicas in `queue`.
    queued: AHashSet<ReplicaKey>,
}

/// A user's request that holds a permit.
#[derive(Debug)]
struct Holder {
    number: u64,
    who: ReplicaKey,
    export_to: Option<PathBuf>,
    stop: Arc<AtomicBool>,
}

/// The save permits of one host.
#[derive(Debug)]
pub struct SavePermits {
    max: usize,
    per_replica_max: usize,
    holders_max: usize,
    state: Mutex<State>,
}

/// Counts one save towards the limit.
#[derive(Debug)]
pub(crate) struct SavePermit(Arc<SaveSlot>);

/// A permit's slot, released once: when the request ends, or earlier if its state machine stalls.
#[derive(Debug)]
pub(crate) struct SaveSlot {
    save_permits: Arc<SavePermits>,
    /// The number of its [`Holder`], or `None` if the save is automatic.
    holder: Option<u64>,
    ended: AtomicBool,
}

impl SaveSlot {
    /// Releases the slot.
    pub(crate) fn end(&self) {
        if !self.ended.swap(true, Ordering::SeqCst) {
            self.save_permits.ended(self.holder);
        }
    }
}

impl SavePermit {
    fn new(save_permits: &Arc<SavePermits>, holder: Option<u64>) -> Self {
        Self(Arc::new(SaveSlot { save_permits: Arc::clone(save_permits), holder, ended: AtomicBool::new(false) }))
    }

    /// A handle for releasing the permit early.
    pub(crate) fn turn(&self) -> Arc<SaveSlot> {
        Arc::clone(&self.0)
    }
}

impl SavePermits {
    /// Allows `max` concurrent saves.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, per_replica_max: usize::MAX, holders_max: usize::MAX, state: Mutex::default() })
    }

    /// The permits of exports, on a host that allows `max` concurrent saves.
    pub(crate) fn for_exports(max: usize) -> Arc<Self> {
        let holders_max = max.max(REQUESTED_MAX).saturating_mul(REPLICA_EXPORTS_MAX * FULL_DIRECTORIES_MAX);
        Arc::new(Self { max, per_replica_max: REPLICA_EXPORTS_MAX, holders_max, state: Mutex::default() })
    }

    /// The number of permits held.
    pub fn running(&self) -> usize {
        self.state.lock().running
    }

    /// The number of permits held by automatic saves.
    pub fn own(&self) -> usize {
        self.state.lock().own
    }

    /// Returns a user's request with a permit, or queues it until [`Command::SavePermitted`] returns it. Refuses the
    /// request if the replica already has a request queued, or the host has too many exports.
    pub(crate) fn admit(
        self: &Arc<Self>,
        shared: &Arc<GroupShared>,
        mut request: SnapshotRequest,
    ) -> Option<SnapshotRequest> {
        let (mut state, who) = (self.state.lock(), ReplicaKey::of(shared));
        request.permit = request.permit.take().or_else(|| self.grant(&mut state, who, &request));
        if request.permit.is_some() {
            return Some(request);
        }
        if state.holders.len() >= self.holders_max {
            let oldest = state.holders.iter().find_map(|holder| holder.export_to.clone()).unwrap_or_default();
            drop(state);
            request.refuse(shared, RequestError::SnapshotRefused(SnapshotRefusal::ExportsStalled(oldest)));
            return None;
        }
        if state.queued.insert(who) {
            state.queue.push_back((who, Arc::downgrade(shared), request));
            return None;
        }
        // The replica already has a queued request. If that request was aborted, the new request replaces it in the
        // queue.
        let aborted = state.queue.iter_mut().find(|(key, _, queued)| *key == who && queued.is_aborted());
        let (refused, error) = match aborted {
            Some((.., queued)) => (std::mem::replace(queued, request), RequestError::SnapshotAborted),
            None => (request, RequestError::Busy),
        };
        drop(state);
        refused.refuse(shared, error);
        None
    }

    fn grant(self: &Arc<Self>, state: &mut State, who: ReplicaKey, request: &SnapshotRequest) -> Option<SavePermit> {
        let dir = request.export_to();
        let own = state.holders.iter().filter(|holder| holder.who == who && holder.export_to.as_deref() == dir);
        let replicas = state.competitors(dir);
        let has_room = replicas.contains(&who) || replicas.len() < self.max.max(REQUESTED_MAX);
        if !has_room || own.count() >= self.per_replica_max || state.holders.len() >= self.holders_max {
            return None;
        }
        state.running += 1;
        state.granted += 1;
        let (number, export_to, stop) = (state.granted, dir.map(Path::to_owned), Arc::clone(request.stop()));
        state.holders.push(Holder { number, who, export_to, stop });
        Some(SavePermit::new(self, Some(number)))
    }

    /// Removes from the queue the requests that get a permit now, and any aborted requests that it passes.
    fn dequeue(self: &Arc<Self>, state: &mut State) -> Vec<(Weak<GroupShared>, SnapshotRequest)> {
        let (mut dequeued, mut passed) = (Vec::new(), Vec::new());
        while let Some((who, shared, mut request)) = state.queue.pop_front() {
            // Aborted requests get no permit: releasing each in turn would recurse through the whole queue.
            if !request.is_aborted() {
                request.permit = self.grant(state, who, &request);
                if request.permit.is_none() {
                    passed.push((who, shared, request));
                    if state.competitors(None).len() >= self.max.max(REQUESTED_MAX) {
                        break;
                    }
                    // This request is blocked only by exports to its own directory, so later requests may still get
                    // permits.
                    continue;
                }
            }
            state.queued.remove(&who);
            dequeued.push((shared, request));
        }
        passed.into_iter().rev().for_each(|waiting| state.queue.push_front(waiting));
        dequeued
    }

    /// Resolves the queued requests that were aborted or whose replicas have stopped, and admits the requests that
    /// waited for an export that is aborted now.
    pub(crate) fn drop_aborted(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let aborted: VecDeque<_>;
        (aborted, state.queue) = state.queue.drain(..).partition(|(.., request)| request.is_aborted());
        for (who, ..) in &aborted {
            state.queued.remove(who);
        }
        let dequeued = self.dequeue(&mut state);
        state.queued.shrink_to_fit();
        drop(state);
        aborted.into_iter().for_each(|(_, shared, request)| dispatch(&shared, request));
        dequeued.into_iter().for_each(|(shared, request)| dispatch(&shared, request));
    }

    /// Takes a permit for an automatic save that would free `bytes`. Returns `None` at the limit or if the pool is
    /// `stuck`; the group is then marked due again on its turn.
    pub(crate) fn ask(self: &Arc<Self>, shared: &Arc<GroupShared>, bytes: u64, stuck: bool) -> Option<SavePermit> {
        let mut state = self.state.lock();
        state.waiting.retain(|(_, waiting)| !Arc::ptr_eq(waiting, shared));
        state.held |= stuck;
        if stuck || (state.running >= self.max && !plant::is("saves-unbounded")) {
            state.waiting.push((bytes, Arc::clone(shared)));
            return None;
        }
        state.running += 1;
        state.own += 1;
        drop(state);
        Some(SavePermit::new(self, None))
    }

    /// Resumes the saves that were postponed while the pool was stuck.
    pub(crate) fn resume(&self) {
        let next = {
            let mut state = self.state.lock();
            if !std::mem::take(&mut state.held) {
                return;
            }
            let room = self.max.saturating_sub(state.running);
            std::iter::from_fn(|| state.next()).take(room).collect::<Vec<_>>()
        };
        next.iter().for_each(|shared| shared.ready(reason::SNAPSHOT_DUE));
    }

    fn ended(self: &Arc<Self>, number: Option<u64>) {
        let mut state = self.state.lock();
        state.running -= 1;
        state.own -= usize::from(number.is_none());
        state.holders.retain(|holder| Some(holder.number) != number);
        let dequeued = self.dequeue(&mut state);
        let next = if state.running < self.max { state.next() } else { None };
        drop(state);
        dequeued.into_iter().for_each(|(shared, request)| dispatch(&shared, request));
        if let Some(shared) = next {
            shared.ready(reason::SNAPSHOT_DUE);
        }
    }
}

/// Returns a dequeued request to its replica, or resolves it if it was aborted.
pub(super) fn dispatch(shared: &Weak<GroupShared>, request: SnapshotRequest) {
    let Some(shared) = shared.upgrade() else { return };
    match request.permit {
        Some(_) => shared.host.command(shared.worker(), Command::SavePermitted(Arc::clone(&shared), Box::new(request))),
        None => request.refuse(&shared, shared.refusal().unwrap_or(RequestError::SnapshotAborted)),
    }
}

impl State {
    /// The replicas whose permits count against a request. The permits of aborted exports to other directories do not
    /// count.
    fn competitors(&self, export_to: Option<&Path>) -> AHashSet<ReplicaKey> {
        let counts =
            |holder: &&Holder| holder.export_to.as_deref() == export_to || !holder.stop.load(Ordering::Relaxed);
        self.holders.iter().filter(counts).map(|holder| holder.who).collect()
    }

    /// Takes the group whose snapshot frees the most log.
    fn next(&mut self) -> Option<Arc<GroupShared>> {
        self.waiting.retain(|(_, waiting)| waiting.refusal().is_none());
        let turn = |(_, (bytes, shared)): &(usize, &(u64, Arc<GroupShared>))| (*bytes, Reverse(shared.group));
        let most = self.waiting.iter().enumerate().max_by_key(turn).map(|(at, _)| at);
        most.map(|at| self.waiting.swap_remove(at).1)
    }
}

impl Drop for SavePermit {
    fn drop(&mut self) {
        self.0.end();
    }
}
