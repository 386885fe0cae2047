//! The Linux calls. This is the crate's only module with unsafe code.

use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{Advice, FallocateFlags, IFlags, OFlags, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;
use rustix::net::SendFlags;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// Read errors that mean data loss: device and medium failures, block checksum failures and file system corruption.
pub const DATA_LOSS: &[Errno] =
    &[Errno::IO, Errno::BADMSG, Errno::ILSEQ, Errno::NODATA, Errno::REMOTEIO, Errno::UCLEAN];

/// Flags for a send that neither blocks nor raises `SIGPIPE`.
pub const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);

/// Ends a poll on time when its timeout is below a millisecond, which `epoll_wait` would round up.
#[derive(Debug)]
pub struct PollTimer {
    timer: OwnedFd,
    deadline: Option<Instant>,
}

impl PollTimer {
    /// Longer timeouts are left to the poll, so that they cost no system call.
    const SHORT: Duration = Duration::from_millis(1);
    /// Deadlines this close count as the same. The value is the kernel's default timer slack.
    const SLACK: Duration = Duration::from_micros(50);

    /// Creates a timer that is not armed.
    ///
    /// # Errors
    /// If no descriptor is available.
    pub fn new() -> io::Result<Self> {
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        Ok(Self { timer, deadline: None })
    }

    /// The descriptor to register for edge-triggered reads. Each expiry is an edge, so the descriptor need never be
    /// read.
    pub fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.timer.as_fd())
    }

    /// Call this before a poll. The timer is never disarmed, so it may end one later poll early.
    pub fn prepare(&mut self, timeout: Duration) {
        if !timeout.is_zero() && timeout < Self::SHORT {
            self.arm(Instant::now(), timeout);
        }
    }

    fn arm(&mut self, now: Instant, timeout: Duration) {
        let deadline = now + timeout;
        if self.deadline.is_some_and(|armed| armed > now && (armed - now).abs_diff(timeout) <= Self::SLACK) {
            return;
        }
        let it_value = Timespec { tv_sec: 0, tv_nsec: timeout.subsec_nanos().into() };
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        // On failure the poll's own timeout still applies.
        self.deadline = timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once).ok().map(|_| deadline);
    }
}

/// Opens a file for aligned writes that bypass the page cache, if its file system supports them.
pub fn open_direct(path: &Path) -> Option<File> {
    OpenOptions::new().write(true).custom_flags(OFlags::DIRECT.bits() as i32).open(path).ok()
}

/// Extends a file with zeros to at least `len` bytes, and reserves their blocks.
///
/// # Errors
/// The file system's, such as a full disk.
pub fn allocate(file: &File, len: u64) -> io::Result<()> {
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, len) {
        // A file system without reservation still works: the first write allocates the blocks.
        Err(Errno::OPNOTSUPP) => file.set_len(len.max(file.metadata()?.len())),
        result => Ok(result?),
    }
}

/// Turns off copy-on-write for a file, or for a directory's future files. Returns whether the file system needs a file
/// attribute for this purpose.
///
/// # Errors
/// `Unsupported` if the file system always copies, or if the file is on btrfs and has contents.
pub fn overwrite_in_place(path: &Path) -> io::Result<bool> {
    // The width and sign of `f_type` depend on the architecture. An unknown file system gives no reason for a warning.
    rustix::fs::statfs(path).map_or(Ok(false), |found| overwrite_in_place_on(found.f_type as u32, path))
}

fn overwrite_in_place_on(magic: u32, path: &Path) -> io::Result<bool> {
    let name = match magic {
        0x9123_683e if set_nocow(&File::open(path)?)? => return Ok(true),
        0x9123_683e => "btrfs",
        0x2fc1_2fc1 => "ZFS",
        0xca45_1a4e => "bcachefs",
        0x3434 => "NILFS",
        _ => return Ok(false),
    };
    Err(io::Error::new(io::ErrorKind::Unsupported, format!("{name} needs new space for each overwrite")))
}

/// Returns whether the attribute is set: btrfs silently ignores it for a file with contents.
fn set_nocow(file: &File) -> io::Result<bool> {
    /// `chattr +m`.
    const NOT_COMPRESSED: IFlags = IFlags::from_bits_retain(0x400);
    let flags = ioctl_getflags(file)?;
    if !flags.contains(IFlags::NOCOW) {
        // `NOCOW` is refused while a compression attribute is set.
        let flags = flags - IFlags::COMPRESSED - NOT_COMPRESSED;
        ioctl_setflags(file, flags)?;
        ioctl_setflags(file, flags | IFlags::NOCOW)?;
    }
    Ok(ioctl_getflags(file)?.contains(IFlags::NOCOW))
}

/// Announces that a file will be read from start to end.
pub fn will_read(file: &File) {
    // Only a hint: the read itself reports any error. `WillNeed` fetches no more than one request's worth, and repeated
    // `WillNeed` hints are slower than `Sequential`, because they use small pages.
    let _ = rustix::fs::fadvise(file, 0, None, Advice::Sequential);
}

