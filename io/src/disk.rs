//! The file system interface used by the journal and snapshots.
//!
//! Metadata calls are synchronous. The latency-critical operation, write and sync, is submitted and polled. A real file
//! blocks in the submit call; a simulated file completes later, so that events during an fsync can be simulated.

use crate::platform::DATA_LOSS;
use rustix::io::Errno;
use std::fmt;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;

mod intercepted;
mod named;
mod read_only;
mod real;
pub use intercepted::Interceptor;
pub use named::NamedDisk;
pub(crate) use named::os_error;
pub use read_only::ReadOnlyDisk;
pub use real::RealDisk;

/// A file system.
pub trait Disk: Send + Sync + fmt::Debug + 'static {
    /// Makes a directory and its parents. Durable after [`Disk::sync_dir`] of each parent.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;
    /// The names in a directory, sorted.
    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Opens an existing file read-only, such as another user's file or one on a read-only file system.
    fn open_read(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.open(path)
    }
    /// Makes a new file; fails when it exists.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Renames a file or directory, replacing a file of that name. Durable after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    /// Removes a directory and its contents. Succeeds if the directory does not exist.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;
    /// Whether the name exists, even as a dangling link. Fails if that cannot be determined.
    fn exists(&self, path: &Path) -> io::Result<bool>;
    /// Makes the names in a directory durable. Blocks.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;
    /// Opens a spare file descriptor, whose only purpose is to be closed when the process runs out of descriptors.
    /// Returns `None` if this file system uses no descriptors.
    fn spare_descriptor(&self) -> io::Result<Option<OwnedFd>> {
        Ok(None)
    }
    /// Locks the directory until the returned guard is dropped.
    ///
    /// # Errors
    /// `WouldBlock` if another host holds the lock.
    fn lock_dir(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;
    /// Free bytes on the file system that holds `path`. Fails with `Unsupported` if it reports no sizes.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
    /// Makes overwrites of a file, or of a directory's future files, need no new space. Returns whether the file system
    /// needs a file attribute for this purpose. Most file systems do not. Existing files may lack the attribute.
    ///
    /// # Errors
    /// `Unsupported` if the files stay copy-on-write.
    fn overwrite_in_place(&self, _path: &Path) -> io::Result<bool> {
        Ok(false)
    }
}

/// Raises the process's open file limit to the hard limit, if permitted.
pub fn allow_open_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|now| maximum.is_none_or(|most| now < most))
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
    {
        tracing::debug!(%error, "failed to raise the open file limit");
    }
}

/// Returns random bytes from the operating system, without opening a file.
///
/// # Errors
/// If the system has no source of randomness.
pub fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)?;
    Ok(bytes)
}

/// Whether a read error means data loss: a device error, corrupt file system metadata or a truncated file.
///
/// Returns false for transient errors (too many open files, out of memory, interruption, permission denied). A later
/// read may succeed, so the file must not be discarded.
pub fn is_lost_on_disk(error: &io::Error) -> bool {
    let errno = os_error(error);
    error.kind() == io::ErrorKind::UnexpectedEof || errno.is_some_and(|errno| DATA_LOSS.contains(&errno))
}

/// Like [`is_lost_on_disk`], for a library's error message that ends with the system's error text.
pub fn says_lost_on_disk(message: &str) -> bool {
    DATA_LOSS.iter().any(|errno| message.ends_with(&system_text(*errno)))
}

/// The system's text for an error, without the number that the standard library appends.
fn system_text(errno: Errno) -> String {
    let code = errno.raw_os_error();
    let text = io::Error::from_raw_os_error(code).to_string();
    text.trim_end_matches(&format!(" (os error {code})")).to_owned()
}

/// A held directory lock.
pub trait DiskLock: Send + Sync + fmt::Debug {}

/// An open file.
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Another handle to this file that uses the same descriptor, if that is supported.
    fn share(&self) -> Option<Box<dyn DiskFile>> {
        None
    }
    /// The length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Reserves blocks up to `len` bytes and sets the length; new bytes read as zero.
    fn allocate(&mut self, len: u64) -> io::Result<()>;
    /// Fills `buf` from `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` when the file ends before `buf` is full.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;
    /// Hints that the whole file will soon be read sequentially. Never blocks for long, and may do nothing.
    fn will_read(&self) {}
    /// Writes all of `buf` at `offset`, into the page cache. Blocks.
    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()>;
    /// Hints that this range will be synced, so that writeback can start. Does not wait, guarantees no durability, and
    /// may do nothing.
    fn will_sync(&self, _offset: u64, _len: u64) {}
    /// Writes zeros, so that later writes are overwrites. Leaves few dirty pages, which would slow other syncs. Durable
    /// after [`DiskFile::sync_data`]. Blocks.
    fn write_zeros(&mut self, offset: u64, len: u64) -> io::Result<()> {
        self.write_all_at(&vec![0; len as usize], offset)?;
        self.sync_data()
    }
    /// Makes all data durable (`fdatasync`, or `F_FULLFSYNC` on macOS). Blocks.
    fn sync_data(&mut self) -> io::Result<()>;
    /// Starts writing `parts` consecutively at `offset`, followed by a data sync. Only one write may be in flight. The
    /// bytes are written or copied before this returns. A single part whose offset, address and length are multiples of
    /// 4,096 is cheapest.
    fn submit_write_sync(&mut self, offset: u64, parts: &[&[u8]]);
    /// Whether the submitted write is durable. `None` while it is in flight.
    ///
    /// After an error nothing may be assumed of what was written, and the file must not be written again.
    fn poll_write_sync(&mut self) -> Option<io::Result<()>>;
}

/// A shared handle to a disk.
pub type SharedDisk = Arc<dyn Disk>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_media_errors_indicate_lost_data() {
        for lost in [Errno::IO, Errno::BADMSG] {
            assert!(is_lost_on_disk(&io::Error::from_raw_os_error(lost.raw_os_error())), "{lost}");
        }
        assert!(is_lost_on_disk(&io::ErrorKind::UnexpectedEof.into()));
        for passing in
            [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::INTR, Errno::ACCESS, Errno::AGAIN, Errno::NOENT]
        {
            assert!(!is_lost_on_disk(&io::Error::from_raw_os_error(passing.raw_os_error())), "{passing}");
        }
        assert!(!is_lost_on_disk(&io::Error::other("of nobody's making")));
    }

    #[test]
    fn message_ending_in_a_media_error_indicates_lost_data() {
        let message = |errno| format!("While reading /some/file: {}", system_text(errno));
        for lost in DATA_LOSS {
            assert!(says_lost_on_disk(&message(*lost)), "{}", message(*lost));
        }
        for passing in [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOSPC, Errno::INTR, Errno::ACCESS] {
            assert!(!says_lost_on_disk(&message(passing)), "{}", message(passing));
        }
        // Only the end of a message counts as the system's error text.
        assert!(!says_lost_on_disk(&format!("{}: it is in use", message(Errno::IO))));
        assert!(!says_lost_on_disk(""));
    }
}
