//! Keeps an incoming snapshot from taking the disk space that other groups need, and spaces out its retries.

use longboat_raft::Time;
use std::collections::BTreeMap;

/// How often a retry delay doubles.
const DOUBLINGS_MAX: u32 = 4;

/// The free space that a transfer must leave: the next threshold at which the host would refuse more work (see
/// `state::flow::disk_space`). A host that is already short of space still accepts snapshots, because installing one
/// lets it delete log entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpaceFloor {
    threshold: u64,
    margin_max: u64,
}

impl SpaceFloor {
    pub(super) fn new(reserve: u64, free: u64) -> Self {
        let threshold = [reserve, reserve / 2].into_iter().find(|&threshold| free >= threshold).unwrap_or(reserve / 4);
        Self { threshold, margin_max: threshold / 4 }
    }

    /// The free space needed to extend a file from `written` to `size` bytes. The margin is for concurrent writes of
    /// the log, and grows with the file so that it does not keep small snapshots out.
    pub(super) fn needed(self, written: u64, size: u64) -> u64 {
        size.saturating_sub(written).saturating_add(self.threshold + size.min(self.margin_max))
    }
}

/// Recent failures for lack of space, each with an exponential retry delay. Old failures are forgotten.
#[derive(Debug)]
pub(super) struct Shortages<K> {
    first_delay_nanos: u64,
    by_key: BTreeMap<K, Shortage>,
}

#[derive(Debug)]
struct Shortage {
    size: u64,
    doublings: u32,
    retry_at: Time,
}

impl<K: Ord> Shortages<K> {
    pub(super) fn new(first_delay_nanos: u64) -> Self {
        Self { first_delay_nanos, by_key: BTreeMap::new() }
    }

    /// Records that `size` bytes did not fit.
    pub(super) fn record(&mut self, key: K, size: u64, now: Time) {
        self.by_key.retain(|_, old| now < old.retry_at.plus_nanos(self.first_delay_nanos << DOUBLINGS_MAX));
        let doublings = self.by_key.get(&key).map_or(0, |old| (old.doublings + 1).min(DOUBLINGS_MAX));
        let retry_at = now.plus_nanos(self.first_delay_nanos << doublings);
        self.by_key.insert(key, Shortage { size, doublings, retry_at });
    }

    /// The size that did not fit, until its retry delay has passed.
    pub(super) fn current(&self, key: &K, now: Time) -> Option<u64> {
        self.by_key.get(key).filter(|shortage| now < shortage.retry_at).map(|shortage| shortage.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_stays_above_the_next_threshold() {
        let needed = |free, size| SpaceFloor::new(1600, free).needed(0, size);
        assert_eq!([5000, 1599, 799].map(|free| needed(free, 10)), [1620, 820, 420]);
        assert_eq!([1000, u64::MAX].map(|size| needed(5000, size)), [3000, u64::MAX]);
    }

    #[test]
    fn retry_delay_doubles_up_to_a_limit_and_resets() {
        let (mut shortages, mut now) = (Shortages::new(1), 0);
        for (pause, delay) in [(0, 1), (0, 2), (0, 4), (0, 8), (0, 16), (0, 16), (16, 1)] {
            shortages.record((), 7, Time(now + pause));
            now += pause + delay;
            assert_eq!([now - 1, now].map(|at| shortages.current(&(), Time(at))), [Some(7), None]);
        }
    }
}
