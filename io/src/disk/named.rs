//! A disk wrapper that adds the operation and the path to every error.
//!
//! Invariant: the error's kind is kept, and [`os_error`] still finds the system's error number.

use super::{Disk, DiskFile, DiskLock, SharedDisk};
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

/// A disk whose errors name their path, for operations on directories that a user chose.
#[derive(Debug)]
pub struct NamedDisk(SharedDisk);

impl NamedDisk {
    /// Wraps `disk`. Wrapping twice does not repeat the path.
    pub fn wrap(disk: &SharedDisk) -> SharedDisk {
        Arc::new(Self(Arc::clone(disk)))
    }
}

#[derive(Debug)]
struct PathError {
    action: &'static str,
    path: PathBuf,
    cause: io::Error,
}

impl fmt::Display for PathError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}: {}", self.action, self.path.display(), self.cause)
    }
}

impl std::error::Error for PathError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.cause)
    }
}

fn path_error(error: &io::Error) -> Option<&PathError> {
    error.get_ref()?.downcast_ref()
}

/// The system's error number, whether or not a [`NamedDisk`] has added a path.
pub(crate) fn os_error(error: &io::Error) -> Option<Errno> {
    path_error(error).map_or(error, |named| &named.cause).raw_os_error().map(Errno::from_raw_os_error)
}

fn named<T>(action: &'static str, path: &Path, result: io::Result<T>) -> io::Result<T> {
    result.map_err(|cause| match path_error(&cause) {
        Some(_) => cause,
        None => io::Error::new(cause.kind(), PathError { action, path: path.to_owned(), cause }),
    })
}

impl Disk for NamedDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        named("create", path, self.0.create_dir_all(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        named("list", path, self.0.list(path))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        named("open", path, self.0.open(path)).map(|file| NamedFile::wrap(file, path))
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        named("open", path, self.0.open_read(path)).map(|file| NamedFile::wrap(file, path))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        named("create", path, self.0.create(path)).map(|file| NamedFile::wrap(file, path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        named("rename", from, self.0.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        named("remove", path, self.0.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        named("remove", path, self.0.remove_dir_all(path))
    }

    /// The real disk names the path itself.
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.0.exists(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        named("sync", path, self.0.sync_dir(path))
    }

    fn spare_descriptor(&self) -> io::Result<Option<OwnedFd>> {
        self.0.spare_descriptor()
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        named("lock", path, self.0.lock_dir(path))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        named("read the free space of", path, self.0.free_bytes(path))
    }

    fn overwrite_in_place(&self, path: &Path) -> io::Result<bool> {
        named("change the attributes of", path, self.0.overwrite_in_place(path))
    }
}

#[derive(Debug)]
struct NamedFile {
    file: Box<dyn DiskFile>,
    path: PathBuf,
}

impl NamedFile {
    fn wrap(file: Box<dyn DiskFile>, path: &Path) -> Box<dyn DiskFile> {
        Box::new(Self { file, path: path.to_owned() })
    }
}

impl DiskFile for NamedFile {
    fn share(&self) -> Option<Box<dyn DiskFile>> {
        self.file.share().map(|file| Self::wrap(file, &self.path))
    }

    fn len(&self) -> io::Result<u64> {
        named("stat", &self.path, self.file.len())
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        named("allocate", &self.path, self.file.allocate(len))
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        named("read", &self.path, self.file.read_exact_at(buf, offset))
    }

    fn will_read(&self) {
        self.file.will_read();
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        named("write", &self.path, self.file.write_all_at(buf, offset))
    }

    fn will_sync(&self, offset: u64, len: u64) {
        self.file.will_sync(offset, len);
    }

    fn write_zeros(&mut self, offset: u64, len: u64) -> io::Result<()> {
        named("write", &self.path, self.file.write_zeros(offset, len))
    }

    fn sync_data(&mut self) -> io::Result<()> {
        named("sync", &self.path, self.file.sync_data())
    }

    fn submit_write_sync(&mut self, offset: u64, parts: &[&[u8]]) {
        self.file.submit_write_sync(offset, parts);
    }

    fn poll_write_sync(&mut self) -> Option<io::Result<()>> {
        self.file.poll_write_sync().map(|result| named("write", &self.path, result))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RealDisk, is_lost_on_disk};

    #[test]
    fn an_error_names_its_path_once_and_keeps_its_classification() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("missing");
        let disk = NamedDisk::wrap(&NamedDisk::wrap(&(Arc::new(RealDisk) as SharedDisk)));
        let error = disk.open_read(&path).expect_err("it is missing");
        assert_eq!(error.to_string().matches(path.to_str().expect("UTF-8")).count(), 1, "{error}");
        assert_eq!((error.kind(), os_error(&error)), (io::ErrorKind::NotFound, Some(Errno::NOENT)));
        let lost = named::<()>("read", &path, Err(Errno::IO.into())).expect_err("passed in");
        assert!(is_lost_on_disk(&lost) && !is_lost_on_disk(&error));
    }
}
