//! `rolling_upgrade OLD_DIR NEW_DIR [SCENARIO]` upgrades clusters of three processes from the programs of release 0.1.4
//! to those of this checkout. Each directory has `longboat`, `range_redis` and `test_host`.
#![forbid(unsafe_code)]

mod cluster;
mod deployment;
mod finalization;
mod groups;
mod load;
mod ranges;
mod restore;

use cluster::{Build, Builds};
use std::process::ExitCode;
use testkit::process::Result;

const HOSTS: usize = 3;
/// The feature level of release 0.1.4.
const RELEASED_LEVEL: u32 = 4;

type Scenario = fn(&Builds) -> Result;

const SCENARIOS: [(&str, Scenario); 8] = [
    ("groups", |builds| groups::run(builds, RELEASED_LEVEL, &[])),
    ("unfinalized-groups", |builds| groups::run(builds, 0, &["--on-disk"])),
    ("ranges", |builds| ranges::run(builds, RELEASED_LEVEL)),
    ("unfinalized-ranges", |builds| ranges::run(builds, 3)),
    ("deployment", deployment::run),
    ("finalization", finalization::run),
    ("exports", restore::from_exports),
    ("timeline", restore::on_a_timeline),
];

fn main() -> ExitCode {
    let Err(error) = run(&Vec::from_iter(std::env::args().skip(1))) else { return ExitCode::SUCCESS };
    eprintln!("rolling_upgrade: {error}");
    ExitCode::FAILURE
}

fn run(arguments: &[String]) -> Result {
    let usage = format!("usage: rolling_upgrade OLD_DIR NEW_DIR [{}]", SCENARIOS.map(|(name, _)| name).join("|"));
    let [old, new, only @ ..] = arguments else { return Err(usage.into()) };
    let builds = Builds { old: Build::new("old", old)?, new: Build::new("new", new)? };
    let selected = Vec::from_iter(SCENARIOS.iter().filter(|(name, _)| only.is_empty() || only == [*name]));
    if selected.is_empty() {
        return Err(usage.into());
    }
    for (name, scenario) in selected {
        println!("-- {name}");
        scenario(&builds).map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}
