//! The snapshot directory tree: `<root>/<group>/<replica>/snapshot-<index>/snapshot.bin`.
//!
//! Names are built from integers only. A group has no directory before its first snapshot.

use super::error::SnapshotError;
use super::format::SnapshotHeader;
use super::publish::{Destination, TempDir};
use super::reader::SnapshotReader;
use super::spool::{Spool, SpoolLimits};
use super::writer::{OpenFile, SnapshotWriter, Target};
use longboat_io::disk::SharedDisk;
use longboat_io::{DiskFile, NamedDisk, Throttle};
use longboat_raft::{GroupId, Index, ReplicaId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

pub(crate) const FILE_NAME: &str = "snapshot.bin";
const NAME_START: &str = "snapshot-";
const TEMP_END: &str = ".tmp";
const BROKEN_END: &str = ".broken";
/// The maximum number of temporary directories queued for another removal attempt.
const LEFT_MAX: usize = 64;

/// The snapshots of a host. A cheap handle: clones are the same store.
#[derive(Clone, Debug)]
pub struct SnapshotStore {
    pub(crate) disk: SharedDisk,
    pub(crate) root: PathBuf,
    /// This process's bookkeeping of directory names.
    pub(crate) names: Arc<Names>,
    /// The limit on the write rate of saves and exports.
    pub(crate) throttle: Option<Throttle>,
    /// Set while the disk is too full for snapshots.
    pub(crate) no_room: Arc<AtomicBool>,
}

/// This process's bookkeeping of directory names.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// Numbers temporary directories, so that a job that is still stopping can't touch the directory of a later job.
    attempts: AtomicU64,
    /// Maps final names that may not be durable yet to the temporary directories renamed to them. A failed publication
    /// removes its name, unless a later incarnation of the replica has adopted that name.
    pub(crate) given: Mutex<BTreeMap<PathBuf, PathBuf>>,
    /// The replicas whose directories have had all their ancestors synced.
    anchored: Mutex<BTreeSet<(GroupId, ReplicaId)>>,
    /// Whether the name of the store's root directory has been synced.
    rooted: AtomicBool,
    /// Temporary directories that could not be removed. Their names are not reused.
    left: Mutex<Vec<PathBuf>>,
    /// The temporary directories that earlier processes left behind, keyed by each directory that this process exports
    /// to.
    left_exports: Mutex<BTreeMap<PathBuf, Vec<String>>>,
}

impl Names {
    /// Queues a directory for another removal attempt. Directories beyond the limit are removed at the next start.
    pub(crate) fn leave(&self, path: PathBuf) {
        let mut left = self.left.lock();
        if left.len() < LEFT_MAX {
            left.push(path);
        }
    }
}

impl SnapshotStore {
    /// The store under `root`. Makes no directory.
    pub fn new(disk: SharedDisk, root: PathBuf) -> Self {
        Self { disk, root, names: Arc::default(), throttle: None, no_room: Arc::default() }
    }

    /// Limits the combined write rate of saves and exports; 0 means unlimited. Each snapshot's syncs count as 256 KiB,
    /// so that many small snapshots cannot monopolize the disk.
    #[must_use]
    pub fn with_write_limit(self, bytes_per_s: u64) -> Self {
        Self { throttle: (bytes_per_s > 0).then(|| Throttle::new(bytes_per_s)), ..self }
    }

    /// Makes saves and incoming transfers fail and remove their files while `no_room` is set. Exports are exempt,
    /// because they may be on another disk.
    #[must_use]
    pub fn with_disk_full_flag(self, no_room: Arc<AtomicBool>) -> Self {
        Self { no_room, ..self }
    }

    /// Replaces the disk by a wrapper of it. `wrap` also gets the store's directory.
    #[must_use]
    pub fn with_wrapped_disk(self, wrap: impl FnOnce(&SharedDisk, &Path) -> SharedDisk) -> Self {
        Self { disk: wrap(&self.disk, &self.root), ..self }
    }

