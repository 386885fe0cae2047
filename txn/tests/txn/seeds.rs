//! Transactions in the simulator's mixed workload. See `docs/internals/simulation.md`.

mod attempt;
mod clients;
mod episodes;
mod history;
mod leases;
mod search;
mod workload;

use longboat_range_sim::{run_seed, run_seeds};
use workload::Workload;

/// The seeds of an ordinary test run.
const SEEDS: u64 = 5;

#[test]
fn every_history_is_strictly_serializable() {
    let events = [
        "commits",
        "reruns",
        "unknown outcomes",
        "killed clients",
        "dropped calls",
        "leases",
        "lost leases",
        "backups",
        "restores",
        "faults",
        "calls at front ends",
    ];
    run_seeds(SEEDS, &events, Workload::start);
}

#[test]
fn a_seed_determines_its_run() {
    assert_eq!(run_seed(1, Workload::start), run_seed(1, Workload::start));
}
