//! A bandwidth limiter for background work.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The maximum unused time that can be saved up for a burst.
const BURST: Duration = Duration::from_millis(20);

/// A shared bandwidth limit. Callers that exceed it sleep, so use it on pool threads and never on workers.
#[derive(Debug)]
pub struct Throttle {
    bytes_per_s: u64,
    /// The time at which all bytes admitted so far are paid for.
    paid: Mutex<Instant>,
}

impl Throttle {
    /// Creates a limit, which must be positive.
    pub fn new(bytes_per_s: u64) -> Self {
        assert!(bytes_per_s > 0, "bandwidth limit must be positive");
        Self { bytes_per_s, paid: Mutex::new(Instant::now()) }
    }

    /// Charges `bytes` and sleeps until earlier charges are paid for.
    pub fn pay(&self, bytes: usize) {
        let now = Instant::now();
        let due = {
            let mut paid = self.paid.lock();
            let due = (*paid).max(now.checked_sub(BURST).unwrap_or(now));
            *paid = due + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
            due
        };
        std::thread::sleep(due.saturating_duration_since(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_follows_the_rate_limit() {
        let throttle = Throttle::new(1 << 20);
        let from = Instant::now();
        throttle.pay(1 << 18);
        throttle.pay(1);
        assert!(from.elapsed() + BURST >= Duration::from_millis(250), "{:?}", from.elapsed());
    }
}
