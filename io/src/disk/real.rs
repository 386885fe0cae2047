//! The real file system.
//!
//! Submitting a write blocks until it is synced; the caller is the log writer's thread. Aligned writes use `O_DIRECT`
//! where supported. A buffered write must copy into the page cache, and its sync must find the dirty pages. This work
//! is half the CPU time of a small synced write. For a multi-megabyte write, it costs 2 to 30 times the CPU time,
//! depending on whether the pages are cached. Reads use the page cache, which the kernel invalidates on direct writes.

use super::{Disk, DiskFile, DiskLock};
use crate::heap::{HUGE_PAGE_BYTES, prefer_huge_pages};
use crate::{platform, private};
use rustix::fs::FlockOperation;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file that is locked in order to lock its directory.
pub(super) const LOCK_FILE: &str = "LOCK";
/// Alignment of a direct write's offset, length and address. No disk has larger sectors.
const DIRECT_ALIGNMENT: usize = 4096;
/// The size of one write of zeros, in bytes. At this size, the disk dominates the cost of the write.
const ZEROS_BYTES: usize = 1 << 20;
/// The most slices in one `pwritev` call: the smallest limit among the supported systems.
const SLICES_MAX: usize = 1024;

/// Zeros for direct writes, contiguous in one huge page. Never written, so the kernel need not allocate memory for
/// them.
#[derive(Debug)]
struct Zeros(Vec<u8>);
const _: () = assert!(ZEROS_BYTES <= HUGE_PAGE_BYTES);

impl Zeros {
    fn new() -> Self {
        let memory = vec![0; 2 * HUGE_PAGE_BYTES];
        prefer_huge_pages(&memory);
        Self(memory)
    }

    fn bytes(&self) -> &[u8] {
        let at = self.0.as_ptr().align_offset(HUGE_PAGE_BYTES);
        &self.0[at..at + ZEROS_BYTES]
    }
}

/// The machine's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        private::create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let mut names =
            fs::read_dir(path)?.map(|e| e.map(|e| PathBuf::from(e.file_name()))).collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        Ok(Box::new(RealFile::new(file, path)))
    }

    fn open_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(RealFile::new(File::open(path)?, path)))
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = private::file_options().create_new(true).open(path)?;
        Ok(Box::new(RealFile::new(file, path)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        match fs::remove_dir_all(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        match fs::symlink_metadata(path) {
            Ok(_) => Ok(true),
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(false),
            Err(e) => Err(io::Error::new(e.kind(), format!("cannot stat {}: {e}", path.display()))),
        }
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    fn spare_descriptor(&self) -> io::Result<Option<OwnedFd>> {
        platform::spare_descriptor().map(Some)
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let file = private::file_options().create(true).truncate(false).open(path.join(LOCK_FILE))?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Box::new(RealLock { file }))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let s = rustix::fs::statvfs(path)?;
        // Many FUSE file systems, ramfs and an unlimited tmpfs report zeros.
        if s.f_blocks == 0 || s.f_frsize == 0 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(s.f_bavail.saturating_mul(s.f_frsize))
    }

    fn overwrite_in_place(&self, path: &Path) -> io::Result<bool> {
        platform::overwrite_in_place(path)
    }
}

/// A lock that the operating system releases when the process ends, however it ends.
#[derive(Debug)]
struct RealLock {
    file: File,
}

impl DiskLock for RealLock {}

impl Drop for RealLock {
    /// Closing the file is not enough. The lock lasts until the last copy of its descriptor is closed (flock(2)). A
    /// child process, whichever thread starts it, has a copy from its `fork` to its `exec`.
    fn drop(&mut self) {
        if let Err(error) = rustix::fs::flock(&self.file, FlockOperation::Unlock) {
            tracing::warn!(%error, "failed to unlock a directory; it stays locked until all copies of the lock file descriptor are closed");
        }
    }
}

#[derive(Debug)]
struct RealFile {
    file: Arc<File>,
    path: PathBuf,
    /// A second handle of the file, for direct writes. It is opened at the first direct write, since most files have
    /// none.
    direct: Direct,
    /// The result of the last submitted write, until it is polled.
    outcome: Option<io::Result<()>>,
    /// Allocated by the first `write_zeros` and reused.
    zeros: Option<Zeros>,
}

#[derive(Debug)]
enum Direct {
    Untried,
    Open(File),
    /// The file system does not support direct writes with this alignment.
    Impossible,
}

impl RealFile {
    fn new(file: impl Into<Arc<File>>, path: &Path) -> Self {
        Self { file: file.into(), path: path.to_path_buf(), direct: Direct::Untried, outcome: None, zeros: None }
    }

    /// Writes whole blocks, bypassing the page cache. Returns `None` if a direct write is not possible.
    fn write_direct(&mut self, offset: u64, bytes: &[u8]) -> Option<io::Result<()>> {
        let whole = |n: usize| n.is_multiple_of(DIRECT_ALIGNMENT);
        if !(whole(offset as usize) && whole(bytes.len()) && whole(bytes.as_ptr() as usize)) {
            return None;
        }
        if let Direct::Untried = self.direct {
            // The path may name a different file by now.
            let inode = |f: &File| f.metadata().map(|m| (m.dev(), m.ino())).ok();
            let same = |f: &File| inode(f) == inode(&self.file);
            self.direct = platform::open_direct(&self.path).filter(same).map_or(Direct::Impossible, Direct::Open);
        }
        let Direct::Open(file) = &self.direct else { return None };
        match file.write_all_at(bytes, offset) {
            Err(e) if e.kind() == io::ErrorKind::InvalidInput => {
                // The caller repeats the whole write through the page cache, so a partial write is harmless.
                self.direct = Direct::Impossible;
                None
            }
            written => Some(written),
        }
    }

    fn write_parts(&self, mut offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        for parts in parts.chunks(SLICES_MAX) {
            let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|p| IoSlice::new(p)).collect();
            let mut rest = &mut slices[..];
            IoSlice::advance_slices(&mut rest, 0);
            while !rest.is_empty() {
                let written = match rustix::io::pwritev(&self.file, rest, offset) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(n) => n,
                    Err(rustix::io::Errno::INTR) => continue,
                    Err(e) => return Err(e.into()),
                };
                offset += written as u64;
                IoSlice::advance_slices(&mut rest, written);
            }
        }
        Ok(())
    }
}

