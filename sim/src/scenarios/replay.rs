//! Scenarios for reproducibility: a seed replays identically, and its shrunk form fails in the same way.

use crate::runner::campaign;
use crate::runner::reduce::{Reduction, shrink};
use crate::runner::report::run;
use crate::swarm::FaultKind;
use crate::world::Trace;

/// Seeds that a campaign runs twice, in whose worlds replicas are stopped on hosts with several others.
const TWICE: [u64; 2] = [399, 599];

/// A host that stops a replica tells all others of it.
pub fn a_second_run_of_a_seed_is_the_same_run() {
    for seed in TWICE {
        let mut found = None;
        campaign::run(
            seed..seed + 1,
            1,
            |seed| run(seed, Trace::default()),
            |report| {
                found.clone_from(&report.violation);
                true
            },
        );
        assert_eq!(found, None, "seed {seed}");
    }
}

/// A world that shows its bug under one schedule and no other.
pub fn a_smaller_world_fails_as_it_was_seen_to() {
    let fails = |with: &[Reduction]| {
        let shows = with.is_empty() || with.contains(&Reduction::Schedule(2));
        shows.then(|| "a write is lost".to_owned())
    };
    let (smaller, what) = shrink(9, true, fails, |_, _| {}).expect("it fails as it is");
    assert!(!smaller.is_empty(), "no reduction was found");
    assert_eq!(fails(&smaller), Some(what), "{smaller:?}");
}

/// A world that fails in another way without the faults that its bug needs.
pub fn a_smaller_world_fails_alike() {
    let needs = Reduction::Without(FaultKind::Kill);
    let fails = |with: &[Reduction]| {
        let what = if with.contains(&needs) { "a group makes no progress" } else { "a write is lost" };
        Some(what.to_owned())
    };
    // The first seed that has this fault.
    let has = |seed: &u64| crate::World::drawn(*seed, true).1.faults.contains(&FaultKind::Kill);
    let seed = (0..1000).find(has).expect("it is one of the first");
    let (smaller, what) = shrink(seed, true, fails, |_, _| {}).expect("it fails as it is");
    assert_eq!(what, "a write is lost", "{smaller:?}");
}
