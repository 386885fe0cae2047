//! Applies a committed split on the snapshot pool: creates the child's local replica, then has the parent's state
//! machine drop the child's part. The parent applies nothing meanwhile. `replica::split` runs the rest of the protocol.
//!
//! A split *in place* has the reverse order: the state machine creates the child's state and drops it from its own in
//! one write, which is synced before the child's first record. The parent applies nothing more until that record is
//! durable. So storage whose last command is the split may lack the child's record. If the storage has applied a later
//! command, the child's record exists.
//!
//! The journal is not atomic across groups, so every step is idempotent, and a restart repeats them all.
//!
//! Invariants:
//! - The parent drops the child's part of the state only in a split in place, or after the child's records are durable,
//!   or if this host must not have the child.
//! - A child that has a snapshot is never overwritten, and a blank child keeps its term and vote.
//! - A failure, or a local child of another origin, stops the parent replica before it drops the child's part.

mod abandon;

use crate::error::StartError;
use crate::events::ReplicaEvent;
use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::host::split::abandon::AbandonJob;
use crate::host::start::{Start, StartSpec, Starter};
use crate::host::stored::is_blank;
use crate::mailbox::{Command, MachineJob};
use crate::state::peers::fencing::STORE_NOT_KNOWN;
use crate::state::registry::factories::BuiltReplica;
use crate::state::registry::splits::{SplitOutcome, SplitRunner, SplitTask};
use crate::state::snapshots::stalls::HeldPermit;
use crate::util::Backoff;
use longboat_io::{Job, JobState, Progress};
use longboat_logdb::{GroupState, SnapshotRecord};
use longboat_raft::{GroupId, History, ReplicaId, SnapshotMeta};
use longboat_rsm::snapshot::{
    Content, Prepared, SaveJob, SaveTask, SavedSnapshot, SharedMachine, SnapshotError, SnapshotHeader,
};
use longboat_rsm::split::is_stored;
use longboat_rsm::{DynMachine, MachineError, MachineKind, RequestError, Split, SplitMethod, panic_text};
use std::io::ErrorKind;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

impl SplitRunner for Starter {
    fn run(self: Arc<Self>, task: SplitTask) {
        let split = task.begin.at(task.pos.index);
        let (built, saved, has_files, stopped, backoff, progress) = Default::default();
        let (stage, method) = (Stage::Check, SplitMethod::Copy);
        Seeder { starter: self, task, split, stage, method, built, saved, has_files, stopped, backoff, progress }
            .spawn();
    }

    fn abandon_children(self: Arc<Self>, parent: GroupState, reply: Reply<()>) {
        let spawner = Arc::clone(&self.snapshots.spawner);
        spawner.spawn(Box::new(AbandonJob { starter: self, parent, children: None, reply: Some(reply) }));
    }
}

/// The application of one split on one replica. It owns the parent's state machine until it is dropped.
struct Seeder {
    starter: Arc<Starter>,
    task: SplitTask,
    split: Split,
    stage: Stage,
    /// How the state is split. If it is split in place, the parent's state machine has applied the split already.
    method: SplitMethod,
    /// The child's state machine and settings, until it starts.
    built: Option<BuiltReplica>,
    /// The child's snapshot, once its file is durable.
    saved: Option<SavedSnapshot>,
    /// The seeder has begun to write the child's snapshot.
    has_files: bool,
    /// A blank child was stopped, and must be started again.
    stopped: bool,
    backoff: Backoff,
    progress: Arc<Progress>,
}

enum Stage {
    Check,
    Seed,
    /// The flag is set once the child's records are durable.
    Sync(Arc<AtomicBool>),
    Applied,
}

/// What a [`Seeder`] does next.
enum Next {
    Poll(JobState),
    /// Write the snapshot of a child of this kind.
    Save(MachineKind),
}

/// What the host has under the child's ID.
enum LocalChild {
    Absent,
    /// The child was invited, and has no snapshot yet.
    Blank {
        is_running: bool,
    },
    /// The child has the state as of the split, or a later state.
    Seeded {
        is_running: bool,
    },
    /// The child's replica ID cannot be used on this host any more. The group that last used the ID may be unrelated to
    /// this split.
    Gone,
    /// A group of another origin.
    Foreign,
}

struct SeedJob {
    seeder: Option<Seeder>,
    progress: Arc<Progress>,
}

impl Job for SeedJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let Some(mut seeder) = self.seeder.take().filter(|seeder| !seeder.parent().is_closed()) else {
            return JobState::Done;
        };
        match seeder.step() {
            Ok(Next::Poll(JobState::Done)) => {}
            Ok(Next::Poll(state)) => {
                self.seeder = Some(seeder);
                return state;
            }
            Ok(Next::Save(kind)) => seeder.save(kind),
            Err(reason) => seeder.fail(&reason),
        }
        JobState::Done
    }

    fn progress(&self) -> Option<&Arc<Progress>> {
        Some(&self.progress)
    }
}

