//! Recovers a state machine from a snapshot, with a fallback if that is corrupt.
//!
//! The newest intact snapshot is used if the log has all later entries, which are replayed first. If there is none, the
//! replica requests a snapshot from the leader and does not use the state machine until it arrives.
//!
//! Invariant: a state machine is used only when it is at the index that the replica reports.

mod deferral;

use crate::events::ReplicaEvent;
use crate::group::GroupShared;
use crate::log::fetch::RetryingReader;
use crate::mailbox::{Command, MachineJob, Recovery};
use crate::snapshot::SnapshotIo;
use crate::snapshot::recover::deferral::Retry;
use crate::state::snapshots::stalls::HeldPermit;
use longboat_io::{Job, JobState, Progress};
use longboat_raft::{Index, Run, SnapshotMeta, sometimes};
use longboat_rsm::snapshot::{RecoverJob, RecoverTask, SnapshotError};
use longboat_rsm::split::replay_run;
use longboat_rsm::{MachineError, MachineKind, panic_text};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Bytes of log that are applied in one step.
const STEP_BYTES: usize = 1 << 20;

impl SnapshotIo {
    /// Recovers the state machine from a snapshot on the pool. Corruption leaves the replica without state; any other
    /// failure stops it.
    pub fn recover(self: &Arc<Self>, shared: &Arc<GroupShared>, meta: SnapshotMeta) {
        self.recover_from(shared, meta.pos.index);
    }

    pub(super) fn recover_from(self: &Arc<Self>, shared: &Arc<GroupShared>, index: Index) {
        // Wait until the snapshot's record is durable. Otherwise a crash could leave the storage ahead of the recorded
        // snapshot, and the log replay would ask the storage which commands it had refused, which no snapshot carries.
        if shared.machine.kind() == MachineKind::OnDisk && shared.published.snapshot() < index {
            return self.await_record(shared, index);
        }
        let (group_shared, io) = (Arc::clone(shared), Arc::clone(self));

        tracing::debug!(group = %shared.group, replica = %shared.replica, %index, "recovery started");
        let on_done = move |result: Result<SnapshotMeta, SnapshotError>| {
            let shared = group_shared;
            if let Err(SnapshotError::Deferred(reason)) = &result {
                return io.defer(&shared, Retry::Recovery(index), reason);
            }
            io.end_deferral(&shared);
            match result {
                Ok(used) if used.pos.index < index => {
                    return io.catch_up(shared, used.pos.index, index);
                }
                Ok(used) => recovered(&shared, index, Recovery::Done { used: used.pos.index }),
                Err(SnapshotError::Obsolete(reason)) => {
                    tracing::info!(group = %shared.group, replica = %shared.replica, %index, reason, "obsolete snapshot; requesting a newer one");
                    recovered(&shared, index, Recovery::Lost);
                }
                Err(error) if error.is_unusable() => {
                    tracing::error!(group = %shared.group, replica = %shared.replica, %index, %error, "no usable snapshot; requesting one from the leader");
                    recovered(&shared, index, Recovery::Lost);
                }
                // Stopping a replica aborts its recovery. That is no failure, and the state machine is not used again.
                Err(SnapshotError::Stopped) if shared.is_closed() => {
                    tracing::debug!(group = %shared.group, replica = %shared.replica, %index, "recovery stopped");
                }
                Err(error) => shared.machine_failed(format!("recovery at index {index} failed: {error}")),
            }
            shared.job_done(MachineJob::Alone);
        };
        let replica = Arc::clone(shared);
        let job = RecoverJob::new(RecoverTask {
            machine: Arc::clone(shared.machine.shared()),
            group: shared.group,
            replica: shared.replica,
            index,
            older: shared.take_fallbacks(),
            store: self.store.clone(),
            stop: shared.new_recovery(),
            on_done: Box::new(on_done),
        })
        .on_state(move || replica.note_state());
        self.spawn_watched(shared, HeldPermit::Nothing, job);
    }

