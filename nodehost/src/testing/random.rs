//! The source of randomness for generated commands and queries.

use longboat_raft::Rng;

/// A seeded random generator. Equal seeds give equal values on every platform.
///
/// To use another library's distributions, seed its generator with [`next_u64`](Self::next_u64).
#[derive(Clone, Debug)]
pub struct Random(Rng);

impl Random {
    /// Creates the generator for `seed`.
    pub fn new(seed: u64) -> Self {
        Self(Rng::new(seed))
    }

    /// Returns any number.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next()
    }

    /// Returns a number below `bound`. Panics if `bound` is zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    /// Returns `true` in `percent` of 100 calls, on average.
    pub fn chance(&mut self, percent: u32) -> bool {
        self.below(100) < u64::from(percent)
    }

    /// Returns one of `items`. Panics if there are none.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        self.0.pick(items)
    }
}
