//! The snapshot pool's recovery job, which restores the newest intact snapshot.
//!
//! Invariants: a corrupt snapshot is set aside and not used again; state that was partly read from a corrupt snapshot
//! is replaced from an older snapshot, or the job fails.

use super::error::SnapshotError;
use super::format::Content;
use super::jobs::{Outcome, Report, SharedMachine, Watched, run_user_code};
use super::reader::SnapshotReader;
use super::store::SnapshotStore;
use crate::files::{RecoveredFile, RecoveredFiles};
use crate::machine::{DynMachine, MachineError, MachineKind, StopSignal};
use longboat_io::{Job, JobState, Progress};
use longboat_raft::{GroupId, Index, ReplicaId, SnapshotMeta};
use std::fmt;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The parameters of a [`RecoverJob`].
pub struct RecoverTask {
    /// The state machine whose state is replaced. After a failure its state is undefined, and the state machine must
    /// not be used.
    pub machine: SharedMachine,
    /// The group.
    pub group: GroupId,
    /// The replica that owns the snapshot.
    pub replica: ReplicaId,
    /// The snapshot's index.
    pub index: Index,
    /// Older snapshots, newest first, from which the log can still bring the state machine up to date. The job tries
    /// them in turn if a newer snapshot is corrupt.
    pub older: Vec<Index>,
    /// The store that holds the snapshots.
    pub store: SnapshotStore,
    /// Once set, the job ends at the next block with [`SnapshotError::Stopped`].
    pub stop: Arc<AtomicBool>,
    /// Called once, with the metadata of the snapshot that was used.
    pub on_done: Report<SnapshotMeta>,
}

/// Replaces a state machine's state with the state in a snapshot.
pub struct RecoverJob {
    outcome: Outcome<SnapshotMeta>,
    machine: SharedMachine,
    group: GroupId,
    replica: ReplicaId,
    index: Index,
    older: Vec<Index>,
    store: SnapshotStore,
    stop: Arc<AtomicBool>,
    progress: Arc<Progress>,
    on_state: Box<dyn Fn() + Send>,
}

/// A directory of extracted external files, removed on drop.
struct FilesDir<'a> {
    store: &'a SnapshotStore,
    path: PathBuf,
    made: bool,
}

impl Drop for FilesDir<'_> {
    fn drop(&mut self) {
        if self.made
            && let Err(error) = self.store.disk.remove_dir_all(&self.path)
        {
            tracing::warn!(
                path = %self.path.display(), %error,
                "cannot remove extracted snapshot files; will retry when the replica restarts"
            );
        }
    }
}

impl FilesDir<'_> {
    /// Verifies and extracts the remaining files in `reader`. With `syncs`, makes their contents durable.
    fn extract(&mut self, reader: &mut SnapshotReader, syncs: bool) -> Result<RecoveredFiles, SnapshotError> {
        let mut files = Vec::new();
        while let Some(entry) = reader.next_file()? {
            if !self.made {
                self.store.disk.create_dir_all(&self.path)?;
                self.made = true;
            }
            let path = self.path.join(format!("file-{}", entry.id));
            let mut file = self.store.disk.create(&path)?;
            let mut bytes = 0;
            while let Some(part) = reader.next_file_part()? {
                file.write_all_at(part, bytes)?;
                bytes += part.len() as u64;
            }
            if bytes != entry.bytes {
                return Err(SnapshotError::corrupt(format!("length mismatch in external file {}", entry.id)));
            }
            if syncs {
                file.sync_data()?;
            }
            files.push(RecoveredFile { id: entry.id, path, metadata: entry.metadata, bytes });
        }
        Ok(RecoveredFiles::new(files))
    }
}

impl RecoverJob {
    /// Creates the job.
    pub fn new(task: RecoverTask) -> Self {
        let RecoverTask { machine, group, replica, index, older, store, stop, on_done } = task;
        let (outcome, progress) = (Outcome::new(on_done), Arc::default());
        Self { outcome, machine, group, replica, index, older, store, stop, progress, on_state: Box::new(|| {}) }
    }

    /// Calls `on_state` before the job reports, if the state machine has loaded a snapshot that is not empty.
    #[must_use]
    pub fn on_state(self, on_state: impl Fn() + Send + 'static) -> Self {
        Self { on_state: Box::new(on_state), ..self }
    }

    /// Recovers from the newest intact snapshot.
    fn recover(&self) -> Result<SnapshotMeta, SnapshotError> {
        let mut older = self.older.iter().copied();
        let mut index = self.index;
        loop {
            let recovered = self.recover_from(index);
            let Err(error) = recovered else { return recovered };
            // An older snapshot would be obsolete too.
            if !error.is_unusable() || matches!(error, SnapshotError::Obsolete(_)) {
                return Err(error);
            }
            tracing::error!(
                group = %self.group, replica = %self.replica, %index, %error,
                "cannot recover from snapshot"
            );
            // `Behind` means that the storage lacks commands, not that the snapshot is corrupt.
            if !matches!(error, SnapshotError::Behind(_)) {
                self.store.set_aside(self.group, self.replica, index)?;
            }
            let Some(next) = older.next() else { return Err(error) };
            index = next;
        }
    }