impl Seeder {
    fn parent(&self) -> &Arc<GroupShared> {
        &self.task.parent
    }

    fn spawn(mut self) {
        let (io, parent) = (Arc::clone(&self.starter.snapshots), Arc::clone(self.parent()));
        self.progress = Arc::default();
        let job = SeedJob { progress: Arc::clone(&self.progress), seeder: Some(self) };
        io.spawn_watched(&parent, HeldPermit::Nothing, job);
    }

    fn fail(&self, reason: &str) {
        let (child, index) = (self.split.child(), self.split.index());
        if self.starter.host.lifecycle.is_closing() {
            self.parent().close(RequestError::Stopped);
        } else if !self.parent().is_closed() {
            self.parent().machine_failed(format!("cannot split off group {child} at index {index}: {reason}"));
        }
    }

    /// Runs user code, catching its panics, and marks the call so that the watchdog can detect a stall.
    fn call<T>(&self, code: impl FnOnce() -> T) -> Result<T, String> {
        let _inside = self.progress.inside();
        std::panic::catch_unwind(AssertUnwindSafe(code)).map_err(|panic| panic_text(&*panic))
    }

    fn with_machine<T>(&self, code: impl FnOnce(&mut dyn DynMachine) -> Result<T, MachineError>) -> Result<T, String> {
        let mut machine = self.parent().machine.lock();
        let result = self.call(|| code(&mut **machine)).and_then(|result| result.map_err(|error| error.to_string()));
        if let Err(reason) = &result {
            // Fail the replica while the state machine is still locked, so that no read sees a partly split state.
            self.fail(reason);
        }
        result
    }

    fn step(&mut self) -> Result<Next, String> {
        match &self.stage {
            Stage::Check => self.check(),
            Stage::Seed if self.backoff.is_waiting(self.starter.host.clock.now()) => Ok(Next::Poll(JobState::Blocked)),
            Stage::Seed => self.seed(),
            Stage::Sync(durable) if !durable.load(Ordering::Acquire) => Ok(Next::Poll(JobState::Blocked)),
            Stage::Sync(_) => self.drop_part(),
            Stage::Applied => Ok(Next::Poll(JobState::Done)),
        }
    }

    fn check(&mut self) -> Result<Next, String> {
        let split = &self.split;
        match self.with_machine(|machine| Ok((!is_stored(machine, split)).then(|| machine.check_split(split))))? {
            None => self.replay(),
            Some(Err(refusal)) => Ok(self.applied(SplitOutcome::Refused(refusal))),
            Some(Ok(())) if !self.names_this_store() => self.drop_part(),
            Some(Ok(())) => {
                self.stage = Stage::Seed;
                self.seed()
            }
        }
    }

    /// Infers the outcome of a split whose entry the parent's storage has already applied. If the split was accepted
    /// and the storage has applied a later command, the child's records are durable.
    fn replay(&mut self) -> Result<Next, String> {
        let last_command = self.with_machine(|machine| Ok(machine.storage().map(|storage| storage.last_command)))?;
        let may_be_unfinished = last_command == Some(self.split.index()) && self.names_this_store();
        let accepted = match self.local_child() {
            LocalChild::Absent | LocalChild::Blank { .. } | LocalChild::Gone if may_be_unfinished => {
                (self.method, self.stage) = (SplitMethod::InPlace, Stage::Seed);
                return self.seed();
            }
            LocalChild::Seeded { .. } => Some(true),
            LocalChild::Absent if self.names_this_store() => Some(false),
            _ => None,
        };
        Ok(self.applied(SplitOutcome::Stored(accepted)))
    }

    /// Whether the child's member with this replica's ID is on this store. A store that has replaced the member's
    /// original store could contradict the member's votes.
    fn names_this_store(&self) -> bool {
        let host = &self.starter.host;
        self.task.begin.members.hosts.get(&self.parent().replica).is_some_and(|member| {
            member.host == host.config.host && [host.incarnations.store(), STORE_NOT_KNOWN].contains(&member.store)
        })
    }

