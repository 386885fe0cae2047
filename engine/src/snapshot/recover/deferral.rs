//! Repeats a recovery or a first command that a state machine has *deferred*, because another group still holds its
//! keys.
//!
//! The replica has its snapshot and log on its disk meanwhile, and counts towards the quorum. A split can therefore
//! settle, which the other group may be waiting for. Another member should lead, and the replica reports a problem.

use crate::group::GroupShared;
use crate::mailbox::{Command, MachineJob};
use crate::snapshot::SnapshotIo;
use crate::state::registry::deferrals::REMEDY;
use longboat_io::{Job, JobState};
use longboat_raft::{Index, Time};
use longboat_rsm::RequestError;
use std::sync::Arc;

/// The first delay, and how often it doubles.
const DELAY_NANOS: u64 = 10_000_000;
const DOUBLINGS_MAX: u32 = 5;
/// A warning is logged once per this many deferrals, which is about every 10 seconds.
const DEFERRALS_PER_WARNING: u32 = 32;

/// What is repeated.
#[derive(Clone, Copy)]
pub(super) enum Retry {
    /// The recovery from the snapshot at this index.
    Recovery(Index),
    /// The group's next apply item.
    Apply,
}

impl SnapshotIo {
    /// Keeps the group's apply items waiting for a while.
    pub(crate) fn defer_apply(self: &Arc<Self>, shared: &Arc<GroupShared>, reason: &str) {
        self.defer(shared, Retry::Apply, reason);
    }

    /// Keeps exclusive use of the state machine, as a `MachineJob::Alone`, and retries after a delay.
    pub(super) fn defer(self: &Arc<Self>, shared: &Arc<GroupShared>, retry: Retry, reason: &str) {
        let count = self.host.splits.deferrals.add(shared.group, reason);
        if count == 1 {
            shared.command(Command::MachineStalled(Arc::clone(shared), true));
        } else if count.is_multiple_of(DEFERRALS_PER_WARNING) {
            let (group, replica) = (shared.group, shared.replica);
            tracing::warn!(%group, %replica, reason, remedy = REMEDY, "state machine waits for another group on this host");
        }
        self.retry_after(shared, retry, DELAY_NANOS << (count - 1).min(DOUBLINGS_MAX));
    }

    /// Repeats a recovery that waits only for its snapshot's record to be durable.
    pub(super) fn await_record(self: &Arc<Self>, shared: &Arc<GroupShared>, index: Index) {
        self.retry_after(shared, Retry::Recovery(index), DELAY_NANOS);
    }

    fn retry_after(self: &Arc<Self>, shared: &Arc<GroupShared>, retry: Retry, nanos: u64) {
        let until = self.host.clock.now().plus_nanos(nanos);
        let (io, shared) = (Arc::clone(self), Some(Arc::clone(shared)));
        self.spawner.spawn(Box::new(DeferredJob { io, shared, retry, until }));
    }

    /// Notes that the state machine's last call was not deferred, or that its replica has stopped.
    pub(crate) fn end_deferral(&self, shared: &Arc<GroupShared>) {
        if self.host.splits.deferrals.remove(shared.group) {
            shared.command(Command::MachineStalled(Arc::clone(shared), false));
        }
    }
}

/// Keeps other tasks from using a state machine until the next attempt is due.
struct DeferredJob {
    io: Arc<SnapshotIo>,
    /// Taken by the next attempt.
    shared: Option<Arc<GroupShared>>,
    retry: Retry,
    until: Time,
}

impl Job for DeferredJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let is_open = self.shared.as_ref().is_some_and(|shared| shared.check_open().is_ok());
        if is_open && self.io.host.clock.now() < self.until {
            return JobState::Blocked;
        }
        match (self.shared.take_if(|_| is_open), self.retry) {
            (Some(shared), Retry::Recovery(index)) => self.io.recover_from(&shared, index),
            (Some(shared), Retry::Apply) => shared.job_done(MachineJob::Alone),
            (None, _) => {}
        }
        JobState::Done
    }
}

impl Drop for DeferredJob {
    /// No later task may use a state machine that has not recovered.
    fn drop(&mut self) {
        if let Some(shared) = &self.shared {
            shared.close(RequestError::Stopped);
            self.io.end_deferral(shared);
            shared.job_done(MachineJob::Alone);
        }
    }
}