impl DiskFile for RealFile {
    fn share(&self) -> Option<Box<dyn DiskFile>> {
        Some(Box::new(Self::new(Arc::clone(&self.file), &self.path)))
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn allocate(&mut self, len: u64) -> io::Result<()> {
        platform::allocate(&self.file, len)
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }

    fn will_read(&self) {
        platform::will_read(&self.file);
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(buf, offset)
    }

    fn will_sync(&self, offset: u64, len: u64) {
        platform::start_writeback(&self.file, offset, len);
    }

    fn write_zeros(&mut self, offset: u64, len: u64) -> io::Result<()> {
        let (mut at, end) = (offset, offset + len);
        let zeros = self.zeros.take().unwrap_or_else(Zeros::new);
        while at < end {
            let bytes = &zeros.bytes()[..(end - at).min(ZEROS_BYTES as u64) as usize];
            match self.write_direct(at, bytes) {
                Some(written) => written?,
                None => {
                    self.file.write_all_at(bytes, at)?;
                    self.file.sync_data()?;
                }
            }
            at += bytes.len() as u64;
        }
        self.zeros = Some(zeros);
        Ok(())
    }

    fn sync_data(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn submit_write_sync(&mut self, offset: u64, parts: &[&[u8]]) {
        assert!(self.outcome.is_none(), "write submitted before the previous one was polled");
        let written = match parts {
            [one] => self.write_direct(offset, one).unwrap_or_else(|| self.file.write_all_at(one, offset)),
            many => self.write_parts(offset, many),
        };
        self.outcome = Some(written.and_then(|()| self.file.sync_data()));
    }

    fn poll_write_sync(&mut self) -> Option<io::Result<()>> {
        self.outcome.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn submitted_parts_are_written_one_after_the_other() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut file = RealDisk.create(&dir.path().join("f")).expect("created");
        file.allocate(8192).expect("allocated");
        let parts: Vec<Vec<u8>> = (0..3000u32).map(|i| vec![i as u8; (i % 3) as usize]).collect();
        let slices: Vec<&[u8]> = parts.iter().map(|p| &p[..]).collect();
        file.submit_write_sync(100, &slices);
        assert!(matches!(file.poll_write_sync(), Some(Ok(()))));
        assert!(file.poll_write_sync().is_none());
        let want = parts.concat();
        let mut got = vec![0; want.len()];
        file.read_exact_at(&mut got, 100).expect("read");
        assert_eq!(got, want);
        assert_eq!(file.len().expect("length"), 8192);
    }

    #[test]
    fn a_file_that_is_only_read_is_not_opened_for_writing() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("f");
        fs::write(&path, b"theirs").expect("written");
        let mut file = RealDisk.open_read(&path).expect("opened");
        let mut got = [0; 6];
        file.read_exact_at(&mut got, 0).expect("read");
        assert_eq!(&got, b"theirs");
        assert!(file.write_all_at(b"ours", 0).is_err());
    }

    #[test]
    fn a_write_of_whole_blocks_and_one_of_parts_of_them_are_seen_alike() {
        let dir = tempfile::tempdir_in(".").expect("a temporary directory on a disk");
        let path = dir.path().join("f");
        let mut file = RealDisk.create(&path).expect("created");
        file.allocate(1 << 16).expect("allocated");
        let other = RealDisk.open(&path).expect("opened");
        let mut want = vec![0; 1 << 16];
        let mut got = want.clone();
        let buffer: Vec<u8> = (0..12 << 10).map(|i| i as u8 | 1).collect();
        let aligned = buffer.as_ptr().align_offset(DIRECT_ALIGNMENT);
        for (at, from, len) in [(4096, aligned, 4096), (8000, 0, 300), (0, aligned, 8192), (4096, 1, 4096)] {
            let bytes = &buffer[from..from + len];
            file.submit_write_sync(at as u64, &[bytes]);
            assert!(matches!(file.poll_write_sync(), Some(Ok(()))));
            want[at..at + len].copy_from_slice(bytes);
            for reader in [&file, &other] {
                reader.read_exact_at(&mut got, 0).expect("read");
                assert_eq!(got, want, "after {len} bytes at {at}");
            }
        }
    }

    #[test]
    fn zeros_are_written_at_any_place_and_in_any_length() {
        let dir = tempfile::tempdir_in(".").expect("a temporary directory on a disk");
        let mut file = RealDisk.create(&dir.path().join("f")).expect("created");
        let len = 3 * ZEROS_BYTES;
        file.write_all_at(&vec![7; len], 0).expect("written");
        let mut want = vec![7; len];
        for (at, bytes) in [(0, 4096), (5000, 1), (8192, ZEROS_BYTES + 4096), (2 * ZEROS_BYTES + 1, 9000), (100, 0)] {
            file.write_zeros(at as u64, bytes as u64).expect("written");
            file.sync_data().expect("synced");
            want[at..at + bytes].fill(0);
            let mut got = vec![1; len];
            file.read_exact_at(&mut got, 0).expect("read");
            assert!(got == want, "after {bytes} bytes at {at}");
        }
        assert_eq!(file.len().expect("length"), len as u64);
    }

    #[test]
    fn writeback_hint_does_not_change_the_file() {
        let dir = tempfile::tempdir_in(".").expect("a temporary directory on a disk");
        let mut file = RealDisk.create(&dir.path().join("f")).expect("created");
        file.write_all_at(&[7; 10_000], 0).expect("written");
        for (offset, len) in [(0, 4096), (5000, 1_000_000), (0, 0), (u64::MAX, u64::MAX)] {
            file.will_sync(offset, len);
        }
        file.sync_data().expect("synced");
        let mut got = vec![0; 10_000];
        file.read_exact_at(&mut got, 0).expect("read");
        assert_eq!((got, file.len().expect("length")), (vec![7; 10_000], 10_000));
    }

    #[test]
    fn a_locked_directory_is_refused_until_the_lock_is_dropped() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let lock = RealDisk.lock_dir(dir.path()).expect("free");
        let refused = RealDisk.lock_dir(dir.path()).expect_err("held");
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        RealDisk.lock_dir(dir.path()).expect("free again");
    }

