//! A safe wrapper for starting writeback with `sync_file_range`.

use std::fs::File;
use std::os::fd::AsRawFd;

/// Starts background writeback of a range's dirty pages.
pub(super) fn begin(file: &File, offset: u64, len: u64) {
    let (Ok(offset), Ok(len)) = (i64::try_from(offset), i64::try_from(len)) else { return };
    // SAFETY: the call takes numbers and a descriptor, which is open as long as `file` is borrowed; it touches no memory of ours.
    // What it returns is of no interest: a sync comes later and tells what went wrong.
    let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), offset, len, libc::SYNC_FILE_RANGE_WRITE) };
}
