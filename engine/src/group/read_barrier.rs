//! The read barrier, and the exports that wait for it.
//!
//! A barrier completes when the local replica has applied every write that was acknowledged before the barrier began.

use crate::group::GroupShared;
use crate::group::snapshot::{SnapshotOptions, SnapshotOutcome};
use longboat_raft::{Index, Time};
use longboat_rsm::{Pending, RequestError};
use std::sync::Arc;
use std::time::Duration;

/// The pause before a refused barrier is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(2);

impl GroupShared {
    /// Waits until this replica has applied every write that was acknowledged before the call, and returns the read
    /// index.
    ///
    /// # Errors
    /// Fails at the deadline, or if the replica stops.
    pub async fn read_barrier(&self, deadline: Time) -> Result<Index, RequestError> {
        use RequestError::{Busy, Dropped, NoLeader, OutcomeUnknown};
        loop {
            match async { self.enqueue_read_index(deadline)?.await }.await {
                Err(Busy | Dropped | NoLeader | OutcomeUnknown) if self.host.clock.now() < deadline => {
                    self.host.calls.sleep(RETRY_DELAY).await?;
                }
                outcome => break outcome,
            }
        }
    }

    /// Like [`GroupShared::enqueue_snapshot`], but an export first passes the read barrier, unless it may be stale.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_snapshot`].
    pub fn request_snapshot(
        self: &Arc<Self>,
        options: SnapshotOptions,
        deadline: Time,
    ) -> Result<Pending<SnapshotOutcome>, RequestError> {
        if options.export_to.is_none() || options.allow_stale {
            return self.enqueue_snapshot(options, deadline);
        }
        let (pending, mut request) = self.new_snapshot_request(options, deadline)?;
        let shared = Arc::clone(self);
        self.host.calls.spawn_for(self.group, async move {
            match shared.read_barrier(deadline).await {
                Ok(index) => request.barrier = index,
                Err(error) => return request.refuse(&shared, error),
            }
            // The error can be ignored, because `submit_snapshot` has already reported it to the client.
            drop(shared.submit_snapshot(request));
        });
        Ok(pending)
    }
}
