//! Counts the bytes of a range's log, with its stored replies, to decide when it is compacted.

use longboat::Index;
use std::collections::VecDeque;

/// The fixed overhead that each log entry adds to the log's size, besides its command.
const ENTRY_BYTES: u64 = 64;

/// The log since the replica started, in segments of half of `log_bytes`.
#[derive(Default)]
pub(super) struct LogSize {
    /// The last index and the size of each full segment that may not be compacted yet.
    segments: VecDeque<(Index, u64)>,
    /// The index after which the open segment begins, and its size.
    open_after: Index,
    open_bytes: u64,
}

impl LogSize {
    pub(super) fn after(index: Index) -> Self {
        Self { open_after: index, ..Self::default() }
    }

    pub(super) fn add_entry(&mut self, command_bytes: usize) {
        self.open_bytes += command_bytes as u64 + ENTRY_BYTES;
    }

    pub(super) fn add_reply(&mut self, bytes: usize) {
        self.open_bytes += bytes as u64;
    }

    /// The index through which the log may be compacted, once the open segment has `segment_bytes`.
    pub(super) fn due(&self, segment_bytes: u64) -> Option<Index> {
        (self.open_bytes >= segment_bytes).then_some(self.open_after)
    }

    /// Ends the open segment at `last`.
    pub(super) fn close_segment(&mut self, last: Index) {
        self.segments.push_back((last, std::mem::take(&mut self.open_bytes)));
        self.open_after = last;
    }

    /// The index at which the last `bytes_max` bytes of the log begin, rounded down to a segment. A segment can be
    /// long, since it ends only when a snapshot can begin. The log is already compacted through `start`.
    pub(super) fn start_of_last(&mut self, bytes_max: u64, start: Index) -> Index {
        self.segments.retain(|(last, _)| *last > start);
        let mut total = self.open_bytes;
        let too_old = self.segments.iter().rfind(|(_, bytes)| {
            let is_too_old = total >= bytes_max;
            total += bytes;
            is_too_old
        });
        too_old.map_or(start, |(last, _)| *last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_that_is_too_large_loses_only_its_oldest_segments() {
        let mut log = LogSize::default();
        for last in [10, 20, 30] {
            log.add_reply(100);
            log.close_segment(Index(last));
        }
        log.add_reply(100);
        assert_eq!([301, 300, 101, 100].map(|bytes| log.start_of_last(bytes, Index(5)).0), [5, 10, 20, 30]);
    }
}