    /// Replays the log from the fallback snapshot at `used` through `index`.
    fn catch_up(self: &Arc<Self>, shared: Arc<GroupShared>, used: Index, index: Index) {
        sometimes!("older-snapshot-used");
        tracing::warn!(group = %shared.group, replica = %shared.replica, %index, %used, "recovered from an older snapshot; replaying the log");
        let reader = RetryingReader::new(Arc::clone(&self.reader), Arc::clone(&self.host.clock));
        let next = used.next();
        let progress = Arc::default();
        let job = CatchUpJob { shared: Arc::clone(&shared), reader, used, next, index, progress };
        self.spawn_watched(&shared, HeldPermit::Nothing, job);
    }
}

/// Reports the outcome to the apply worker, then to the step worker.
fn recovered(shared: &Arc<GroupShared>, index: Index, how: Recovery) {
    if let Recovery::Done { used } = how {
        tracing::debug!(group = %shared.group, replica = %shared.replica, %index, %used, "state machine recovered");
    }
    sometimes!(how == Recovery::Lost, "state-lost-with-its-snapshots");
    let lost = how == Recovery::Lost;
    shared.machine.set_lost(lost);
    if !lost {
        shared.publish_tables(&**shared.machine.lock());
        shared.host.registry.ancestors.note(&shared.lineage());
        shared.published.applied.store(index.0, Ordering::Release);
    }
    if let Recovery::Done { used } = how {
        shared.emit(|| ReplicaEvent::SnapshotRecovered { index: used });
    }
    shared.command(Command::Recovered(Arc::clone(shared), index, how));
}

/// Replays the log between two snapshots.
struct CatchUpJob {
    shared: Arc<GroupShared>,
    reader: RetryingReader,
    used: Index,
    next: Index,
    index: Index,
    progress: Arc<Progress>,
}

/// Why the replay failed.
enum Stuck {
    /// The entries cannot be read.
    Log(String),
    /// The user's code failed.
    Machine(String),
}

impl CatchUpJob {
    /// Replays one batch. Returns whether entries could be read.
    fn some(&mut self) -> Result<bool, Stuck> {
        let read = self.reader.entries(self.shared.group, self.next, self.index, STEP_BYTES);
        let Some(read) = read else { return Ok(false) };
        for run in read.map_err(|e| Stuck::Log(e.to_string()))? {
            self.apply(&run)?;
            self.next = run.last().next();
        }
        Ok(true)
    }

    fn apply(&self, run: &Run) -> Result<(), Stuck> {
        let _inside = self.progress.inside();
        let mut machine = self.shared.machine.lock();
        let applied: Result<Result<(), MachineError>, _> =
            std::panic::catch_unwind(AssertUnwindSafe(|| replay_run(&mut **machine, run)));
        match applied {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(Stuck::Machine(error.to_string())),
            Err(panic) => Err(Stuck::Machine(panic_text(&*panic))),
        }
    }

    fn end(&self, how: Recovery) -> JobState {
        recovered(&self.shared, self.index, how);
        self.done()
    }

    fn done(&self) -> JobState {
        self.shared.job_done(MachineJob::Alone);
        JobState::Done
    }
}

impl Job for CatchUpJob {
    fn step(&mut self, _budget: usize) -> JobState {
        if self.shared.is_closed() {
            return self.done();
        }
        match self.some() {
            Ok(false) => JobState::Blocked,
            Ok(true) if self.next <= self.index => JobState::Again,
            Ok(true) => self.end(Recovery::Done { used: self.used }),
            Err(Stuck::Log(reason)) => {
                let (group, replica, index) = (self.shared.group, self.shared.replica, self.next);
                tracing::error!(%group, %replica, %index, reason, "cannot replay the log after an older snapshot");
                self.end(Recovery::Lost)
            }
            Err(Stuck::Machine(reason)) => {
                self.shared.machine_failed(reason);
                self.done()
            }
        }
    }

    fn progress(&self) -> Option<&Arc<Progress>> {
        Some(&self.progress)
    }
}
