//! File descriptors that are held in reserve, for use when the process has no other descriptor left.

use crate::disk::{Disk, os_error};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;

/// Unused descriptors, closed one at a time to let a file be opened.
#[derive(Debug)]
pub struct DescriptorReserve {
    size: usize,
    spares: Mutex<Vec<OwnedFd>>,
}

impl DescriptorReserve {
    /// Reserves `size` descriptors, or as many as are available.
    pub fn new(disk: &dyn Disk, size: usize) -> Self {
        let reserve = Self { size, spares: Mutex::default() };
        reserve.refill(disk);
        reserve
    }

    /// Calls `open`. While the call fails for lack of descriptors, closes one spare descriptor and retries. Another
    /// thread may take the freed descriptor first.
    ///
    /// # Errors
    /// The error of the last attempt.
    pub fn open<T>(&self, disk: &dyn Disk, mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut result = open();
        while result.as_ref().is_err_and(is_shortage) && self.spares.lock().pop().is_some() {
            result = open();
        }
        self.refill(disk);
        result
    }

    /// Replaces the spares that were used, as far as descriptors are available.
    fn refill(&self, disk: &dyn Disk) {
        let mut spares = self.spares.lock();
        let missing = self.size - spares.len();
        spares.extend((0..missing).map_while(|_| disk.spare_descriptor().ok()?));
    }
}

/// Whether the process could open `count` more files now.
pub fn are_available(disk: &dyn Disk, count: usize) -> bool {
    let opened: io::Result<Vec<_>> = (0..count).map(|_| disk.spare_descriptor()).collect();
    !opened.is_err_and(|error| is_shortage(&error))
}

fn is_shortage(error: &io::Error) -> bool {
    matches!(os_error(error), Some(Errno::MFILE | Errno::NFILE))
}
