//! The fallbacks, which use only what every Unix system has.

use rustix::io::Errno;
use rustix::net::SendFlags;
use std::fs::File;
use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

/// Read errors that mean data loss: device failures and block checksum failures.
pub const DATA_LOSS: &[Errno] = &[Errno::IO, Errno::BADMSG, Errno::ILSEQ];

/// Flags for a send that does not block. On Apple's systems `socket2` disables `SIGPIPE` for each socket instead.
#[cfg(target_vendor = "apple")]
pub const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT;
/// Flags for a send that neither blocks nor raises `SIGPIPE`.
#[cfg(not(target_vendor = "apple"))]
pub const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);

/// Leaves short timeouts to the poll: kqueue takes them in nanoseconds.
#[derive(Debug)]
pub struct PollTimer(());

impl PollTimer {
    /// Creates a timer that holds no resource.
    ///
    /// # Errors
    /// None.
    pub fn new() -> io::Result<Self> {
        Ok(Self(()))
    }

    /// Returns `None`: there is nothing to register.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Does nothing.
    pub fn prepare(&mut self, _timeout: Duration) {}
}

/// Returns `None`: all writes go through the page cache.
pub fn open_direct(_path: &Path) -> Option<File> {
    None
}

/// Extends a file with zeros to at least `len` bytes. Their blocks are allocated by the first write.
///
/// # Errors
/// The file system's.
pub fn allocate(file: &File, len: u64) -> io::Result<()> {
    file.set_len(len.max(file.metadata()?.len()))
}

/// Leaves copy-on-write as it is, and does not detect it.
///
/// # Errors
/// None.
pub fn overwrite_in_place(_path: &Path) -> io::Result<bool> {
    Ok(false)
}

/// Leaves read-ahead to the system.
pub fn will_read(_file: &File) {}

/// Leaves all writeback to the sync.
pub fn start_writeback(_file: &File, _offset: u64, _len: u64) {}

/// Opens a spare file descriptor, whose only purpose is to be closed when the process runs out of descriptors.
///
/// # Errors
/// If no descriptor is available.
pub fn spare_descriptor() -> io::Result<OwnedFd> {
    Ok(File::open("/dev/null")?.into())
}

/// Does nothing: outside Linux, the nice value belongs to the whole process.
pub fn set_thread_niceness(_niceness: i32) {}

/// Does nothing: keepalive probes and the transport's receipts detect a dead peer.
///
/// # Errors
/// None.
pub fn set_unacknowledged_timeout(_socket: BorrowedFd<'_>, _timeout: Duration) -> io::Result<()> {
    Ok(())
}

/// Leaves the page size to the system.
pub fn prefer_huge_pages<T>(_memory: &[T]) {}

/// Leaves free pages to the allocator.
pub fn trim_heap() {}

/// The time since an arbitrary start. On macOS this clock includes suspension.
pub fn uptime_nanos() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Not every system lets a thread read another thread's CPU clock.
pub fn thread_cpu_clock() -> Option<i32> {
    None
}

/// See [`thread_cpu_clock`].
pub fn cpu_nanos(_clock: i32) -> Option<u64> {
    None
}
