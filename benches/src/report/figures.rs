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
    lines: Lines,
    shows: fn(&Value) -> bool,
}

/// Which lines a run adds a point to.
enum Lines {
    /// The line of this name. The runs of a line differ only in the field on the axis.
    Named(fn(&Value) -> Option<String>),
    /// A line for each of [`YCSB_PHASES`].
    Ycsb,
}

/// The name of a phase's line, and the fields of its rate and its p99.
pub const YCSB_PHASES: [(&str, [&str; 2]); 4] = [
    ("Load", ["load_per_s", "load_p99_us"]),
    ("Half reads (A)", ["a_per_s", "a_p99_us"]),
    ("Only reads (C)", ["c_per_s", "c_p99_us"]),
    ("Short scans (E)", ["e_per_s", "e_p99_us"]),
];

/// The fields of the rate and the p99 of any other run.
pub const WRITES: [&str; 2] = ["proposals_per_s", "p99_us"];

const FIGURES: &[Figure] = &[
    Figure {
        file: "clients-groups.svg",
        title: "A counter in memory: 256 clients write 128 bytes",
        source: "latest.json",
        axis: ("groups", "Groups", Scale::Log),
        lines: Lines::Named(system),
        shows: |run| run["arguments"].as_str().is_some_and(|text| text.starts_with("clients --groups")),
    },
    Figure {
        file: "clients-load.svg",
        title: "A counter in memory: an open loop writes 128 bytes to 1,000 groups",
        source: "latest.json",
        axis: ("rate", "Offered writes per second", Scale::Linear),
        lines: Lines::Named(system),
        shows: |run| run["arguments"].as_str().is_some_and(|text| text.starts_with("clients --rate")),
    },
    Figure {
        file: "latest.svg",
        title: "A counter in memory: batch calls write 16 bytes",
        source: "latest.json",
        axis: ("inflight", "Writes in flight per group", Scale::Log),
        lines: Lines::Named(|run| {
            run["groups"].as_u64().map(|n| format!("{} group{}", plot::with_commas(n), if n == 1 { "" } else { "s" }))
        }),
        shows: |run| run["scenario"] == "throughput" && run["payload"] == 16 && run["reads_per_s"] == 0.0,
    },
    Figure {
        file: "compare.svg",
        title: "A counter in memory: synced writes of 128 bytes to 1,000 groups",
        source: "compare.json",
        axis: ("clients", "Independent clients", Scale::Log),
        lines: Lines::Named(system),
        shows: |run| {
            let is_plain = run["groups"] == 1000 && run["hosts"] == 3 && run["reads"] == 0;
            let is_counter = ["variant", "range_store"].iter().all(|name| run[name].as_str().is_none_or(str::is_empty));
            is_plain && is_counter && run["clients"].as_u64() > Some(0)
        },
    },
    Figure {
        file: "range-store.svg",
        title: "The range store on RocksDB: YCSB on 400,000 rows of 1 KB",
        source: "latest.json",
        axis: ("clients", "Independent clients", Scale::Log),
        lines: Lines::Ycsb,
        shows: |run| run["arguments"].as_str().is_some_and(|text| text.starts_with("ycsb ")),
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
        let lines = |run: &Value| match self.lines {
            Lines::Named(name) => Vec::from_iter(name(run).map(|name| (name, WRITES))),
            Lines::Ycsb => YCSB_PHASES.map(|(name, fields)| (name.to_owned(), fields)).to_vec(),
        };
        let point = |run: &Value, (line, [rate, p99]): (String, [&str; 2])| {
            let x = run[self.axis.0].as_f64()?;
            Some(Point { line, x, per_s: spread(run, rate, 1.0)?, p99_ms: spread(run, p99, 1e3)? })
        };
        let shown = runs.iter().filter(|run| (self.shows)(run));
        shown.flat_map(|run| lines(run).into_iter().filter_map(|line| point(run, line))).collect()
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
    fn each_phase_of_ycsb_has_its_own_line_over_the_clients() {
        let run = json!({ "arguments": "ycsb --clients 64", "clients": 64, "load_per_s": 10.0, "load_p99_us": 2000.0,
            "c_per_s": 30.0, "c_p99_us": 1000.0 });
        let points = FIGURES[4].points(&[run]);
        let seen = Vec::from_iter(points.iter().map(|it| (&*it.line, it.x, it.per_s.median, it.p99_ms.median)));
        assert_eq!(seen, [("Load", 64.0, 10.0, 2.0), ("Only reads (C)", 64.0, 30.0, 1.0)]);
    }

    #[test]
    fn a_spread_has_each_run_but_no_latency_for_one_that_completed_nothing() {
        let result = json!({ "p99_us": 5000, "runs": [{ "p99_us": 7000 }, { "proposals_per_s": 0, "p99_us": 1 }] });
        assert_eq!(spread(&result, "p99_us", 1e3), Some(Spread { median: 5.0, runs: vec![7.0, 0.0] }));
    }
}
