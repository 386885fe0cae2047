//! Limits on one call of a state machine, so that groups can share a thread.
//!
//! Invariant: a time slice allows at least one operation, and once `admit` has returned `false`, it never returns
//! `true` again.

use longboat_io::Clock;
use longboat_raft::Time;
use std::fmt;

/// The most operations between two clock reads. A clock read costs as much as a few cheap commands.
const STRIDE_MAX: u32 = 16;
/// If the operations between two clock reads took longer than this time, the clock is read again for the next
/// operation.
const SLOW_STRIDE_NANOS: u64 = 100_000;

/// A budget of time and operations (entries or queries). If only one operation runs, the clock is never read.
#[derive(Clone, Copy)]
pub struct TimeSlice<'a> {
    clock: Option<&'a dyn Clock>,
    nanos: u64,
    /// The first and the latest clock read.
    times: Option<(Time, Time)>,
    stride: u32,
    /// The operations left before the next clock read.
    unchecked: u32,
    /// The operations left after the next clock read.
    left: u32,
}

impl<'a> TimeSlice<'a> {
    /// A time slice that never ends, however large the batch is.
    pub const UNLIMITED: Self = Self { clock: None, nanos: 0, times: None, stride: 1, unchecked: u32::MAX, left: 0 };

    /// A slice that ends `nanos` after its first operation begins, or after `operations_max` operations.
    pub fn new(clock: &'a dyn Clock, nanos: u64, operations_max: u32) -> Self {
        Self { clock: Some(clock), nanos, unchecked: 1, left: operations_max.saturating_sub(1), ..Self::UNLIMITED }
    }

    /// Starts the timer, unless it is running.
    pub(crate) fn start(&mut self) {
        self.times = self.times.or_else(|| self.clock.map(Clock::now).map(|now| (now, now)));
    }

    /// Returns whether one more operation may run.
    #[inline]
    pub(crate) fn admit(&mut self) -> bool {
        if self.unchecked == 0 && !self.next_stride() {
            return false;
        }
        self.unchecked -= 1;
        true
    }

    fn next_stride(&mut self) -> bool {
        let Some(now) = self.clock.filter(|_| self.left > 0).map(Clock::now) else { return false };
        let (start, previous) = self.times.unwrap_or((now, now));
        if now.nanos_since(start) >= self.nanos {
            self.left = 0;
            return false;
        }
        self.times = Some((start, now));
        self.stride = if now.nanos_since(previous) > SLOW_STRIDE_NANOS { 1 } else { STRIDE_MAX.min(self.stride * 4) };
        self.unchecked = self.stride.min(self.left);
        self.left -= self.unchecked;
        true
    }
}

impl fmt::Debug for TimeSlice<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TimeSlice").field("nanos", &self.nanos).field("left", &self.left).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// A clock that advances by one nanosecond per read.
    struct Counting(AtomicU64);

    impl Clock for Counting {
        fn now(&self) -> Time {
            Time(self.0.fetch_add(1, Ordering::Relaxed))
        }
    }

    #[test]
    fn cheap_operations_rarely_read_the_clock() {
        for (operations, reads) in [(1, 0), (16, 2), (1600, 101)] {
            let clock = Counting(AtomicU64::new(0));
            let mut slice = TimeSlice::new(&clock, 1000, operations);
            assert_eq!((0..2000).filter(|_| slice.admit()).count(), operations as usize);
            assert_eq!(clock.now(), Time(reads));
        }
    }
}