    /// The free space on the snapshot file system, if known.
    pub fn free_bytes(&self) -> Option<u64> {
        // The store's directory does not exist before the first snapshot.
        match self.disk.free_bytes(&self.root) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.disk.free_bytes(self.root.parent()?).ok(),
            free => free.ok(),
        }
    }

    /// Fails if the disk is too full for snapshots.
    pub(crate) fn check_space(&self) -> Result<(), SnapshotError> {
        if self.no_room.load(Ordering::Relaxed) { Err(SnapshotError::NoDiskSpace) } else { Ok(()) }
    }

    /// Begins a snapshot file. Once `stop` is set, its writes fail from the next block on.
    ///
    /// # Errors
    /// When the file can't be made, or the header is too large.
    pub fn begin(
        &self,
        header: SnapshotHeader,
        replica: ReplicaId,
        stop: Arc<AtomicBool>,
    ) -> Result<SnapshotWriter, SnapshotError> {
        let file = OpenFile::new(self.begin_file(header.group, replica, header.meta.pos.index)?);
        SnapshotWriter::new(Target::File(file), self.throttle.clone(), header, stop)
    }

    /// Starts an export, which is published with its metadata file in a subdirectory of `dir`, outside the store.
    ///
    /// # Errors
    /// As [`SnapshotStore::begin`], and if `dir` does not exist.
    pub fn begin_export(
        &self,
        dir: &Path,
        header: SnapshotHeader,
        replica: ReplicaId,
        stop: Arc<AtomicBool>,
    ) -> Result<SnapshotWriter, SnapshotError> {
        let file = OpenFile::new(self.begin_export_file(self.export_destination(dir, &header, replica))?);
        SnapshotWriter::new(Target::File(file), self.throttle.clone(), header, stop)
    }

    /// Like [`SnapshotStore::begin_export`], but touches `dir` only once the export is finished or exceeds `limits`.
    pub(super) fn begin_spooled_export(
        &self,
        dir: &Path,
        header: SnapshotHeader,
        replica: ReplicaId,
        stop: Arc<AtomicBool>,
        limits: SpoolLimits,
    ) -> Result<SnapshotWriter, SnapshotError> {
        let spool = Spool::new(self.export_destination(dir, &header, replica), limits);
        SnapshotWriter::new(Target::Spool(spool), self.throttle.clone(), header, stop)
    }

    fn export_destination(&self, dir: &Path, header: &SnapshotHeader, replica: ReplicaId) -> Destination {
        let (group, index) = (header.group, header.meta.pos.index);
        Destination { store: self.clone(), group, replica, index, export: Some(dir.to_owned()) }
    }

    pub(super) fn begin_export_file(
        &self,
        dest: Destination,
    ) -> Result<(Destination, TempDir, Box<dyn DiskFile>), SnapshotError> {
        let (group, replica, index, dir) = (dest.group, dest.replica, dest.index, dest.parent());
        if !self.disk.exists(&dir)? {
            return Err(SnapshotError::ExportDirectory(dir));
        }
        self.remove_left_exports(&dir, group, replica);
        // Several hosts may export to the same directory.
        let name = format!("{}-{replica}-{}{TEMP_END}", super::export::dir_name(group, index), self.next_attempt());
        // The export gets its own `Names`. So no other snapshot waits for a lock that the export holds, or removes the
        // export's leftovers.
        let store = Self { disk: NamedDisk::wrap(&self.disk), names: Arc::default(), ..self.clone() };
        let (temp, file) = TempDir::make(&store, dir.join(name))?;
        Ok((Destination { store, ..dest }, temp, file))
    }

    /// Removes this replica's partial exports left by a crashed process. Each directory is listed only once.
    fn remove_left_exports(&self, dir: &Path, group: GroupId, replica: ReplicaId) {
        // No I/O under the lock: the directory may be on a network drive.
        if !self.names.left_exports.lock().contains_key(dir) {
            let there =
                self.names(dir).unwrap_or_default().into_iter().filter(|name| name.ends_with(TEMP_END)).collect();
            // Keep the first listing. A later listing could include this process's own exports.
            self.names.left_exports.lock().entry(dir.to_owned()).or_insert(there);
        }
        let is_its = |name: &mut String| is_export_of(name, group, replica);
        let its = |left: &mut Vec<String>| left.extract_if(.., is_its).collect::<Vec<_>>();
        let left = self.names.left_exports.lock().get_mut(dir).map(its).unwrap_or_default();
        for name in left {
            if let Err(error) = self.disk.remove_dir_all(&dir.join(&name)) {
                tracing::warn!(name, %error, "cannot remove an interrupted export; delete it manually");
            }
        }
    }

    fn next_attempt(&self) -> u64 {
        self.names.attempts.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Retries the removal of leftover temporary directories.
    pub(super) fn remove_leftovers(&self) {
        let left = std::mem::take(&mut *self.names.left.lock());
        left.into_iter().filter(|path| self.disk.remove_dir_all(path).is_err()).for_each(|path| self.names.leave(path));
    }

    /// A directory for extracted external files. The caller removes it, or else the host removes it at its next start.
    pub(crate) fn files_dir(&self, group: GroupId, replica: ReplicaId, index: Index) -> PathBuf {
        let name = format!("{NAME_START}{index}-{}.files{TEMP_END}", self.next_attempt());
        self.replica_dir(group, replica).join(name)
    }

    pub(crate) fn begin_file(
        &self,
        group: GroupId,
        replica: ReplicaId,
        index: Index,
    ) -> Result<(Destination, TempDir, Box<dyn DiskFile>), SnapshotError> {
        let name = format!("{NAME_START}{index}-{}{TEMP_END}", self.next_attempt());
        let (temp, file) = TempDir::make(self, self.replica_dir(group, replica).join(name))?;
        Ok((Destination { store: self.clone(), group, replica, index, export: None }, temp, file))
    }

    /// Opens a snapshot for reading and checks its header and footer.
    ///
    /// # Errors
    /// If the snapshot is missing or corrupt, or its group or index differs from its name.
    pub fn open(&self, group: GroupId, replica: ReplicaId, index: Index) -> Result<SnapshotReader, SnapshotError> {
        let reader = SnapshotReader::new(self.open_file(group, replica, index)?)?;
        let header = reader.header();
        check_identity(header, group, index)?;
        Ok(reader)
    }

    /// Reads a whole snapshot and checks every byte of it.
    ///
    /// # Errors
    /// As [`SnapshotStore::open`].
    pub fn verify(&self, group: GroupId, replica: ReplicaId, index: Index) -> Result<SnapshotHeader, SnapshotError> {
        let mut reader = self.open(group, replica, index)?;
        reader.drain()?;
        Ok(reader.header().clone())
    }

    /// Syncs the ancestors of a replica's directory, once per process. Existing directories need the sync too, because
    /// their creator may have crashed before syncing them.
    pub(super) fn sync_ancestors(&self, group: GroupId, replica: ReplicaId) -> Result<(), SnapshotError> {
        if self.names.anchored.lock().contains(&(group, replica)) {
            return Ok(());
        }
        self.disk.sync_dir(&self.group_dir(group))?;
        self.disk.sync_dir(&self.root)?;
        let above = self.root.parent().filter(|p| !p.as_os_str().is_empty());
        if let Some(parent) = above.filter(|_| !self.names.rooted.load(Ordering::Acquire)) {
            self.disk.sync_dir(parent)?;
            self.names.rooted.store(true, Ordering::Release);
        }
        self.names.anchored.lock().insert((group, replica));
        Ok(())
    }

    pub(crate) fn open_file(
        &self,
        group: GroupId,
        replica: ReplicaId,
        index: Index,
    ) -> Result<Box<dyn DiskFile>, SnapshotError> {
        self.disk.open(&self.snapshot_dir(group, replica, index).join(FILE_NAME)).map_err(SnapshotError::reading)
    }

    /// Returns the path of a snapshot's file if the file is missing, and was not [set aside](Self::set_aside).
    pub fn missing_file(&self, group: GroupId, replica: ReplicaId, index: Index) -> Option<PathBuf> {
        let is_gone = |path: &Path| self.disk.exists(path).is_ok_and(|exists| !exists);
        let broken = || self.replica_dir(group, replica).join(format!("{NAME_START}{index}{BROKEN_END}"));
        Some(self.snapshot_dir(group, replica, index).join(FILE_NAME))
            .filter(|file| is_gone(file) && is_gone(&broken()))
    }

    /// The indexes of the finished snapshots of a replica, ascending.
    ///
    /// # Errors
    /// When the directory can't be read.
    pub fn list(&self, group: GroupId, replica: ReplicaId) -> Result<Vec<Index>, SnapshotError> {
        let names = self.names(&self.replica_dir(group, replica))?;
        let mut found: Vec<Index> = names.iter().filter_map(|name| finished_index(name)).collect();
        found.sort_unstable();
        Ok(found)
    }

    /// The replicas that have a directory here, in order.
    ///
    /// # Errors
    /// When a directory can't be read.
    pub fn replicas(&self) -> Result<Vec<(GroupId, ReplicaId)>, SnapshotError> {
        let mut found = Vec::new();
        for group in self.names(&self.root)?.iter().filter_map(|name| integer(name)).map(GroupId) {
            let replicas = match self.names(&self.group_dir(group)) {
                // An unexpected file with a numeric name.
                Err(SnapshotError::Io(error)) if error.kind() == io::ErrorKind::NotADirectory => continue,
                replicas => replicas?,
            };
            found.extend(replicas.iter().filter_map(|name| integer(name)).map(|replica| (group, ReplicaId(replica))));
        }
        found.sort_unstable();
        Ok(found)
    }

    /// Removes one snapshot. Succeeds if the snapshot does not exist.
    ///
    /// # Errors
    /// When the files can't be removed.
    pub fn remove(&self, group: GroupId, replica: ReplicaId, index: Index) -> Result<(), SnapshotError> {
        Ok(self.disk.remove_dir_all(&self.snapshot_dir(group, replica, index))?)
    }

    /// Renames a corrupt snapshot to `.broken` for diagnosis, replacing the replica's previous `.broken` snapshot.
    pub fn set_aside(&self, group: GroupId, replica: ReplicaId, index: Index) -> Result<(), SnapshotError> {
        let dir = self.replica_dir(group, replica);
        for name in self.names(&dir)?.iter().filter(|name| name.starts_with(NAME_START) && name.ends_with(BROKEN_END)) {
            self.disk.remove_dir_all(&dir.join(name))?;
        }
        let from = self.snapshot_dir(group, replica, index);
        if self.disk.exists(&from)? {
            self.disk.rename(&from, &dir.join(format!("{NAME_START}{index}{BROKEN_END}")))?;
            self.disk.sync_dir(&dir)?;
        }
        Ok(())
    }

    /// Removes a replica's unfinished snapshots and the snapshots that are not in `keep`. Returns the number removed.
    /// Call this when the replica starts, while none of its snapshots is being written.
    pub fn remove_orphans(&self, group: GroupId, replica: ReplicaId, keep: &[Index]) -> Result<usize, SnapshotError> {
        let dir = self.replica_dir(group, replica);
        let mut removed = 0;
        for name in self.names(&dir)? {
            let orphan = match finished_index(&name) {
                Some(index) => !keep.contains(&index),
                None => is_temporary(&name),
            };
            if orphan {
                self.disk.remove_dir_all(&dir.join(&name))?;
                removed += 1;
            }
        }
        Ok(removed)
    }

    /// Removes all of a replica's snapshots. No snapshot of its group may be written concurrently.
    pub fn remove_replica(&self, group: GroupId, replica: ReplicaId) -> Result<(), SnapshotError> {
        self.names.anchored.lock().remove(&(group, replica));
        let dir = self.replica_dir(group, replica);
        for name in self.names(&dir)? {
            if finished_index(name.trim_end_matches(BROKEN_END)).is_some() || is_temporary(&name) {
                self.disk.remove_dir_all(&dir.join(name))?;
            } else if super::stale_storage::since(&name).is_some() {
                self.disk.remove_file(&dir.join(name))?;
            }
        }
        // A directory with unexpected files stays.
        for dir in [dir, self.group_dir(group)] {
            if self.disk.exists(&dir)? && self.disk.list(&dir)?.is_empty() {
                self.disk.remove_dir_all(&dir)?;
            }
        }
        Ok(())
    }

    /// Removes a replica's directory if it is empty. The group's directory stays, since another replica may be about to
    /// use it.
    pub(super) fn remove_empty_replica(&self, group: GroupId, replica: ReplicaId) -> Result<(), SnapshotError> {
        let dir = self.replica_dir(group, replica);
        if self.names(&dir)?.is_empty() {
            self.names.anchored.lock().remove(&(group, replica));
            self.disk.remove_dir_all(&dir)?;
        }
        Ok(())
    }

    pub(crate) fn group_dir(&self, group: GroupId) -> PathBuf {
        self.root.join(group.0.to_string())
    }

    pub(crate) fn replica_dir(&self, group: GroupId, replica: ReplicaId) -> PathBuf {
        self.group_dir(group).join(replica.0.to_string())
    }

    pub(crate) fn snapshot_dir(&self, group: GroupId, replica: ReplicaId, index: Index) -> PathBuf {
        self.replica_dir(group, replica).join(format!("{NAME_START}{index}"))
    }

    /// The names in a directory. Empty if the directory does not exist.
    pub(super) fn names(&self, dir: &Path) -> Result<Vec<String>, SnapshotError> {
        let listed = match self.disk.list(dir) {
            Ok(listed) => listed,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        };
        Ok(listed.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect())
    }
}

