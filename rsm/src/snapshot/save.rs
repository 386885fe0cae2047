//! The snapshot pool's save job.
//!
//! Errors and panics in user code end only the job. An exclusive state machine is written in one step under its lock,
//! regardless of the budget. A view is written part by part while applies continue.

use super::error::SnapshotError;
use super::format::{Content, SnapshotHeader};
use super::jobs::{Outcome, Report, SharedMachine, Watched, run_user_code};
use super::live::LiveSnapshot;
use super::publish::Publication;
use super::spool::SpoolLimits;
use super::state_check::{self, Noting, StateProof};
use super::store::SnapshotStore;
use super::writer::{SnapshotWriter, check_stop};
use crate::completion::Pending;
use crate::cursor::imported_tables;
use crate::files::SnapshotFiles;
use crate::lineage::Lineage;
use crate::machine::{DynMachine, MachineError, MachineKind, SavePart, SaveView, StopSignal};
use crate::split::Split;
use longboat_io::{Job, JobState, Progress, Throttle};
use longboat_raft::{GroupEpoch, GroupId, Index, ReplicaId, SnapshotMeta, plant, sometimes};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::Sender;

/// A snapshot that is durable under its final name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedSnapshot {
    /// The snapshot's log position and membership.
    pub meta: SnapshotMeta,
    /// The size of the snapshot's file, or 0 if the snapshot has no file.
    pub bytes: u64,
}

/// The source of a snapshot's state.
enum Source {
    /// The state machine itself, which must not advance until the job ends.
    Locked(SharedMachine),
    /// The part of a parent's state that goes to a split's child. The parent must not advance until the job ends.
    Child(SharedMachine, Split),
    /// A point-in-time view.
    View(Box<dyn SaveView>),
    /// No state, but the state machine's storage must be synced first.
    Durable(SharedMachine),
    /// No state; the state machine's storage is already durable.
    Nothing,
}

/// A state machine captured at one log position, ready to be saved.
pub struct Prepared {
    /// If set, the save fails if the state machine has written no state, in this or an earlier save. This detects a
    /// `save` that is only a stub.
    proof: Option<StateProof>,
    /// If the snapshot itself has no state, a view that is written and discarded, only to verify that the state
    /// machine's `save` is not a stub.
    probe: Option<(Box<dyn SaveView>, StateProof)>,
    source: Source,
    sessions: Vec<u8>,
    last_command: Index,
}

impl Prepared {
    /// Prepares a save. `machine` is the content of `shared`, which the caller has locked.
    ///
    /// # Errors
    /// Fails if the state machine fails, or if its kind does not support `content`.
    pub fn new(shared: &SharedMachine, machine: &mut dyn DynMachine, content: Content) -> Result<Self, MachineError> {
        let storage = machine.storage();
        let source = match content {
            Content::Full => match machine.prepare()? {
                Some(view) => Source::View(view),
                None => Source::Locked(Arc::clone(shared)),
            },
            Content::Metadata => match storage {
                Some(storage) if storage.durable >= storage.applied => Source::Nothing,
                Some(_) => Source::Durable(Arc::clone(shared)),
                None => return Err(MachineError::user("an in-memory state machine needs a full snapshot")),
            },
            Content::Witness => return Err(MachineError::user("a witness has no state to save")),
        };
        let last_command = storage.map_or(Index::ZERO, |s| s.last_command);
        let sessions = match machine.range_descriptor().filter(|_| content == Content::Full) {
            Some(descriptor) => descriptor.prepend_to(&machine.sessions()),
            None => machine.sessions(),
        };
        Ok(Self { proof: None, probe: None, source, sessions, last_command })
    }

    /// Prepares a metadata snapshot at [`DynMachine::durable_command`], which is `index`.
    pub fn at_durable(machine: &dyn DynMachine, index: Index) -> Self {
        Self { proof: None, probe: None, source: Source::Nothing, sessions: machine.sessions(), last_command: index }
    }

    /// Prepares the first snapshot of a split's child, whose state machine is of this `kind`. `machine` is the content
    /// of `parent`, locked as for [`Prepared::new`]. The child inherits the parent's cursors, but no client session.
    pub fn of_child(
        shared: &SharedMachine,
        machine: &dyn DynMachine,
        parent: GroupId,
        split: &Split,
        kind: MachineKind,
    ) -> Self {
        // Never zero, so that empty storage recovers from this snapshot.
        let stored = machine.storage().map_or(Index::ZERO, |storage| storage.last_command).max(Index(1));
        let cursors = machine.cursors().map(|cursors| cursors.for_child(split.index())).unwrap_or_default();
        let mut lineage = machine.lineage().of_child(parent, split.index(), split.nonce.0);
        if machine.range_descriptor().is_some() {
            lineage.forget_prior_splits();
        }
        Self {
            proof: None,
            probe: None,
            source: Source::Child(Arc::clone(shared), split.clone()),
            sessions: lineage.prepend_to(cursors),
            last_command: if kind == MachineKind::OnDisk { stored } else { Index::ZERO },
        }
    }

