//! The recent requests of one range, and the split key that would divide them evenly.

use crate::model::span::Key;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// The ticks for which a range must have been busy before it splits.
const TICKS: usize = 10;
/// How many of the [`TICKS`] may have been quiet. The report of another host may arrive a tick late.
const LULLS_MAX: usize = 2;
/// The most keys that a replica samples in a tick. Writes and reads each have this limit.
pub(super) const SAMPLES_MAX: usize = 32;
/// The least part of the requests that each half of a split must get.
const FAIR_SHARE: f64 = 0.25;

/// A number of requests, and a sample of their keys.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Usage {
    requests: u64,
    keys: Vec<Key>,
}

#[derive(Default)]
pub(super) struct History {
    /// `None` before the first tick.
    generation: Option<u64>,
    /// The last ticks of that generation, oldest first.
    ticks: VecDeque<Tick>,
    open: Tick,
    /// The ticks since the leadership last moved or a move was requested, as far as this host knows.
    settled_ticks: usize,
    /// A boundary that divides the requests, and for how many further ticks it has done so.
    candidate: Option<(Vec<u8>, usize)>,
    /// Whether the range has had enough requests to split in the last tick.
    is_hot: bool,
}

#[derive(Default)]
struct Tick {
    elapsed: Duration,
    requests: u64,
    /// Sampled keys, each with the number of requests that it stands for. A tick that was not busy keeps no samples.
    samples: Vec<(Key, f64)>,
}

impl Usage {
    pub(super) fn new(requests: u64, keys: Vec<Key>) -> Self {
        Self { requests, keys }
    }

    pub(super) fn requests(&self) -> u64 {
        self.requests
    }
}

impl History {
    pub(super) fn add(&mut self, Usage { requests, keys }: Usage) {
        let weight = requests as f64 / keys.len() as f64;
        self.open.requests = self.open.requests.saturating_add(requests);
        self.open.samples.extend(keys.into_iter().take(SAMPLES_MAX).map(|key| (key, weight)));
    }

    /// Ends the tick. The history starts again in each generation, because the range's keys may have changed.
    ///
    /// Returns the previous generation if a split by load seems to have ended that generation. Only the leader's host
    /// would know for certain.
    pub(super) fn end_tick(&mut self, elapsed: Duration, generation: u64, busy_rate: u64) -> Option<u64> {
        let mut tick = Tick { elapsed, ..std::mem::take(&mut self.open) };
        if (tick.requests as f64) < busy_rate as f64 * elapsed.as_secs_f64() {
            tick.samples = Vec::new();
        }
        let (previous, was_hot) = (self.generation.replace(generation), std::mem::take(&mut self.is_hot));
        let mut split = None;
        if previous != Some(generation) {
            split = previous.filter(|_| was_hot && Halves::of(&self.ticks).best(|key| Some(key.to_vec())).is_some());
            (self.settled_ticks, self.candidate, tick.samples) = (0, None, Vec::new());
            self.ticks.clear();
        }
        if self.ticks.len() == TICKS {
            self.ticks.pop_front();
        }
        self.ticks.push_back(tick);
        self.settled_ticks += 1;
        split
    }

    /// Records that the range has enough requests in this tick to split.
    pub(super) fn mark_hot(&mut self) {
        self.is_hot = true;
    }

    /// The range's load, in requests per second.
    pub(super) fn rate(&self) -> u64 {
        let requests = self.ticks.iter().map(|tick| tick.requests as f64).sum::<f64>();
        (requests / self.ticks.iter().map(|tick| tick.elapsed).sum::<Duration>().as_secs_f64()) as u64
    }

    pub(super) fn is_idle(&self) -> bool {
        self.ticks.iter().all(|tick| tick.requests == 0)
    }

    /// Whether the range's rate is known well enough, and its leader has stayed long enough, for a move.
    pub(super) fn is_settled(&self) -> bool {
        self.settled_ticks >= TICKS / 2
    }

    pub(super) fn unsettle(&mut self) {
        self.settled_ticks = 0;
    }

    /// The boundary that divides the requests most evenly. The boundary must give both sides a fair share, in the
    /// earlier and in the later ticks, and must have done so for `patience` calls. A range with one hot key has no such
    /// boundary.
    ///
    /// Call this method once per tick.
    pub(super) fn divider(&mut self, patience: usize, boundary: impl Fn(&[u8]) -> Option<Vec<u8>>) -> Option<Vec<u8>> {
        let candidate = self.candidate.take();
        if self.ticks.len() < TICKS || self.ticks.iter().filter(|tick| tick.samples.is_empty()).count() > LULLS_MAX {
            return None;
        }
        let halves = Halves::of(&self.ticks);
        let kept = candidate.filter(|(key, _)| halves.smaller_share(key) >= FAIR_SHARE);
        self.candidate = kept.map(|(key, ticks)| (key, ticks + 1)).or_else(|| Some((halves.best(boundary)?, 0)));
        self.candidate.as_ref().filter(|(_, ticks)| *ticks >= patience).map(|(key, _)| key.clone())
    }
}

/// The requests of the earlier ticks, and the requests of the later ticks.
struct Halves<'a> {
    earlier: Distribution<'a>,
    later: Distribution<'a>,
}

impl<'a> Halves<'a> {
    fn of(ticks: &'a VecDeque<Tick>) -> Self {
        let middle = ticks.len() / 2;
        Self { earlier: Distribution::of(ticks.range(..middle)), later: Distribution::of(ticks.range(middle..)) }
    }

    fn smaller_share(&self, boundary: &[u8]) -> f64 {
        self.earlier.smaller_share(boundary).min(self.later.smaller_share(boundary))
    }

