//! The handle of an *unseated* replica: a new replica that was started before the catalog has given it its seat.
//!
//! Invariant: such a replica stores nothing, receives no message and does not campaign. Its requests wait, just as they
//! do in a group without a leader. `step/seat.rs` ends that state.

use crate::group::GroupShared;
use crate::mailbox::Command;
use longboat_logdb::SnapshotRecord;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl GroupShared {
    /// Whether the replica waits for its seat, or has stopped without it.
    pub fn is_unseated(&self) -> bool {
        self.is_unseated.load(Ordering::SeqCst)
    }

    pub(crate) fn set_unseated(&self, is_unseated: bool) {
        self.is_unseated.store(is_unseated, Ordering::SeqCst);
    }

    /// Gives an unseated replica its seat, so that it starts to take part in its group. If it starts from a snapshot,
    /// `snapshot` must be durable by now.
    pub fn seat(self: &Arc<Self>, snapshot: Option<SnapshotRecord>) {
        self.command(Command::Seat(Arc::clone(self), snapshot.map(Box::new)));
    }

    /// Stops an unseated replica, and fails its requests for this reason.
    pub fn refuse_seat(self: &Arc<Self>, reason: String) {
        self.command(Command::RefuseSeat(Arc::clone(self), reason));
    }
}