    /// Makes the save or stream fail if the state machine has written no state, now or in an earlier save that `proof`
    /// has recorded. For a snapshot without state, a view is written and discarded. `machine` is locked as for
    /// [`Prepared::new`].
    ///
    /// # Errors
    /// Fails if the state machine cannot prepare that view.
    pub fn requiring_state(mut self, machine: &mut dyn DynMachine, proof: StateProof) -> Result<Self, MachineError> {
        match self.source {
            Source::Durable(_) | Source::Nothing => self.probe = machine.prepare()?.map(|view| (view, proof)),
            Source::Locked(_) | Source::Child(..) | Source::View(_) => self.proof = Some(proof),
        }
        Ok(self)
    }

    /// Omits the state of a child that was split off in place.
    #[must_use]
    pub fn without_state(self) -> Self {
        Self { source: Source::Nothing, ..self }
    }

    /// Continues the change streams in `epoch`, which begins with this snapshot at `index`.
    ///
    /// # Errors
    /// Fails if the cursor table is already in `epoch` or a later epoch.
    pub fn in_epoch(mut self, epoch: GroupEpoch, index: Index) -> Result<Self, MachineError> {
        let (_, tables) = Lineage::split_off(&self.sessions)?;
        // The descriptor and the lineage stay as they are.
        let tables = self.sessions.split_off(self.sessions.len() - tables.len());
        self.sessions.extend(imported_tables(tables, epoch, index)?);
        Ok(self)
    }

    /// Whether the state machine can apply no entries until the job that saves this snapshot ends.
    pub fn holds_machine(&self) -> bool {
        matches!(self.source, Source::Locked(_) | Source::Child(..) | Source::Durable(_))
    }

    /// Sets the header's session table size and last command.
    ///
    /// The last command is capped at the snapshot's index. Later commands in the storage may not be durable. If the
    /// snapshot required them, a power loss could make the snapshot unusable although no command that it covers was
    /// lost.
    pub fn fill_in(&self, header: &mut SnapshotHeader) {
        header.session_bytes = self.sessions.len() as u64;
        header.last_command = self.last_command.min(header.meta.pos.index);
    }

    /// Starts a streamed transfer, until `stop` is set.
    ///
    /// # Errors
    /// Fails if there is no view, or the header is too large.
    pub fn into_live(
        mut self,
        mut header: SnapshotHeader,
        store: &SnapshotStore,
        stop: Arc<AtomicBool>,
    ) -> Result<LiveSnapshot, SnapshotError> {
        self.fill_in(&mut header);
        let sessions = std::mem::take(&mut self.sessions);
        let proof = self.proof.take();
        let view = self.into_view().ok_or(SnapshotError::Stateless)?;
        let mut live = LiveSnapshot::new(view, header, Arc::clone(&store.disk), stop)?.requiring(proof);
        live.write_sessions(&sessions)?;
        Ok(live)
    }

    /// Returns the view for a streamed transfer, or `None` if there is none.
    pub fn into_view(self) -> Option<Box<dyn SaveView>> {
        match self.source {
            Source::View(view) => Some(view),
            Source::Locked(_) | Source::Child(..) | Source::Durable(_) | Source::Nothing => None,
        }
    }
}

impl fmt::Debug for Prepared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Prepared").field("holds_machine", &self.holds_machine()).finish_non_exhaustive()
    }
}

/// The parameters of a [`SaveJob`].
pub struct SaveTask {
    /// The state machine as it stands at `header.meta.pos`.
    pub prepared: Prepared,
    /// The header, which the job completes with [`Prepared::fill_in`].
    pub header: SnapshotHeader,
    /// The replica that owns the snapshot.
    pub replica: ReplicaId,
    /// The destination store.
    pub store: SnapshotStore,
    /// The user's directory, if the snapshot is an export.
    pub export_to: Option<PathBuf>,
    /// Once set, the job ends at the next block with [`SnapshotError::Stopped`].
    pub stop: Arc<AtomicBool>,
    /// Called once, after the snapshot is durable or its files are removed.
    pub on_done: Report<SavedSnapshot>,
}

#[derive(Debug)]
enum Stage {
    /// There is no file to write.
    Sync,
    Begin,
    Write(Box<SnapshotWriter>),
    Publish(Box<Publication>),
}

/// The options of a sync that may outlast its job: whether the sync is awaited, and the channel that receives its
/// pending result.
type LaterSync = (bool, Sender<Pending<()>>);

