//! `longboat-sim`: runs and replays seeds, checks models, and enables planted bugs.

#![forbid(unsafe_code)]

use clap::{Parser, Subcommand};
use longboat_raft::{GroupId, sometimes};
use longboat_sim::model::{merge, split, txn};
use longboat_sim::runner::campaign;
use longboat_sim::runner::reduce::{Reduction, run_reduced, shrink};
use longboat_sim::{Totals, Trace, model};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Simulation runs allocate heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Deterministic simulation of Longboat hosts, with fault injection and invariant checks.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Seeds to run, as FROM..TO (TO is excluded). The default range also fails if its runs show too little activity.
    #[arg(long, value_parser = seeds, default_value = "0..200")]
    seeds: Range<u64>,
    /// One seed to replay.
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Print a timeline of events.
    #[arg(long, requires = "seed")]
    trace: bool,
    /// With --trace: hide other groups, and show this group's messages.
    #[arg(long, requires = "trace")]
    group: Option<u64>,
    /// Disable the operator, which in half of the runs changes membership, transfers leaders, and stops and removes
    /// replicas.
    #[arg(long)]
    unattended: bool,
    /// Apply reductions as printed by --shrink, such as hosts=3,group=1,without=Kill,calm-network.
    #[arg(long, requires = "seed", value_delimiter = ',')]
    reduce: Vec<Reduction>,
    /// Search for a smaller configuration in which the seed still fails.
    #[arg(long, requires = "seed", conflicts_with = "trace")]
    shrink: bool,
    /// Threads to run seeds on.
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Append results to this file, and resume after the seeds already recorded in it.
    #[arg(long, conflicts_with = "seed")]
    ledger: Option<PathBuf>,
    /// Fail if a coverage point is reached fewer times [default: 20 for 5,000 seeds or more, otherwise 0]
    #[arg(long, value_name = "TIMES")]
    points: Option<u64>,
    /// Print one line of JSON at the end.
    #[arg(long)]
    json: bool,
    /// Enable a planted bug and stop at the first seed that detects it (requires the `plant` feature).
    #[arg(long)]
    plant: Option<String>,
    /// List the bugs that can be planted.
    #[arg(long)]
    list_bugs: bool,
}

/// What to do instead of running seeds.
#[derive(Debug, Subcommand)]
enum Command {
    /// Model-check small groups running the production Raft core, and models of splits, merges and transactions.
    Model {
        /// The configuration to check [default: all]
        #[arg(long)]
        config: Option<String>,
        /// Distinct states to visit per configuration of the Raft core.
        #[arg(long, default_value_t = 1_000_000)]
        states: usize,
        /// Elections of the child in the split configurations, whose states are all visited.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=3))]
        elections: u8,
        /// Print a line of JSON for each configuration.
        #[arg(long)]
        json: bool,
        /// List the configurations.
        #[arg(long)]
        list: bool,
        /// Enable a planted bug and fail unless it is detected (requires the `plant` feature).
        #[arg(long)]
        plant: Option<String>,
    },
    /// Print the fault matrix as Markdown.
    Matrix,
    /// Enable each planted bug in turn and check that it is detected (requires the `plant` feature).
    Mutants {
        /// Time limit of the random search for each bug, such as 10m or 30s.
        #[arg(long, value_parser = humantime::parse_duration, default_value = "10m")]
        budget: Duration,
        /// Print one line of JSON at the end.
        #[arg(long)]
        json: bool,
        /// Print the rows of docs/internals/planted-bugs.md.
        #[arg(long, conflicts_with = "json")]
        page: bool,
        /// Check only these bugs (repeatable or comma-separated).
        #[arg(long, value_delimiter = ',')]
        plant: Vec<String>,
        /// Use only random simulation runs, starting at seed 0; skip models, scenarios and tests.
        #[arg(long)]
        worlds: bool,
    },
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let (from, to) = text.split_once("..").ok_or("expected a range such as 0..200")?;
    let number = |s: &str| s.parse::<u64>().map_err(|e| format!("{s}: {e}"));
    let range = number(from)?..number(to)?;
    if range.is_empty() { Err(format!("the range {text} is empty")) } else { Ok(range) }
}

#[cfg(feature = "plant")]
fn plant_bug(name: &str) -> Result<(), String> {
    check_name(name)?;
    longboat_raft::plant::set(Some(name));
    Ok(())
}