    fn local_child(&self) -> LocalChild {
        let (registry, child) = (&self.starter.host.registry, self.split.child());
        let (own, expected) = (self.parent().replica, self.task.child_history());
        let classify = |replica: ReplicaId, has_state: bool, history: History, is_running: bool| {
            if history.epoch() > expected.epoch() {
                LocalChild::Gone
            } else if history != expected && (has_state || history.has_fingerprint()) {
                LocalChild::Foreign
            } else if has_state {
                LocalChild::Seeded { is_running }
            } else if replica == own {
                LocalChild::Blank { is_running }
            } else {
                LocalChild::Gone
            }
        };
        let mut found = None;
        registry.inspect(child, |stored, running| {
            found = match (stored, running) {
                (Some(state), _) if state.quarantined.is_some() => Some(LocalChild::Gone),
                (Some(state), _) => {
                    Some(classify(state.bootstrap.replica, !is_blank(state), state.bootstrap.history(), false))
                }
                (None, Some(shared)) => {
                    // Read the members before the epoch and fingerprint, because a joining replica sets them in the
                    // opposite order.
                    let has_state = !shared.membership().hosts.is_empty();
                    Some(classify(shared.replica, has_state, shared.history(), true))
                }
                (None, None) => None,
            };
        });
        let is_gone = || {
            registry.is_quarantined(child)
                || self.starter.is_gone(child, own)
                || self.starter.host.factories.is_merged(child)
        };
        found.unwrap_or_else(|| if is_gone() { LocalChild::Gone } else { LocalChild::Absent })
    }

    /// Takes the next step towards a local child with state.
    fn seed(&mut self) -> Result<Next, String> {
        match self.local_child() {
            LocalChild::Foreign => {
                Err("this host has an unrelated group with that ID; remove its data, then restart the replica"
                    .to_owned())
            }
            LocalChild::Gone => self.drop_part(),
            // The child installed the leader's snapshot before it stopped.
            LocalChild::Seeded { is_running: false } if self.stopped => self.start_child(Some(Start::Restart)),
            LocalChild::Seeded { is_running: true } if self.stopped && self.child_is_stopping() => {
                Ok(Next::Poll(JobState::Blocked))
            }
            LocalChild::Seeded { .. } => Ok(self.sync()),
            LocalChild::Blank { is_running: true } => {
                // A running replica may delete a snapshot file that it has no record of.
                (self.saved, self.stopped) = (None, true);
                if !self.child_is_stopping() {
                    self.starter.stop(self.split.child());
                }
                Ok(Next::Poll(JobState::Blocked))
            }
            LocalChild::Blank { is_running: false } | LocalChild::Absent => {
                let fingerprint = self.task.child_history().fingerprint();
                let start = self.saved.clone().map(|SavedSnapshot { meta, bytes }| {
                    let start = if self.method == SplitMethod::InPlace { Start::InPlace } else { Start::Snapshot };
                    start(Box::new(SnapshotRecord { meta, bytes, resets_log: true }), fingerprint)
                });
                self.start_child(start)
            }
        }
    }

    fn child_is_stopping(&self) -> bool {
        self.starter.host.group(self.split.child()).is_none_or(|child| child.is_stopping())
    }

