//! Publishes a temporary directory as a snapshot, in steps: sync the file, rename, sync the directories.
//!
//! The footer is written by the call that syncs the file, so a file without a footer was never published.
//!
//! Invariant: an export that has its final name is never removed, since a retry or a resumed backup may have adopted
//! that export.

use super::error::SnapshotError;
use super::export;
use super::format::{FOOTER_BYTES, SnapshotHeader};
use super::jobs::{Outcome, Report};
use super::store::{FILE_NAME, Names, SnapshotStore};
use super::writer::{SnapshotWriter, check_stop};
use longboat_io::disk::SharedDisk;
use longboat_io::{DiskFile, Job, JobState};
use longboat_raft::{GroupId, Index, ReplicaId};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The final location of a snapshot.
#[derive(Clone, Debug)]
pub(crate) struct Destination {
    pub(crate) store: SnapshotStore,
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) index: Index,
    /// The user's directory, for an export. `None` for a snapshot in the store.
    pub(crate) export: Option<PathBuf>,
}

impl Destination {
    pub(super) fn parent(&self) -> PathBuf {
        self.export.clone().unwrap_or_else(|| self.store.replica_dir(self.group, self.replica))
    }

    fn target(&self) -> PathBuf {
        match &self.export {
            Some(dir) => dir.join(export::dir_name(self.group, self.index)),
            None => self.store.snapshot_dir(self.group, self.replica, self.index),
        }
    }
}

/// A temporary directory, removed on drop unless it was renamed. In the store, a failed removal is retried when the
/// next temporary directory is created.
#[derive(Debug)]
pub(crate) struct TempDir {
    disk: SharedDisk,
    names: Arc<Names>,
    path: PathBuf,
    armed: bool,
}

