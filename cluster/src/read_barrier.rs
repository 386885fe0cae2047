//! A read barrier completes when the local replica has applied every write that was acknowledged before it began.

use longboat_engine::GroupShared;
use longboat_raft::Index;
use longboat_rsm::RequestError;
use std::sync::Arc;
use std::time::Duration;

/// The pause before a refused barrier is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(2);

/// Returns the read index, once the replica has applied it.
pub(crate) async fn pass(replica: &Arc<GroupShared>, timeout: Duration) -> Result<Index, RequestError> {
    use RequestError::{Busy, Dropped, NoLeader, OutcomeUnknown};
    let (host, deadline) = (&replica.host, replica.deadline_after(timeout));
    loop {
        match async { replica.enqueue_read_index(deadline)?.await }.await {
            Err(Busy | Dropped | NoLeader | OutcomeUnknown) if host.clock.now() < deadline => {
                drop(host.calls.sleep(RETRY_DELAY).await);
            }
            outcome => break outcome,
        }
    }
}
