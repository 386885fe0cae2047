//! Enables each planted bug in turn and reports which checker detects it.
//!
//! The order is: the models that list the bug, its scenario, random seeds if they are known to find it quickly, the
//! interleaving or example tests (through `cargo test`), and finally random seeds until the time budget is spent.
//! [`worlds`] uses only random seeds, to show which bugs would be found by chance.

use crate::model::{self, Limits};
use crate::scenarios::DETECTORS;
use crate::{Trace, run};
use longboat_raft::plant;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// The number of distinct states within which a model must detect a bug that it lists.
const STATES: usize = 2_000_000;

/// The result for one planted bug.
#[derive(Clone, Debug, Default)]
pub struct Row {
    /// The bug's name.
    pub name: &'static str,
    /// The checker that detected the bug, if any.
    pub by: Option<String>,
    /// Seeds that were run.
    pub seeds: u64,
    /// Simulated time, in nanoseconds.
    pub nanos: u64,
    /// Model states visited.
    pub states: usize,
    /// Time taken, in seconds. It excludes `cargo test` runs.
    pub seconds: f64,
}

impl Row {
    /// Simulated time, in hours.
    pub fn hours(&self) -> f64 {
        self.nanos as f64 / 3600e9
    }
}

/// Bugs that need real processes or storage, each with the package and the test in its `plants.rs` that detect it.
const ON_REAL_HOSTS: &[(&str, &str, &str)] = &[
    ("two-of-five", "longboat-drivers", "writes_that_are_lost_are_found"),
    ("storage-not-synced", "longboat-examples", "storage_that_is_not_synced_is_found"),
];

/// The output of the interleaving tests, which run once. They print `NAME 1 of 1` for each bug that they detect.
static INTERLEAVINGS: LazyLock<String> = LazyLock::new(|| {
    ["longboat-rsm", "longboat-engine"].map(|package| cargo_test(package, &["interleavings"])).concat()
});

/// The named bugs in registry order, or all bugs if `only` is empty.
fn named(only: &[String]) -> impl Iterator<Item = &'static str> + '_ {
    crate::plants::all()
        .into_iter()
        .map(|(name, _)| name)
        .filter(move |name| only.is_empty() || only.iter().any(|only| only == name))
}

/// Enables each named bug in turn, or every bug if none is named, and searches with random seeds only.
/// `on_row` gets each result as it completes.
pub fn worlds(only: &[String], budget: Duration, mut on_row: impl FnMut(&Row)) -> Vec<Row> {
    named(only)
        .map(|name| {
            let started = Instant::now();
            let mut row = Row { name, ..Row::default() };
            plant::set(Some(name));
            by_seeds(&mut row, started, budget);
            plant::set(None);
            row.seconds = started.elapsed().as_secs_f64();
            on_row(&row);
            row
        })
        .collect()
}

/// Enables each named bug in turn, or every bug if none is named, and tries all checkers. `on_row` gets each result as
/// it completes.
pub fn all(only: &[String], budget: Duration, mut on_row: impl FnMut(&Row)) -> Vec<Row> {
    named(only)
        .map(|name| {
            let started = Instant::now();
            let mut row = Row { name, ..Row::default() };
            plant::set(Some(name));
            by_models(&mut row);
            by_scenarios(&mut row);
            if crate::plants::is_found_by_seeds(name) {
                by_seeds(&mut row, started, budget);
            }
            plant::set(None);
            row.seconds = started.elapsed().as_secs_f64();
            row.by = row.by.or_else(|| by_tests(name));
            if row.by.is_none() && !crate::plants::is_found_by_seeds(name) {
                let started = Instant::now();
                plant::set(Some(name));
                by_seeds(&mut row, started, budget);
                plant::set(None);
                row.seconds += started.elapsed().as_secs_f64();
            }
            on_row(&row);
            row
        })
        .collect()
}

fn by_models(row: &mut Row) {
    for config in model::all().into_iter().filter(|c| c.plants.contains(&row.name)) {
        if row.by.is_some() {
            return;
        }
        let outcome = model::explore(&config, Limits { states: STATES });
        row.states += outcome.states;
        row.by = outcome.found.map(|_| format!("model {}", config.name));
    }
}

fn by_scenarios(row: &mut Row) {
    let mut detectors = DETECTORS.iter().filter(|(name, _)| *name == row.name);
    if row.by.is_none() && detectors.any(|(_, scenario)| std::panic::catch_unwind(scenario).is_err()) {
        row.by = Some("a simulator scenario".to_owned());
    }
}

fn by_tests(name: &str) -> Option<String> {
    if let Some((_, package, test)) = ON_REAL_HOSTS.iter().find(|(bug, ..)| *bug == name) {
        let passed = cargo_test(package, &["plants", test]).contains("ok. 1 passed");
        return passed.then(|| "a test of the example servers".to_owned());
    }
    INTERLEAVINGS.lines().any(|line| line == format!("{name} 1 of 1")).then(|| "an interleaving test".to_owned())
}

/// Runs a test target, optionally followed by a filter, with planted bugs. Returns its output, or nothing if it fails.
fn cargo_test(package: &str, target: &[&str]) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["test", "--quiet", "--release", "-p", package, "--features", "plant", "--test"]).args(target);
    let error = match cargo.current_dir(env!("CARGO_MANIFEST_DIR")).output() {
        Ok(output) if output.status.success() => return String::from_utf8_lossy(&output.stdout).into_owned(),
        Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        Err(error) => error.to_string(),
    };
    eprintln!("{cargo:?} failed, so its bugs fall back to a slow search by random seeds: {}", error.trim());
    String::new()
}

fn by_seeds(row: &mut Row, started: Instant, budget: Duration) {
    while row.by.is_none() && started.elapsed() < budget {
        let seed = crate::plants::first_seed(row.name) + row.seeds;
        let report = run(seed, Trace::default());
        row.by = report.violation.map(|_| format!("simulator seed {seed}"));
        row.seeds += 1;
        row.nanos += report.counts.nanos;
    }
}

/// Renders the table rows of `docs/internals/planted-bugs.md`.
pub fn page(rows: &[Row]) -> String {
    let line = |row: &Row| {
        let by = row.by.as_deref().unwrap_or("nothing");
        let (seeds, hours) = match row.seeds {
            0 => (String::new(), String::new()),
            seeds => (seeds.to_string(), format!("{:.4}", row.hours())),
        };
        format!("| `{}` | {by} | {seeds} | {hours} |\n", row.name)
    };
    rows.iter().map(line).collect()
}

/// All rows and their totals, as one line of JSON.
pub fn json(rows: &[Row]) -> String {
    let table: Vec<_> = rows
        .iter()
        .map(|row| {
            serde_json::json!({
                "name": row.name,
                "caught": row.by.is_some(),
                "by": row.by,
                "seeds": row.seeds,
                "simulated_hours": row.hours(),
                "states": row.states,
                "seconds": (row.seconds * 1000.0).round() / 1000.0,
            })
        })
        .collect();
    let caught = rows.iter().filter(|row| row.by.is_some()).count();
    serde_json::json!({ "planted": rows.len(), "caught": caught, "rows": table }).to_string()
}
