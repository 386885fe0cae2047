//! Selects the runs of each plot from the JSON files of a report.

use super::plot::{self, Point};
use crate::BoxError;
use serde_json::Value;
use std::path::Path;

/// A plot of throughput and p99, drawn if any of its runs was made.
struct Figure {
    file: &'static str,
    title: &'static str,
    /// The file with its runs.
    source: &'static str,
    /// The field on the horizontal axis, and its label.
    axis: (&'static str, &'static str),
    shows: fn(&Value) -> bool,
}

const FIGURES: &[Figure] = &[
    Figure {
        file: "clients-groups.svg",
        title: "256 independent clients, writes of 128 bytes",
        source: "latest.json",
        axis: ("groups", "Groups"),
        shows: |run| run["arguments"].as_str().is_some_and(|text| text.starts_with("clients --groups")),
    },
    Figure {
        file: "clients-load.svg",
        title: "Open loop on 1,000 groups, writes of 128 bytes",
        source: "latest.json",
        axis: ("rate", "Offered writes per second"),
        shows: |run| run["arguments"].as_str().is_some_and(|text| text.starts_with("clients --rate")),
    },
    Figure {
        file: "latest.svg",
        title: "Batch calls with deep queues, writes of 16 bytes",
        source: "latest.json",
        axis: ("groups", "Groups"),
        shows: |run| run["payload"] == 16 && run["reads_per_s"] == 0.0 && run["inflight"].as_u64() > Some(1),
    },
    Figure {
        file: "compare.svg",
        title: "1,000 groups on three hosts that share two cores, synced writes of 128 bytes",
        source: "compare.json",
        axis: ("clients", "Independent clients"),
        shows: |run| {
            let is_plain = run["groups"] == 1000 && run["hosts"] == 3 && run["reads"] == 0;
            let is_counter = ["variant", "range_store"].iter().all(|name| run[name].as_str().is_none_or(str::is_empty));
            is_plain && is_counter && run["clients"].as_u64() > Some(0)
        },
    },
];

/// Draws the plots of the JSON file `source` in `dir`. Returns their titles and file names.
///
/// # Errors
/// If that file cannot be read, or a plot cannot be written.
pub fn draw(dir: &Path, source: &str) -> Result<Vec<(&'static str, &'static str)>, BoxError> {
    let path = dir.join(source);
    let text = std::fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let runs: Vec<Value> = serde_json::from_str(&text).map_err(|error| format!("{}: {error}", path.display()))?;
    let mut drawn = Vec::new();
    for figure in FIGURES.iter().filter(|figure| figure.source == source) {
        let points = figure.points(&runs);
        if !points.is_empty() {
            std::fs::write(dir.join(figure.file), plot::throughput_and_p99(figure.title, figure.axis.1, &points)?)?;
            drawn.push((figure.title, figure.file));
        }
    }
    Ok(drawn)
}

impl Figure {
    /// The runs with the most in flight come first, and so are the ones that are shown.
    fn points(&self, runs: &[Value]) -> Vec<Point> {
        let mut shown: Vec<_> = runs.iter().filter(|run| (self.shows)(run)).collect();
        shown.sort_by_key(|run| std::cmp::Reverse(run["inflight"].as_u64()));
        let point = |run: &Value| {
            let (system, x) = (run["system"].as_str()?.to_owned(), run[self.axis.0].as_f64()? as u64);
            Some(Point { system, x, per_s: run["proposals_per_s"].as_f64()?, p99_ms: run["p99_us"].as_f64()? / 1e3 })
        };
        shown.into_iter().filter_map(point).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deepest_run_of_each_number_of_groups_comes_first() {
        let run = |groups: u64, inflight: u64, per_s: f64| {
            serde_json::json!({ "system": "longboat", "groups": groups, "inflight": inflight, "payload": 16,
                "proposals_per_s": per_s, "reads_per_s": 0.0, "p99_us": 5000.0 })
        };
        let points = FIGURES[2].points(&[run(48, 256, 10.0), run(48, 2048, 20.0), run(1000, 16, 5.0), run(1, 1, 1.0)]);
        let seen: Vec<_> = points.iter().map(|p| (p.x, p.per_s, p.p99_ms)).collect();
        assert_eq!(seen, [(48, 20.0, 5.0), (48, 10.0, 5.0), (1000, 5.0, 5.0)]);
    }
}