/// Starts background writeback of a range's dirty pages.
pub fn start_writeback(file: &File, offset: u64, len: u64) {
    let (Ok(offset), Ok(len)) = (i64::try_from(offset), i64::try_from(len)) else { return };
    // SAFETY: the call takes numbers and a descriptor, which is open as long as `file` is borrowed; it touches no
    // memory of ours. The result is ignored, because a later sync reports any error.
    let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
}

/// Opens a spare file descriptor, whose only purpose is to be closed when the process runs out of descriptors.
///
/// # Errors
/// If no descriptor is available.
pub fn spare_descriptor() -> io::Result<OwnedFd> {
    Ok(eventfd(0, EventfdFlags::CLOEXEC)?)
}

/// Sets the calling thread's nice value. On failure the thread keeps its priority.
pub fn set_thread_niceness(niceness: i32) {
    let _ = rustix::process::setpriority_process(None, niceness);
}

/// Makes a TCP connection fail when sent data or keepalive probes stay unacknowledged for `timeout`.
///
/// # Errors
/// If `socket` is not a TCP socket.
pub fn set_unacknowledged_timeout(socket: BorrowedFd<'_>, timeout: Duration) -> io::Result<()> {
    let timeout_ms = i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX);
    Ok(rustix::net::sockopt::set_tcp_user_timeout(socket, timeout_ms.unsigned_abs())?)
}

/// Requests huge pages for this memory, where entire huge pages fit. Meant for untouched direct I/O buffers: devices
/// transfer contiguous ranges, and a megabyte of small pages is 256 ranges.
///
/// This is only a hint. It reports no result and does not populate the memory.
pub fn prefer_huge_pages<T>(memory: &[T]) {
    if size_of_val(memory) > 0 {
        let page_bytes = rustix::param::page_size();
        let start = memory.as_ptr() as usize / page_bytes * page_bytes;
        let end = (memory.as_ptr() as usize + size_of_val(memory)).next_multiple_of(page_bytes);
        // SAFETY: each page of the range contains part of `memory`, so all the pages are mapped. The call changes
        // neither their contents nor their permissions. It only selects the page size for memory that is touched later.
        unsafe { libc::madvise(start as *mut libc::c_void, end - start, libc::MADV_HUGEPAGE) };
    }
}

/// Returns the allocator's free pages to the operating system. Takes milliseconds per 100 MB of heap and may block
/// other threads' allocations, so do not call it on a thread that serves requests.
///
/// Has little or no effect without glibc's allocator.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim(3) may be called by any thread at any time, and touches no memory that is in use.
    let _ = unsafe { libc::malloc_trim(0) };
}

/// The time since an arbitrary start, including suspension.
pub fn uptime_nanos() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The ID of the calling thread's CPU clock, for [`cpu_nanos`].
pub fn thread_cpu_clock() -> Option<i32> {
    let mut clock = 0;
    // SAFETY: the thread is the caller, so it exists, and `clock` is valid for a write.
    (unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) } == 0).then_some(clock)
}

/// The CPU time of a thread of this process, unless the thread has ended.
pub fn cpu_nanos(clock: i32) -> Option<u64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for a write, and an unknown clock only fails the call.
    let is_known = unsafe { libc::clock_gettime(clock, &raw mut time) } == 0;
    is_known.then(|| time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::net::{AddressFamily, SocketType, socket, sockopt};

    #[test]
    fn the_timer_is_armed_only_for_a_short_timeout_with_a_new_deadline() -> io::Result<()> {
        let (mut timer, start, us) = (PollTimer::new()?, Instant::now(), Duration::from_micros);
        timer.prepare(Duration::ZERO);
        timer.prepare(PollTimer::SHORT);
        assert_eq!(timer.deadline, None);
        // Each case has the time, the timeout and the expected deadline. In the last case the timer has already
        // expired.
        for (now, timeout, deadline) in
            [(0, 250, 250), (100, 160, 250), (110, 20, 130), (120, 500, 620), (620, 10, 630)]
        {
            timer.arm(start + us(now), us(timeout));
            assert_eq!(timer.deadline, Some(start + us(deadline)), "at {now} us");
        }
        Ok(())
    }

    #[test]
    fn a_file_system_that_always_copies_is_named() {
        let error = overwrite_in_place_on(0x2fc1_2fc1, Path::new(".")).expect_err("ZFS copies");
        assert!(error.kind() == io::ErrorKind::Unsupported && error.to_string().starts_with("ZFS "), "{error}");
        for ext4_or_xfs in [0xef53, 0x5846_5342] {
            assert!(!overwrite_in_place_on(ext4_or_xfs, Path::new(".")).expect("they overwrite in place"));
        }
    }

    #[test]
    fn the_kernel_gets_the_tcp_timeout_in_milliseconds() -> io::Result<()> {
        let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
        set_unacknowledged_timeout(socket.as_fd(), Duration::from_secs(5))?;
        assert_eq!(sockopt::tcp_user_timeout(&socket)?, 5_000);
        Ok(())
    }
}
