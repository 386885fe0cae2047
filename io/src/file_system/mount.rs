//! A [`Disk`] that serves a host's own directories from a [`FileSystem`], and all other paths from the operating
//! system.
//!
//! Exports and the files of state machines are exchanged with other programs, so they must be real files.

use super::{FileHandle, FileSystem, catch_panic};
use crate::disk::{Disk, DiskFile, DiskLock, RealDisk};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

/// A [`FileSystem`] mounted at some directories of the real disk. Paths are compared as written, without resolving
/// links.
pub struct Mount {
    custom: Arc<dyn FileSystem>,
    roots: Vec<PathBuf>,
}

impl Mount {
    /// Mounts `custom` at each of `roots`.
    pub fn new(custom: Arc<dyn FileSystem>, roots: Vec<PathBuf>) -> Self {
        Self { custom, roots }
    }

    fn covers(&self, path: &Path) -> bool {
        self.roots.iter().any(|root| path.starts_with(root))
    }

    fn is_above_root(&self, dir: &Path) -> bool {
        self.roots.iter().any(|root| root.starts_with(dir) || (root.is_relative() && dir == Path::new(".")))
    }

    fn route<T>(
        &self,
        path: &Path,
        real: impl FnOnce(&RealDisk, &Path) -> io::Result<T>,
        custom: impl FnOnce(&dyn FileSystem) -> io::Result<T>,
    ) -> io::Result<T> {
        if self.covers(path) { catch_panic(|| custom(&*self.custom)) } else { real(&RealDisk, path) }
    }
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

impl Disk for Mount {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.route(path, RealDisk::create_dir_all, |fs| fs.create_dir_all(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.route(path, RealDisk::list, |fs| {
            let mut names: Vec<_> = fs.list(path)?.into_iter().map(PathBuf::from).collect();
            names.sort();
            Ok(names)
        })
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.route(path, RealDisk::open, |fs| fs.open(path).map(MountedFile::boxed))
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.route(path, RealDisk::open_read, |fs| fs.open(path).map(MountedFile::boxed))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.route(path, RealDisk::create, |fs| fs.create(path).map(MountedFile::boxed))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if self.covers(from) != self.covers(to) {
            return Err(io::ErrorKind::CrossesDevices.into());
        }
        self.route(from, |real, from| real.rename(from, to), |fs| fs.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.route(path, RealDisk::remove_file, |fs| fs.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.route(path, RealDisk::remove_dir_all, |fs| ignore_missing(fs.remove_dir_all(path)))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.route(path, RealDisk::exists, |fs| fs.exists(path))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        if !self.covers(path) && self.is_above_root(path) {
            // The directory may exist in the custom file system, in the real file system, or in both.
            ignore_missing(catch_panic(|| self.custom.sync_dir(path)))?;
            return ignore_missing(RealDisk.sync_dir(path));
        }
        self.route(path, RealDisk::sync_dir, |fs| fs.sync_dir(path))
    }

    fn spare_descriptor(&self) -> io::Result<Option<OwnedFd>> {
        RealDisk.spare_descriptor()
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.route(path, RealDisk::lock_dir, |fs| Ok(Box::new(MountedLock { _guard: fs.lock_dir(path)? })))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.route(path, RealDisk::free_bytes, |fs| fs.free_bytes(path)?.ok_or(io::ErrorKind::Unsupported.into()))
    }
}

impl fmt::Debug for Mount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mount").field("roots", &self.roots).finish_non_exhaustive()
    }
}

struct MountedLock {
    _guard: Box<dyn Send + Sync>,
}

impl DiskLock for MountedLock {}

impl fmt::Debug for MountedLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MountedLock").finish_non_exhaustive()
    }
}

struct MountedFile {
    handle: Box<dyn FileHandle>,
    /// The result of the last submitted write, until it is polled.
    outcome: Option<io::Result<()>>,
}

impl MountedFile {
    fn boxed(handle: Box<dyn FileHandle>) -> Box<dyn DiskFile> {
        Box::new(Self { handle, outcome: None })
    }
}

impl DiskFile for MountedFile {
    fn len(&self) -> io::Result<u64> {
        catch_panic(|| self.handle.size())
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        catch_panic(|| self.handle.allocate(len))
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        catch_panic(|| self.handle.read_exact_at(buf, offset))
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        catch_panic(|| self.handle.write_all_at(buf, offset))
    }

    fn sync_data(&mut self) -> io::Result<()> {
        catch_panic(|| self.handle.sync())
    }

    fn submit_write_sync(&mut self, offset: u64, parts: &[&[u8]]) {
        assert!(self.outcome.is_none(), "write submitted before the previous one was polled");
        let written = match parts {
            [one] => self.write_all_at(one, offset),
            many => self.write_all_at(&many.concat(), offset),
        };
        self.outcome = Some(written.and_then(|()| self.sync_data()));
    }

    fn poll_write_sync(&mut self) -> Option<io::Result<()>> {
        self.outcome.take()
    }
}

impl fmt::Debug for MountedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MountedFile").finish_non_exhaustive()
    }
}
