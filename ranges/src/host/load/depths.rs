//! How many splits by load in a row have led to each range.
//!
//! A load that moves through the keys looks steady for a while after every split, and leaves cold ranges behind. So
//! each further split requires its split key to divide the requests fairly for twice as long, until the load is seen to
//! move.

use std::collections::BTreeMap;
use std::time::Duration;

/// The depth up to which a range splits without a further wait. One range can thus become four without waiting.
const FREE_DEPTH: u32 = 1;
/// The bounds of the number of ticks that a deeper split waits.
const PATIENCE_MIN: usize = 10;
const PATIENCE_MAX: usize = 3_600;
/// How long a split counts towards a range's depth.
const MEMORY: Duration = Duration::from_secs(24 * 3_600);

/// A range's first key and its generation. So any other change of the range, such as a merge, resets its depth.
pub(super) type RangeId = (Vec<u8>, u64);

/// The depth of each range in one key space, and the time at which the range got that depth.
#[derive(Default)]
pub(super) struct Depths(BTreeMap<RangeId, (u32, Duration)>);

impl Depths {
    pub(super) fn note_split(&mut self, parent: &RangeId, halves: [RangeId; 2], now: Duration) {
        self.0.retain(|_, (_, since)| now < *since + MEMORY);
        let depth = self.0.remove(parent).map_or(1, |(depth, _)| depth.saturating_add(1));
        self.0.extend(halves.map(|half| (half, (depth, now))));
    }

    /// The ticks for which a boundary must keep dividing the requests of `range`.
    pub(super) fn patience(&self, range: &RangeId, now: Duration) -> usize {
        let depth = self.0.get(range).filter(|(_, since)| now < *since + MEMORY).map_or(0, |(depth, _)| *depth);
        let Some(doublings) = depth.checked_sub(FREE_DEPTH + 1) else { return 0 };
        PATIENCE_MIN.saturating_mul(2_usize.saturating_pow(doublings)).min(PATIENCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_halves_wait_longer_after_each_split_until_they_change_or_a_day_has_passed() {
        let (mut depths, now, id) =
            (Depths::default(), Duration::ZERO, |key: u8, generation: u8| (vec![key], generation.into()));
        let waits = [1, 2, 3, 4].map(|n| {
            depths.note_split(&id(n, n), [id(n, n + 1), id(n + 1, n + 1)], now);
            [id(n, n + 1), id(n + 1, n + 1), id(n, n + 2)].map(|range| depths.patience(&range, now))
        });
        assert_eq!(waits, [[0, 0, 0], [10, 10, 0], [20, 20, 0], [40, 40, 0]]);
        assert_eq!(depths.patience(&id(5, 5), MEMORY), 0);
    }
}
