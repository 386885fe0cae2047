//! Checks that `chaos` detects lost writes and stale reads, and that the power failure test detects a missing sync.

#![allow(clippy::unwrap_used, unreachable_pub)]

mod power;

use longboat::plant;
use std::process::Command;

/// The maximum number of runs per bug. Whether a client observes the bug depends on chance.
const RUNS: u64 = 8;

fn is_found(bug: &str) {
    for seed in 1..=RUNS {
        let dir = tempfile::TempDir::new().unwrap();
        let out = Command::new(env!("CARGO_BIN_EXE_chaos"))
            .args(["--minutes", "0.2", "--only", "partitions", "--seed", &seed.to_string(), "--dir"])
            .arg(dir.path())
            .env("LONGBOAT_PLANT", bug)
            .output()
            .unwrap();
        let complaint = String::from_utf8_lossy(&out.stderr).into_owned();
        if complaint.contains("is not linearizable") {
            println!("{bug} is found by seed {seed}");
            return;
        }
        println!("{bug}, seed {seed}: {complaint}");
    }
    panic!("{bug} was not found in {RUNS} runs");
}

/// A leader that commits without a quorum keeps committing while partitioned.
#[test]
fn writes_that_are_lost_are_found() {
    is_found("two-of-five");
}

/// A leader that does not confirm its leadership serves overwritten values.
#[test]
fn stale_reads_are_found() {
    is_found("leader-reads-alone");
}

/// The other tests run their servers in child processes, so this bug does not affect them.
#[test]
fn storage_that_is_not_synced_is_found() {
    plant::set(Some("storage-not-synced"));
    let outcome = std::panic::catch_unwind(power::power_loss_neither_loses_nor_repeats_commands);
    plant::set(None);
    assert!(outcome.is_err(), "the power failure test missed storage-not-synced");
}
