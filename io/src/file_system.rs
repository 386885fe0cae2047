//! The file system trait that an application can implement, and an implementation for the operating system's files.

use crate::disk::{Disk, DiskFile, RealDisk};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

mod mount;
pub use mount::Mount;

/// The most zeros that the default [`FileHandle::allocate`] writes at once, in bytes.
const ZEROS_BYTES: u64 = 1 << 20;

/// A file system that holds a host's data and journal directories.
///
/// Methods block and are called from several threads at once. Paths begin with one of the two directories as they were
/// configured, except that [`sync_dir`](Self::sync_dir) also gets their ancestors. A missing file or directory must be
/// reported as [`io::ErrorKind::NotFound`]. A panic counts as an error.
///
/// # Durability
/// A file's contents and size must survive a crash once [`FileHandle::sync`] has returned. A name that was created,
/// renamed or removed must survive a crash once [`sync_dir`](Self::sync_dir) of its directory has returned. Raft's
/// safety depends on both: a host that forgets a synced write may lose acknowledged commands.
pub trait FileSystem: Send + Sync + 'static {
    /// Creates a directory and its missing ancestors. Succeeds if it exists.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Returns the names of the files and directories in `dir`, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>>;

    /// Creates an empty file for reading and writing. Fails if the name exists.
    fn create(&self, path: &Path) -> io::Result<Box<dyn FileHandle>>;

    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>>;

    /// Returns whether a file or directory exists. Must fail, not return `false`, if that cannot be determined.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Renames a file or a directory with its contents, replacing a file named `to`. Atomic, even across a crash.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory and its contents. Need not be atomic.
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Makes the names in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Excludes other hosts from `dir` until the guard is dropped or the process dies. Fails with
    /// [`io::ErrorKind::WouldBlock`] if the lock is held. May create a file named `LOCK` in `dir`, and no other.
    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn Send + Sync>>;

    /// Returns the bytes that can still be written in `dir`. The default, `None`, disables the disk reserve.
    fn free_bytes(&self, _dir: &Path) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

/// An open file of a [`FileSystem`].
///
/// A file may have several handles. Each handle sees the writes of the other handles at once, and stays usable when the
/// file is renamed or removed.
pub trait FileHandle: Send + Sync {
    /// Returns the file's size in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buf` from `offset`. Fails with [`io::ErrorKind::UnexpectedEof`] if the file ends first.
    ///
    /// `UnexpectedEof` and the system's `EIO` mean that the data is permanently lost. Use any other error for a
    /// transient failure.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `buf` at `offset`, extending the file if necessary.
    ///
    /// After a crash before the next sync, each written byte may have its old or its new value. All other bytes must be
    /// unchanged.
    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()>;

    /// Makes the file's contents and size durable. Must fail if any write since the last sync may be lost.
    fn sync(&mut self) -> io::Result<()>;

    /// Extends the file with zeros to at least `size` bytes, so that writes below `size` cannot run out of space. The
    /// default implementation writes the zeros.
    fn allocate(&mut self, size: u64) -> io::Result<()> {
        let start = self.size()?;
        let zeros = vec![0; size.saturating_sub(start).min(ZEROS_BYTES) as usize];
        (start..size)
            .step_by(ZEROS_BYTES as usize)
            .try_for_each(|at| self.write_all_at(&zeros[..(size - at).min(ZEROS_BYTES) as usize], at))
    }
}

/// The operating system's [`FileSystem`], for implementations that wrap it.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct OsFileSystem;

impl FileSystem for OsFileSystem {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        Ok(RealDisk.list(dir)?.into_iter().map(PathBuf::into_os_string).collect())
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(Box::new(DiskFileHandle(RealDisk.create(path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        Ok(Box::new(DiskFileHandle(RealDisk.open(path)?)))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        RealDisk.remove_dir_all(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.sync_dir(dir)
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn Send + Sync>> {
        Ok(Box::new(RealDisk.lock_dir(dir)?))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        match RealDisk.free_bytes(dir) {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(None),
            free => free.map(Some),
        }
    }
}

/// A file of a [`Disk`] as a [`FileHandle`].
pub struct DiskFileHandle(pub Box<dyn DiskFile>);

impl FileHandle for DiskFileHandle {
    fn size(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(buf, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn allocate(&mut self, size: u64) -> io::Result<()> {
        self.0.allocate(size)
    }
}

/// Calls an application's storage code, and turns a panic into an error.
///
/// # Errors
/// The error of `call`, or its panic message.
pub fn catch_panic<T>(call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(call)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        Err(io::Error::other(format!("custom storage panicked: {}", text.unwrap_or("no message"))))
    })
}
