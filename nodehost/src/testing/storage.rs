//! The storage of a state machine under test, which outlives its crashes.

use longboat_io::SharedDisk;
use longboat_io::file_system::{DiskFileHandle, FileHandle, FileSystem};
use longboat_io::sim::SimDisk;
use longboat_raft::{GroupId, HostId};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};
use tempfile::TempDir;

/// Where one replica's state machine may keep files. Passed to the function that creates the state machine, at each
/// start of the replica. An in-memory state machine can ignore it.
///
/// | Use | A crash | Suits |
/// | --- | --- | --- |
/// | [`file_system`](Self::file_system) and [`simulated_dir`](Self::simulated_dir) | can strike at any write, and lose or tear unsynced data | code written against [`FileSystem`] |
/// | [`real_dir`](Self::real_dir) | strikes between calls, and keeps all that was written | embedded databases, `std::fs` |
#[derive(Debug)]
pub struct Storage {
    host: HostId,
    group: GroupId,
    disk: SimDisk,
    /// Created on first use.
    real: OnceLock<TempDir>,
}

const SIMULATED_DIR: &str = "/machine";

impl Storage {
    pub(super) fn new(host: HostId, group: GroupId, disk: SimDisk) -> Self {
        let process = disk.process();
        let created = process.create_dir_all(Path::new(SIMULATED_DIR)).and_then(|()| process.sync_dir(Path::new("/")));
        created.expect("a new simulated disk has no faults");
        Self { host, group, disk, real: OnceLock::new() }
    }

    /// Returns the replica's host. The reference state machine of a [`Simulation`](super::Simulation) has host 0.
    pub fn host(&self) -> HostId {
        self.host
    }

    /// Returns the replica's group. If the groups of a host share the storage, returns the first group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the replica's simulated file system. After the next crash, all calls on this file system and its files
    /// fail.
    pub fn file_system(&self) -> Arc<dyn FileSystem> {
        Arc::new(SimulatedFileSystem(self.disk.process()))
    }

    /// Returns the replica's directory on the [simulated file system](Self::file_system). The directory already exists.
    pub fn simulated_dir(&self) -> &'static Path {
        Path::new(SIMULATED_DIR)
    }

    /// Returns the replica's temporary directory on the real file system. The directory already exists, and is deleted
    /// after the test.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub fn real_dir(&self) -> PathBuf {
        let create = || TempDir::new().and_then(|root| fs::create_dir(root.path().join("machine")).map(|()| root));
        self.real.get_or_init(|| create().expect("cannot create a temporary directory")).path().join("machine")
    }

    pub(super) fn disk(&self) -> &SimDisk {
        &self.disk
    }

    /// The parent of [`real_dir`](Self::real_dir), if the state machine has asked for its real directory.
    pub(super) fn real_root(&self) -> Option<&Path> {
        self.real.get().map(TempDir::path)
    }

    /// Runs `release`, and undoes its changes to the real directory: a killed process runs no destructors.
    pub(super) fn discarding_writes(&self, release: impl FnOnce()) -> io::Result<()> {
        let Some(root) = self.real_root() else {
            release();
            return Ok(());
        };
        let (dir, copy) = (self.real_dir(), root.join("at-crash"));
        let copied = copy_dir(&dir, &copy);
        release();
        copied?;
        fs::remove_dir_all(&dir)?;
        fs::rename(copy, dir)
    }
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to, kind) = (entry.path(), to.join(entry.file_name()), entry.file_type()?);
        if kind.is_dir() {
            copy_dir(&from, &to)?;
        } else if kind.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(from)?, to)?;
        } else if kind.is_file() {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

struct SimulatedFileSystem(SharedDisk);

impl FileSystem for SimulatedFileSystem {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        Ok(self.0.list(dir)?.into_iter().map(PathBuf::into_os_string).collect())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(Box::new(DiskFileHandle(self.0.create(path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(Box::new(DiskFileHandle(self.0.open(path)?)))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.0.exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn Send + Sync>> {
        Ok(Box::new(self.0.lock_dir(dir)?))
    }
}