    /// Builds the child and starts it. If `start` is `None`, asks the caller to save the child's first snapshot
    /// instead.
    fn start_child(&mut self, start: Option<Start>) -> Result<Next, String> {
        let (starter, child, replica) = (Arc::clone(&self.starter), self.split.child(), self.parent().replica);
        let build = || starter.host.prepare_replica(&self.task.begin.machine_type, child, replica, false);
        let built = match self.built.take() {
            Some(built) => Ok(built),
            None => self.call(build)?,
        };
        let started = match (built, start) {
            (Ok(built), Some(start)) => self.call(|| starter.start(vec![StartSpec::of(start, built)]))?,
            (Ok(built), None) => {
                let kind = self.built.insert(built).machine.kind();
                let is_full = starter.host.budgets.disk().blocks_snapshots.load(Ordering::Relaxed);
                let must_wait = is_full
                    || starter.host.registry.is_removing(child)
                    || starter.snapshots.is_removing(child, self.split.index());
                return Ok(if must_wait { Next::Poll(JobState::Blocked) } else { Next::Save(kind) });
            }
            (Err(error), _) => Err(error),
        };
        match started {
            Ok(_) => {
                if let Some(placement) = starter.host.hooks.get() {
                    placement.child_started(child);
                }
                Ok(self.sync())
            }
            // The group was deleted.
            Err(StartError::Removed { .. }) => self.drop_part(),
            // Another start of the child, or its removal, is under way, so try again later.
            Err(StartError::AlreadyStarted(_) | StartError::BeingRemoved(_)) => Ok(Next::Poll(JobState::Blocked)),
            Err(_) if self.backoff.failed(starter.host.clock.now()) => Ok(Next::Poll(JobState::Blocked)),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Writes the child's snapshot in a job of its own, then continues.
    fn save(mut self, kind: MachineKind) {
        let (io, parent) = (Arc::clone(&self.starter.snapshots), Arc::clone(self.parent()));
        parent.host.note_unstarted(self.split.child(), &self.task.begin.machine_type);
        let prepare = |machine: &mut dyn DynMachine| {
            prepare_child((parent.group, parent.machine.shared()), machine, &self.split, kind)
        };
        let Ok((prepared, content)) = self.with_machine(prepare) else { return };
        let method = if content == Content::Metadata { SplitMethod::InPlace } else { SplitMethod::Copy };
        (self.method, self.has_files) = (method, true);
        let header = SnapshotHeader {
            group: self.split.child(),
            epoch: self.task.child_history().epoch(),
            meta: SnapshotMeta { pos: self.task.pos, membership: self.task.begin.members.clone() },
            kind,
            content,
            compression: parent.compression,
            ..SnapshotHeader::default()
        };
        let on_done = move |result: Result<SavedSnapshot, SnapshotError>| {
            let now = self.starter.host.clock.now();
            match result {
                Ok(saved) => self.saved = Some(saved),
                Err(error) if is_disk_full(&error) => {
                    self.backoff.reset();
                    self.backoff.failed(now);
                }
                Err(SnapshotError::Io(_)) if self.backoff.failed(now) => {}
                Err(error) => return self.fail(&error.to_string()),
            }
            self.spawn();
        };
        let job = SaveJob::new(SaveTask {
            prepared,
            header,
            replica: parent.replica,
            // The parent's writes wait for this file, so it is not throttled.
            store: io.store().clone().with_write_limit(0),
            export_to: None,
            // Unlike a save's stop flag, this flag is set only when the replica stops.
            stop: parent.new_recovery(),
            on_done: Box::new(on_done),
        });
        io.spawn_watched(&parent, HeldPermit::Nothing, job);
    }

    /// Waits for the records that the child's start or its worker has submitted.
    fn sync(&mut self) -> Next {
        let (host, durable) = (&self.starter.host, Arc::<AtomicBool>::default());
        host.command(GroupShared::worker_for(host, self.split.child()), Command::Barrier(Arc::clone(&durable)));
        self.stage = Stage::Sync(durable);
        Next::Poll(JobState::Blocked)
    }

    fn drop_part(&mut self) -> Result<Next, String> {
        let (parent, child, index) = (self.parent(), self.split.child(), self.split.index());
        if self.method == SplitMethod::Copy {
            self.with_machine(|machine| machine.apply_split(&self.split))?;
        } else if parent.host.hosted_replica(child).is_none() {
            // The child was removed before it could start.
            let factories = &parent.host.factories;
            self.call(|| factories.delete_unused(&self.task.begin.machine_type, child, parent.replica))??;
        }
        parent.host.forget_unstarted(child);
        tracing::info!(group = %parent.group, replica = %parent.replica, %child, %index, "split applied");
        parent.emit(|| ReplicaEvent::Split { child, index });
        Ok(self.applied(SplitOutcome::Accepted))
    }

    fn applied(&mut self, outcome: SplitOutcome) -> Next {
        self.stage = Stage::Applied;
        let (parent, index) = (self.parent(), self.split.index());
        parent.host.command(parent.worker(), Command::SplitApplied(Arc::clone(parent), index, Box::new(outcome)));
        Next::Poll(JobState::Done)
    }
}

impl Drop for Seeder {
    /// Returns the state machine to the apply worker, which must not continue past a split that was not applied.
    fn drop(&mut self) {
        if !matches!(self.stage, Stage::Applied) {
            self.fail("its job was interrupted");
        }
        let parent = self.parent();
        // Delete the files first, since a restarted parent writes the same files. A closing host leaves the files to
        // its next start.
        if self.has_files && !self.starter.host.lifecycle.is_closing() {
            self.starter.snapshots.remove_unstarted(self.split.child(), parent.replica);
        }
        parent.job_done(MachineJob::Alone);
    }
}

/// Prepares the first snapshot of a child of this `kind`, after splitting in place if the parent's state machine can.
/// The snapshot then holds only metadata. A state machine that stores the split already must have split in place.
pub(super) fn prepare_child(
    (parent, shared): (GroupId, &SharedMachine),
    machine: &mut dyn DynMachine,
    split: &Split,
    kind: MachineKind,
) -> Result<(Prepared, Content), MachineError> {
    let is_in_place = is_stored(machine, split)
        || (kind == MachineKind::OnDisk && machine.split_in_place(split)? == SplitMethod::InPlace);
    let prepared = Prepared::of_child(shared, machine, parent, split, kind);
    if !is_in_place {
        return Ok((prepared, Content::Full));
    }
    machine.sync()?;
    Ok((prepared.without_state(), Content::Metadata))
}

fn is_disk_full(error: &SnapshotError) -> bool {
    match error {
        SnapshotError::Io(error) => error.kind() == ErrorKind::StorageFull,
        other => matches!(other, SnapshotError::NoDiskSpace),
    }
}
