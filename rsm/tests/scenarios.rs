//! Tests of the three kinds of state machine, their sessions and their snapshots, through the public API.
#![allow(clippy::unwrap_used, unreachable_pub, dead_code)]

#[path = "scenarios/guards.rs"]
mod guards;
#[path = "scenarios/kinds.rs"]
mod kinds;
#[path = "scenarios/recoveries.rs"]
mod recoveries;
#[path = "scenarios/support.rs"]
mod support;

#[test]
fn every_guard_holds() {
    for (name, scenario) in [guards::GUARDS, recoveries::GUARDS].concat() {
        eprintln!("the scenario for {name}");
        scenario();
    }
}
