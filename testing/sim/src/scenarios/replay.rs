//! Scenarios for reproducibility: a seed replays identically, and its shrunk form fails in the same way.

use crate::runner::campaign;
use crate::runner::reduce::{Reduction, shrink};
use crate::runner::report::run;
use crate::swarm::FaultKind;
use crate::world::Trace;

/// Seeds that a campaign runs twice, and in which a host with several peers stops a replica.
const REPLAYED_SEEDS: [u64; 2] = [399, 599];

/// Stopping a replica notifies every peer, which must happen in a deterministic order.
pub fn a_second_run_of_a_seed_is_the_same_run() {
    for seed in REPLAYED_SEEDS {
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

/// If a reduced run fails under only one schedule, the shrinker's result must include that schedule.
pub fn a_smaller_world_fails_as_it_was_seen_to() {
    let fails = |with: &[Reduction]| {
        let shows = with.is_empty() || with.contains(&Reduction::Schedule(2));
        shows.then(|| "a write is lost".to_owned())
    };
    let (smaller, what) = shrink(9, true, fails, |_, _| {}).expect("it fails as it is");
    assert!(!smaller.is_empty(), "no reduction was found");
    assert_eq!(fails(&smaller), Some(what), "{smaller:?}");
}

/// The shrinker rejects a reduction that makes the run fail in a different way.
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
