//! Runs all scenarios, each in its own process, and tabulates the results.

use crate::BoxError;
use crate::report::figures;
use serde_json::{Map, Value};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// Every run: a title, and the arguments.
const RUNS: &[(&str, &str)] = &[
    ("the machine", "probe"),
    ("the range store, 64 clients", "ycsb --clients 64 --workloads a,c,e --duration 5"),
    ("the range store, 256 clients", "ycsb --clients 256 --workloads a,c,e --duration 5"),
    ("the range store, 1,000 clients", "ycsb --clients 1000 --workloads a,c,e --duration 5"),
    ("256 clients, 1 group", "clients --groups 1 --duration 6"),
    ("256 clients, 100 groups", "clients --groups 100 --duration 6"),
    ("256 clients, 1,000 groups", "clients --groups 1000 --duration 6"),
    ("256 clients, 10,000 groups", "clients --groups 10000 --duration 6"),
    ("256 clients, 30,000 groups", "clients --groups 30000 --duration 6"),
    ("256 clients, 100,000 groups", "clients --groups 100000 --duration 6"),
    ("16 clients", "clients --clients 16 --duration 6"),
    ("4,096 clients", "clients --clients 4096 --duration 6"),
    ("256 clients, 95% reads", "clients --reads 95 --duration 6"),
    ("256 clients, 25 hosts", "clients --hosts 25 --duration 6"),
    ("clients offer 10,000/s", "clients --rate 10000 --warmup 2 --duration 4"),
    ("clients offer 25,000/s", "clients --rate 25000 --warmup 2 --duration 4"),
    ("clients offer 50,000/s", "clients --rate 50000 --warmup 2 --duration 4"),
    ("clients offer 100,000/s", "clients --rate 100000 --warmup 2 --duration 4"),
    ("clients offer 200,000/s", "clients --rate 200000 --warmup 2 --duration 4"),
    ("clients offer 400,000/s", "clients --rate 400000 --warmup 2 --duration 4"),
    ("clients after a surge", "clients --duration 5 --surge 30"),
    ("failover, 10,000 groups", "failover --groups 10000"),
    ("failover, 100,000 groups", "failover --groups 100000"),
    ("gray: a witness and a crash in a burst", "gray --case witness --duration 8"),
    ("gray: a stalled disk", "gray --case hung-disk --duration 8"),
    ("gray: a stuck worker", "gray --case stuck-worker --duration 8"),
    ("gray: a slow disk", "gray --case slow-disk"),
    ("gray: 5,000 groups lose their quorum", "gray --case lost-quorums --duration 8"),
    ("gray: creating groups beside an unreachable host", "gray --case silent-host --duration 8"),
    ("gray: a client is cut from the leaders", "gray --case partial-partition"),
    ("gray: a follower loads a snapshot for 15 s", "gray --case slow-load"),
    ("gray: a decommission with a slow target", "gray --case slow-target"),
    ("gray: a rolling restart after missed splits", "gray --case missed-splits"),
    ("batch calls: one client", "throughput --groups 1 --inflight 1 --warmup 1 --duration 4"),
    ("batch calls: one group, shallow", "throughput --groups 1 --inflight 64 --warmup 2 --duration 5"),
    ("batch calls: one group", "throughput --groups 1 --inflight 2048 --warmup 2 --duration 5"),
    ("batch calls: one group, 1 KB", "throughput --groups 1 --inflight 2048 --payload 1024 --warmup 2 --duration 5"),
    ("batch calls: 48 groups, shallow", "throughput --groups 48 --inflight 16 --warmup 2 --duration 5"),
    ("batch calls: 48 groups", "throughput --groups 48 --inflight 256 --warmup 2 --duration 5"),
    ("batch calls: 48 groups, deep", "throughput --groups 48 --inflight 2048 --warmup 2 --duration 5"),
    ("batch calls: 48 groups, 1 KB", "throughput --groups 48 --inflight 256 --payload 1024 --warmup 2 --duration 5"),
    (
        "batch calls: 48 groups, 1 KB, snapshots",
        "throughput --groups 48 --inflight 256 --payload 1024 --snapshot-entries 20000 --warmup 2 --duration 5",
    ),
    ("batch calls: 1,000 groups", "throughput --groups 1000 --inflight 16 --warmup 2 --duration 5"),
    ("batch calls: 1,000 groups, deep", "throughput --groups 1000 --inflight 128 --warmup 2 --duration 5"),
    ("batch calls: 10,000 groups, shallow", "throughput --groups 10000 --inflight 1 --warmup 4 --duration 6"),
    ("batch calls: 10,000 groups", "throughput --groups 10000 --inflight 4 --warmup 4 --duration 6"),
    ("batch calls: 48 groups, reads", "throughput --groups 48 --inflight 256 --reads 100 --warmup 2 --duration 4"),
    ("batch calls: 1,000 groups, reads", "throughput --groups 1000 --inflight 16 --reads 100 --warmup 2 --duration 4"),
    ("batch calls: 48 groups, half reads", "throughput --groups 48 --inflight 256 --reads 50 --warmup 2 --duration 4"),
    ("one group takes half", "skewed --warmup 2 --duration 4"),
    ("a slow follower", "slow-follower --warmup 2 --duration 4"),
    ("a dead follower", "dead-follower --warmup 2 --duration 4"),
    ("creating 10,000 groups", "create --groups 10000"),
    ("restarting 10,000 groups", "restart --groups 10000 --entries 1000000"),
    ("the log store, 48 x 16", "journal --groups 48 --per-group 16 --duration 4"),
    ("the log store, 1,000 x 1", "journal --groups 1000 --per-group 1 --duration 4"),
    ("killed under load", "kill --rounds 3"),
    ("replicas replaced", "replace --groups 200"),
];

