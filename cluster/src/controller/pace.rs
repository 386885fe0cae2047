//! The time between two surveys.
//!
//! A slow survey may only have waited for an unreachable host, so the interval at most doubles from one survey to the
//! next.

use crate::timing::Timing;
use std::time::Duration;

/// The longest interval of a cluster that needs no work.
const INTERVAL_MAX: Duration = Duration::from_secs(300);
/// In the long run, surveys take at most 1/`IDLE_SHARE` of the time while there is no work, and 1/`BUSY_SHARE` while
/// there is work.
const IDLE_SHARE: u32 = 100;
const BUSY_SHARE: u32 = 10;

/// The interval after a survey that took `elapsed` and found no work. `last` is the previous interval, or zero if
/// anything has happened since.
pub(super) fn idle(timing: &Timing, last: Duration, elapsed: Duration) -> Duration {
    (elapsed * IDLE_SHARE).min(2 * last).clamp(timing.survey_interval, INTERVAL_MAX)
}

/// The interval after a survey that took `elapsed` and found work. The next survey comes earlier if all planned steps
/// have finished. `last` is the previous result.
pub(super) fn busy(timing: &Timing, last: Duration, elapsed: Duration) -> Duration {
    (elapsed * BUSY_SHARE).min(timing.survey_interval.max(2 * last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_surveys_that_stay_slow_become_rare() {
        let mut last = Duration::ZERO;
        let intervals = [5_000, 10, 5_000, 10, 4_000, 4_000, 4_000, 4_000, 4_000, 4_000, 1_000].map(|millis| {
            last = idle(&Timing::DEFAULT, last, Duration::from_millis(millis));
            last.as_secs()
        });
        assert_eq!(intervals, [5, 5, 10, 5, 10, 20, 40, 80, 160, 300, 100]);
    }

    #[test]
    fn one_slow_survey_does_not_put_off_the_work() {
        let mut last = Duration::ZERO;
        let intervals = [100, 10_000, 100, 3_000, 3_000, 3_000, 3_000].map(|millis| {
            last = busy(&Timing::DEFAULT, last, Duration::from_millis(millis));
            last.as_secs()
        });
        assert_eq!(intervals, [1, 5, 1, 5, 10, 20, 30]);
    }
}
