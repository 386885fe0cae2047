//! Lets a host's exclusive state machines write their snapshots and exports one at a time.
//!
//! An exclusive state machine applies nothing while it is saved. Concurrent saves share the rate limit and the CPU, so
//! each group would pause until all saves were written. So a request waits here for its turn instead, and its group
//! keeps applying entries meanwhile.
//!
//! Invariant: a turn ends once its state is written, its request has ended in any way, or its save has written nothing
//! for `snapshot_stall`.

use crate::group::GroupShared;
use crate::group::snapshot::SnapshotRequest;
use crate::state::snapshots::save_permits::dispatch;
use longboat_io::Progress;
use longboat_raft::Time;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// The turns of one host.
#[derive(Debug, Default)]
pub(crate) struct SaveTurns(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The number of the last turn.
    granted: u64,
    /// The last turn, unless it has ended.
    current: Option<Current>,
    /// The requests that wait, in the order of their turns, though urgent requests go first. Each has a permit.
    queue: Vec<(Weak<GroupShared>, SnapshotRequest)>,
}

#[derive(Debug, Default)]
struct Current {
    /// The progress of the turn's job, once the job exists.
    progress: Option<Arc<Progress>>,
    /// The last observed progress, and when it was first seen.
    seen: Option<(Option<u64>, Time)>,
}

/// The right to pause a group for a save. Dropping it starts the next turn.
#[derive(Debug)]
pub(crate) struct SaveTurn {
    turns: Arc<SaveTurns>,
    number: u64,
}

impl SaveTurns {
    /// Returns the request with its turn, or queues it until `Command::SavePermitted` returns it.
    pub(crate) fn admit(
        self: &Arc<Self>,
        shared: &Arc<GroupShared>,
        mut request: SnapshotRequest,
    ) -> Option<SnapshotRequest> {
        let (mut state, replica) = (self.0.lock(), Arc::downgrade(shared));
        if state.current.is_none() && request.turn.is_none() {
            request.turn = Some(self.grant(&mut state));
        }
        if request.turn.is_some() {
            return Some(request);
        }
        // Queue at most one automatic save per replica, since that save also serves the saves that become due while it
        // waits.
        let automatic = state.queue.iter_mut().find(|(of, queued)| of.ptr_eq(&replica) && !queued.is_from_client());
        match automatic {
            Some((_, queued)) if !request.is_from_client() && !queued.is_aborted() => {
                queued.is_urgent |= request.is_urgent;
            }
            _ => state.queue.push((replica, request)),
        }
        None
    }

    fn grant(self: &Arc<Self>, state: &mut State) -> SaveTurn {
        state.granted += 1;
        state.current = Some(Current::default());
        SaveTurn { turns: Arc::clone(self), number: state.granted }
    }

    /// Resolves the waiting requests that were aborted, and ends a turn that has made no progress for `stall_nanos`.
    pub(crate) fn review(self: &Arc<Self>, now: Time, stall_nanos: u64) {
        self.drop_aborted();
        let mut state = self.0.lock();
        let Some(current) = &mut state.current else { return };
        let passes = current.progress.as_deref().map(Progress::passes);
        current.seen.take_if(|(seen, _)| *seen != passes);
        let (_, since) = *current.seen.get_or_insert((passes, now));
        let number = state.granted;
        drop(state);
        if now.nanos_since(since) >= stall_nanos {
            self.end(number);
        }
    }

    fn drop_aborted(&self) {
        let aborted: Vec<_> = self.0.lock().queue.extract_if(.., |(_, request)| request.is_aborted()).collect();
        for (replica, mut request) in aborted {
            request.permit = None;
            dispatch(&replica, request);
        }
    }

    /// Ends the turn with this number, unless it has ended already.
    fn end(self: &Arc<Self>, number: u64) {
        // Aborted requests get no turn: ending each of those turns would recurse through the whole queue.
        self.drop_aborted();
        let mut state = self.0.lock();
        if state.granted != number || state.current.take().is_none() || state.queue.is_empty() {
            return;
        }
        let next = state.queue.iter().position(|(_, request)| request.is_urgent).unwrap_or(0);
        let (replica, mut request) = state.queue.remove(next);
        // Move this replica's other requests to the back, so that its repeated requests do not keep other replicas
        // waiting.
        state.queue.sort_by_key(|(of, _)| of.ptr_eq(&replica));
        request.turn = Some(self.grant(&mut state));
        drop(state);
        dispatch(&replica, request);
    }
}

impl SaveTurn {
    /// Extends the turn for as long as this job makes progress.
    pub(crate) fn follow(&self, progress: Option<&Arc<Progress>>) {
        let state = &mut *self.turns.0.lock();
        if let Some(current) = state.current.as_mut().filter(|_| state.granted == self.number) {
            current.progress = progress.cloned();
        }
    }
}

impl Drop for SaveTurn {
    fn drop(&mut self) {
        self.turns.end(self.number);
    }
}
