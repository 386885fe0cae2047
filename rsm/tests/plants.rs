//! Every planted bug of this crate is caught by a scenario.
#![allow(clippy::unwrap_used, unreachable_pub, dead_code)]

#[path = "scenarios/guards.rs"]
mod guards;
#[path = "scenarios/recoveries.rs"]
mod recoveries;
#[path = "scenarios/support.rs"]
mod support;

use longboat_raft::plant;

fn main() {
    let guards = [guards::GUARDS, recoveries::GUARDS].concat();
    for (_, scenario) in &guards {
        scenario();
    }
    let missed: Vec<_> = guards
        .iter()
        .filter(|(name, scenario)| {
            plant::set(Some(name));
            let outcome = std::panic::catch_unwind(scenario);
            plant::set(None);
            // Read by whoever puts all crates' planted bugs into one table: how many scenarios notice, of how many.
            println!("{name} {} of 1", u32::from(outcome.is_err()));
            outcome.is_ok()
        })
        .map(|(name, _)| *name)
        .collect();
    assert!(missed.is_empty(), "not caught: {missed:?}");
}
