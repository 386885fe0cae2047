//! The step worker's side of a [pin](crate::group::pin): watches for committed entries that change the state, and has
//! the apply worker capture the pinned state before it applies them.
//!
//! Invariant: while `cold.pinned` is set, it is the position of the last entry that was handed to apply, and no command
//! or split lies between a current pin's index and that position.

use crate::group::admin::Reply;
use crate::group::pin::StatePin;
use crate::mailbox::ApplyItem;
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::state::state_proofs::has_command;
use longboat_raft::{Guard, LogPos, Run, SnapshotMeta};
use longboat_rsm::RequestError;
use std::sync::Arc;

impl Replica {
    /// Pins the state as of the last entry that was handed to apply.
    pub(super) fn pin(&mut self, mut reply: Reply<Arc<StatePin>>) {
        let index = self.core.handed();
        if self.core.guard() != Guard::None || self.shared.witness || index.is_zero() {
            return reply.resolve(Err(RequestError::StateLost));
        }
        // Until a split has ended, the group's list of children may be wrong about whether the new child exists.
        if self.cold.installing.is_some() || self.is_splitting() {
            return reply.resolve(Err(RequestError::Busy));
        }
        let term = self.core.term_at(index).expect("an entry handed to apply is in the log or at its start");
        self.watch_from(LogPos::new(term, index));
        reply.resolve(Ok(self.shared.add_pin(index)));
    }

    fn watch_from(&mut self, pos: LogPos) {
        self.cold.pinned = Some(Box::new(SnapshotMeta { pos, membership: self.core.membership().clone() }));
    }

    /// Asks the apply worker to capture a pin's state, unless a newly committed entry has triggered the capture
    /// already.
    pub(crate) fn capture_pin(&mut self, cx: &mut StepContext, pin: Arc<StatePin>) {
        if let Some(meta) = self.cold.pinned.as_deref()
            && pin.begin_capture()
        {
            cx.apply(&self.shared, ApplyItem::Capture(Box::new((pin, meta.clone()))));
        }
    }

    /// Must be called before these committed runs are handed to the apply worker.
    pub(super) fn watch_runs(&mut self, cx: &mut StepContext, runs: &[Run]) {
        let Some(meta) = self.cold.get_mut().and_then(|cold| cold.pinned.take()) else { return };
        let pins = self.shared.pins();
        if runs.iter().any(|run| run.is_control() || has_command(run)) {
            for pin in pins.into_iter().filter(|pin| pin.before_change()) {
                cx.apply(&self.shared, ApplyItem::Capture(Box::new((pin, SnapshotMeta::clone(&meta)))));
            }
        } else if !pins.is_empty() {
            self.watch_from(runs.last().map_or(meta.pos, |run| LogPos::new(run.term(), run.last())));
        }
    }

    /// Ends the pins, because a leader's snapshot replaces the state.
    pub(super) fn lose_pins(&mut self) {
        self.cold.get_mut().into_iter().for_each(|cold| cold.pinned = None);
        self.shared.revoke_pins("the replica has installed a snapshot");
    }
}
