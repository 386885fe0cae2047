//! The real file system without write access, for tools that must not change a data directory.

use super::real::LOCK_FILE;
use super::{Disk, DiskFile, DiskLock, RealDisk};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// The machine's file system, on which every write fails. Its directory lock is shared: it excludes a host, but not
/// other readers.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadOnlyDisk;

fn refuse<T>(path: &Path) -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::ReadOnlyFilesystem, format!("{} is open read-only", path.display())))
}

fn named(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl Disk for ReadOnlyDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        refuse(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        RealDisk.list(path).map_err(|error| named(path, &error))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        RealDisk.open_read(path).map_err(|error| named(path, &error))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        refuse(path)
    }

    fn rename(&self, from: &Path, _to: &Path) -> io::Result<()> {
        refuse(from)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        refuse(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        refuse(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }

    fn sync_dir(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let path = path.join(LOCK_FILE);
        match File::open(&path) {
            Ok(file) => {
                rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockShared)?;
                Ok(Box::new(SharedLock(Some(file))))
            }
            // A copy of a directory may lack the lock file. A running host would have created that file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Box::new(SharedLock(None))),
            Err(error) => Err(named(&path, &error)),
        }
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        RealDisk.free_bytes(path)
    }
}

#[derive(Debug)]
struct SharedLock(Option<File>);

impl DiskLock for SharedLock {}

impl Drop for SharedLock {
    fn drop(&mut self) {
        // A child process may have a copy of the descriptor. If the unlock fails, closing the last copy releases the
        // lock.
        let _ = self.0.as_ref().map(File::unlock);
    }
}
