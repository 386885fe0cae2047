//! A bandwidth limit that concurrent snapshot transfers share fairly.

use longboat_raft::Time;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// The longest time for which unused bandwidth accumulates.
const BURST_NANOS: u64 = 20_000_000;

/// How long a throttled transfer keeps its place in the queue after its last attempt. This is many times the interval
/// at which the pool retries a job.
const GONE_NANOS: u64 = 20_000_000;

/// A rate limit shared by all transfers in one direction. Throttled transfers are served in order, so none is starved.
#[derive(Debug)]
pub(crate) struct RateLimit {
    /// The limit, or zero for no limit.
    bytes_per_s: u64,
    state: Mutex<Bucket>,
}

#[derive(Debug, Default)]
struct Bucket {
    /// The time up to which bandwidth has been consumed.
    through: Time,
    /// The throttled transfers in order, with the time of their last attempt.
    waiting: VecDeque<(u64, Time)>,
}

impl RateLimit {
    pub(crate) fn new(bytes_per_s: u64) -> Self {
        Self { bytes_per_s, state: Mutex::default() }
    }

    /// Charges `bytes` to transfer `number` if it may proceed now. A chunk may overdraw the limit, which delays the
    /// next chunk.
    pub(crate) fn try_acquire(&self, number: u64, now: Time, bytes: usize) -> bool {
        if self.bytes_per_s == 0 {
            return true;
        }
        let mut state = self.state.lock();
        // A transfer that stopped trying has ended or is blocked elsewhere.
        state.waiting.retain(|&(who, asked)| who == number || now.nanos_since(asked) < GONE_NANOS);
        let is_next = state.waiting.front().is_none_or(|w| w.0 == number);
        if state.through > now || !is_next {
            match state.waiting.iter_mut().find(|w| w.0 == number) {
                Some(known) => known.1 = now,
                None => state.waiting.push_back((number, now)),
            }
            return false;
        }
        state.waiting.retain(|w| w.0 != number);
        let earliest = Time(now.0.saturating_sub(BURST_NANOS));
        let cost = (bytes as u128 * 1_000_000_000 / u128::from(self.bytes_per_s)) as u64;
        state.through = state.through.max(earliest).plus_nanos(cost);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_holds_over_time_and_allows_no_burst_after_a_pause() {
        let rate_limit = RateLimit::new(100 << 20);
        let second = |rate_limit: &RateLimit, from: u64| -> usize {
            let steps = (0..100_000u64).map(|i| Time(from + i * 10_000));
            steps.filter(|now| rate_limit.try_acquire(1, *now, 256 << 10)).count() * (256 << 10)
        };
        for from in [1_000_000_000, 60_000_000_000] {
            let bytes = second(&rate_limit, from);
            assert!((98 << 20..=103 << 20).contains(&bytes), "{bytes} bytes in a second");
        }
        assert!((0..1000).all(|_| RateLimit::new(0).try_acquire(1, Time(1), usize::MAX)));
    }

    #[test]
    fn transfers_share_a_limit_equally_regardless_of_order() {
        let rate_limit = RateLimit::new(100 << 20);
        let mut chunks = [0; 3];
        for now in (0..100_000).map(|i| Time(1_000_000_000 + i * 10_000)) {
            for (number, chunks) in chunks.iter_mut().enumerate() {
                // The second transfer ends half way.
                let asks = number != 1 || now.0 < 1_500_000_000;
                *chunks += i32::from(asks && rate_limit.try_acquire(number as u64, now, 256 << 10));
            }
        }
        let [first, ended, last] = chunks;
        assert!((first - last).abs() <= 2 && (60..75).contains(&ended) && first + ended + last > 380, "{chunks:?}");
    }
}