/// Saves a state machine: write, sync, rename, sync of the directories.
pub struct SaveJob {
    prepared: Prepared,
    replica: ReplicaId,
    header: SnapshotHeader,
    store: SnapshotStore,
    export_to: Option<PathBuf>,
    spool: Option<(SpoolLimits, Sender<SnapshotWriter>)>,
    later_sync: Option<LaterSync>,
    stop: Arc<AtomicBool>,
    progress: Arc<Progress>,
    stage: Stage,
    held_until_written: Option<Box<dyn Send>>,
    /// Declared last, so that a dropped job removes its files before it reports.
    outcome: Outcome<SavedSnapshot>,
}

impl SaveJob {
    /// Creates the job.
    pub fn new(task: SaveTask) -> Self {
        let SaveTask { prepared, mut header, replica, mut store, export_to, stop, on_done } = task;
        prepared.fill_in(&mut header);
        if let Source::Locked(_) = prepared.source {
            // Saving a locked state machine pauses its group, whereas saving a view does not.
            store.throttle = store.throttle.map(Throttle::with_priority);
        }
        let outcome = Outcome::new(on_done);
        let progress = Arc::default();
        Self {
            prepared,
            replica,
            header,
            store,
            export_to,
            spool: None,
            later_sync: None,
            stop,
            progress,
            stage: Stage::Begin,
            held_until_written: None,
            outcome,
        }
    }

    /// Skips the file if it would hold only the log position. That is the case if the snapshot has no state, its
    /// session section is empty, and the last command is at the snapshot's index.
    #[must_use]
    pub fn omitting_empty_file(mut self) -> Self {
        let SnapshotHeader { content, session_bytes, last_command, meta, .. } = &self.header;
        if *content == Content::Metadata && *session_bytes == 0 && *last_command == meta.pos.index {
            self.stage = Stage::Sync;
        }
        self
    }

    /// Writes no file, because the snapshot already has a file.
    #[must_use]
    pub fn only_syncing(self) -> Self {
        Self { stage: Stage::Sync, ..self }
    }

    /// Lets the state machine's sync outlast the job. The sync's pending result is then sent to `unsynced` before the
    /// job reports success. The snapshot must not be used before that result resolves.
    #[must_use]
    pub fn syncing_later(self, is_awaited: bool, unsynced: Sender<Pending<()>>) -> Self {
        Self { later_sync: Some((is_awaited, unsynced)), ..self }
    }

    /// Buffers an export on this host within `limits`. The job ends once the state machine has written the export. The
    /// export is then sent to `written`, for a [`PublishJob`](super::PublishJob), before the job reports success.
    #[must_use]
    pub fn spooling(mut self, limits: SpoolLimits, written: Sender<SnapshotWriter>) -> Self {
        self.spool = Some((limits, written));
        self
    }

    /// Drops `guard` once the state is written, before the file is synced. If the state is never written, the guard is
    /// dropped with the job.
    #[must_use]
    pub fn holding_until_written(mut self, guard: impl Send + 'static) -> Self {
        self.held_until_written = Some(Box::new(guard));
        self
    }

    fn begin(&self) -> Result<SnapshotWriter, SnapshotError> {
        let (header, stop) = (self.header.clone(), Arc::clone(&self.stop));
        let mut writer = match (&self.export_to, &self.spool) {
            (Some(dir), Some((limits, _))) => {
                self.store.begin_spooled_export(dir, header, self.replica, stop, *limits)?
            }
            (Some(dir), None) => self.store.begin_export(dir, header, self.replica, stop)?,
            (None, _) => self.store.begin(header, self.replica, stop)?,
        };
        writer.write_sessions(&self.prepared.sessions)?;
        Ok(writer)
    }

    /// Lets the state machine write its next part. Returns whether that part was the last.
    fn write(&mut self, writer: &mut SnapshotWriter) -> Result<SavePart, SnapshotError> {
        let (mut part, mut files) = (SavePart::Done, SnapshotFiles::default());
        let index = self.header.meta.pos.index;
        let (progress, stop) = (&*self.progress, StopSignal::new(Arc::clone(&self.stop)));
        let mut watched = Noting::new(Watched { inner: &mut *writer, progress });
        let saved = run_user_code(progress, || match &mut self.prepared.source {
            Source::Locked(machine) => {
                let machine = machine.lock();
                machine.save_until(&mut watched, &stop)?;
                if stop.is_set() { Ok(()) } else { machine.save_files(&mut files) }
            }
            Source::Child(machine, split) => machine.lock().save_split(split, &mut watched),
            Source::View(view) => {
                part = view.write_part_until(&mut watched, &stop)?;
                if part == SavePart::Done && !stop.is_set() { view.files(&mut files) } else { Ok(()) }
            }
            Source::Durable(machine) => make_durable(&mut **machine.lock(), index, self.later_sync.take()),
            Source::Nothing => Ok(()),
        });
        let has_state = watched.has_state(&files);
        check_stop(&self.stop)?;
        if let Some(failure) = writer.take_failure() {
            return Err(failure);
        }
        saved?;
        self.prepared.proof.as_ref().map_or(Ok(()), |proof| proof.note(has_state, part))?;
        for file in files.into_files() {
            writer.write_file(&self.store.disk, &file)?;
        }
        Ok(part)
    }

