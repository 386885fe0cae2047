//! Spaces out small journal writes while the machine is throttled.
//!
//! A quota on CPU time or I/O operations stops a machine for the rest of the quota's period, typically for 10 to 20 ms
//! in every 100. Thousands of small syncs per second can exhaust such a quota. Fewer, larger syncs stay below the
//! quota, and cost each request far less than a stall does. Stalls that continue at the longest interval have another
//! cause, such as a shared disk, so pacing is then suspended.
//!
//! Invariant: there is no delay unless syncs stall more than once a second, and none while only one group is written.

use longboat_raft::Time;

/// A small write that takes at least this long counts as a stall.
const STALL_NANOS: u64 = 6_000_000;
/// The size below which a write is small: its cost hardly depends on its size.
const SMALL_BYTES: u64 = 32 << 10;
/// Each stall lengthens the interval between writes by this step, and each second shortens the interval by this step.
const STEP_NANOS: u64 = 250_000;
const DECAY_NANOS: u64 = 1_000_000_000;
const INTERVAL_NANOS_MAX: u64 = 2_000_000;
/// Pacing is suspended after more than this many stalls at about the longest interval. `SUSPEND_NANOS` says for how
/// long.
const PACED_STALLS_MAX: u32 = 4;
const SUSPEND_NANOS: u64 = 60_000_000_000;

/// A completed write and sync.
#[derive(Clone, Copy, Debug)]
pub(super) struct Synced {
    pub(super) began: Time,
    pub(super) ended: Time,
    /// Whether the write contained updates of several groups.
    pub(super) is_shared: bool,
    pub(super) bytes: u64,
}

/// The minimum interval between the starts of small writes.
#[derive(Debug, Default)]
pub(super) struct SyncPace {
    interval_nanos: u64,
    decayed_at: Time,
    /// The number of stalls that have occurred although the interval between writes was at or near its maximum. A stall
    /// while the interval is below half of its maximum resets this count.
    paced_stalls: u32,
    suspended_until: Time,
    next: Option<Time>,
}

impl SyncPace {
    pub(super) fn record(&mut self, sync: Synced) {
        let periods = sync.ended.nanos_since(self.decayed_at) / DECAY_NANOS;
        self.decayed_at = self.decayed_at.plus_nanos(periods * DECAY_NANOS);
        self.interval_nanos = self.interval_nanos.saturating_sub(periods * STEP_NANOS);
        let is_small = sync.bytes < SMALL_BYTES;
        if is_small && sync.ended.nanos_since(sync.began) >= STALL_NANOS && sync.ended >= self.suspended_until {
            self.record_stall(sync.ended);
        }
        // Pace only writes of several groups. On a lagging follower, even several updates of one group may come from a
        // single sequential client.
        let waits = is_small && sync.is_shared && self.interval_nanos > STEP_NANOS;
        self.next = waits.then(|| sync.began.plus_nanos(self.interval_nanos));
    }

    fn record_stall(&mut self, now: Time) {
        if self.interval_nanos < INTERVAL_NANOS_MAX / 2 {
            self.paced_stalls = 0;
        }
        self.paced_stalls += u32::from(self.interval_nanos + STEP_NANOS >= INTERVAL_NANOS_MAX);
        self.interval_nanos = (self.interval_nanos + STEP_NANOS).min(INTERVAL_NANOS_MAX);
        if self.paced_stalls > PACED_STALLS_MAX {
            (self.interval_nanos, self.suspended_until) = (0, now.plus_nanos(SUSPEND_NANOS));
        }
    }

    /// Takes the earliest time at which the next write may begin. Returns `None` until the next sync is recorded, or if
    /// no delay is needed.
    pub(super) fn take_next(&mut self) -> Option<Time> {
        self.next.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Records a sync, and returns the interval that must follow its start.
    fn interval(pace: &mut SyncPace, at_ms: u64, took_ms: u64, groups: usize, bytes: u64) -> Option<u64> {
        let began = Time(at_ms * MS);
        pace.record(Synced { began, ended: began.plus_nanos(took_ms * MS), is_shared: groups > 1, bytes });
        pace.take_next().map(|next| next.nanos_since(began))
    }

    fn throttled() -> SyncPace {
        let mut pace = SyncPace::default();
        for at_ms in (1000..2000).step_by(100) {
            interval(&mut pace, at_ms, 18, 6, 2000);
        }
        pace
    }

    #[test]
    fn frequent_stalls_space_out_writes_until_they_end() {
        let mut pace = throttled();
        assert_eq!(interval(&mut pace, 1950, 0, 6, 2000), Some(INTERVAL_NANOS_MAX));
        assert_eq!(pace.take_next(), None);
        assert_eq!(interval(&mut pace, 5000, 0, 6, 2000), Some(MS));
        assert_eq!(interval(&mut pace, 8000, 0, 6, 2000), None);
    }

    #[test]
    fn stalls_that_pacing_does_not_end_suspend_it_for_a_minute() {
        let mut pace = throttled();
        assert_eq!(interval(&mut pace, 2000, 18, 6, 2000), Some(INTERVAL_NANOS_MAX));
        for at_ms in (2100..62_100).step_by(100) {
            assert_eq!(interval(&mut pace, at_ms, 18, 6, 2000), None, "at {at_ms} ms");
        }
        assert_eq!(interval(&mut pace, 62_100, 18, 6, 2000), None);
        assert_eq!(interval(&mut pace, 62_200, 18, 6, 2000), Some(2 * STEP_NANOS));
    }

    #[test]
    fn pacing_that_ends_the_stalls_is_never_suspended() {
        let (mut pace, mut current) = (SyncPace::default(), None);
        for at_ms in (0..600_000).step_by(100) {
            let took_ms = if current < Some(MS) { 18 } else { 0 };
            current = interval(&mut pace, at_ms, took_ms, 6, 2000);
            assert!(at_ms < 500 || current >= Some(MS - STEP_NANOS), "{current:?} at {at_ms} ms");
        }
    }

    #[test]
    fn occasional_stalls_and_slow_large_writes_cause_no_delay() {
        let mut pace = SyncPace::default();
        for second in 0..60 {
            assert_eq!(interval(&mut pace, second * 1000, 18, 6, 2000), None);
            assert_eq!(interval(&mut pace, second * 1000 + 100, 50, 6, 4 << 20), None);
            assert_eq!(interval(&mut pace, second * 1000 + 200, 0, 6, 2000), None);
        }
    }

    #[test]
    fn a_single_group_and_large_writes_never_wait() {
        let mut pace = throttled();
        assert_eq!(interval(&mut pace, 1950, 0, 1, 200), None);
        assert_eq!(interval(&mut pace, 1951, 0, 6, SMALL_BYTES), None);
    }
}
