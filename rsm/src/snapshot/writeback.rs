//! Starts writeback while a file is being written. This overlaps I/O with CPU work, shortens the final sync and bounds
//! the dirty pages of a snapshot.

use longboat_io::DiskFile;

/// The writeback interval: enough for an efficient sequential write, and small relative to a snapshot.
const WRITEBACK_BYTES: u64 = 2 << 20;

/// The offset up to which writeback has been started.
#[derive(Debug, Default)]
pub(crate) struct Writeback {
    started: u64,
}

impl Writeback {
    /// Records that the file has been written up to `end`.
    pub(crate) fn wrote(&mut self, file: &dyn DiskFile, end: u64) {
        if end >= self.started + WRITEBACK_BYTES {
            file.will_sync(self.started, end - self.started);
            self.started = end;
        }
    }
}
