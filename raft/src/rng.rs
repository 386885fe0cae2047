//! The workspace's seeded random generator: election timeouts, backoff jitter, simulations and tests.
//!
//! SplitMix64 (Steele, Lea and Flood, 2014): one word of state, equal seeds give equal runs on every machine. Must not
//! be used for anything that an adversary should not guess.

/// A seeded generator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rng(u64);

impl Rng {
    /// The generator of this seed.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Derives an independent generator, so that one component's draws do not shift the draws of another component.
    pub fn fork(&mut self) -> Self {
        Self(self.next() ^ 0x5851_F42D_4C95_7F2D)
    }

    /// A random number from the whole range of `u64`.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// A number below `bound`. The bound must be above zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "bound must be positive");
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }

    /// A number from `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// A number from `low` to `high` with a log-uniform distribution: each order of magnitude is equally likely.
    pub fn magnitude(&mut self, low: u64, high: u64) -> u64 {
        let (low_log, high_log) = ((low.max(1) as f64).ln(), (high.max(1) as f64).ln());
        let at = low_log + (high_log - low_log) * (self.below(1 << 20) as f64 / (1u64 << 20) as f64);
        (at.exp() as u64).clamp(low, high)
    }

    /// True in `permille` of 1,000 cases.
    pub fn chance(&mut self, permille: u32) -> bool {
        self.below(1000) < u64::from(permille)
    }

    /// Returns a random element of `items`, which must not be empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }

    /// A number in `base..2 * base`; `base` when that range is empty.
    pub(crate) fn jittered(&mut self, base: u64) -> u64 {
        // The high half of the product is uniform enough for timeouts, and needs no division.
        let spread = (u128::from(self.next()) * u128::from(base)) >> 64;
        base.saturating_add(spread as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_stays_within_twice_the_base_and_spreads() {
        let mut rng = Rng::new(7);
        let drawn: Vec<u64> = (0..1000).map(|_| rng.jittered(100)).collect();
        assert!(drawn.iter().all(|d| (100..200).contains(d)));
        assert!(drawn.iter().any(|d| *d < 110) && drawn.iter().any(|d| *d >= 190));
        assert_eq!(rng.jittered(0), 0);
    }

    /// The expected numbers are those that the reference implementation of SplitMix64 prints for this seed.
    #[test]
    fn it_is_the_generator_that_it_is_named_for() {
        let mut rng = Rng::new(1_234_567);
        let drawn = [(); 3].map(|()| rng.next());
        assert_eq!(drawn, [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423]);
    }

    #[test]
    fn equal_seeds_draw_equal_numbers() {
        let (mut a, mut b) = (Rng::new(1), Rng::new(1));
        assert!((0..100).all(|_| a.jittered(1000) == b.jittered(1000)));
    }

    #[test]
    fn equal_seeds_draw_equal_numbers_and_forks_differ() {
        let (mut a, mut b) = (Rng::new(7), Rng::new(7));
        let (mut fork_a, mut fork_b) = (a.fork(), b.fork());
        assert!((0..100).all(|_| a.next() == b.next() && fork_a.next() == fork_b.next()));
        assert_ne!(a.next(), fork_a.next());
    }

    #[test]
    fn numbers_stay_in_their_bounds_and_reach_both_ends() {
        let mut rng = Rng::new(1);
        let drawn: Vec<u64> = (0..1000).map(|_| rng.between(3, 6)).collect();
        assert!((3..=6).all(|n| drawn.contains(&n)) && drawn.iter().all(|n| (3..=6).contains(n)));
        assert!((0..1000).all(|_| (10..=10_000).contains(&rng.magnitude(10, 10_000))));
    }
}