    /// Fails unless the view has state. Unlike a failed sync, this failure does not stop the replica.
    fn probe(&self, view: Box<dyn SaveView>, proof: &StateProof) -> Result<(), SnapshotError> {
        let stop = StopSignal::new(Arc::clone(&self.stop));
        let mut has_state = false;
        let probed = run_user_code(&self.progress, || state_check::probe(view, &stop).map(|found| has_state = found));
        check_stop(&self.stop)?;
        probed.map_err(|error| SnapshotError::NoState(error.to_string()))?;
        proof.note(has_state, SavePart::Done)
    }

    /// Drops the view before reporting, because the caller may immediately reopen storage that the view holds open.
    fn drop_view(&mut self) {
        let source = std::mem::replace(&mut self.prepared.source, Source::Nothing);
        let probe = self.prepared.probe.take();
        if catch_unwind(AssertUnwindSafe(|| drop((source, probe)))).is_err() {
            tracing::error!(group = %self.header.group, "state machine view panicked on drop");
        }
    }

    fn next(&mut self) -> Result<JobState, SnapshotError> {
        if !matches!(&self.stage, Stage::Publish(publication) if !publication.is_revocable()) {
            check_stop(&self.stop)?;
        }
        if let Some((view, proof)) = self.prepared.probe.take() {
            return self.probe(view, &proof).map(|()| JobState::Again);
        }
        match std::mem::replace(&mut self.stage, Stage::Begin) {
            Stage::Sync => {
                sometimes!("snapshot-without-a-file");
                if let Source::Durable(machine) = &self.prepared.source {
                    let (index, later) = (self.header.meta.pos.index, self.later_sync.take());
                    run_user_code(&self.progress, || make_durable(&mut **machine.lock(), index, later))?;
                }
                return Ok(JobState::Done);
            }
            Stage::Begin => self.stage = Stage::Write(Box::new(self.begin()?)),
            Stage::Write(mut writer) => {
                self.stage = match (self.write(&mut writer)?, &self.spool) {
                    (SavePart::More, _) => Stage::Write(writer),
                    (SavePart::Done, None) => Stage::Publish(Box::new(writer.finish()?)),
                    (SavePart::Done, Some((_, written))) => {
                        return written.send(*writer).map(|()| JobState::Done).map_err(|_| SnapshotError::Stopped);
                    }
                };
            }
            Stage::Publish(mut publication) => {
                self.held_until_written = None;
                let state = publication.step();
                self.stage = Stage::Publish(publication);
                return state;
            }
        }
        Ok(JobState::Again)
    }
}

/// Ensures that the storage is durable through `index`, now or `later`.
fn make_durable(machine: &mut dyn DynMachine, index: Index, later: Option<LaterSync>) -> Result<(), MachineError> {
    if plant::is("storage-not-synced") {
        return Ok(());
    }
    if machine.storage().is_some_and(|s| s.durable < index) {
        match later {
            None => machine.sync()?,
            Some((is_awaited, unsynced)) => {
                if let Some(outcome) = machine.request_sync(is_awaited)? {
                    return unsynced.send(outcome).map_err(|error| MachineError::user(error.to_string()));
                }
            }
        }
    }
    match machine.storage() {
        Some(storage) if storage.durable < index => {
            Err(MachineError::Behind { applied: storage.durable, needed: index })
        }
        _ => Ok(()),
    }
}

impl Job for SaveJob {
    fn step(&mut self, _budget: usize) -> JobState {
        match self.next() {
            Ok(JobState::Done) => {
                let bytes = if let Stage::Publish(publication) = &self.stage { publication.bytes() } else { 0 };
                self.drop_view();
                self.outcome.report(Ok(SavedSnapshot { meta: self.header.meta.clone(), bytes }));
                JobState::Done
            }
            Ok(state) => state,
            Err(error) => {
                // Remove the partial files before reporting the failure.
                self.stage = Stage::Begin;
                self.drop_view();
                self.outcome.report(Err(error));
                JobState::Done
            }
        }
    }

    fn progress(&self) -> Option<&Arc<Progress>> {
        Some(&self.progress)
    }
}

impl fmt::Debug for SaveJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SaveJob").field("header", &self.header).field("stage", &self.stage).finish_non_exhaustive()
    }
}
