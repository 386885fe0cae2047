//! Runs the [read barriers](GroupShared::read_barrier) of a backup, and says why a group is skipped if one fails.

use super::wait::Waiter;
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

/// The host's running replica of the group, if it has state and is in `epoch` or a later epoch.
pub(super) fn full_replica(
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
pub(super) async fn pass(replica: &Arc<GroupShared>, timeout: Duration) -> Result<Index, SkippedGroup> {
    replica.read_barrier(replica.deadline_after(timeout)).await.map_err(|error| failed(replica.group, &error))
}

pub(super) fn failed(group: GroupId, error: &RequestError) -> SkippedGroup {
    let cause = match error {
        RequestError::Timeout { stage: Stage::NoLeader | Stage::Quorum, .. } => SkipCause::NoQuorum,
        RequestError::NoLeader | RequestError::Dropped => SkipCause::NoQuorum,
        RequestError::Timeout { .. } | RequestError::Busy | RequestError::OutcomeUnknown => SkipCause::Lagging,
        RequestError::Stopped | RequestError::Removed => SkipCause::Stopped,
        _ => SkipCause::Failed,
    };
    SkippedGroup::new(group, cause, format_args!("the read barrier failed: {error}"))
}
