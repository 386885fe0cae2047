//! Read barriers: each completes when the local replica has applied every write acknowledged before it began.

use super::wait::{RETRY_DELAY, Waiter};
use super::{BackupError, BackupPhase, SkipCause, SkippedGroup};
use longboat_engine::{GroupShared, HostShared};
use longboat_raft::{GroupEpoch, GroupId, Index};
use longboat_rsm::{RequestError, Stage};
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of barriers in flight. Groups without a quorum time out together, this many at a time.
const BARRIERS_MAX: usize = 4096;

/// Runs the barriers, which begin when they are first polled.
pub(super) async fn run<F: Future>(barriers: Vec<F>, waiter: &mut Waiter<'_>) -> Result<Vec<F::Output>, BackupError> {
    waiter.reporter.begin(BackupPhase::Barrier, barriers.len())?;
    let (mut waiting, mut in_flight, mut outcomes) = (barriers.into_iter(), Vec::new(), Vec::new());
    loop {
        let room = BARRIERS_MAX - in_flight.len();
        in_flight.extend(waiting.by_ref().take(room).map(Box::pin));
        if in_flight.is_empty() {
            return Ok(outcomes);
        }
        for outcome in waiter.any(&mut in_flight).await? {
            outcomes.push(outcome);
            waiter.reporter.group_done(0)?;
        }
    }
}

/// The host's running replica of the group, if it has state and is in `epoch` or a later one.
pub(crate) fn full_replica(
    host: &HostShared,
    group: GroupId,
    epoch: GroupEpoch,
) -> Result<Arc<GroupShared>, SkippedGroup> {
    let (cause, reason) = match host.group(group).filter(|replica| !replica.is_closed()) {
        Some(replica) if !replica.witness && replica.epoch() >= epoch => return Ok(replica),
        None if host.hosted_replica(group).is_some() => (SkipCause::Stopped, "the replica is not running"),
        _ => (SkipCause::Elsewhere, "the host has no full replica"),
    };
    Err(SkippedGroup::new(group, cause, reason))
}

/// Returns the read index, once the replica has applied it.
pub(crate) async fn pass(replica: &Arc<GroupShared>, timeout: Duration) -> Result<Index, SkippedGroup> {
    use RequestError::{Busy, Dropped, NoLeader, OutcomeUnknown};
    let (host, deadline) = (&replica.host, replica.deadline_after(timeout));
    loop {
        match async { replica.enqueue_read_index(deadline)?.await }.await {
            Err(Busy | Dropped | NoLeader | OutcomeUnknown) if host.clock.now() < deadline => {
                drop(host.calls.sleep(RETRY_DELAY).await);
            }
            outcome => break outcome.map_err(|error| failed(replica.group, &error)),
        }
    }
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
