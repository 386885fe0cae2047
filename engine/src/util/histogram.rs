//! A latency histogram with fixed buckets, which takes no lock and records many equal samples at once.

use std::sync::atomic::{AtomicU64, Ordering};

/// The inclusive upper bounds of the buckets, in microseconds. One more bucket has no bound.
pub const BOUNDS_MICROS: [u64; 20] = [
    10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    2_500_000, 5_000_000, 10_000_000, 30_000_000,
];
const BUCKETS: usize = BOUNDS_MICROS.len() + 1;

/// Cumulative samples. Each thread should have its own, and readers add them up.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKETS],
    /// The sum of the samples. It is in microseconds, since nanoseconds would overflow within days under heavy load.
    sum_micros: AtomicU64,
}

/// The contents of some histograms at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistogramTotals {
    /// The samples in each bucket, without the samples in lower buckets.
    pub buckets: [u64; BUCKETS],
    /// The sum of all samples.
    pub sum_micros: u64,
}

impl Histogram {
    /// Records `samples` of the same duration, rounded to a microsecond.
    pub fn record(&self, nanos: u64, samples: u64) {
        let micros = nanos.saturating_add(500) / 1000;
        let bucket = BOUNDS_MICROS.partition_point(|&bound| bound < micros);
        self.buckets[bucket].fetch_add(samples, Ordering::Relaxed);
        self.sum_micros.fetch_add(micros.wrapping_mul(samples), Ordering::Relaxed);
    }
}

impl<'a> FromIterator<&'a Histogram> for HistogramTotals {
    fn from_iter<I: IntoIterator<Item = &'a Histogram>>(histograms: I) -> Self {
        let mut totals = Self::default();
        for histogram in histograms {
            for (total, bucket) in totals.buckets.iter_mut().zip(&histogram.buckets) {
                *total += bucket.load(Ordering::Relaxed);
            }
            totals.sum_micros = totals.sum_micros.wrapping_add(histogram.sum_micros.load(Ordering::Relaxed));
        }
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_histograms_add_up() {
        let histograms = [Histogram::default(), Histogram::default()];
        histograms[0].record(10_000, 3);
        histograms[1].record(0, 1);
        histograms[1].record(11_000, 2);
        histograms[1].record(31_000_000_000, 1);
        let totals: HistogramTotals = histograms.iter().collect();
        assert_eq!((totals.buckets[0], totals.buckets[1], totals.buckets[BUCKETS - 1]), (4, 2, 1));
        assert_eq!(totals.sum_micros, 30 + 22 + 31_000_000);
    }
}
