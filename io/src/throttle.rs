//! A bandwidth limiter for background work.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum unused time that can be saved up for a burst.
const BURST: Duration = Duration::from_millis(20);

/// A shared bandwidth limit. Callers that exceed it sleep, so use it on pool threads and never on workers.
#[derive(Clone, Debug)]
pub struct Throttle {
    bytes_per_s: u64,
    has_priority: bool,
    paid: Arc<Mutex<Paid>>,
}

/// The times at which the bytes charged so far will have been transferred at the limited rate.
#[derive(Debug)]
struct Paid {
    all: Instant,
    with_priority: Instant,
}

impl Throttle {
    /// Creates a limit, which must be positive. Clones share it.
    pub fn new(bytes_per_s: u64) -> Self {
        assert!(bytes_per_s > 0, "bandwidth limit must be positive");
        let now = Instant::now();
        Self { bytes_per_s, has_priority: false, paid: Arc::new(Mutex::new(Paid { all: now, with_priority: now })) }
    }

    /// Gives this handle priority: it waits only for bytes that were charged through handles with priority. A handle
    /// without priority waits for all charged bytes.
    #[must_use]
    pub fn with_priority(self) -> Self {
        Self { has_priority: true, ..self }
    }

    /// Charges `bytes` against the limit, and sleeps until the limited rate has allowed for all bytes charged earlier.
    pub fn pay(&self, bytes: usize) {
        std::thread::sleep(self.charge(Instant::now(), bytes));
    }

    /// Returns how long the caller must wait.
    fn charge(&self, now: Instant, bytes: usize) -> Duration {
        let add_to = |paid: &mut Instant| {
            let due = (*paid).max(now.checked_sub(BURST).unwrap_or(now));
            *paid = due + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
            due.saturating_duration_since(now)
        };
        let mut paid = self.paid.lock();
        let wait = add_to(&mut paid.all);
        if self.has_priority { add_to(&mut paid.with_priority) } else { wait }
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

    #[test]
    fn a_charge_with_priority_overtakes_the_others_and_counts_against_them() {
        let (plain, now) = (Throttle::new(1), Instant::now() + BURST);
        let first = plain.clone().with_priority();
        let waits = [&plain, &first, &first, &plain].map(|throttle| throttle.charge(now, 10).as_secs_f64().round());
        assert_eq!(waits, [0.0, 0.0, 10.0, 30.0]);
    }
}
