//! How many splits in a row have led to each busy range.
//!
//! A load that moves through the keys looks steady for a while after every split, and leaves cold ranges behind. So each
//! further split needs its boundary to hold for twice as long, until the load is seen to move.

use std::collections::BTreeMap;
use std::time::Duration;

/// The depth up to which a range splits without a further wait. That gives four ranges.
const FREE_DEPTH: u32 = 1;
/// The ticks that the next split waits, and the most that any does.
const PATIENCE_MIN: usize = 10;
const PATIENCE_MAX: usize = 3_600;
/// How long a split counts.
const MEMORY: Duration = Duration::from_secs(24 * 3_600);

/// The depths of one key space's ranges, and since when they have them, by their first keys.
#[derive(Default)]
pub(super) struct Depths(BTreeMap<Vec<u8>, (u32, Duration)>);

impl Depths {
    /// The busy range that begins at `start` has split at `boundary`.
    pub(super) fn note_split(&mut self, start: &[u8], boundary: &[u8], now: Duration) {
        self.0.retain(|_, (_, since)| now < *since + MEMORY);
        let depth = self.of(start, now).saturating_add(1);
        self.0.extend([start, boundary].map(|key| (key.to_vec(), (depth, now))));
    }

    /// The ticks for which a boundary must keep dividing the requests of the range that begins at `start`.
    pub(super) fn patience(&self, start: &[u8], now: Duration) -> usize {
        let Some(doublings) = self.of(start, now).checked_sub(FREE_DEPTH + 1) else { return 0 };
        PATIENCE_MIN.saturating_mul(2_usize.saturating_pow(doublings)).min(PATIENCE_MAX)
    }

    fn of(&self, start: &[u8], now: Duration) -> u32 {
        self.0.get(start).filter(|(_, since)| now < *since + MEMORY).map_or(0, |(depth, _)| *depth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_halves_wait_longer_after_each_split_for_a_day_and_other_ranges_do_not() {
        let (mut depths, now) = (Depths::default(), Duration::ZERO);
        let waits = [1, 2, 3, 4].map(|key| {
            depths.note_split(&[key], &[key + 1], now);
            [key, key + 1, 0].map(|start| depths.patience(&[start], now))
        });
        assert_eq!(waits, [[0, 0, 0], [10, 10, 0], [20, 20, 0], [40, 40, 0]]);
        assert_eq!(depths.patience(&[5], MEMORY), 0);
    }
}
