use super::machines::{Bug, Command, Exclusive, Query, Stored, Viewed, command, query};
use longboat::testing::{Failure, FailureKind, Report, Simulation, Storage};
use longboat::{Machine, Postcard};
use std::panic::{AssertUnwindSafe, catch_unwind};

trait Ledger: Machine<Command = Postcard<Command>, Output = u64, Query = Query, Answer = u64> {}

impl<S: Machine<Command = Postcard<Command>, Output = u64, Query = Query, Answer = u64>> Ledger for S {}

fn simulation<S: Ledger>(machine: impl Fn(&Storage) -> S + 'static) -> Simulation<S> {
    Simulation::new(machine, command, query)
}

/// Runs the default seeds, and checks that they exercised every kind of fault.
fn passes<S: Ledger>(machine: impl Fn(&Storage) -> S + 'static) -> Report {
    let report = simulation(machine).try_run().unwrap();
    println!("{report:?}");
    assert_eq!(report.seeds, 20);
    assert!(report.commands >= 20 * 200 && report.answers > report.commands, "{report:?}");
    assert!(
        [report.crashes, report.partitions, report.saves, report.recoveries].iter().all(|n| *n >= 10),
        "{report:?}"
    );
    report
}

/// Checks that the default seeds find a failure, and that its seed alone finds it again.
fn fails<S: Ledger>(machine: impl Fn(&Storage) -> S + 'static, kind: FailureKind, advice: &str) -> Failure {
    let simulation = simulation(machine);
    let failure = simulation.try_run().unwrap_err();
    println!("{failure}");
    assert!(failure.kind == kind && failure.message.contains(advice), "{failure}");
    let replayed = simulation.seeds(failure.seed..failure.seed + 1).try_run().unwrap_err();
    assert_eq!((replayed.kind, &replayed.events), (kind, &failure.events));
    failure
}

#[test]
fn a_correct_exclusive_machine_passes() {
    passes(|_| Exclusive::new(Bug::None));
}

#[test]
fn a_correct_concurrent_machine_passes() {
    passes(|_| Viewed::new(Bug::None));
}

#[test]
fn a_correct_on_disk_machine_passes() {
    assert!(passes(|storage| Stored::simulated(storage, Bug::None)).reopens >= 60);
}

#[test]
fn a_correct_machine_in_a_real_directory_passes() {
    let report = simulation(|storage| Stored::real(storage, Bug::None)).seeds(0..2).commands(80).try_run().unwrap();
    assert!(report.reopens >= 6, "{report:?}");
}

#[test]
fn a_seed_replays_exactly_and_another_differs() {
    let run =
        |seed| simulation(|storage| Stored::simulated(storage, Bug::None)).seeds(seed..seed + 1).try_run().unwrap();
    assert_eq!(run(3), run(3));
    assert_ne!(run(3), run(4));
}

#[test]
fn a_nondeterministic_apply_is_caught_in_each_kind() {
    let (bug, advice) = (Bug::Nondeterministic, "apply must not depend on");
    let failure = fails(move |_| Exclusive::new(bug), FailureKind::Apply, advice);
    assert!(failure.message.contains("command Postcard(Deposit("), "{failure}");
    fails(move |_| Viewed::new(bug), FailureKind::Apply, advice);
    fails(move |storage| Stored::simulated(storage, bug), FailureKind::Apply, advice);
}

#[test]
fn a_dependence_on_batch_boundaries_is_caught() {
    fails(|_| Exclusive::new(Bug::BatchDependent), FailureKind::Apply, "batch boundaries");
}

#[test]
fn a_field_missing_from_save_is_caught_by_a_query_or_the_hash_alone() {
    fails(|_| Exclusive::new(Bug::FieldNotSaved), FailureKind::Recover, "query Deposits returned Ok(0)");
    let blind = Simulation::new(|_| Exclusive::new(Bug::FieldNotSaved), command, |_| Query::Balance(0));
    let failure = blind.seeds(0..1).commands(10).try_run().unwrap_err();
    assert!(failure.kind == FailureKind::Recover && failure.message.contains("state_hash"), "{failure}");
}

#[test]
fn a_recover_that_keeps_old_state_is_caught() {
    fails(|_| Exclusive::new(Bug::RecoverMerges), FailureKind::Recover, "recover must replace");
}

#[test]
fn a_view_that_shows_later_commands_is_caught() {
    fails(|_| Viewed::new(Bug::LiveView), FailureKind::Recover, "after a recovery");
}

#[test]
fn an_index_stored_apart_from_the_data_is_caught() {
    fails(|storage| Stored::simulated(storage, Bug::IndexApart), FailureKind::Open, "same atomic write");
}

#[test]
fn an_index_written_only_on_sync_and_close_is_caught_in_a_real_directory() {
    fails(|storage| Stored::real(storage, Bug::IndexOnSync), FailureKind::Open, "same atomic write");
}

#[test]
fn a_sync_that_does_nothing_is_caught() {
    fails(|storage| Stored::simulated(storage, Bug::SyncDoesNothing), FailureKind::Open, "reported durable");
}

#[test]
fn errors_and_panics_are_failures_with_a_seed() {
    fails(|_| Exclusive::new(Bug::ApplyPanics), FailureKind::Error, "amount too large");
    fails(|_| Exclusive::new(Bug::SaveFails), FailureKind::Error, "save failed: not implemented");
    let failure =
        Simulation::new(|_| Exclusive::new(Bug::None), |_| panic!("no command"), query).try_run().unwrap_err();
    assert!(failure.message.contains("no command"), "{failure}");
}

#[test]
fn run_panics_with_the_seed_and_the_variable_replays_it() {
    const NAME: &str = "testing::simulation::run_panics_with_the_seed_and_the_variable_replays_it";
    let simulation = simulation(|_| Exclusive::new(Bug::FieldNotSaved)).seeds(7..9);
    let panic = catch_unwind(AssertUnwindSafe(|| simulation.run())).unwrap_err();
    if std::env::var_os("LONGBOAT_SEED").is_some() {
        return;
    }
    let text = panic.downcast_ref::<String>().unwrap();
    assert!(text.starts_with("seed 7 failed") && text.ends_with("LONGBOAT_SEED=7"), "{text}");
    for (value, expected) in [("41", "seed 41 failed"), ("x", "must be a number")] {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        let output = child.args(["--exact", NAME, "--nocapture"]).env("LONGBOAT_SEED", value).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(expected), "{output:?}");
    }
}
