//! Bounded retries, with a pause, for transient failures such as too many open files.

use longboat_raft::Time;

/// The pause between attempts.
const PAUSE_NANOS: u64 = 50_000_000;
/// The consecutive failures after which an error is final.
const FAILURES_MAX: u32 = 20;

/// Counts consecutive failures, and schedules the next attempt.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    failures: u32,
    until: Time,
}

impl Backoff {
    /// Whether it is too early for another try.
    pub(crate) fn is_waiting(&self, now: Time) -> bool {
        now < self.until
    }

    /// Records a failure. Returns whether to retry.
    pub(crate) fn failed(&mut self, now: Time) -> bool {
        self.failures += 1;
        self.until = now.plus_nanos(PAUSE_NANOS);
        self.failures <= FAILURES_MAX
    }

    /// Records a success.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use longboat_io::Clock;
    use std::sync::atomic::{AtomicU64, Ordering};

    #[derive(Default)]
    pub(crate) struct ManualClock(AtomicU64);

    impl ManualClock {
        /// Advances the clock past one pause.
        pub(crate) fn pause(&self) {
            self.0.fetch_add(PAUSE_NANOS, Ordering::Relaxed);
        }
    }

    impl Clock for ManualClock {
        fn now(&self) -> Time {
            Time(self.0.load(Ordering::Relaxed))
        }
    }

    #[test]
    fn repeated_failures_exhaust_the_backoff() {
        let (mut backoff, clock, mut tries) = (Backoff::default(), ManualClock::default(), 1);
        while backoff.failed(clock.now()) {
            assert!(backoff.is_waiting(clock.now()));
            clock.pause();
            assert!(!backoff.is_waiting(clock.now()));
            tries += 1;
        }
        assert_eq!(tries, FAILURES_MAX + 1);
        backoff.reset();
        assert!(backoff.failed(clock.now()), "a success resets the failure count");
    }
}
