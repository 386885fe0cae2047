//! A real file system whose syncs can be slowed or hung, and that can seem full.

use crate::TIMEOUT;
use longboat::{FileHandle, FileSystem, OsFileSystem};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

/// Delays the syncs of the host that is opened with it. Clones share the delay.
#[derive(Clone, Debug, Default)]
pub struct SlowDisk(Arc<Faults>);

#[derive(Debug, Default)]
struct Faults {
    delay: Mutex<Duration>,
    delay_changed: Condvar,
    only_file: Mutex<Option<&'static str>>,
    free_bytes: Mutex<Option<u64>>,
}

impl SlowDisk {
    /// Sets the delay of each sync. A sync in progress ends if the delay changes.
    pub fn delay(&self, delay: Duration) {
        *self.0.delay.lock().unwrap() = delay;
        self.0.delay_changed.notify_all();
    }

    /// Blocks syncs for longer than a test waits.
    pub fn hang(&self) {
        self.delay(10 * TIMEOUT);
    }

    /// Delays only the files with this name from now on.
    pub fn restrict_to(&self, name: &'static str) {
        *self.0.only_file.lock().unwrap() = Some(name);
    }

    /// Ends the delay.
    pub fn recover(&self) {
        self.delay(Duration::ZERO);
    }

    /// Reports this much free space from now on.
    pub fn set_free_bytes(&self, bytes: u64) {
        *self.0.free_bytes.lock().unwrap() = Some(bytes);
    }

    fn wait(&self, path: &Path) {
        if self.0.only_file.lock().unwrap().is_some_and(|name| !path.ends_with(name)) {
            return;
        }
        let current = self.0.delay.lock().unwrap();
        let delay = *current;
        drop(self.0.delay_changed.wait_timeout_while(current, delay, |current| *current == delay).unwrap());
    }

    fn wrap(&self, file: Box<dyn FileHandle>, path: &Path) -> Box<dyn FileHandle> {
        Box::new(SlowFile(file, self.clone(), path.to_owned()))
    }
}

impl FileSystem for SlowDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        OsFileSystem::default().create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        OsFileSystem::default().list(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        OsFileSystem::default().create(path).map(|file| self.wrap(file, path))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        OsFileSystem::default().open(path).map(|file| self.wrap(file, path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        OsFileSystem::default().exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsFileSystem::default().rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        OsFileSystem::default().remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        OsFileSystem::default().remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.wait(dir);
        OsFileSystem::default().sync_dir(dir)
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn Send + Sync>> {
        OsFileSystem::default().lock_dir(dir)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        let set = *self.0.free_bytes.lock().unwrap();
        Ok(set.or(OsFileSystem::default().free_bytes(dir)?))
    }
}

struct SlowFile(Box<dyn FileHandle>, SlowDisk, PathBuf);

impl FileHandle for SlowFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.1.wait(&self.2);
        self.0.sync()
    }

    fn allocate(&mut self, size: u64) -> io::Result<()> {
        self.0.allocate(size)
    }
}
