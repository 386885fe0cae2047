//! The benchmarks that run each host in its own process.

use std::process::Command;

fn run(scenario: &str) -> serde_json::Value {
    let dir = tempfile::tempdir().expect("a directory");
    let output = Command::new(env!("CARGO_BIN_EXE_longboat-bench"))
        .args([scenario, "--groups", "5", "--json", "--dir"])
        .arg(dir.path())
        .output()
        .expect("the program starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{stderr}");
    let line = String::from_utf8_lossy(&output.stdout).into_owned();
    let report: serde_json::Value = serde_json::from_str(line.trim()).expect("one line of JSON");
    let left = std::fs::read_dir(dir.path()).expect("it stays").count();
    assert_eq!(left, 0, "the hosts' directories stay behind");
    report
}

#[test]
fn replicas_are_replaced_under_load_although_the_caller_dies_and_nothing_is_lost() {
    let report = run("replace");
    assert_eq!((report["lost"].as_u64(), report["replaced"].as_u64()), (Some(0), Some(5)), "{report}");
    assert!(report["acknowledged"].as_u64() > Some(0), "{report}");
    assert!(report["resumed"].as_u64() > Some(0), "nothing was under way when the caller died: {report}");
}

#[test]
fn leadership_is_transferred_under_load() {
    let report = run("transfer");
    let outcomes = report["outcomes"].as_object().expect("an object");
    assert_eq!(outcomes.values().filter_map(|count| count.as_u64()).sum::<u64>(), 5, "{report}");
    assert!(report["moved"].as_u64() > Some(0) && report["writes"].as_u64() > Some(0), "{report}");
}

#[test]
fn hosts_restart_in_turn_under_load_and_no_request_fails() {
    let report = run("rolling-restart");
    assert_eq!(report["restarts"].as_array().map(Vec::len), Some(3), "{report}");
    assert!(report["requests"].as_u64() > Some(0) && report["requests_failed"] == 0, "{report}");
}
