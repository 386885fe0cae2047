//! The whole crate in the simulator's mixed workload. See `docs/internals/simulation.md`.
//!
//! This file runs the seeds: `LONGBOAT_SEEDS` of them from `LONGBOAT_SEED` on. `LONGBOAT_TRACE=1` prints their
//! timelines.

mod backups;
mod checker;
mod clients;
mod consumer;
mod convergence;
mod episodes;
mod losses;
mod operators;
mod owners;
mod workload;

use crate::support::variable;
use longboat_sim::runner::{report, timeline};
use longboat_sim::{Report, Trace, World};
use std::collections::BTreeMap;
use workload::{Counts, Workload};

/// The seeds of an ordinary test run.
const SEEDS: u64 = 11;

fn run(seed: u64) -> (Report, Counts) {
    let trace = Trace { on: variable("LONGBOAT_TRACE").is_some(), group: None };
    if trace.on {
        timeline::show_engine(None);
    }
    let mut world = World::for_extension(seed, trace);
    let counts = Workload::start(&mut world, seed);
    (report::live(seed, world), counts.take())
}

/// Runs all seeds, also after a failure, and returns how often each kind of event took place.
fn run_all(seeds: impl IntoIterator<Item = u64>) -> BTreeMap<&'static str, u64> {
    let (mut totals, mut failed) = (BTreeMap::new(), Vec::new());
    for seed in seeds {
        let (Report { violation, counts: general, .. }, mut counts) = run(seed);
        let outcomes = general.outcomes;
        counts.extend([("faults", general.faults), ("outages", outcomes.outages)]);
        println!("seed {seed}: {} ms, {:?}, {counts:?}", general.nanos / 1_000_000, general.features);
        counts.into_iter().for_each(|(event, count)| *totals.entry(event).or_default() += count);
        if let Some(violation) = violation {
            println!("LONGBOAT_SEED={seed} fails: {violation}");
            failed.push(seed);
        }
    }
    println!("in all: {totals:?}");
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    totals
}

#[test]
fn every_key_has_one_owner_with_every_acknowledged_write() {
    let first = variable("LONGBOAT_SEED");
    let count = variable("LONGBOAT_SEEDS").unwrap_or(if first.is_some() { 1 } else { SEEDS });
    let totals = run_all((first.unwrap_or(0)..).take(count as usize));
    if first.is_none() && count >= SEEDS {
        for event in [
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
        ] {
            assert!(totals.get(event) > Some(&0), "no {event} took place: {totals:?}");
        }
    }
}

#[test]
fn a_seed_determines_its_run() {
    assert_eq!(run(3), run(3));
}
