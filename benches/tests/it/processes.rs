//! The benchmarks that run each host in its own process.

use crate::{bench_in, report, report_of, stderr};
use longboat_bench::scenarios::handover::TransferReport;
use serde_json::Value;
use testkit::until;

/// A request that takes this long shows that a process was paused.
const PAUSE_MS: f64 = 250.0;

/// The report of a benchmark that fails if a request does.
///
/// A paused leader loses its group, and its requests may then fail. So a failed run is repeated if one of the report's
/// `latencies` shows a pause. Each is a field and its unit in milliseconds.
fn report_despite_pauses(arguments: &str, latencies: &[(&str, f64)]) -> Value {
    until("a run that is not paused", || {
        let dir = tempfile::tempdir().expect("a directory");
        let output = bench_in(dir.path(), &format!("{arguments} --json"));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let was_paused = latencies.iter().any(|(field, unit_ms)| report[*field].as_f64() >= Some(PAUSE_MS / unit_ms));
        if output.status.success() || !was_paused {
            return Some(report_of(dir.path(), &output));
        }
        eprintln!("repeating a run that was paused: {report}\n{}", stderr(&output));
        None
    })
}

#[test]
fn replicas_are_replaced_under_load_although_the_caller_dies_and_nothing_is_lost() {
    let report = report("replace --groups 5");
    assert_eq!((report["lost"].as_u64(), report["replaced"].as_u64()), (Some(0), Some(5)), "{report}");
    assert!(report["acknowledged"].as_u64() > Some(0), "{report}");
    assert!(report["resumed"].as_u64() > Some(0), "nothing was under way when the caller died: {report}");
}

#[test]
fn hosts_that_are_all_killed_under_load_lose_nothing() {
    let report = report("kill --rounds 2");
    assert!(report["acknowledged"].as_u64() > Some(0) && report["lost"] == 0, "{report}");
}

#[test]
fn leadership_is_transferred_under_load() {
    // A transfer to a paused host fails after an election timeout.
    let report = report_despite_pauses("transfer --groups 5", &[("write_ms_max", 1.0), ("seconds", 1e3)]);
    assert!(report["moved"] == 5 && report["writes"].as_u64() > Some(0), "{report}");
}

#[test]
fn a_run_fails_unless_every_leader_has_moved() {
    let is_good = |moved| TransferReport { groups: 5, moved, ..TransferReport::default() }.is_good();
    assert_eq!([0, 4, 5].map(is_good), [false, false, true]);
}

#[test]
fn hosts_restart_in_turn_under_load_and_no_request_fails() {
    let report = report_despite_pauses("rolling-restart --groups 5", &[("steady_ms_max", 1.0), ("pause_ms_max", 1.0)]);
    assert_eq!(report["restarts"].as_array().map(Vec::len), Some(3), "{report}");
    assert!(report["requests"].as_u64() > Some(0) && report["requests_failed"] == 0, "{report}");
}
