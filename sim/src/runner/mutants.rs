//! Every planted bug against whatever is to catch it, within a budget each.
//!
//! A bug is looked for by the models that name it, then by the scenario of silent groups that is its guard, then, if whole
//! worlds are known to catch it within few seeds, by those; then by the tests of the crate that it is planted in, which are
//! run by `cargo test` once and whose table is read; and what none of these knows is looked for by worlds until its budget is
//! spent. A row says which it was. [`worlds`] asks worlds alone: which bugs would be found by chance?
//!
//! Must not know: what a bug breaks.

use crate::model::{self, Limits};
use crate::scenarios::DETECTORS;
use crate::{Trace, run};
use longboat_raft::plant;
use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

/// The distinct states of a model in which a bug that it names must show.
const STATES: usize = 2_000_000;

/// What became of one planted bug.
#[derive(Clone, Debug, Default)]
pub struct Row {
    /// Its name.
    pub name: &'static str,
    /// What caught it; nothing if it was not caught.
    pub by: Option<String>,
    /// Seeds that were run.
    pub seeds: u64,
    /// Simulated time, in nanoseconds.
    pub nanos: u64,
    /// States of models that were visited.
    pub states: usize,
    /// Time taken, in seconds; that of a crate's tests is not told apart by bug.
    pub seconds: f64,
}

impl Row {
    /// Simulated time, in hours.
    pub fn hours(&self) -> f64 {
        self.nanos as f64 / 3600e9
    }
}

/// What the tests of crates catch.
struct Tests {
    caught: BTreeSet<String>,
}

impl Tests {
    /// Runs them.
    fn run() -> Self {
        const PACKAGES: [&str; 6] =
            ["longboat-raft", "longboat-rsm", "longboat-logdb", "longboat-transport", "longboat-engine", "longboat"];
        let mut tables = PACKAGES.map(|package| Self::of(package, "plants").unwrap_or_default()).to_vec();
        let orders = ["longboat-rsm", "longboat-engine"].map(|package| Self::of(package, "interleavings"));
        tables.extend(orders.into_iter().flatten());
        // A line for each bug: its name, how many of its guards notice, of how many.
        let whole = |line: &str| {
            let words: Vec<&str> = line.split_whitespace().collect();
            matches!(words[..], [_, n, "of", m, ..] if n == m && n != "0").then(|| words[0].to_owned())
        };
        Self { caught: tables.iter().flat_map(|table| table.lines()).filter_map(whole).collect() }
    }

    /// What a crate's tests of planted bugs print; nothing if they fail.
    fn of(package: &str, test: &str) -> Option<String> {
        let arguments = ["test", "--quiet", "--release", "-p", package, "--features", "plant", "--test", test];
        let done = Command::new(env!("CARGO")).current_dir(env!("CARGO_MANIFEST_DIR")).args(arguments).output().ok()?;
        if !done.status.success() {
            // Else worlds would look for all that they know of, for very long.
            let why = String::from_utf8_lossy(&done.stderr);
            eprintln!("the tests of {package} fail, and count for nothing: {}", why.trim());
        }
        done.status.success().then(|| String::from_utf8_lossy(&done.stdout).into_owned())
    }
}

/// The bugs of these names, in the order of the registry; all if no name is given.
fn named(only: &[String]) -> impl Iterator<Item = &'static str> + '_ {
    crate::plants::all()
        .into_iter()
        .map(|(name, _)| name)
        .filter(move |name| only.is_empty() || only.iter().any(|only| only == name))
}

/// Plants these bugs in turn, or every one if none is named, and looks for each in whole worlds alone, from seed 0 on. `told` is given each
/// row as it is known.
pub fn worlds(only: &[String], budget: Duration, mut told: impl FnMut(&Row)) -> Vec<Row> {
    named(only)
        .map(|name| {
            let begun = Instant::now();
            let mut row = Row { name, ..Row::default() };
            plant::set(Some(name));
            by_worlds(&mut row, begun, budget);
            plant::set(None);
            row.seconds = begun.elapsed().as_secs_f64();
            told(&row);
            row
        })
        .collect()
}

/// Plants these bugs in turn, or every one if none is named. `told` is given each row as it is known.
pub fn all(only: &[String], budget: Duration, mut told: impl FnMut(&Row)) -> Vec<Row> {
    let mut tests = None;
    named(only)
        .map(|name| {
            let begun = Instant::now();
            let mut row = Row { name, ..Row::default() };
            plant::set(Some(name));
            by_models(&mut row);
            by_scenarios(&mut row);
            if crate::plants::IN_WORLDS.contains(&name) {
                by_worlds(&mut row, begun, budget);
            }
            plant::set(None);
            row.seconds = begun.elapsed().as_secs_f64();
            if row.by.is_none() && tests.get_or_insert_with(Tests::run).caught.contains(name) {
                row.by = Some("the tests of its crate".to_owned());
            }
            if row.by.is_none() && !crate::plants::IN_WORLDS.contains(&name) {
                let begun = Instant::now();
                plant::set(Some(name));
                by_worlds(&mut row, begun, budget);
                plant::set(None);
                row.seconds += begun.elapsed().as_secs_f64();
            }
            told(&row);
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
        row.by = Some("a scenario of whole hosts".to_owned());
    }
}

fn by_worlds(row: &mut Row, begun: Instant, budget: Duration) {
    while row.by.is_none() && begun.elapsed() < budget {
        let report = run(row.seeds, Trace::default());
        row.by = report.violation.map(|_| format!("simulator seed {}", row.seeds));
        row.seeds += 1;
        row.nanos += report.counts.nanos;
    }
}

/// The table of `docs/planted-bugs.md`, row by row.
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

/// All rows and their sum, as one line of JSON.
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
