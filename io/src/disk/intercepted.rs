//! A disk wrapper that passes every call on a path or on an open file through an interceptor.

use super::{Disk, DiskFile, DiskLock, SharedDisk};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

/// The action of [`Disk::exists`].
pub(super) const EXISTS: &str = "find";

/// Code that runs around the calls of a disk.
pub trait Interceptor: Clone + Send + Sync + fmt::Debug + 'static {
    /// Runs `call`, which does `action`, such as "read", to `path`.
    fn call<T>(&self, action: &'static str, path: &Path, call: impl FnOnce() -> io::Result<T>) -> io::Result<T>;

    /// Wraps `disk`.
    fn intercept(self, disk: &SharedDisk) -> SharedDisk {
        Arc::new(InterceptedDisk { disk: Arc::clone(disk), interceptor: self })
    }
}

#[derive(Debug)]
struct InterceptedDisk<I> {
    disk: SharedDisk,
    interceptor: I,
}

impl<I: Interceptor> Disk for InterceptedDisk<I> {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.interceptor.call("create", path, || self.disk.create_dir_all(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.interceptor.call("list", path, || self.disk.list(path))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.interceptor
            .call("open", path, || self.disk.open(path))
            .map(|file| InterceptedFile::wrap(file, path, &self.interceptor))
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.interceptor
            .call("open", path, || self.disk.open_read(path))
            .map(|file| InterceptedFile::wrap(file, path, &self.interceptor))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.interceptor
            .call("create", path, || self.disk.create(path))
            .map(|file| InterceptedFile::wrap(file, path, &self.interceptor))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.interceptor.call("rename", from, || self.disk.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.interceptor.call("remove", path, || self.disk.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.interceptor.call("remove", path, || self.disk.remove_dir_all(path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.interceptor.call(EXISTS, path, || self.disk.exists(path))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.interceptor.call("sync", path, || self.disk.sync_dir(path))
    }

    fn spare_descriptor(&self) -> io::Result<Option<OwnedFd>> {
        self.disk.spare_descriptor()
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.interceptor.call("lock", path, || self.disk.lock_dir(path))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.interceptor.call("read the free space of", path, || self.disk.free_bytes(path))
    }

    fn overwrite_in_place(&self, path: &Path) -> io::Result<bool> {
        self.interceptor.call("change the attributes of", path, || self.disk.overwrite_in_place(path))
    }
}

#[derive(Debug)]
struct InterceptedFile<I> {
    file: Box<dyn DiskFile>,
    path: PathBuf,
    interceptor: I,
}

impl<I: Interceptor> InterceptedFile<I> {
    fn wrap(file: Box<dyn DiskFile>, path: &Path, interceptor: &I) -> Box<dyn DiskFile> {
        Box::new(Self { file, path: path.to_owned(), interceptor: interceptor.clone() })
    }
}

impl<I: Interceptor> DiskFile for InterceptedFile<I> {
    fn share(&self) -> Option<Box<dyn DiskFile>> {
        self.file.share().map(|file| Self::wrap(file, &self.path, &self.interceptor))
    }

    fn len(&self) -> io::Result<u64> {
        self.interceptor.call("stat", &self.path, || self.file.len())
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        self.interceptor.call("allocate", &self.path, || self.file.allocate(len))
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.interceptor.call("read", &self.path, || self.file.read_exact_at(buf, offset))
    }

    fn will_read(&self) {
        self.file.will_read();
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.interceptor.call("write", &self.path, || self.file.write_all_at(buf, offset))
    }

    fn will_sync(&self, offset: u64, len: u64) {
        // `will_sync` blocks while the device takes no requests.
        let _ = self.interceptor.call("sync", &self.path, || {
            self.file.will_sync(offset, len);
            Ok(())
        });
    }

    fn write_zeros(&mut self, offset: u64, len: u64) -> io::Result<()> {
        self.interceptor.call("write", &self.path, || self.file.write_zeros(offset, len))
    }

    fn sync_data(&mut self) -> io::Result<()> {
        self.interceptor.call("sync", &self.path, || self.file.sync_data())
    }

    fn submit_write_sync(&mut self, offset: u64, parts: &[&[u8]]) {
        self.file.submit_write_sync(offset, parts);
    }

    fn poll_write_sync(&mut self) -> Option<io::Result<()>> {
        self.file.poll_write_sync().map(|result| self.interceptor.call("write", &self.path, || result))
    }
}
