//! The whole crate in the simulator's mixed workload. See `docs/internals/simulation.md`.

mod backups;
mod caches;
mod checker;
mod clients;
mod consumer;
mod convergence;
mod episodes;
mod losses;
mod owners;
mod workload;

use longboat_range_sim::{run_seed, run_seeds};
use workload::Workload;

/// The seeds of an ordinary test run.
const SEEDS: u64 = 11;

#[test]
fn every_key_has_one_owner_with_every_acknowledged_write() {
    let events = [
        "writes",
        "splits",
        "merges",
        "backups",
        "restores",
        "online restores",
        "rollbacks",
        "recoveries",
        "faults",
        "calls at front ends",
        "notices",
        "current lists in caches",
    ];
    run_seeds(SEEDS, &events, Workload::start);
}

#[test]
fn a_seed_determines_its_run() {
    assert_eq!(run_seed(3, Workload::start), run_seed(3, Workload::start));
}
