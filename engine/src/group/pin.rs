//! A pin lets a backup export a replica's state as of one index, while the replica keeps running.
//!
//! A new pin only *watches*: the step worker tells the pin before it hands the next command or split to apply. A pin
//! that is *kept* captures the state before that change. The capture is a view of the state or, for a state machine
//! without views, the state machine itself, which is paused.
//!
//! Invariants:
//! - An export holds the state at the pin's index. The export may report a later index, but only if the entries in
//!   between do not change the state.
//! - A view holds no permit, thread or file. Installing a snapshot or stopping the replica drops the view before
//!   touching the state machine.
//! - A paused state machine continues once its pin is exported, released or dropped.

use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::mailbox::{Command, MachineJob};
use crate::util::NEVER;
use longboat_raft::{History, Index};
use longboat_rsm::snapshot::Prepared;
use longboat_rsm::{MachineKind, Pending, RequestError};
use parking_lot::Mutex;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// A replica's state at one index. A pin can be exported once.
pub struct StatePin {
    replica: Weak<GroupShared>,
    index: Index,
    history: History,
    kind: MachineKind,
    /// Stops the export.
    stop: Arc<AtomicBool>,
    state: Mutex<State>,
}

struct State {
    stage: Stage,
    is_unchanged: bool,
    /// The free disk space below which the pin is released. Zero if the pin keeps no data on the disk.
    floor_bytes: u64,
    /// The export that waits for the capture.
    order: Option<ExportOrder>,
    on_pause: Option<Box<dyn FnOnce() + Send>>,
}

enum Stage {
    Watching,
    /// The state will be captured before the next change.
    Kept,
    /// The apply worker is about to capture the state.
    Capturing,
    Captured(Box<Capture>),
    Exported,
    Lost(String),
}

/// The state of a pin, and the function that starts its export.
pub(crate) struct Capture {
    pub(crate) prepared: Prepared,
    pub(crate) export: Box<dyn FnOnce(Prepared, ExportOrder) + Send>,
}

/// A request for the export of a pin.
pub(crate) struct ExportOrder {
    pub(crate) dir: PathBuf,
    pub(crate) stop: Arc<AtomicBool>,
    pub(crate) reply: Reply<Index>,
}

impl StatePin {
    /// The index at which the state was pinned.
    pub fn index(&self) -> Index {
        self.index
    }

    /// The group's epoch and fingerprint when the state was pinned.
    pub fn history(&self) -> History {
        self.history
    }

    /// Whether the pin belongs to this start of the replica.
    pub fn is_of(&self, replica: &GroupShared) -> bool {
        std::ptr::eq(self.replica.as_ptr(), replica)
    }

    /// Whether no command or split has been applied after the pin's index, and the pin can still be exported.
    pub fn is_current(&self) -> bool {
        let state = self.state.lock();
        state.is_unchanged && !matches!(state.stage, Stage::Exported | Stage::Lost(_))
    }

    /// Whether the pin holds a view or a paused state machine.
    pub fn is_captured(&self) -> bool {
        matches!(self.state.lock().stage, Stage::Captured(_))
    }

    /// Makes the pin preserve its state even if the replica applies further commands. Returns `false` if the state is
    /// lost already.
    ///
    /// A view is taken at once, so that the views of replicas that share a store all retain the same old data. A state
    /// machine without views is paused before its next change. The apply worker then calls `on_pause`, and the owner
    /// must export the pin soon.
    pub fn keep(self: &Arc<Self>, on_pause: impl FnOnce() + Send + 'static) -> bool {
        let mut state = self.state.lock();
        match state.stage {
            Stage::Watching => state.stage = Stage::Kept,
            Stage::Kept | Stage::Capturing | Stage::Captured(_) => return true,
            Stage::Exported | Stage::Lost(_) => return false,
        }
        if self.kind == MachineKind::Exclusive {
            state.on_pause = Some(Box::new(on_pause));
        } else {
            drop(state);
            self.request_capture();
        }
        true
    }

    /// Exports the state to a new subdirectory of `dir`, and resolves to the export's index.
    pub fn export(self: &Arc<Self>, dir: PathBuf) -> Pending<Index> {
        let (pending, reply) = Reply::new(NEVER);
        let mut order = ExportOrder { dir, stop: Arc::clone(&self.stop), reply };
        let mut state = self.state.lock();
        match &state.stage {
            Stage::Lost(reason) => order.reply.resolve(Err(lost(reason))),
            stage if state.order.is_some() || matches!(stage, Stage::Exported) => {
                order.reply.resolve(Err(lost("another export has used the pin")));
            }
            Stage::Captured(_) => {
                let Stage::Captured(capture) = std::mem::replace(&mut state.stage, Stage::Exported) else {
                    unreachable!("the stage was just matched");
                };
                // Start the export under the lock, so that a concurrent `revoke` finds the view either in this pin or
                // in the apply queue.
                (capture.export)(capture.prepared, order);
            }
            Stage::Capturing => state.order = Some(order),
            Stage::Watching | Stage::Kept | Stage::Exported => {
                state.stage = Stage::Kept;
                state.order = Some(order);
                drop(state);
                self.request_capture();
            }
        }
        pending
    }

