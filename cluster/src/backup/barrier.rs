//! Read barriers: each completes when the local replica has applied every write acknowledged before it began.

use super::wait::{RETRY_DELAY, Waiter};
use super::{BackupError, BackupPhase, SkipCause, SkippedGroup};
use longboat_engine::GroupShared;
use longboat_raft::{GroupId, Index};
use longboat_rsm::{RequestError, Stage};
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of barriers in flight. Groups without a quorum time out together, this many at a time.
const BARRIERS_MAX: usize = 4096;

/// A replica and the read index that it has applied.
pub(super) type Outcome = (Arc<GroupShared>, Result<Index, SkippedGroup>);

/// Runs a barrier on each replica, giving each `timeout`.
pub(super) async fn run(
    replicas: Vec<Arc<GroupShared>>,
    timeout: Duration,
    waiter: &mut Waiter<'_>,
) -> Result<Vec<Outcome>, BackupError> {
    waiter.reporter.begin(BackupPhase::Barrier, replicas.len())?;
    let (mut waiting, mut in_flight, mut outcomes) = (replicas.into_iter(), Vec::new(), Vec::new());
    loop {
        let room = BARRIERS_MAX - in_flight.len();
        in_flight.extend(waiting.by_ref().take(room).map(|replica| Box::pin(pass(replica, timeout))));
        if in_flight.is_empty() {
            return Ok(outcomes);
        }
        for outcome in waiter.any(&mut in_flight).await? {
            outcomes.push(outcome);
            waiter.reporter.group_done(0)?;
        }
    }
}

async fn pass(replica: Arc<GroupShared>, timeout: Duration) -> Outcome {
    use RequestError::{Busy, Dropped, NoLeader, OutcomeUnknown};
    let (host, deadline) = (&replica.host, replica.deadline_after(timeout));
    let outcome = loop {
        match async { replica.enqueue_read_index(deadline)?.await }.await {
            Err(Busy | Dropped | NoLeader | OutcomeUnknown) if host.clock.now() < deadline => {
                drop(host.calls.sleep(RETRY_DELAY).await);
            }
            outcome => break outcome.map_err(|error| failed(replica.group, &error)),
        }
    };
    (replica, outcome)
}

fn failed(group: GroupId, error: &RequestError) -> SkippedGroup {
    let cause = match error {
        RequestError::Timeout { stage: Stage::NoLeader | Stage::Quorum, .. } => SkipCause::NoQuorum,
        RequestError::NoLeader | RequestError::Dropped => SkipCause::NoQuorum,
        RequestError::Timeout { .. } | RequestError::Busy | RequestError::OutcomeUnknown => SkipCause::Lagging,
        RequestError::Stopped | RequestError::Removed => SkipCause::Stopped,
        _ => SkipCause::Failed,
    };
    SkippedGroup::new(group, cause, format_args!("the read barrier failed: {error}"))
}
