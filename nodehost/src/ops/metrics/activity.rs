//! A host's cumulative request counts and latencies as plain data, for live displays.

use longboat_engine::util::histogram::{BOUNDS_MICROS, HistogramTotals};
use longboat_engine::{Counted, HostShared, Operation};
use longboat_rsm::measure::FailureCause;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// What a host has done since it opened, returned by [`NodeHost::activity`](crate::NodeHost::activity).
///
/// All counts are cumulative. For rates and recent latencies, compare two samples; see [`Latencies::since`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Activity {
    /// The time of this sample on the host's monotonic clock. Only differences are meaningful.
    pub clock_micros: u64,
    /// Whether [`record_requests`](crate::MetricsOptions::record_requests) is set. If not, all fields below except
    /// `elections` stay zero.
    pub recording: bool,
    /// The latencies of the proposals that were submitted to this host and applied, from submission to result.
    pub proposals: Latencies,
    /// The latencies of the linearizable reads that this host answered, from submission to answer.
    pub reads: Latencies,
    /// The latencies of the log's writes and syncs.
    pub fsyncs: Latencies,
    /// The durations of the state machine calls that applied entries.
    pub applies: Latencies,
    /// The entries that were applied, on whichever host they were proposed.
    pub applied_entries: u64,
    /// The proposals that were refused or failed.
    pub failed_proposals: u64,
    /// The linearizable reads that were refused or failed.
    pub failed_reads: u64,
    /// The elections that this host's replicas started.
    pub elections: u64,
}

impl Activity {
    pub(crate) fn of(host: &HostShared) -> Self {
        let metrics = &host.metrics;
        let failed = |operation| FailureCause::ALL.iter().map(|&cause| metrics.failures(operation, cause)).sum();
        Self {
            clock_micros: host.clock.now().0 / 1000,
            recording: metrics.is_recording(),
            proposals: Latencies::of(metrics.requests(Operation::Proposal)),
            reads: Latencies::of(metrics.requests(Operation::Read)),
            fsyncs: Latencies::of(metrics.fsyncs()),
            applies: Latencies::of(metrics.applies()),
            applied_entries: metrics.applied_entries(),
            failed_proposals: failed(Operation::Proposal),
            failed_reads: failed(Operation::Read),
            elections: metrics.events(Counted::Election),
        }
    }
}

/// A histogram of durations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Latencies {
    /// The number of samples.
    pub count: u64,
    /// The sum of all samples.
    pub sum_micros: u64,
    /// Ascending upper bounds in microseconds, each with the number of samples that do not exceed it.
    pub buckets: Vec<(u64, u64)>,
}

impl Latencies {
    fn of(totals: HistogramTotals) -> Self {
        let cumulative = totals.buckets.iter().scan(0, |sum, samples| {
            *sum += samples;
            Some(*sum)
        });
        let buckets = BOUNDS_MICROS.into_iter().zip(cumulative).collect();
        Self { count: totals.buckets.iter().sum(), sum_micros: totals.sum_micros, buckets }
    }

    /// Returns the samples that were added after `earlier`, or all of them if the host has evidently restarted since.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let pairs = self.buckets.iter().zip(&earlier.buckets);
        let buckets: Option<Vec<_>> = pairs.map(|(now, then)| Some((now.0, now.1.checked_sub(then.1)?))).collect();
        match (self.count.checked_sub(earlier.count), buckets) {
            (Some(count), Some(buckets)) if buckets.len() == self.buckets.len() => {
                Self { count, sum_micros: self.sum_micros.saturating_sub(earlier.sum_micros), buckets }
            }
            _ => self.clone(),
        }
    }

    /// Estimates a quantile, such as 0.99, by interpolating within its bucket. The result is at most the last bound.
    ///
    /// Returns `None` if there are no samples, or if `quantile` is not from 0 to 1.
    pub fn quantile(&self, quantile: f64) -> Option<Duration> {
        if self.count == 0 || !(0.0..=1.0).contains(&quantile) {
            return None;
        }
        let rank = quantile * self.count as f64;
        let (mut low, mut below) = (0.0, 0.0);
        for (high, through) in self.buckets.iter().map(|&(high, through)| (high as f64, through as f64)) {
            if through >= rank && through > below {
                low += (high - low) * (rank - below) / (through - below);
                break;
            }
            (low, below) = (high, through);
        }
        Some(Duration::from_micros(low.round() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_engine::util::histogram::Histogram;

    fn latencies(samples: &[(u64, u64)]) -> Latencies {
        let histogram = Histogram::default();
        samples.iter().for_each(|&(micros, count)| histogram.record(micros * 1000, count));
        Latencies::of([&histogram].into_iter().collect())
    }

    #[test]
    fn quantiles_are_interpolated_and_capped() {
        let all = latencies(&[(700, 80), (7_000, 10), (60_000_000, 10)]);
        let micros = |quantile| all.quantile(quantile).map(|duration| duration.as_micros());
        assert_eq!([0.0, 0.4, 0.85, 1.0].map(micros), [500, 750, 7_500, 30_000_000].map(Some));
        assert_eq!([-0.1, 1.1, f64::NAN].map(micros), [None; 3]);
        assert_eq!(latencies(&[]).quantile(0.5), None);
    }

    #[test]
    fn a_difference_has_the_new_samples_or_all_after_a_restart() {
        let (earlier, later) = (latencies(&[(700, 80)]), latencies(&[(700, 80), (7_000, 10)]));
        assert_eq!(later.since(&earlier), latencies(&[(7_000, 10)]));
        assert_eq!(earlier.since(&later), earlier);
        assert_eq!(later.since(&Latencies::default()), later);
    }
}