impl TempDir {
    /// Makes the directory and an empty file in it.
    pub(crate) fn make(store: &SnapshotStore, path: PathBuf) -> Result<(Self, Box<dyn DiskFile>), SnapshotError> {
        store.remove_leftovers();
        store.disk.remove_dir_all(&path)?;
        let temp = Self { disk: Arc::clone(&store.disk), names: Arc::clone(&store.names), path, armed: true };
        temp.disk.create_dir_all(&temp.path)?;
        let file = temp.disk.create(&temp.path.join(FILE_NAME))?;
        Ok((temp, file))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if self.armed
            && let Err(error) = self.disk.remove_dir_all(&self.path)
        {
            tracing::warn!(
                path = %self.path.display(), %error,
                "cannot remove a temporary snapshot directory"
            );
            self.names.leave(std::mem::take(&mut self.path));
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    WriteFooter,
    SyncFile,
    SyncTempDir,
    Rename,
    SyncDirs,
    Done,
    Failed,
}

/// A snapshot being published. Dropping an unfinished publication removes its files, unless they belong to an export
/// that already has its final name.
#[derive(Debug)]
pub struct Publication {
    dest: Destination,
    temp: TempDir,
    /// `None` once synced.
    file: Option<Box<dyn DiskFile>>,
    header: SnapshotHeader,
    footer: [u8; FOOTER_BYTES],
    footer_offset: u64,
    stage: Stage,
}

impl Publication {
    pub(crate) fn new(
        dest: Destination,
        temp: TempDir,
        file: Box<dyn DiskFile>,
        header: SnapshotHeader,
        footer_offset: u64,
        footer: [u8; FOOTER_BYTES],
    ) -> Self {
        Self { dest, temp, file: Some(file), header, footer, footer_offset, stage: Stage::WriteFooter }
    }

    /// The size of the file.
    pub fn bytes(&self) -> u64 {
        self.footer_offset + FOOTER_BYTES as u64
    }

    /// The file header.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// Whether stopping the job can still undo the publication. Only an export that has its final name cannot be
    /// undone.
    pub(super) fn is_revocable(&self) -> bool {
        self.dest.export.is_none() || self.stage <= Stage::Rename
    }

    /// Runs the steps before the rename, leaving the file durable, closed and unpublished.
    pub(super) fn write(&mut self) -> Result<(), SnapshotError> {
        self.run_until(Stage::Rename)
    }

    /// Runs all remaining steps.
    pub(super) fn complete(&mut self) -> Result<(), SnapshotError> {
        self.run_until(Stage::Done)?;
        // Reports the failure of an earlier step.
        self.step().map(drop)
    }

    fn run_until(&mut self, stage: Stage) -> Result<(), SnapshotError> {
        while self.stage < stage {
            // A blocking sync forces an asynchronous disk to complete the pending write.
            if self.step()? == JobState::Blocked
                && let Some(file) = &mut self.file
            {
                file.sync_data().inspect_err(|_| self.fail())?;
            }
        }
        Ok(())
    }

    /// Runs the next step. Returns `Blocked` during a sync, and `Done` once the final name is durable.
    ///
    /// # Errors
    /// Any failure is final. A failure leaves either an unpublished snapshot, or an export whose name may not be
    /// durable.
    pub fn step(&mut self) -> Result<JobState, SnapshotError> {
        match self.next() {
            Ok(state) => Ok(state),
            Err(error) => {
                self.fail();
                Err(error)
            }
        }
    }

    fn next(&mut self) -> Result<JobState, SnapshotError> {
        let disk = &self.dest.store.disk;
        match (self.stage, &mut self.file) {
            (Stage::WriteFooter, Some(file)) => {
                file.submit_write_sync(self.footer_offset, &[&self.footer]);
                self.stage = Stage::SyncFile;
            }
            (Stage::SyncFile, Some(file)) => match file.poll_write_sync() {
                None => return Ok(JobState::Blocked),
                Some(synced) => {
                    synced?;
                    self.file = None;
                    self.stage = Stage::SyncTempDir;
                }
            },
            (Stage::SyncTempDir, _) => {
                if self.dest.export.is_some() {
                    export::write_metadata(disk, &self.temp.path)?;
                }
                disk.sync_dir(&self.temp.path)?;
                self.stage = Stage::Rename;
            }
            (Stage::Rename, _) => {
                self.rename()?;
                self.stage = Stage::SyncDirs;
            }
            (Stage::SyncDirs, _) => {
                self.sync_dirs()?;
                self.release_claim(&mut self.dest.store.names.given.lock());
                self.stage = Stage::Done;
            }
            (Stage::Done, _) => {}
            (Stage::WriteFooter | Stage::SyncFile | Stage::Failed, _) => {
                return Err(SnapshotError::Io(std::io::Error::other("an earlier publication step failed")));
            }
        }
        Ok(if self.stage == Stage::Done { JobState::Done } else { JobState::Again })
    }

    /// Renames the directory. An intact snapshot with the same header is kept, because the log store may refer to it.
    fn rename(&mut self) -> Result<(), SnapshotError> {
        let Destination { store, group, replica, index, export, .. } = &self.dest;
        let target = self.dest.target();
        if store.disk.exists(&target)? {
            if export.is_some() {
                // A repeated export (its result was lost, or nothing changed) succeeds if the contents are identical.
                if export::is_same(&store.disk, &self.temp.path, &target) {
                    return Ok(());
                }
                // The target is in the user's directory, where nothing may be removed or replaced.
                let text = format!("{} is there already with different contents; move or remove it", target.display());
                return Err(std::io::Error::new(std::io::ErrorKind::AlreadyExists, text).into());
            }
            // The job that created the target may still be stopping, and must not remove what this replica now uses.
            store.names.given.lock().remove(&target);
            if store.verify(*group, *replica, *index).is_ok_and(|found| found == self.header) {
                return Ok(());
            }
            store.disk.remove_dir_all(&target)?;
        }
        let mut given = store.names.given.lock();
        store.disk.rename(&self.temp.path, &target)?;
        self.temp.armed = false;
        if export.is_none() {
            given.insert(target, self.temp.path.clone());
        }
        Ok(())
    }

    /// Makes the snapshot's name durable, and also the names of its ancestor directories.
    fn sync_dirs(&self) -> Result<(), SnapshotError> {
        let Destination { store, group, replica, export, .. } = &self.dest;
        store.disk.sync_dir(&self.dest.parent())?;
        if export.is_none() { store.sync_ancestors(*group, *replica) } else { Ok(()) }
    }

    /// Releases this publication's claim on the final name. Returns whether it still held the claim.
    fn release_claim(&self, given: &mut BTreeMap<PathBuf, PathBuf>) -> bool {
        let target = self.dest.target();
        let own = given.get(&target) == Some(&self.temp.path);
        if own {
            given.remove(&target);
        }
        own
    }

    /// Undoes a rename in the store that may not be durable. `temp` removes itself.
    fn fail(&mut self) {
        self.stage = Stage::Failed;
        let Destination { store, group, index, .. } = &self.dest;
        // Hold the lock during removal, so that another publication sees the whole directory or none.
        let mut given = store.names.given.lock();
        if self.release_claim(&mut given)
            && let Err(error) = store.disk.remove_dir_all(&self.dest.target())
        {
            tracing::warn!(
                group = group.0, index = index.0, %error,
                "cannot remove unpublished snapshot; will retry when the replica restarts"
            );
        }
    }
}

impl Drop for Publication {
    fn drop(&mut self) {
        if self.stage != Stage::Done {
            self.fail();
        }
    }
}

/// Finishes and publishes a snapshot that its state machine has written.
pub struct PublishJob {
    writer: Option<SnapshotWriter>,
    publication: Option<Publication>,
    stop: Arc<AtomicBool>,
    /// Declared last, so that a dropped job removes its files before it reports.
    outcome: Outcome<()>,
}

impl PublishJob {
    /// Creates the job. `on_done` is called once, after the snapshot is durable or its temporary files are removed.
    pub fn new(writer: SnapshotWriter, stop: Arc<AtomicBool>, on_done: Report<()>) -> Self {
        Self { writer: Some(writer), publication: None, stop, outcome: Outcome::new(on_done) }
    }

    fn next(&mut self) -> Result<JobState, SnapshotError> {
        if self.publication.as_ref().is_none_or(Publication::is_revocable) {
            check_stop(&self.stop)?;
        }
        if let Some(writer) = self.writer.take() {
            self.publication = Some(writer.finish()?);
        }
        self.publication.as_mut().expect("a job that has failed takes no more steps").step()
    }
}

impl Job for PublishJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let outcome = match self.next() {
            Ok(state @ (JobState::Again | JobState::Blocked)) => return state,
            outcome => outcome.map(drop),
        };
        (self.writer, self.publication) = (None, None);
        self.outcome.report(outcome);
        JobState::Done
    }
}

impl std::fmt::Debug for PublishJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PublishJob").field("publication", &self.publication).finish_non_exhaustive()
    }
}
