//! Closes a stopped replica's state machine, exactly once and after its last use.
//!
//! Most calls hold the state machine's lock, and are refused once the replica is closed. Pool jobs and lookups on a
//! view do not hold that lock, so a counter tracks how many are running. If a close is requested while some are
//! running, the last to finish performs the close, so that no worker waits.

use crate::events::ReplicaEvent;
use crate::group::GroupShared;
use crate::mailbox::Command;
use longboat_io::{Job, JobState, Progress};
use longboat_rsm::{DynMachine, MachineKind, Pending, RequestError, panic_text};
use parking_lot::MutexGuard;
use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

const REQUESTED: u32 = 1 << 31;
const STARTED: u32 = 1 << 30;
const FINISHED: u32 = 1 << 29;

/// Counts the uses of the state machine that hold no lock. The bits above the count are flags that track the close.
#[derive(Debug, Default)]
pub(crate) struct MachineUsers(AtomicU32);

/// Defers the close of a replica's state machine. Must not be dropped with the state machine locked.
pub(crate) struct MachineUse<G: Deref<Target = GroupShared>>(G);

impl<'a> MachineUse<&'a GroupShared> {
    /// Begins a lookup, unless the state machine is closing.
    pub(crate) fn for_lookup(shared: &'a GroupShared) -> Option<Self> {
        let is_open = shared.machine_users.0.fetch_add(1, SeqCst) & REQUESTED == 0;
        is_open.then_some(Self(shared))
    }
}

impl MachineUse<Arc<GroupShared>> {
    /// Defers the close until `job` is dropped.
    pub(crate) fn during(shared: &Arc<GroupShared>, job: impl Job) -> impl Job {
        shared.machine_users.0.fetch_add(1, SeqCst);
        UsingJob { job, _use: Self(Arc::clone(shared)) }
    }
}

impl<G: Deref<Target = GroupShared>> Drop for MachineUse<G> {
    fn drop(&mut self) {
        if self.0.machine_users.0.fetch_sub(1, SeqCst) == REQUESTED | 1 {
            self.0.close_machine();
        }
    }
}

struct UsingJob<J> {
    job: J,
    /// Declared last, so that the job's view is dropped before the close.
    _use: MachineUse<Arc<GroupShared>>,
}

impl<J: Job> Job for UsingJob<J> {
    fn step(&mut self, budget: usize) -> JobState {
        self.job.step(budget)
    }

    fn progress(&self) -> Option<&Arc<Progress>> {
        self.job.progress()
    }
}

impl GroupShared {
    /// Closes the state machine of a closed replica, now or after its last counted use.
    pub(crate) fn close_machine(&self) {
        self.machine_users.0.fetch_or(REQUESTED, SeqCst);
        if self.close_locked(self.machine.lock())
            && self.machine.kind() == MachineKind::OnDisk
            && let Some(shared) = self.host.group(self.group).filter(|shared| std::ptr::eq(&**shared, self))
        {
            self.host.command(self.worker(), Command::StorageClosed(shared));
        }
    }

    /// Like [`GroupShared::close_machine`] when no worker runs the replica any more. Does not wait for the lock.
    pub(crate) fn try_close_machine(&self) {
        self.machine_users.0.fetch_or(REQUESTED, SeqCst);
        if let Some(locked) = self.machine.try_lock() {
            self.close_locked(locked);
        }
    }

    /// Performs a close that [`GroupShared::try_close_machine`] had to skip because of a stalled call.
    pub(crate) fn resume_close(&self) {
        if self.machine_users.0.load(SeqCst) == REQUESTED {
            self.close_machine();
        }
    }

    /// Returns false if the state machine is in use or another call has closed it. An on-disk state machine is also
    /// dropped, so that its storage can be reopened.
    fn close_locked(&self, mut locked: MutexGuard<'_, Box<dyn DynMachine>>) -> bool {
        if self.machine_users.0.compare_exchange(REQUESTED, REQUESTED | STARTED, SeqCst, SeqCst).is_err() {
            return false;
        }
        let error = match std::panic::catch_unwind(AssertUnwindSafe(|| locked.close_state_machine())) {
            Ok(closed) => closed.err().map(|error| error.to_string()),
            Err(panic) => Some(panic_text(&*panic)),
        };
        if let Some(reason) = &error {
            tracing::error!(group = %self.group, replica = %self.replica, reason, "cannot close the state machine");
            self.cold.lock().get_or_insert_default().close_error = Some(reason.clone());
            self.emit(|| ReplicaEvent::MachineCloseFailed { reason: reason.clone() });
        }
        if self.machine.kind() == MachineKind::OnDisk {
            self.release_machine(locked);
        } else {
            drop(locked);
        }
        self.host.machine_closes.finish(self, error, || {
            self.machine_users.0.fetch_or(FINISHED, SeqCst);
        });
        true
    }

    /// Whether the state machine's close has returned.
    pub(crate) fn is_machine_closed(&self) -> bool {
        self.machine_users.0.load(SeqCst) & FINISHED != 0
    }

    /// The result of the close, once the close has returned.
    pub(crate) fn close_result(&self) -> Result<(), RequestError> {
        let reason = self.cold.lock().as_ref().and_then(|cold| cold.close_error.clone());
        reason.map_or(Ok(()), |reason| Err(RequestError::MachineCloseFailed { replica: self.replica, reason }))
    }

    /// Resolves when the state machine has been closed. Does not stop the replica.
    pub fn machine_closed(self: &Arc<Self>) -> Pending<()> {
        self.host.machine_closes.watch(self)
    }
}
