//! Runs the one-file examples and checks what they print.

use std::process::Command;

fn lines(program: &str) -> Vec<String> {
    let output = Command::new(program).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect()
}

#[test]
fn tokio_tasks_get_distinct_tickets() {
    assert_eq!(
        lines(env!("CARGO_BIN_EXE_tokio_tasks")),
        ["100 tasks took 1000 different tickets", "the last ticket is 1000"]
    );
}

#[test]
fn on_disk_applies_no_command_again_after_its_restart() {
    let first = ["the file holds 0", "applying +40", "the counter is 40"];
    let second = ["the file holds 40", "applying +2", "the counter is 42"];
    assert_eq!(lines(env!("CARGO_BIN_EXE_on_disk")), [first, second].concat());
}

#[test]
fn export_import_restores_the_state_at_the_export() {
    let expected = [
        "exported 17 bytes of state",
        "host 1 reads: before the export, and after it",
        "restored in epoch 2",
        "host 2 reads: before the export, and after the restore",
    ];
    assert_eq!(lines(env!("CARGO_BIN_EXE_export_import")), expected);
}

#[test]
fn hash_shards_rolls_back_one_shard_and_no_other() {
    let expected = [
        "created 8 shards",
        "exported shard 3, in which key 42 is 1",
        "host 4 has 6 replicas",
        "keys 42 and 43 are now 2 and 2",
        "rolled shard 3 back: they are 1 and 2",
    ];
    assert_eq!(lines(env!("CARGO_BIN_EXE_hash_shards")), expected);
}

#[test]
fn change_stream_delivers_each_applied_command_once() {
    let expected = [
        "the consumer sees a deposit of 10",
        "the consumer sees a deposit of 20",
        "after its restart, the consumer lags by 1",
        "the consumer sees a deposit of 30",
        "the balance is 60",
    ];
    assert_eq!(lines(env!("CARGO_BIN_EXE_change_stream")), expected);
}

#[test]
fn the_tls_example_ends_without_plaintext() {
    let dir = testkit::temp_dir();
    assert!(crate::longboat(dir.path(), "cert init --dir tls --hosts 1,2,3").status.success());
    let output = Command::new(env!("CARGO_BIN_EXE_tls")).arg(dir.path().join("tls")).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    testkit::assert_has(&said, "Require: the counter is 4; connection ends in plaintext: 0");
}

#[test]
fn file_system_refuses_a_loop_an_orphan_and_an_expired_lock() {
    let expected = [
        r#"the cache lists ["boats", "docks"] in /"#,
        "no loop forms: /docks/boats/docks is inside /docks",
        r#"after a rename, the cache lists ["docks"] in /"#,
        "a write under the expired lock is refused: true",
        "the file has 42 bytes",
        "no file is orphaned: /docks/boats is not empty",
        "/docks has 0 entries",
    ];
    assert_eq!(lines(env!("CARGO_BIN_EXE_file_system")), expected);
}
