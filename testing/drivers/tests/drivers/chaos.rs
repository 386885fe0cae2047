//! A few seconds of `make chaos`: it runs, faults happen, and clients' histories are linearizable.

use std::process::Command;

#[test]
fn a_few_seconds_of_chaos_leave_every_key_linearizable() {
    chaos(&["--minutes", "0.15", "--seed", "11"]);
}

#[test]
fn chaos_with_tls_leaves_every_key_linearizable() {
    chaos(&["--minutes", "0.15", "--seed", "12", "--tls"]);
}

#[test]
fn the_range_store_loses_no_key_while_it_splits_and_moves() {
    let output = run(&["--minutes", "0.15", "--seed", "11", "--only", "range-store"]);
    assert!(output.contains("every key is linearizable"), "{output}");
}

#[test]
fn porcupine_accepts_the_transactions_and_rejects_planted_anomalies() {
    let output = run(&["--minutes", "0.1", "--seed", "11", "--only", "transactions"]);
    assert!(output.contains("Porcupine accepts") && output.contains("rejects half a transaction"), "{output}");
}

#[test]
fn reads_at_a_follower_that_installs_snapshots_are_linearizable() {
    let output = chaos(&["--minutes", "0.05", "--seed", "11", "--only", "installs"]);
    assert!(output.contains("installs with a read in progress"), "{output}");
}

/// The run lasts for one fault period, whose timing is not checked.
#[test]
fn a_gray_fault_leaves_every_key_linearizable() {
    let output = chaos(&["--minutes", "0.01", "--seed", "11", "--only", "gray"]);
    assert!(output.contains("longest pause") || output.contains("skipping"), "{output}");
}

/// `make compat` runs the same runbooks, starting from the released build.
#[test]
fn the_runbooks_lose_no_write() {
    let output = chaos(&["--runbooks", env!("CARGO_BIN_EXE_test_host")]);
    assert!(output.contains("restored on new hosts"), "{output}");
}

/// The wiped host's replicas are replaced under new IDs while the clients run.
#[test]
fn wiped_host_gets_all_its_replicas_back() {
    let said = chaos(&["--minutes", "0.1", "--seed", "11", "--only", "losses"]);
    assert!(said.contains("host's replicas replaced"), "{said}");
}

/// Runs the driver on `test_host`, and returns its output.
fn chaos(arguments: &[&str]) -> String {
    let output = run(arguments);
    assert!(output.contains("keys linearizable            96 of 96"), "{output}");
    output
}

/// Runs the driver, checks that it succeeds, and returns its output.
fn run(arguments: &[&str]) -> String {
    let dir = tempfile::TempDir::new().unwrap();
    let out = Command::new(env!("CARGO_BIN_EXE_chaos"))
        .args(arguments)
        .args(["--clients", "4", "--dir"])
        .arg(dir.path())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(out.status.success(), "{said}\n{}", String::from_utf8_lossy(&out.stderr));
    said
}
