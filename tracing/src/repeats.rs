//! Decides which repetitions of a warning are logged.
//!
//! A *streak* is a series of warnings from one call site and thread, which ends at a pause. Hosts have threads of their
//! own, so one host's warnings never hide the warnings of another host.

use std::cell::Cell;
use std::time::{Duration, Instant};

/// The number of warnings at the start of a streak that are all logged.
const BURST: u64 = 10;
/// The time between two summaries.
const INTERVAL: Duration = Duration::from_secs(30);
/// The pause that ends a streak.
const PAUSE: Duration = Duration::from_secs(60);

/// The current streak of a call site.
#[derive(Debug, Default)]
pub struct Repeats(Cell<Option<Streak>>);

#[derive(Clone, Copy, Debug)]
struct Streak {
    count: u64,
    last: Instant,
    logged: Instant,
}

impl Repeats {
    /// Creates the state of a call site that has no streak.
    pub const fn new() -> Self {
        Self(Cell::new(None))
    }

    /// Counts a warning. Returns `None` if the warning must be omitted. Otherwise the inner value is the streak's
    /// length if the warning is a summary.
    pub fn count(&self, now: Instant) -> Option<Option<u64>> {
        let current = self.0.get().filter(|streak| now < streak.last + PAUSE);
        let (count, logged) = current.map_or((1, now), |streak| (streak.count + 1, streak.logged));
        // No timer reports the end of a streak. Logging at each power of ten shows the streak's approximate length.
        let is_logged = count <= BURST || count == 10u64.pow(count.ilog10()) || now >= logged + INTERVAL;
        self.0.set(Some(Streak { count, last: now, logged: if is_logged { now } else { logged } }));
        is_logged.then_some((count >= BURST).then_some(count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_streak_is_summarized_until_it_pauses() {
        let (repeats, start) = (Repeats::new(), Instant::now());
        let count = |seconds| repeats.count(start + Duration::from_secs(seconds));
        let burst: Vec<_> = (0..1500).filter_map(|_| count(0)).collect();
        assert_eq!(burst, [[None; 9].as_slice(), &[Some(10), Some(100), Some(1000)]].concat());
        assert_eq!([29, 30, 31, 91].map(count), [None, Some(Some(1502)), None, Some(None)]);
    }
}
