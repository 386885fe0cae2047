//! Wraps a host's disk to count the injected failures that occur. An armed fault does not count until a call fails,
//! since a restart may clear it unused.

use crate::env::host::SimHost;
use crate::faults::disk::EIO;
use longboat_io::{Disk, DiskFile, DiskLock, SharedDisk};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts the disk operations that failed because of an injected fault.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultCounter(Arc<AtomicU64>);

impl FaultCounter {
    /// The number of failed operations.
    pub(crate) fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn record<T>(&self, outcome: io::Result<T>) -> io::Result<T> {
        // An injected transient error has no message, unlike the error returned to an exited process.
        let is_injected = |e: &io::Error| {
            e.raw_os_error() == Some(EIO) || (e.kind() == io::ErrorKind::Other && e.get_ref().is_none())
        };
        if outcome.as_ref().err().is_some_and(is_injected) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }
}

impl SimHost {
    /// The disk handle for a newly started process.
    pub(crate) fn process(&self) -> SharedDisk {
        Arc::new(CountingDisk { inner: self.disk.process(), strikes: self.strikes.clone() })
    }
}

#[derive(Debug)]
struct CountingDisk {
    inner: SharedDisk,
    strikes: FaultCounter,
}

impl CountingDisk {
    fn file(&self, opened: io::Result<Box<dyn DiskFile>>) -> io::Result<Box<dyn DiskFile>> {
        let inner = self.strikes.record(opened)?;
        Ok(Box::new(CountingFile { inner, strikes: self.strikes.clone() }))
    }
}

impl Disk for CountingDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.strikes.record(self.inner.create_dir_all(path))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.strikes.record(self.inner.list(path))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.file(self.inner.open(path))
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.file(self.inner.open_read(path))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.file(self.inner.create(path))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.strikes.record(self.inner.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.strikes.record(self.inner.remove_file(path))
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.strikes.record(self.inner.remove_dir_all(path))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.strikes.record(self.inner.sync_dir(path))
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        self.inner.lock_dir(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.inner.free_bytes(path)
    }
}

#[derive(Debug)]
struct CountingFile {
    inner: Box<dyn DiskFile>,
    strikes: FaultCounter,
}

impl DiskFile for CountingFile {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        self.strikes.record(self.inner.allocate(len))
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.strikes.record(self.inner.read_exact_at(buf, offset))
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.strikes.record(self.inner.write_all_at(buf, offset))
    }

    fn write_zeros(&mut self, offset: u64, len: u64) -> io::Result<()> {
        self.strikes.record(self.inner.write_zeros(offset, len))
    }

    fn sync_data(&mut self) -> io::Result<()> {
        self.strikes.record(self.inner.sync_data())
    }

    fn submit_write_sync(&mut self, offset: u64, parts: &[&[u8]]) {
        self.inner.submit_write_sync(offset, parts);
    }

    fn poll_write_sync(&mut self) -> Option<io::Result<()>> {
        Some(self.strikes.record(self.inner.poll_write_sync()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_io::sim::{SimDisk, SimDiskConfig, SimOp};

    #[test]
    fn fault_is_counted_once_when_it_fires() {
        let (sim, strikes) = (SimDisk::new(1, SimDiskConfig::default()), FaultCounter::default());
        let disk = CountingDisk { inner: sim.process(), strikes: strikes.clone() };
        disk.create_dir_all(Path::new("/d")).expect("made");
        let mut file = disk.create(Path::new("/d/f")).expect("made");
        sim.inject_code(SimOp::Sync, 1, EIO);
        sim.inject(SimOp::Read, 0, io::ErrorKind::Other);
        file.write_all_at(&[1; 8], 0).expect("written");
        file.sync_data().expect("the next one fails");
        assert_eq!(strikes.count(), 0, "nothing has failed");
        file.submit_write_sync(0, &[&[2; 8]]);
        sim.set_now(sim.next_completion().expect("under way"));
        assert!(matches!(file.poll_write_sync(), Some(Err(_))));
        assert_eq!(strikes.count(), 1);
        assert!(file.read_exact_at(&mut [0; 8], 0).is_err());
        assert_eq!(strikes.count(), 2);
        sim.inject_code(SimOp::Write, 0, EIO);
        sim.clear_faults();
        sim.kill();
        assert!(file.write_all_at(&[3; 8], 0).is_err(), "its process has ended");
        assert!(disk.open(Path::new("/d/none")).is_err());
        assert_eq!(strikes.count(), 2, "nobody has planned that");
    }
}
