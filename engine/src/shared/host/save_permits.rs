//! Limits a host's concurrent automatic saves. The group whose snapshot frees the most log goes next.
//!
//! Invariant: a permit is held until its request ends in any way or its state machine stalls. User requests count
//! towards the limit but never wait.

use crate::shared::{GroupShared, reason};
use longboat_raft::plant;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
struct State {
    running: usize,
    /// How many of them are automatic.
    own: usize,
    /// The waiting groups, with the log bytes that each would free.
    waiting: Vec<(u64, Arc<GroupShared>)>,
    /// A save was postponed because the pool was stuck.
    held: bool,
}

/// The save permits of one host.
#[derive(Debug)]
pub struct SavePermits {
    max: usize,
    state: Mutex<State>,
}

/// Counts one save towards the limit.
#[derive(Debug)]
pub(crate) struct SavePermit(Arc<SaveSlot>);

/// A permit's slot, released once: when the request ends, or earlier if its state machine stalls.
#[derive(Debug)]
pub(crate) struct SaveSlot {
    save_permits: Arc<SavePermits>,
    /// The save is automatic.
    is_own: bool,
    ended: AtomicBool,
}

impl SaveSlot {
    /// Releases the slot.
    pub(crate) fn end(&self) {
        if !self.ended.swap(true, Ordering::SeqCst) {
            self.save_permits.ended(self.is_own);
        }
    }
}

impl SavePermit {
    fn new(save_permits: &Arc<SavePermits>, is_own: bool) -> Self {
        Self(Arc::new(SaveSlot { save_permits: Arc::clone(save_permits), is_own, ended: AtomicBool::new(false) }))
    }

    /// A handle for releasing the permit early.
    pub(crate) fn turn(&self) -> Arc<SaveSlot> {
        Arc::clone(&self.0)
    }
}

impl SavePermits {
    /// Allows `max` concurrent saves.
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, state: Mutex::default() })
    }

    /// The number of permits held.
    pub fn running(&self) -> usize {
        self.state.lock().running
    }

    /// The number of permits held by automatic saves.
    pub fn own(&self) -> usize {
        self.state.lock().own
    }

    /// Takes a permit for a user's request, regardless of the limit.
    pub(crate) fn begin(self: &Arc<Self>) -> SavePermit {
        self.state.lock().running += 1;
        SavePermit::new(self, false)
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
        Some(SavePermit::new(self, true))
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

    fn ended(&self, is_own: bool) {
        let next = {
            let mut state = self.state.lock();
            state.running -= 1;
            state.own -= usize::from(is_own);
            if state.running < self.max { state.next() } else { None }
        };
        if let Some(shared) = next {
            shared.ready(reason::SNAPSHOT_DUE);
        }
    }
}

impl State {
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
