//! Dispatches committed control entries by subtype.

use super::fail_waiter;
use crate::mailbox::Waiter;
use longboat_raft::{ControlKind, Run};
use longboat_rsm::RequestError;

/// Returns the waiter of the control entry in `run` if the state machine resolves that waiter, and fails the waiter
/// otherwise.
#[cold]
pub(super) fn waiter_of<'a>(run: &Run, waiter: Option<&'a Waiter>) -> Option<&'a Waiter> {
    match run.control().map(|(kind, _)| kind) {
        // The state machine's adapter owns the cursors and the lease setting. A witness has no payload.
        Some(ControlKind::Cursor | ControlKind::Lease) | None => waiter,
        // `ApplyItem::Split` has applied a split by now, and the replica answers its requester.
        Some(ControlKind::Split) => {
            fail_waiter(waiter, 1, &RequestError::Dropped);
            None
        }
    }
}
