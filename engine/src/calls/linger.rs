//! Decides which client requests wake the poller.
//!
//! A lightly loaded poller would otherwise wake for each request and send it alone. While many are in flight, a few more
//! can wait for the next reply to wake it. Other services are excluded, because their calls may be long polls.
//!
//! Invariant: a request that does not wake the poller is sent by the time that [`Linger::renew`] last returned.

use longboat_raft::Time;

/// The longest wait of a request. Socket timeouts have no finer resolution.
const LINGER_NANOS: u64 = 1_000_000;
/// With fewer requests in flight, none waits.
const IN_FLIGHT_MIN: usize = 16;
/// One request may wait per this many in flight.
const IN_FLIGHT_PER_WAITING: usize = 4;

#[derive(Default)]
pub(super) struct Linger {
    /// How many more requests may wait.
    quota: usize,
    /// Whether a request was made since the last renewal, and how many were in flight then.
    was_used: bool,
    in_flight: usize,
}

impl Linger {
    /// Whether a new request may wait for the next round.
    pub(super) fn admits(&mut self) -> bool {
        self.was_used = true;
        let admits = self.quota > 0;
        self.quota -= usize::from(admits);
        admits
    }

    /// Called when all requests are taken for sending. Returns when the next round is due, if requests may wait for it.
    pub(super) fn renew(&mut self, now: Time, in_flight: usize) -> Option<Time> {
        // Without traffic the timer lapses, so that stalled requests cause no wakeups.
        let has_traffic = self.was_used || in_flight != self.in_flight;
        let quota = if has_traffic && in_flight >= IN_FLIGHT_MIN { in_flight / IN_FLIGHT_PER_WAITING } else { 0 };
        *self = Self { quota, was_used: false, in_flight };
        (quota > 0).then(|| now.plus_nanos(LINGER_NANOS))
    }
}