/// The fields that the table shows if a run has them, each with its label. A slash descends into an object.
const COLUMNS: &[(&str, &str)] = &[
    ("proposals_per_s", "proposals/s"),
    ("reads_per_s", "reads/s"),
    ("load_per_s", "load, puts/s"),
    ("a_per_s", "A, requests/s"),
    ("c_per_s", "C, requests/s"),
    ("e_per_s", "E, requests/s"),
    ("a_p99_us", "p99 of A, us"),
    ("c_p99_us", "p99 of C, us"),
    ("worse_per_s", "degraded proposals/s"),
    ("throughput_ratio", "ratio"),
    ("p99_ratio", "ratio of p99"),
    ("entries_per_s", "entries/s"),
    ("cpu_us_per_op", "CPU us per operation"),
    ("writer_cpu_us_per_entry", "writer's CPU us per entry"),
    ("p50_us", "p50 us"),
    ("p99_us", "p99 us"),
    ("leaderless", "not ready: groups without a leader"),
    ("elections", "elections"),
    ("surge/recovered_s", "recovered within s"),
    ("longest_pause_s", "longest pause in s"),
    ("leaders_left_s", "leaders left after s"),
    ("create/leaders_s", "created after s"),
    ("loss/served_max_s", "served after a host's loss in s"),
    ("loss/leaders_s", "all leaders after the loss in s"),
    ("restart/leaders_s", "restarted after s"),
    ("create_s", "created after s"),
    ("open_s", "open after s"),
    ("leaders_s", "all leaders after s"),
    ("all_written_s", "all written after s"),
    ("reopen_s", "reopened in s"),
    ("rss_per_replica_kb", "KB per replica"),
    ("peak_rss_mb", "peak MB"),
    ("replaced", "replaced"),
    ("resumed", "resumed"),
    ("acknowledged", "acknowledged"),
    ("lost", "lost"),
    ("errors", "errors"),
];

/// What to do with the results.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Also write `latest.json`, `latest.md` and the plots (SVG) to this directory.
    #[arg(long)]
    pub out: Option<PathBuf>,
    /// Run only the benchmarks whose title contains this text.
    #[arg(long)]
    pub only: Option<String>,
    /// Runs of each plotted benchmark. The report has their median rate and latencies, and the plots show their range.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
}

/// One run and its line of JSON.
struct Outcome {
    title: &'static str,
    arguments: &'static str,
    report: Map<String, Value>,
}