/// Checks that a header has the expected group and index.
pub(crate) fn check_identity(header: &SnapshotHeader, group: GroupId, index: Index) -> Result<(), SnapshotError> {
    if header.group == group && header.meta.pos.index == index {
        return Ok(());
    }
    Err(SnapshotError::Mismatch { group, index, found_group: header.group, found_index: header.meta.pos.index })
}

fn finished_index(name: &str) -> Option<Index> {
    integer(name.strip_prefix(NAME_START)?).map(Index)
}

/// Whether this is the temporary directory of an export of this replica.
fn is_export_of(name: &str, group: GroupId, replica: ReplicaId) -> bool {
    let middle = name.strip_prefix(NAME_START).and_then(|rest| rest.strip_suffix(TEMP_END));
    // Group, index, replica, attempt.
    let numbers: Option<Vec<u64>> = middle.and_then(|middle| middle.split('-').map(integer).collect());
    matches!(numbers.as_deref(), Some([g, _, r, _]) if (*g, *r) == (group.0, replica.0))
}

fn is_temporary(name: &str) -> bool {
    name.starts_with(NAME_START) && name.ends_with(TEMP_END)
}

/// Parses a number in the form that this module writes: no sign and no leading zeros.
pub(super) fn integer(name: &str) -> Option<u64> {
    name.parse().ok().filter(|number: &u64| number.to_string() == name)
}
