//! Checks that planted bugs are detected within a few seeds or model states. A bug is enabled for the whole process, so
//! these tests take turns.

use longboat_raft::plant;
use longboat_sim::model::{self, Limits};
use longboat_sim::runner::reduce::{Reduction, kind, reduced};
use longboat_sim::scenarios::{DETECTORS, quiesce};
use longboat_sim::{Trace, run};
use std::process::Command;
use std::sync::Mutex;

/// Held by the test that has a bug enabled.
static PLANTING: Mutex<()> = Mutex::new(());

/// The states within which a model must catch its planted bugs: a third of those that `make models` visits.
const STATES_MAX: usize = 1_000_000;

/// The number of seeds within which a planted bug must be detected.
const SEEDS_MAX: u64 = 100;

#[test]
fn every_planted_bug_is_caught_within_a_hundred_seeds() {
    let _alone = PLANTING.lock();
    // A panic caused by a planted bug counts as detection.
    std::panic::set_hook(Box::new(|_| {}));
    let mut survivors = Vec::new();
    for (name, what) in
        longboat_sim::plants::all().iter().filter(|(name, _)| longboat_sim::plants::is_found_by_seeds(name))
    {
        plant::set(Some(name));
        let first = longboat_sim::plants::first_seed(name);
        let caught = (first..first + SEEDS_MAX).find_map(|seed| Some((seed, run(seed, Trace::default()).violation?)));
        match caught {
            Some((seed, violation)) => println!("{name}: caught by seed {seed}: {violation}"),
            None => survivors.push(format!("{name} ({what})")),
        }
    }
    plant::set(None);
    let _ = std::panic::take_hook();
    assert!(survivors.is_empty(), "not caught in {SEEDS_MAX} worlds each: {survivors:?}");
}

#[test]
fn planted_bugs_of_quiescence_full_disks_and_replays_are_caught_by_their_scenarios() {
    let _alone = PLANTING.lock();
    std::panic::set_hook(Box::new(|_| {}));
    let missed: Vec<&str> = DETECTORS
        .iter()
        .filter(|(name, scenario)| {
            plant::set(Some(name));
            std::panic::catch_unwind(scenario).is_ok()
        })
        .map(|(name, _)| *name)
        .collect();
    // Host heartbeats compensate for a lost notice.
    plant::set(Some("gone-notice-dropped"));
    let compensated = std::panic::catch_unwind(quiesce::a_lost_word_of_a_stopped_leader_is_found_by_the_beats).is_ok();
    plant::set(None);
    let _ = std::panic::take_hook();
    assert!(missed.is_empty(), "not caught: {missed:?}");
    assert!(compensated, "without notices the host heartbeats must find what has stopped");
}

#[test]
fn every_model_catches_its_planted_bugs_within_few_states() {
    let _alone = PLANTING.lock();
    std::panic::set_hook(Box::new(|_| {}));
    let mut survivors = Vec::new();
    for config in model::all() {
        assert!(config.plants.len() >= 2, "{} has too few planted bugs to catch", config.name);
        for name in config.plants {
            plant::set(Some(name));
            match model::explore(&config, Limits { states: STATES_MAX }).found {
                Some(found) => println!("{}: {name} caught after {} states: {}", config.name, found.states, found.what),
                None => survivors.push(format!("{name} by {}", config.name)),
            }
        }
    }
    plant::set(None);
    let _ = std::panic::take_hook();
    assert!(survivors.is_empty(), "not caught within {STATES_MAX} states: {survivors:?}");
}

/// Runs the simulator binary. Returns its stdout and stderr.
fn simulate(arguments: &[&str]) -> (String, String) {
    let done = Command::new(env!("CARGO_BIN_EXE_longboat-sim")).args(arguments).output().expect("it is built");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(done.status.success(), "longboat-sim {}: {}", arguments.join(" "), text(&done.stderr));
    (text(&done.stdout), text(&done.stderr))
}

/// The arguments of the command that was printed last.
fn printed_command(text: &str) -> Vec<&str> {
    let with = "cargo run --release -p longboat-sim --features plant -- ";
    let command = text.lines().rev().find_map(|line| Some(line.split_once(with)?.1));
    command.unwrap_or_else(|| panic!("no command in {text}")).split(' ').collect()
}

/// The result lines of a seed: its hash and counts, and its violation.
fn result_lines(log: &str) -> Vec<&str> {
    log.lines().filter(|line| line.starts_with("seed ")).collect()
}

#[test]
fn printed_command_replays_a_failing_seed_and_shrinking_keeps_the_failure() {
    let (_, log) = simulate(&["--seeds", "0..8", "--plant", "two-votes-in-a-term"]);
    let [counts, violation] = result_lines(&log)[..] else { panic!("a seed fails, and it ends there: {log}") };
    let command = printed_command(&log);
    let (timeline, again) = simulate(&command);
    assert_eq!(result_lines(&again), [counts, violation], "it is replayed by {command:?}");
    assert!(timeline.lines().count() > 100 && timeline.contains(" host 1: "), "it has a timeline");

    // With --group, the timeline has only that group's lines and messages, and the lines of hosts.
    let (of_group, again) = simulate(&[&command[..], ["--group", "1"].as_slice()].concat());
    assert_eq!(result_lines(&again), [counts, violation]);
    assert!(of_group.contains("in term 1: ") && !of_group.contains("group=2"), "{of_group}");

    let mut shrink: Vec<&str> = command.clone();
    shrink.iter_mut().filter(|argument| **argument == "--trace").for_each(|argument| *argument = "--shrink");
    let (found, _) = simulate(&shrink);
    let smaller = printed_command(&found);
    let (_, again) = simulate(&smaller);
    let what = found.lines().next().expect("it says how that fails");
    assert!(result_lines(&again)[1].ends_with(what), "{smaller:?} fails as {again}, and not as {what}");
    let before = violation.split_once(": ").expect("the seed comes first").1;
    assert_eq!(kind(what), kind(before));
    let seed = command[1].parse().expect("a number");
    let taken: Vec<Reduction> = smaller
        .iter()
        .skip_while(|argument| **argument != "--reduce")
        .nth(1)
        .expect("something can be taken away")
        .split(',')
        .map(|text| text.parse().expect("a reduction"))
        .collect();
    let size = |with: &[Reduction]| {
        let swarm = reduced(seed, true, with, Trace::default()).around.swarm;
        (swarm.hosts, swarm.groups.len(), swarm.faults.len(), swarm.fault_nanos)
    };
    let (before, after) = (size(&[]), size(&taken));
    assert!(after.0 <= before.0 && after.1 == 1 && after.2 <= before.2 && after.3 < before.3, "{after:?}, {before:?}");
}