/// Runs all scenarios in directories under `dir`; returns what to print.
///
/// # Errors
/// When a scenario fails, or the results can't be written.
pub fn run(options: &Options, dir: &Path, is_json: bool) -> Result<String, BoxError> {
    let begun = Instant::now();
    let wanted = |title: &str| options.only.as_ref().is_none_or(|part| title.contains(part.as_str()));
    let runs: Vec<_> = RUNS.iter().filter(|(title, _)| wanted(title)).collect();
    let mut outcomes = Vec::new();
    for (n, &&(title, arguments)) in runs.iter().enumerate() {
        progress(&format!("[{:3.0} s] {}/{}: {title}", begun.elapsed().as_secs_f64(), n + 1, runs.len()));
        outcomes.push(Outcome { title, arguments, report: one(arguments, dir)? });
    }
    let plotted = outcomes.iter_mut().filter(|outcome| figures::is_plotted("latest.json", &outcome.json()));
    let mut plotted: Vec<_> = plotted.map(|outcome| (vec![outcome.report.clone()], outcome)).collect();
    // The benchmarks take turns, so that a drift of the machine shows in the spread and not in the shape of a line.
    for round in 2..=options.runs {
        for (reports, outcome) in &mut plotted {
            progress(&format!("[{:3.0} s] run {round}: {}", begun.elapsed().as_secs_f64(), outcome.title));
            reports.push(one(outcome.arguments, dir)?);
            outcome.report = median(reports);
        }
    }
    progress(&format!("[{:3.0} s] done\n", begun.elapsed().as_secs_f64()));
    let json: Vec<Value> = outcomes.iter().map(Outcome::json).collect();
    let json = serde_json::to_string(&json)?;
    let table = table(&outcomes);
    if let Some(out) = &options.out {
        std::fs::create_dir_all(out)?;
        std::fs::write(out.join("latest.json"), format!("{json}\n"))?;
        let mut page = markdown(&outcomes);
        for (title, file) in figures::draw(out, "latest.json")? {
            page.push_str(&format!("\n![{title}]({file})\n"));
        }
        std::fs::write(out.join("latest.md"), page)?;
    }
    Ok(if is_json { json } else { table })
}

/// Prints progress. On a terminal, `text` overwrites the previous line. Elsewhere it gets a new line.
fn progress(text: &str) {
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K{text}");
    } else {
        eprintln!("{}", text.trim_end());
    }
}

fn one(arguments: &str, dir: &Path) -> Result<Map<String, Value>, BoxError> {
    let output = Command::new(std::env::current_exe()?)
        .args(arguments.split(' '))
        .arg("--json")
        .arg("--dir")
        .arg(dir)
        .stderr(Stdio::inherit())
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let line = text.lines().rfind(|line| line.starts_with('{'));
    match line {
        Some(line) if output.status.success() => Ok(serde_json::from_str(line)?),
        _ => Err(format!("`longboat-bench {arguments}` failed: {}, {text}", output.status).into()),
    }
}

/// The report with the median rate, with the median of each latency, and with each run's plotted figures in `runs`.
/// The median of an even number is the lower of the middle two.
fn median(reports: &[Map<String, Value>]) -> Map<String, Value> {
    let middle = |field: &str| {
        let number = |report: &Map<String, Value>| report.get(field).and_then(Value::as_f64).unwrap_or(0.0);
        let mut sorted = Vec::from_iter(reports);
        sorted.sort_by(|a, b| number(a).total_cmp(&number(b)));
        sorted[(sorted.len() - 1) / 2]
    };
    let mut report = middle("proposals_per_s").clone();
    let phases = figures::YCSB_PHASES.iter().flat_map(|(_, fields)| *fields);
    let plotted = figures::WRITES.into_iter().chain(phases);
    for field in plotted.clone().chain(["p50_us", "p999_us", "max_us"]) {
        report.extend(middle(field).get(field).map(|value| (field.to_owned(), value.clone())));
    }
    let figures_of = |run: &Map<String, Value>| -> Value {
        plotted.clone().filter_map(|field| Some((field, run.get(field)?.clone()))).collect()
    };
    report.insert("runs".to_owned(), reports.iter().map(figures_of).collect());
    report
}

