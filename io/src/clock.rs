//! The monotonic clock.

use crate::platform;
use longboat_raft::Time;

/// A monotonic time source.
pub trait Clock: Send + Sync + 'static {
    /// The current moment, in nanoseconds since an arbitrary start.
    fn now(&self) -> Time;

    /// The date in nanoseconds since 1970, or zero if it is unknown. The date may jump, and differs between hosts.
    fn unix_nanos(&self) -> u64 {
        0
    }
}

/// The machine's monotonic clock, counted from this value's creation. The clock keeps running while the machine is
/// suspended, as leases require.
#[derive(Clone, Copy, Debug)]
pub struct MonotonicClock {
    start_nanos: u64,
}

impl MonotonicClock {
    /// A clock that starts one second above zero, so that times before its creation can be expressed.
    pub fn new() -> Self {
        Self { start_nanos: platform::uptime_nanos() }
    }
}

impl Default for MonotonicClock {
    fn default() -> Self {
        Self::new()
    }
}

impl Clock for MonotonicClock {
    fn unix_nanos(&self) -> u64 {
        std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_nanos() as u64)
    }

    fn now(&self) -> Time {
        Time(platform::uptime_nanos() - self.start_nanos + 1_000_000_000)
    }
}