#[cfg(feature = "plant")]
fn check_name(name: &str) -> Result<(), String> {
    let is_known = longboat_sim::plants::all().iter().any(|(known, _)| *known == name);
    if is_known { Ok(()) } else { Err(format!("unknown planted bug {name}: see --list-bugs")) }
}

#[cfg(not(feature = "plant"))]
fn plant_bug(_name: &str) -> Result<(), String> {
    Err("this build has no planted bugs: build with --features plant".to_owned())
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match &arguments.command {
        Some(Command::Model { config, states, elections, json, list, plant }) => {
            return check_models(config.as_deref(), *states, *elections, *json, *list, plant.as_deref());
        }
        Some(Command::Matrix) => {
            print!("{}", longboat_sim::matrix::table::page());
            return ExitCode::SUCCESS;
        }
        Some(Command::Mutants { budget, json, page, plant, worlds }) => {
            return plant_all(plant, *worlds, *budget, *json, *page);
        }
        None => {}
    }
    if arguments.list_bugs {
        for (name, what) in longboat_sim::plants::all() {
            println!("{name:<34} {what}");
        }
        return ExitCode::SUCCESS;
    }
    if let Some(name) = &arguments.plant
        && let Err(error) = plant_bug(name)
    {
        eprintln!("{error}");
        return ExitCode::from(2);
    }
    if arguments.shrink {
        return shrink_seed(&arguments);
    }
    let started = Instant::now();
    let totals = match run_all(&arguments) {
        Ok(totals) => totals,
        Err(error) => {
            eprintln!("{error}");
            return ExitCode::from(2);
        }
    };
    if arguments.json {
        println!("{}", totals.json());
        let speedup = (totals.nanos - totals.nanos_before) as f64 / started.elapsed().as_nanos() as f64;
        let threads = arguments.threads.max(1);
        eprintln!("{:.0} times real time on each of {threads} threads", speedup / threads as f64);
    }
    // A run with a planted bug must find a violation, and any other run must find none.
    let as_expected = (totals.violations > 0) == arguments.plant.is_some();
    if has_enough_coverage(&arguments, &totals) && as_expected { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether the seeds reached every coverage point often enough and showed enough activity.
fn has_enough_coverage(arguments: &Arguments, totals: &Totals) -> bool {
    let is_large = campaign::is_large(totals);
    let least = arguments.points.unwrap_or(if is_large { campaign::POINTS_LEAST } else { 0 });
    let rare = campaign::rarely_met(least, &totals.points_before);
    for (point, count) in &rare {
        eprintln!("coverage point reached only {count} times: {point}");
    }
    let (operations, faults) = totals.density();
    let is_dense = operations >= campaign::OPERATIONS_LEAST && faults >= campaign::FAULTS_LEAST;
    if is_large && !is_dense {
        eprintln!("too little activity: {operations} operations and {faults} faults per simulated minute");
    }
    // These minimum activity counts are calibrated for the default seeds with the full workload. A run that resumes
    // from a `--ledger` file lacks some of the counts.
    let is_default_run = arguments.seeds == campaign::DEFAULT_SEEDS
        && arguments.seed.is_none()
        && arguments.plant.is_none()
        && arguments.ledger.is_none()
        && !arguments.unattended;
    let missing = if is_default_run { campaign::missing_activity(totals) } else { Vec::new() };
    missing.iter().for_each(|what| eprintln!("too little activity: {what}"));
    missing.is_empty() && rare.is_empty() && (is_dense || !is_large)
}

#[cfg(not(feature = "plant"))]
fn plant_all(_only: &[String], _in_worlds: bool, _budget: Duration, _json: bool, _page: bool) -> ExitCode {
    eprintln!("this build has no planted bugs: build with --features plant");
    ExitCode::from(2)
}

#[cfg(feature = "plant")]
fn plant_all(only: &[String], in_worlds: bool, budget: Duration, json: bool, page: bool) -> ExitCode {
    use longboat_sim::runner::mutants;
    if let Err(error) = only.iter().try_for_each(|name| check_name(name)) {
        eprintln!("{error}");
        return ExitCode::from(2);
    }
    std::panic::set_hook(Box::new(|_| {}));
    let on_result = |row: &mutants::Row| {
        let (by, hours) = (row.by.as_deref().unwrap_or("NOT CAUGHT"), row.hours());
        let worlds = format!("{} seeds, {hours:.4} simulated hours", row.seeds);
        eprintln!("{:<34} {by} ({} states, {worlds}, {:.1} s)", row.name, row.states, row.seconds);
    };
    let rows = if in_worlds { mutants::worlds(only, budget, on_result) } else { mutants::all(only, budget, on_result) };
    if json {
        println!("{}", mutants::json(&rows));
    }
    if page {
        print!("{}", mutants::page(&rows));
    }
    // With --worlds an undetected bug is a result, not a failure.
    let as_expected = in_worlds || rows.iter().all(|row| row.by.is_some());
    if as_expected && !rows.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Checks one model configuration, or all of them.
fn check_models(
    config: Option<&str>,
    states: usize,
    elections: u8,
    json: bool,
    list: bool,
    plant: Option<&str>,
) -> ExitCode {
    if list {
        let splits = split::all().into_iter().map(|config| (config.name, config.about));
        let merges = merge::all().into_iter().map(|config| (config.name, config.about));
        let txns = txn::all().into_iter().map(|config| (config.name, config.about));
        let protocols = splits.chain(merges).chain(txns);
        for (name, about) in model::all().iter().map(|config| (config.name, config.about)).chain(protocols) {
            println!("{name:<22} {about}");
        }
        return ExitCode::SUCCESS;
    }
    // The abstract models do not run production code, so planted bugs cannot affect them. Skip them by default
    // with --plant.
    let is_selected = |name: &str| config.map_or(plant.is_none(), |config| config == name);
    let configs = config.map_or_else(model::all, |name| Vec::from_iter(model::named(name)));
    let splits = Vec::from_iter(split::all().into_iter().filter(|config| is_selected(config.name)));
    let merges = Vec::from_iter(merge::all().into_iter().filter(|config| is_selected(config.name)));
    let txns = Vec::from_iter(txn::all().into_iter().filter(|config| is_selected(config.name)));
    if configs.is_empty() && splits.is_empty() && merges.is_empty() && txns.is_empty() {
        eprintln!("unknown configuration {}: see --list", config.unwrap_or_default());
        return ExitCode::from(2);
    }
    if let Some(Err(error)) = plant.map(plant_bug) {
        eprintln!("{error}");
        return ExitCode::from(2);
    }
    // Panics are reported as violations.
    std::panic::set_hook(Box::new(|_| {}));
    let mut violations = 0;
    for config in configs {
        let outcome = model::explore(&config, model::Limits { states });
        if json {
            println!("{}", outcome.json(config.name));
        } else {
            println!("{}: {} states, {} deep, {:.1} s", config.name, outcome.states, outcome.depth, outcome.seconds);
        }
        if let Some(found) = outcome.found {
            violations += 1;
            eprintln!("{}: {} (after {} states)", config.name, found.what, found.states);
            found.trace.iter().for_each(|line| eprintln!("{line}"));
        }
    }
    for config in splits {
        let check = |without: Option<_>| config.check(if without.is_some() { 1 } else { elections }, without);
        violations += usize::from(!check_protocol(config.name, &split::RULES, check, json));
    }
    for config in merges {
        violations += usize::from(!check_protocol(config.name, &merge::RULES, |without| config.check(without), json));
    }
    for config in txns {
        violations += usize::from(!check_protocol(config.name, &txn::RULES, |without| config.check(without), json));
    }
    if (violations > 0) == plant.is_some() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether a configuration of an abstract model has no violation, and fails without each rule that it tests.
fn check_protocol<R: Copy + std::fmt::Debug>(
    name: &str,
    rules: &[(R, &str)],
    check: impl Fn(Option<R>) -> split::Outcome,
    json: bool,
) -> bool {
    let started = Instant::now();
    let split::Outcome { states, depth, counterexample } = check(None);
    let seconds = started.elapsed().as_secs_f64();
    if json {
        let violation = counterexample.as_ref().map(|found| found.what);
        let line = serde_json::json!({
            "config": name, "states": states, "depth": depth, "seconds": seconds, "violation": violation,
        });
        println!("{line}");
    } else {
        println!("{name}: {states} states, {depth} deep, {seconds:.1} s");
    }
    if let Some(found) = counterexample {
        eprintln!("{name}: {found}");
        return false;
    }
    let mut is_sensitive = true;
    for (rule, _) in rules.iter().filter(|(_, config)| *config == name) {
        match check(Some(*rule)).counterexample {
            Some(_) if json => {}
            Some(found) => println!("  without {rule:?}, {found}"),
            None => {
                eprintln!("{name}: no counterexample without {rule:?}");
                is_sensitive = false;
            }
        }
    }
    is_sensitive
}

/// Runs the seeds. With `--ledger`, runs them in blocks and appends each block's results to that file.
fn run_all(arguments: &Arguments) -> Result<Totals, String> {
    if arguments.trace {
        longboat_sim::runner::timeline::show_engine(arguments.group.map(GroupId));
    } else {
        // Panics are reported as violations.
        std::panic::set_hook(Box::new(|_| {}));
    }
    let seeds = arguments.seed.map_or(arguments.seeds.clone(), |seed| seed..seed + 1);
    let Some(ledger) = &arguments.ledger else { return Ok(run_part(arguments, seeds)) };
    let failed = |e: std::io::Error| format!("{}: {e}", ledger.display());
    let commit = commit();
    let known = campaign::resume(ledger, &seeds, &commit).map_err(failed)?;
    let mut totals = known.totals;
    (totals.points_before, totals.nanos_before) = (known.points, totals.nanos);
    if totals.commits.iter().any(|other| *other != commit) {
        let others = &totals.commits;
        eprintln!(
            "seeds before {} ran at {others:?}: only coverage points reached at {commit} are counted",
            known.next
        );
    }
    totals.commits.insert(commit.clone());
    for from in (known.next..seeds.end).step_by(campaign::BLOCK as usize) {
        let part = from..seeds.end.min(from + campaign::BLOCK);
        let before = sometimes::counts();
        let part_totals = run_part(arguments, part.clone());
        let hits: Vec<u64> = sometimes::counts().iter().zip(before).map(|(now, before)| now - before).collect();
        campaign::record(ledger, &commit, &part, &part_totals, &hits).map_err(failed)?;
        totals.extend(&part_totals);
    }
    Ok(totals)
}

fn run_part(arguments: &Arguments, seeds: Range<u64>) -> Totals {
    let trace = Trace { on: arguments.trace, group: arguments.group.map(GroupId) };
    let run_seed = |seed| run_reduced(seed, !arguments.unattended, &arguments.reduce, trace);
    campaign::run(seeds, arguments.threads.max(1), run_seed, |report| {
        let seed = report.seed;
        if arguments.seed.is_some() || report.violation.is_some() {
            eprintln!("seed {seed}: hash {:016x}, {:?}", report.hash, report.counts);
        }
        let Some(violation) = &report.violation else { return true };
        eprintln!("seed {seed}: {violation}");
        eprintln!("replay: {}", replay(arguments, seed, &arguments.reduce));
        arguments.plant.is_none()
    })
}

/// The current commit, if this is a git checkout.
fn commit() -> String {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let git_output =
        std::process::Command::new("git").args(["rev-parse", "--short", "HEAD"]).current_dir(here).output();
    let known = git_output.ok().filter(|o| o.status.success()).and_then(|o| String::from_utf8(o.stdout).ok());
    known.map_or_else(|| "unknown".to_owned(), |text| text.trim().to_owned())
}

fn shrink_seed(arguments: &Arguments) -> ExitCode {
    std::panic::set_hook(Box::new(|_| {}));
    let seed = arguments.seed.expect("--shrink requires --seed");
    let fails = |with: &[Reduction]| run_reduced(seed, !arguments.unattended, with, Trace::default()).violation;
    let on_result = |with: &[Reduction], what: &str| {
        eprintln!("still fails: {what}\n  {}", replay(arguments, seed, with));
    };
    match shrink(seed, !arguments.unattended, fails, on_result) {
        Some((with, what)) => {
            println!("{what}\n{}", replay(arguments, seed, &with));
            ExitCode::SUCCESS
        }
        None => {
            eprintln!("seed {seed} does not fail");
            ExitCode::FAILURE
        }
    }
}

/// The one command that replays a seed.
fn replay(arguments: &Arguments, seed: u64, reductions: &[Reduction]) -> String {
    let features = if arguments.plant.is_some() { " --features plant" } else { "" };
    let mut command = format!("cargo run --release -p longboat-sim{features} -- --seed {seed} --trace");
    if arguments.unattended {
        command += " --unattended";
    }
    if !reductions.is_empty() {
        let list: Vec<String> = reductions.iter().map(ToString::to_string).collect();
        command += &format!(" --reduce {}", list.join(","));
    }
    if let Some(name) = &arguments.plant {
        command += &format!(" --plant {name}");
    }
    command
}
