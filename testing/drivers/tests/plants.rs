//! Checks that `chaos` detects lost writes and stale reads.

#![allow(clippy::unwrap_used)]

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
