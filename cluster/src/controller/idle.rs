//! The time between two surveys of a cluster that needs no work.

use std::time::Duration;

/// The shortest and the longest interval.
pub(super) const INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_MAX: Duration = Duration::from_secs(300);
/// In the long run, surveys take one part in this many of the time.
const SHARE: u32 = 100;

/// The interval after a survey that has taken `elapsed`. `last` is the one before it, or zero if anything has happened since.
///
/// A slow survey may only have waited for a silent host, so the interval at most doubles.
pub(super) fn interval(last: Duration, elapsed: Duration) -> Duration {
    (elapsed * SHARE).min(2 * last).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_surveys_that_stay_slow_become_rare() {
        let mut last = Duration::ZERO;
        let intervals = [5_000, 10, 5_000, 10, 4_000, 4_000, 4_000, 4_000, 4_000, 4_000, 1_000].map(|millis| {
            last = interval(last, Duration::from_millis(millis));
            last.as_secs()
        });
        assert_eq!(intervals, [5, 5, 10, 5, 10, 20, 40, 80, 160, 300, 100]);
    }
}
