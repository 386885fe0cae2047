//! Builds Prometheus text from values that were already collected. It knows nothing of hosts.
//!
//! Only calls that the `prometheus` crate has with and without its `protobuf` feature are used, because an application
//! may enable it.

use super::Latencies;
use prometheus::TextEncoder;
use prometheus::proto::{Bucket, Counter, Gauge, Histogram, LabelPair, Metric, MetricFamily, MetricType};

/// The metric families of one scrape. Names get the prefix `longboat_`.
#[derive(Default)]
pub(super) struct Exposition {
    families: Vec<MetricFamily>,
}

/// A family of counters or of gauges, to which series are added.
pub(super) struct Family<'a>(&'a mut MetricFamily);

impl Exposition {
    pub(super) fn counter(&mut self, name: &str, help: &str) -> Family<'_> {
        Family(self.family(MetricType::COUNTER, name, help))
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str) -> Family<'_> {
        Family(self.family(MetricType::GAUGE, name, help))
    }

    pub(super) fn histogram(&mut self, name: &str, help: &str, latencies: &Latencies) {
        let bucket = |&(bound_micros, samples): &(u64, u64)| {
            let mut bucket = Bucket::default();
            bucket.set_upper_bound(bound_micros as f64 / 1e6);
            bucket.set_cumulative_count(samples);
            bucket
        };
        let (mut metric, mut histogram) = (Metric::default(), Histogram::default());
        histogram.set_bucket(latencies.buckets.iter().map(bucket).collect());
        histogram.set_sample_count(latencies.count);
        histogram.set_sample_sum(latencies.sum_micros as f64 / 1e6);
        metric.set_histogram(histogram);
        self.family(MetricType::HISTOGRAM, name, help).mut_metric().push(metric);
    }

    fn family(&mut self, kind: MetricType, name: &str, help: &str) -> &mut MetricFamily {
        let mut family = MetricFamily::default();
        family.set_name(format!("longboat_{name}"));
        family.set_help(help.to_owned());
        family.set_field_type(kind);
        self.families.push(family);
        self.families.last_mut().expect("one was added")
    }

    /// Encodes the families that have a series.
    pub(super) fn encode(mut self) -> String {
        self.families.retain(|family| !family.get_metric().is_empty());
        TextEncoder::new().encode_to_string(&self.families).expect("each family has a name and a series")
    }
}

impl Family<'_> {
    /// Adds the only series, which has no labels.
    pub(super) fn value(mut self, value: u64) {
        self.series(&[], value as f64);
    }

    /// Adds a series for each value of one label.
    pub(super) fn by<L: ToString>(mut self, label: &str, values: impl IntoIterator<Item = (L, u64)>) {
        for (name, value) in values {
            self.series(&[(label, &name.to_string())], value as f64);
        }
    }

    pub(super) fn series(&mut self, labels: &[(&str, &str)], value: f64) {
        let label = |&(name, value): &(&str, &str)| {
            let mut pair = LabelPair::default();
            pair.set_name(name.to_owned());
            pair.set_value(value.to_owned());
            pair
        };
        let mut metric = Metric::from_label(labels.iter().map(label).collect());
        if self.0.get_field_type() == MetricType::COUNTER {
            let mut counter = Counter::default();
            counter.set_value(value);
            metric.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(value);
            metric.set_gauge(gauge);
        }
        self.0.mut_metric().push(metric);
    }
}
