//! Dispatches committed control entries by subtype.

use super::{ApplyWorker, fail_waiter};
use crate::group::GroupShared;
use crate::mailbox::{ApplyItem, Waiter};
use longboat_raft::{ControlKind, Run};
use longboat_rsm::{DynMachine, RequestError};
use std::sync::Arc;

impl ApplyWorker {
    /// Applies the control entry in `run`. Returns the item that continues it.
    #[inline(never)]
    pub(super) fn apply_control(
        &self,
        shared: &Arc<GroupShared>,
        machine: &mut dyn DynMachine,
        (run, waiter): (&Run, Option<&Waiter>),
        failed: Option<RequestError>,
    ) -> Option<ApplyItem> {
        let after = run.first().prev();
        match run.control().map(|(kind, _)| kind) {
            // The state machine's adapter owns the cursors and the lease setting. A witness has no payload.
            Some(ControlKind::Cursor | ControlKind::Lease) | None => {
                self.apply(shared, machine, (run, waiter, after), failed)
            }
            // `ApplyItem::Split` has applied a split by now, and the replica answers its requester.
            Some(ControlKind::Split) => {
                fail_waiter(waiter, 1, &RequestError::Dropped);
                self.apply(shared, machine, (run, None, after), failed)
            }
        }
    }
}
