//! Runs the seeds: `LONGBOAT_SEEDS` of them from `LONGBOAT_SEED` on. `LONGBOAT_TRACE=1` prints their timelines.

use crate::Counts;
use longboat_sim::runner::{report, timeline};
use longboat_sim::{Report, Trace, World};
use std::cell::RefCell;
use std::rc::Rc;

/// Installs a range store on the hosts of a seed's world, starts the test's tasks, and returns their event counts.
pub type Start = fn(&mut World, u64) -> Rc<RefCell<Counts>>;

/// Runs one seed.
pub fn run_seed(seed: u64, start: Start) -> (Report, Counts) {
    let trace = Trace { on: variable("LONGBOAT_TRACE").is_some(), group: None };
    if trace.on {
        timeline::show_engine(None);
    }
    let mut world = World::for_extension(seed, trace);
    let counts = start(&mut world, seed);
    (report::live(seed, world), counts.take())
}

/// Runs the seeds that the environment variables select, and continues past a failing seed. The default is the first
/// `ordinary` seeds, and each of `events` must then occur in at least one of them.
pub fn run_seeds(ordinary: u64, events: &[&str], start: Start) {
    let first = variable("LONGBOAT_SEED");
    let count = variable("LONGBOAT_SEEDS").unwrap_or(if first.is_some() { 1 } else { ordinary });
    let mut totals = Counts::new();
    let mut failed = Vec::new();
    for seed in (first.unwrap_or(0)..).take(count as usize) {
        let (Report { violation, counts: general, .. }, mut counts) = run_seed(seed, start);
        counts.extend([("faults", general.faults), ("outages", general.outcomes.outages)]);
        println!("seed {seed}: {} ms, {:?}, {counts:?}", general.nanos / crate::MILLI, general.features);
        counts.into_iter().for_each(|(event, count)| *totals.entry(event).or_default() += count);
        if let Some(violation) = violation {
            println!("LONGBOAT_SEED={seed} fails: {violation}");
            failed.push(seed);
        }
    }
    println!("in all: {totals:?}");
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    if first.is_none() && count >= ordinary {
        for event in events {
            assert!(totals.get(event) > Some(&0), "no {event} took place: {totals:?}");
        }
    }
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("the variable is a number"))
}