    fn recover_from(&self, index: Index) -> Result<SnapshotMeta, SnapshotError> {
        self.check_stop()?;
        let mut reader = self.store.open(self.group, self.replica, index)?;
        reader.stop_with(Arc::clone(&self.stop));
        // The lock's holder is in a state machine call, so waiting for the lock counts as a stall.
        let waits = self.progress.inside();
        let mut machine = self.machine.lock();
        drop(waits);
        let (last_command, epoch) = (reader.header().last_command, reader.header().epoch);
        // Do not overwrite storage that already has the snapshot's last command. Unless the storage is marked as stale,
        // any later commands in it are committed too.
        let stale =
            machine.kind() == MachineKind::OnDisk && self.store.distrusts_storage(self.group, self.replica, epoch)?;
        let covered = machine.storage().is_some_and(|s| s.applied >= last_command && !last_command.is_zero());
        match reader.header().content {
            Content::Full if !covered || stale => {
                self.recover_full(&mut **machine, &mut reader, index)?;
                if stale {
                    run_user_code(&self.progress, || machine.sync())?;
                    self.store.trust_storage(self.group, self.replica)?;
                }
            }
            Content::Metadata if stale => {
                return Err(SnapshotError::Behind("the storage predates an import or a join".to_owned()));
            }
            Content::Full | Content::Metadata => {
                let sessions = reader.sessions()?;
                reader.drain()?;
                let mut behind = None;
                run_user_code(&self.progress, || match machine.resume_at(index, last_command) {
                    Err(error @ MachineError::Behind { .. }) => {
                        behind = Some(error.to_string());
                        Ok(())
                    }
                    other => other
                        .and_then(|()| machine.restore_sessions(&sessions))
                        .and_then(|()| machine.enter_epoch(epoch)),
                })?;
                behind.map_or(Ok(()), |text| Err(SnapshotError::Behind(text)))?;
            }
            Content::Witness => return Err(SnapshotError::corrupt("a witness's snapshot has no state")),
        }
        Ok(reader.header().meta.clone())
    }

    fn recover_full(
        &self,
        machine: &mut dyn DynMachine,
        reader: &mut SnapshotReader,
        index: Index,
    ) -> Result<(), SnapshotError> {
        let sessions = reader.sessions()?;
        let is_from_memory = reader.header().kind != MachineKind::OnDisk;
        let mut counted = reader.take(u64::MAX);
        let mut watched = Watched { inner: &mut counted, progress: &self.progress };
        let recovered = run_user_code(&self.progress, || {
            // The snapshot of an in-memory state machine names no last command, so empty storage would later be
            // mistaken for the snapshot's state.
            if is_from_memory && machine.kind() == MachineKind::OnDisk {
                return Err(MachineError::user(
                    "an on-disk state machine cannot load the snapshot of one in memory; start the kind that wrote it",
                ));
            }
            machine.restore_sessions(&sessions)?;
            machine.recover_until(&mut watched, &StopSignal::new(Arc::clone(&self.stop)))
        });
        let has_read = counted.limit() < u64::MAX;
        let has_ignored_state = !has_read && recovered.is_ok() && matches!(reader.read(&mut [0]), Ok(1));
        self.check_stop()?;
        // Report corruption as such; the state machine only saw an I/O error.
        if let Some(failure) = reader.take_failure() {
            return Err(failure);
        }
        recovered?;
        let path: &Path = &self.store.files_dir(self.group, self.replica, index);
        let mut dir = FilesDir { store: &self.store, path: path.to_owned(), made: false };
        let files = dir.extract(reader, machine.kind() == MachineKind::OnDisk)?;
        reader.drain()?;
        // A stub `recover` that reads nothing would continue from an empty state. A snapshot with external files is
        // exempt, because its other bytes may only describe those files.
        if has_ignored_state && !dir.made {
            return Err(SnapshotError::Machine("`recover` has read nothing of what `save` wrote".to_owned()));
        } else if has_read || dir.made {
            (self.on_state)();
        }
        let (last_command, epoch) = (reader.header().last_command, reader.header().epoch);
        run_user_code(&self.progress, || {
            machine.recover_files(&files)?;
            machine.enter_epoch(epoch)?;
            machine.recovered_at(index, last_command);
            Ok(())
        })?;
        Ok(())
    }

    fn check_stop(&self) -> Result<(), SnapshotError> {
        if self.stop.load(Ordering::Relaxed) { Err(SnapshotError::Stopped) } else { Ok(()) }
    }
}

impl Job for RecoverJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let recovered = self.recover();
        self.outcome.report(recovered);
        JobState::Done
    }

    fn progress(&self) -> Option<&Arc<Progress>> {
        Some(&self.progress)
    }
}

impl fmt::Debug for RecoverJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecoverJob").field("group", &self.group).field("index", &self.index).finish_non_exhaustive()
    }
}