impl Outcome {
    fn json(&self) -> Value {
        let mut report = self.report.clone();
        report.insert("title".to_owned(), self.title.into());
        report.insert("arguments".to_owned(), self.arguments.into());
        Value::Object(report)
    }

    fn number(&self, field: &str) -> Option<f64> {
        let mut path = field.split('/');
        let first = self.report.get(path.next()?)?;
        path.try_fold(first, |object, name| object.get(name))?.as_f64()
    }

    /// The figures of this run that the table shows. The machine's own figures keep their descriptive names.
    fn shown(&self) -> Vec<(&str, f64)> {
        if self.arguments == "probe" {
            return flat(&self.report);
        }
        let zero = |field: &str| matches!(field, "proposals_per_s" | "reads_per_s" | "leaderless" | "errors");
        let column = |&(field, name): &(&str, &'static str)| {
            self.number(field).filter(|v| !(*v == 0.0 && zero(field))).map(|v| (name, v))
        };
        let runs = self.report.get("runs").and_then(Value::as_array).map(|runs| ("median of", runs.len() as f64));
        COLUMNS.iter().filter_map(column).chain(runs).collect()
    }
}

/// Numbers, and the medians of pairs of quantiles.
fn flat(report: &Map<String, Value>) -> Vec<(&str, f64)> {
    let number = |v: &Value| v.as_f64().or_else(|| v.get("p50").and_then(Value::as_f64));
    report.iter().filter_map(|(name, v)| number(v).map(|v| (name.as_str(), v))).collect()
}

fn amount(value: f64) -> String {
    if value.abs() >= 100.0 || value == value.trunc() { format!("{value:.0}") } else { format!("{value:.3}") }
}

fn table(outcomes: &[Outcome]) -> String {
    let figures =
        |outcome: &Outcome| Vec::from_iter(outcome.shown().iter().map(|(name, v)| format!("{name} {}", amount(*v))));
    crate::report::rows(&Vec::from_iter(outcomes.iter().map(|outcome| (outcome.title, figures(outcome).join(", ")))))
}

fn markdown(outcomes: &[Outcome]) -> String {
    let mut out = String::from(
        "# Benchmark report\n\n`make bench-report` writes this page. Except for the range store's, the loads run on a counter \
         in memory. [Performance](../reference/performance.md) describes the machine and the loads.\n\n\
         | run | arguments | result |\n| --- | --- | --- |\n",
    );
    for outcome in outcomes {
        let shown: Vec<String> = outcome.shown().iter().map(|(name, v)| format!("{name} {}", amount(*v))).collect();
        out.push_str(&format!("| {} | `{}` | {} |\n", outcome.title, outcome.arguments, shown.join("; ")));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn outcome(arguments: &'static str, json: &str) -> Outcome {
        Outcome { title: "t", arguments, report: serde_json::from_str(json).expect("an object") }
    }

    #[test]
    fn the_table_shows_fields_of_nested_objects() {
        let text = table(&[outcome("failover", r#"{"create":{"leaders_s":2.0},"loss":{"leaders_s":null}}"#)]);
        assert_eq!(text.trim_end(), "  t  created after s 2");
    }

    #[test]
    fn repeated_runs_give_the_median_rate_and_the_median_latency() {
        let runs =
            json!([(30, 2), (10, 1), (20, 9)].map(|(rate, p99)| json!({ "proposals_per_s": rate, "p99_us": p99 })));
        let reports: Vec<_> = serde_json::from_value(runs.clone()).expect("objects");
        assert_eq!(Value::Object(median(&reports)), json!({ "proposals_per_s": 20, "p99_us": 2, "runs": runs }));
    }

    #[test]
    fn table_omits_figures_that_a_run_lacks() {
        let text = table(&[outcome("throughput", r#"{"proposals_per_s":12345.6,"reads_per_s":0.0,"p99_us":1.25}"#)]);
        assert_eq!(text.trim_end(), "  t  proposals/s 12346, p99 us 1.250");
    }
}