    #[test]
    fn names_are_listed_sorted_and_a_new_file_never_replaces_one() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for name in ["b", "a", "c"] {
            RealDisk.create(&dir.path().join(name)).expect("created");
        }
        let names = RealDisk.list(dir.path()).expect("listed");
        assert_eq!(names, ["a", "b", "c"].map(PathBuf::from));
        let e = RealDisk.create(&dir.path().join("a")).expect_err("exists");
        assert_eq!(e.kind(), io::ErrorKind::AlreadyExists);
        RealDisk.sync_dir(dir.path()).expect("synced");
        assert!(RealDisk.free_bytes(dir.path()).expect("known") > 0);
        RealDisk.remove_dir_all(&dir.path().join("none")).expect("nothing to remove");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_file_system_without_sizes_is_not_full() {
        assert_eq!(RealDisk.free_bytes(Path::new("/proc")).map_err(|e| e.kind()), Err(io::ErrorKind::Unsupported));
    }

    #[test]
    fn a_failed_stat_is_an_error() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        std::os::unix::fs::symlink("loop", dir.path().join("loop")).expect("linked");
        assert!(RealDisk.exists(&dir.path().join("loop/file")).is_err());
        assert!(!RealDisk.exists(&dir.path().join("none/file")).expect("absent"));
    }
}
