//! Selects the runs of each plot from the JSON files of a report.

use super::plot::{self, Point, Scale, Spread};
use crate::BoxError;
use serde_json::Value;
use std::path::Path;

/// A plot of throughput and p99, drawn if any of its runs was made.
struct Figure {
    file: &'static str,
    title: &'static str,
    /// The file with its runs.
    source: &'static str,
    /// The field on the horizontal axis, its label and its scale.
    axis: (&'static str, &'static str, Scale),
    /// The name of a run's line. The runs of a line differ only in the field on the axis.
    line: fn(&Value) -> Option<String>,
    shows: fn(&Value) -> bool,
}

const FIGURES: &[Figure] = &[
    Figure {
        file: "clients-groups.svg",
        title: "256 independent clients, writes of 128 bytes",
        source: "latest.json",
        axis: ("groups", "Groups", Scale::Log),
        line: system,
        shows: |run| run["arguments"].as_str().is_some_and(|text| text.starts_with("clients --groups")),
    },
    Figure {
        file: "clients-load.svg",
        title: "Open loop on 1,000 groups, writes of 128 bytes",
        source: "latest.json",
        axis: ("rate", "Offered writes per second", Scale::Linear),
        line: system,
        shows: |run| run["arguments"].as_str().is_some_and(|text| text.starts_with("clients --rate")),
    },
    Figure {
        file: "latest.svg",
        title: "Batch calls, writes of 16 bytes",
        source: "latest.json",
        axis: ("inflight", "Writes in flight per group", Scale::Log),
        line: |run| {
            run["groups"].as_u64().map(|n| format!("{} group{}", plot::with_commas(n), if n == 1 { "" } else { "s" }))
        },
        shows: |run| run["scenario"] == "throughput" && run["payload"] == 16 && run["reads_per_s"] == 0.0,
    },
    Figure {
        file: "compare.svg",
        title: "1,000 groups on three hosts that share two cores, synced writes of 128 bytes",
        source: "compare.json",
        axis: ("clients", "Independent clients", Scale::Log),
        line: system,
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
            std::fs::write(
                dir.join(figure.file),
                plot::throughput_and_p99(figure.title, (figure.axis.1, figure.axis.2), &points)?,
            )?;
            drawn.push((figure.title, figure.file));
        }
    }
    Ok(drawn)
}

/// Whether a plot of the file `source` shows this run.
pub fn is_plotted(source: &str, run: &Value) -> bool {
    FIGURES.iter().any(|figure| figure.source == source && (figure.shows)(run))
}

impl Figure {
    fn points(&self, runs: &[Value]) -> Vec<Point> {
        let point = |run: &Value| {
            let (line, x) = ((self.line)(run)?, run[self.axis.0].as_f64()?);
            Some(Point { line, x, per_s: spread(run, "proposals_per_s", 1.0)?, p99_ms: spread(run, "p99_us", 1e3)? })
        };
        runs.iter().filter(|run| (self.shows)(run)).filter_map(point).collect()
    }
}

fn system(run: &Value) -> Option<String> {
    run["system"].as_str().map(str::to_owned)
}

/// A field of a result and of each of its `runs`, in multiples of `unit`. It is zero for a run that completed nothing.
fn spread(result: &Value, field: &str, unit: f64) -> Option<Spread> {
    let value = |run: &Value| Some(if run["proposals_per_s"] == 0.0 { 0.0 } else { run[field].as_f64()? / unit });
    let runs = result["runs"].as_array().into_iter().flatten().filter_map(value).collect();
    Some(Spread { median: value(result)?, runs })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn each_number_of_groups_has_its_own_line_over_the_queue_depth() {
        let run = |(groups, inflight): (u64, u64)| {
            json!({ "scenario": "throughput", "groups": groups, "inflight": inflight, "payload": 16,
                "proposals_per_s": 10.0, "reads_per_s": 0.0, "p99_us": 5000.0 })
        };
        let points = FIGURES[2].points(&[(48, 256), (48, 2048), (1000, 16), (1, 1)].map(run));
        let seen: Vec<_> = points.iter().map(|point| (&*point.line, point.x)).collect();
        assert_eq!(seen, [("48 groups", 256.0), ("48 groups", 2048.0), ("1,000 groups", 16.0), ("1 group", 1.0)]);
    }

    #[test]
    fn a_spread_has_each_run_but_no_latency_for_one_that_completed_nothing() {
        let result = json!({ "p99_us": 5000, "runs": [{ "p99_us": 7000 }, { "proposals_per_s": 0, "p99_us": 1 }] });
        assert_eq!(spread(&result, "p99_us", 1e3), Some(Spread { median: 5.0, runs: vec![7.0, 0.0] }));
    }
}