    /// Drops the view or continues the state machine, and stops the export. May run the view's destructor.
    pub fn release(&self) {
        self.revoke("the backup has released the pin");
    }

    /// Releases the pin if `free_bytes` of disk space is below the pin's minimum, because its view may keep old data
    /// from being deleted.
    pub fn yield_space(&self, free_bytes: u64) {
        if free_bytes < self.state.lock().floor_bytes {
            self.revoke("the host's disk is short of space");
        }
    }

    pub(crate) fn revoke(&self, reason: &str) {
        self.stop.store(true, Ordering::SeqCst);
        let mut state = self.state.lock();
        if matches!(state.stage, Stage::Lost(_)) {
            return;
        }
        // Dropped under the lock, so that another revocation returns only after the view is gone.
        if let Stage::Captured(capture) = std::mem::replace(&mut state.stage, Stage::Lost(reason.to_owned())) {
            let is_paused = capture.prepared.holds_machine();
            if catch_unwind(AssertUnwindSafe(|| drop(capture))).is_err() {
                tracing::error!("state machine view panicked on drop");
            }
            if is_paused && let Some(replica) = self.replica.upgrade() {
                replica.job_done(MachineJob::Alone);
            }
        }
        let order = state.order.take();
        let on_pause = state.on_pause.take();
        drop(state);
        drop(on_pause);
        if let Some(mut order) = order {
            order.reply.resolve(Err(lost(reason)));
        }
    }

    /// Why the pin was revoked, if it was.
    pub fn loss(&self) -> Option<RequestError> {
        if let Stage::Lost(reason) = &self.state.lock().stage { Some(lost(reason)) } else { None }
    }

    fn request_capture(self: &Arc<Self>) {
        if let Some(replica) = self.replica.upgrade() {
            replica.command(Command::CapturePin(Arc::clone(&replica), Arc::clone(self)));
        }
    }

    /// Notes that the replica is about to change. Returns whether the step worker must queue a capture first.
    pub(crate) fn before_change(&self) -> bool {
        let mut state = self.state.lock();
        state.is_unchanged = false;
        if matches!(state.stage, Stage::Watching) {
            state.stage = Stage::Lost("the group has changed".to_owned());
        }
        drop(state);
        self.begin_capture()
    }

    /// Returns whether the step worker must queue a capture.
    pub(crate) fn begin_capture(&self) -> bool {
        let mut state = self.state.lock();
        let is_due = matches!(state.stage, Stage::Kept);
        if is_due {
            state.stage = Stage::Capturing;
        }
        is_due
    }

    /// Takes the captured state from the apply worker. Returns whether the worker must pause the state machine.
    pub(crate) fn captured(&self, capture: Capture, floor_bytes: u64) -> bool {
        let is_paused = capture.prepared.holds_machine();
        let mut state = self.state.lock();
        if !matches!(state.stage, Stage::Capturing) {
            return false;
        }
        state.floor_bytes = if self.kind == MachineKind::OnDisk { floor_bytes } else { 0 };
        if let Some(order) = state.order.take() {
            state.stage = Stage::Exported;
            (capture.export)(capture.prepared, order);
            return is_paused;
        }
        state.stage = Stage::Captured(Box::new(capture));
        let on_pause = state.on_pause.take();
        drop(state);
        on_pause.into_iter().for_each(|notify| notify());
        is_paused
    }
}

fn lost(reason: &str) -> RequestError {
    RequestError::Snapshot(format!("the pinned state is lost: {reason}"))
}

impl Drop for StatePin {
    fn drop(&mut self) {
        self.release();
    }
}

impl std::fmt::Debug for StatePin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StatePin").field("index", &self.index).finish_non_exhaustive()
    }
}

impl GroupShared {
    /// Pins the state as of the entries that were handed to apply. Resolves to [`RequestError::Busy`] during a split or
    /// an install.
    pub fn pin_state(self: &Arc<Self>) -> Pending<Arc<StatePin>> {
        let (pending, reply) = Reply::new(NEVER);
        self.command(Command::Pin(Arc::clone(self), reply));
        pending
    }

    pub(crate) fn add_pin(self: &Arc<Self>, index: Index) -> Arc<StatePin> {
        let state = State { stage: Stage::Watching, is_unchanged: true, floor_bytes: 0, order: None, on_pause: None };
        let pin = Arc::new(StatePin {
            replica: Arc::downgrade(self),
            index,
            history: self.history(),
            kind: self.machine.kind(),
            stop: Arc::default(),
            state: Mutex::new(state),
        });
        let mut cold = self.cold.lock();
        let pins = &mut cold.get_or_insert_default().pins;
        pins.retain(|other| other.strong_count() > 0);
        pins.push(Arc::downgrade(&pin));
        pin
    }

    pub(crate) fn pins(&self) -> Vec<Arc<StatePin>> {
        self.cold.lock().iter().flat_map(|cold| &cold.pins).filter_map(Weak::upgrade).collect()
    }

    /// Drops the views of all pins, and stops their exports.
    pub(crate) fn revoke_pins(&self, reason: &str) {
        self.pins().iter().for_each(|pin| pin.revoke(reason));
    }
}