    /// The boundary that divides both halves most evenly, if that boundary is fair.
    fn best(&self, boundary: impl Fn(&[u8]) -> Option<Vec<u8>>) -> Option<Vec<u8>> {
        let candidates =
            self.later.0.iter().filter_map(|(key, _)| boundary(key)).map(|key| (self.smaller_share(&key), key));
        let (share, key) = candidates.max_by(|(one, _), (other, _)| one.total_cmp(other))?;
        (share >= FAIR_SHARE).then_some(key)
    }
}

/// Sampled keys in order, each with the number of requests up to and including that key.
struct Distribution<'a>(Vec<(&'a [u8], f64)>);

impl<'a> Distribution<'a> {
    fn of(ticks: impl Iterator<Item = &'a Tick>) -> Self {
        let mut samples = Vec::from_iter(ticks.flat_map(|tick| &tick.samples).map(|(key, weight)| (&key[..], *weight)));
        samples.sort_by_key(|(key, _)| *key);
        (1..samples.len()).for_each(|at| samples[at].1 += samples[at - 1].1);
        Self(samples)
    }

    /// The part of the requests that the less busy side of `boundary` gets.
    fn smaller_share(&self, boundary: &[u8]) -> f64 {
        let requests = |samples: &[(&[u8], f64)]| samples.last().map_or(0.0, |(_, requests)| *requests);
        let left = requests(&self.0[..self.0.partition_point(|(key, _)| *key < boundary)]) / requests(&self.0).max(1.0);
        left.min(1.0 - left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::load::depths::Depths;

    /// The divider after `ticks` ticks, in which `key` draws the keys of the requests.
    fn divider(ticks: u32, mut key: impl FnMut(u32, &mut fastrand::Rng) -> u32) -> Option<u32> {
        let (mut history, mut rng) = (History::default(), fastrand::Rng::with_seed(1));
        for tick in 0..ticks {
            let keys = (0..SAMPLES_MAX).map(|_| Key::from(&key(tick, &mut rng).to_be_bytes()));
            history.add(Usage::new(5_000, keys.collect()));
            history.end_tick(Duration::from_secs(1), 0, 250);
        }
        assert_eq!(history.rate(), 5_000);
        Some(u32::from_be_bytes(history.divider(0, |key| Some(key.to_vec()))?.try_into().ok()?))
    }

    #[test]
    fn a_steady_load_divides_at_its_median_after_ten_ticks() {
        assert_eq!(divider(9, |_, rng| rng.u32(..1_000)), None);
        assert!(divider(10, |_, rng| rng.u32(..1_000)).is_some_and(|key| key.abs_diff(500) < 100));
        assert!(divider(10, |_, rng| rng.u32(..100).pow(2)).is_some_and(|key| key.abs_diff(2_500) < 1_000));
    }

    /// How often the last range splits in 2,000 ticks, if the requests are for the keys of the last `window` ticks.
    fn splits_of_tail(window: u32) -> u64 {
        let (mut history, mut depths, mut rng) = (History::default(), Depths::default(), fastrand::Rng::with_seed(1));
        let (mut tail, now) = ((vec![0], 0), Duration::ZERO);
        for tick in window..window + 2_000 {
            let keys = std::iter::repeat_with(|| rng.u32((tick - window) * 1_000..tick * 1_000).to_be_bytes());
            let keys = keys.filter(|key| key[..] >= tail.0[..]).take(SAMPLES_MAX).map(|key| Key::from(&key[..]));
            history.add(Usage::new(5_000, keys.collect()));
            history.end_tick(Duration::from_secs(1), tail.1, 250);
            if let Some(key) = history.divider(depths.patience(&tail, now), |key| Some(key.to_vec())) {
                let halves = [tail.0.clone(), key].map(|start| (start, tail.1 + 1));
                depths.note_split(&std::mem::replace(&mut tail, halves[1].clone()), halves, now);
            }
        }
        tail.1
    }

    #[test]
    fn a_split_counts_as_one_by_load_only_if_the_range_was_hot_and_its_requests_divided() {
        for (is_hot, is_sorted, expected) in [(true, false, Some(7)), (false, false, None), (true, true, None)] {
            let (mut history, mut rng) = (History::default(), fastrand::Rng::with_seed(1));
            // A follower may have one tick less than its leader.
            for tick in 1..TICKS as u32 {
                let keys = (0..SAMPLES_MAX).map(|_| u32::from(is_sorted) * tick * 1_000 + rng.u32(..1_000));
                history.add(Usage::new(5_000, keys.map(|key| Key::from(&key.to_be_bytes())).collect()));
                assert_eq!(history.end_tick(Duration::from_secs(1), 7, 250), None);
            }
            if is_hot {
                history.mark_hot();
            }
            assert_eq!(history.end_tick(Duration::from_secs(1), 8, 250), expected);
        }
    }

    #[test]
    fn a_tail_that_moves_slowly_stops_splitting() {
        for (window, splits_max) in [(10, 2), (30, 3), (60, 4), (600, 7)] {
            assert!(splits_of_tail(window) <= splits_max, "{} splits for {window} ticks", splits_of_tail(window));
        }
        assert!(splits_of_tail(60) >= 2);
    }

    #[test]
    fn a_hot_key_and_a_moving_tail_have_no_divider() {
        assert_eq!(divider(20, |_, _| 7), None);
        assert_eq!(divider(20, |_, rng| if rng.u8(..10) < 9 { 500 } else { rng.u32(..1_000) }), None);
        assert_eq!(divider(20, |tick, rng| tick * 1_000 + rng.u32(..1_000)), None);
    }
}
