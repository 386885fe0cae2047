//! Simulated time: a global clock that only the driver advances, and per-host clocks that drift and jump.
//!
//! Invariant: all clocks are monotonic. A clock that is set back stands still until it has caught up.

use longboat_io::Clock;
use longboat_raft::Time;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

const MILLION: i64 = 1_000_000;

/// A clock that advances only when told to.
#[derive(Debug)]
pub struct SimClock {
    nanos: AtomicU64,
}

impl SimClock {
    /// Starts one second above zero, as the real clock does.
    pub fn new() -> Arc<Self> {
        Arc::new(Self { nanos: AtomicU64::new(1_000_000_000) })
    }

    /// Advances to `time`. An earlier time is ignored.
    pub fn advance_to(&self, time: Time) {
        self.nanos.fetch_max(time.0, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn now(&self) -> Time {
        Time(self.nanos.load(Ordering::Relaxed))
    }
}

/// A host's local clock.
#[derive(Debug)]
pub struct HostClock {
    world: Arc<SimClock>,
    /// The drift from global time, in parts per million.
    drift_ppm: i64,
    /// The sum of all jumps, in nanoseconds.
    set_nanos: AtomicI64,
    /// The number of jumps.
    sets: AtomicU64,
    /// The latest time returned, which keeps the clock monotonic.
    latest: AtomicU64,
    /// The time that the current round has spent in slow calls.
    spent_nanos: AtomicU64,
    /// How far [`Clock::unix_nanos`] is ahead of global time.
    skew_nanos: AtomicU64,
}

impl HostClock {
    /// Creates a clock that drifts from `world` by `drift_ppm` parts per million.
    pub fn new(world: Arc<SimClock>, drift_ppm: i64) -> Arc<Self> {
        Arc::new(Self {
            world,
            drift_ppm,
            set_nanos: AtomicI64::new(0),
            sets: AtomicU64::new(0),
            latest: AtomicU64::new(0),
            spent_nanos: AtomicU64::new(0),
            skew_nanos: AtomicU64::new(0),
        })
    }

    /// Models a slow call: the clock runs ahead by its duration, and stands still until global time has caught up.
    pub(crate) fn spend(&self, nanos: u64) {
        self.latest.store(self.now().0 + nanos, Ordering::Relaxed);
        self.spent_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    /// The time spent since the last call, for which the driver must pause the calling worker.
    pub(crate) fn take_spent_nanos(&self) -> u64 {
        self.spent_nanos.swap(0, Ordering::Relaxed)
    }

    /// Makes the clock jump forward, or back if `nanos` is negative.
    pub fn set(&self, nanos: i64) {
        self.set_nanos.fetch_add(nanos, Ordering::Relaxed);
        self.sets.fetch_add(1, Ordering::Relaxed);
    }

    /// Puts [`Clock::unix_nanos`] this far ahead of global time.
    pub fn skew(&self, nanos: u64) {
        self.skew_nanos.store(nanos, Ordering::Relaxed);
    }

    /// Restarts a clock that stands still because it was set back. Otherwise, after many backward jumps, it could stand
    /// still for longer than the progress checks wait.
    pub(crate) fn resume(&self) {
        // The wall-clock time is clamped at zero, so one forward jump may not close the gap.
        while let nanos @ 1.. = self.now().0 - self.date() {
            self.set(nanos as i64);
        }
    }

    /// The number of jumps. Each one invalidates earlier results of [`Self::in_world`].
    pub fn sets(&self) -> u64 {
        self.sets.load(Ordering::Relaxed)
    }

    /// The wall-clock time in nanoseconds. Unlike [`Clock::now`], it follows backward jumps.
    pub fn date(&self) -> u64 {
        self.wall_nanos(self.world.now())
    }

    /// The local time at global time `world`.
    fn local_time(&self, world: Time) -> Time {
        Time(self.wall_nanos(world).max(self.latest.load(Ordering::Relaxed)))
    }

    fn wall_nanos(&self, world: Time) -> u64 {
        let set = self.set_nanos.load(Ordering::Relaxed);
        // Simulated times are far below the 292 years that fit.
        let world = world.0.min(i64::MAX as u64) as i64;
        let drifted = match self.drift_ppm {
            0 => world,
            ppm => world + (i128::from(world) * i128::from(ppm)).div_euclid(i128::from(MILLION)) as i64,
        };
        u64::try_from(drifted.saturating_add(set)).unwrap_or(0)
    }

    /// The global time at which this clock reaches `time`, rounded up and assuming no further jump. Zero if the clock
    /// has already returned that time.
    pub fn in_world(&self, time: Time) -> Time {
        if time.0 <= self.latest.load(Ordering::Relaxed) {
            return Time::ZERO;
        }
        let set = self.set_nanos.load(Ordering::Relaxed);
        if self.drift_ppm == 0 {
            return Time(time.0.saturating_add_signed(set.saturating_neg()));
        }
        let wall_nanos = (i128::from(time.0) - i128::from(set)) * i128::from(MILLION);
        let rate = i128::from(MILLION + self.drift_ppm);
        Time(u64::try_from((wall_nanos.max(0) + rate - 1) / rate).unwrap_or(u64::MAX))
    }
}

impl Clock for HostClock {
    /// Global time plus the skew. Without a skew, all hosts therefore timestamp an operator's commands in the same
    /// order.
    fn unix_nanos(&self) -> u64 {
        self.world.now().0 + self.skew_nanos.load(Ordering::Relaxed)
    }

    fn now(&self) -> Time {
        let now = self.local_time(self.world.now());
        self.latest.fetch_max(now.0, Ordering::Relaxed);
        now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_clock_drifts_and_jumps_but_never_goes_back() {
        let world = SimClock::new();
        let clock = HostClock::new(Arc::clone(&world), 50_000);
        assert_eq!(clock.now(), Time(1_050_000_000));
        clock.set(1_000_000_000);
        assert_eq!(clock.now(), Time(2_050_000_000));
        clock.set(-2_000_000_000);
        assert_eq!(clock.now(), Time(2_050_000_000), "it stands still");
        assert_eq!(clock.date(), 50_000_000);
        let catches_up = clock.in_world(Time(2_050_000_100));
        world.advance_to(Time(catches_up.0 - 200));
        assert_eq!(clock.now(), Time(2_050_000_000));
        world.advance_to(catches_up);
        assert!(clock.now() >= Time(2_050_000_100), "a deadline is due when it was said to be");
    }
}
