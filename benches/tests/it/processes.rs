//! The benchmarks that run each host in its own process.

use crate::{bench_in, report, report_of, stderr};
use serde_json::Value;
use testkit::until;

/// A request that takes this long shows that a process was paused.
const PAUSE_MS: f64 = 250.0;

/// The report of a benchmark that fails if a request does.
///
/// A paused leader loses its group, and its requests may then fail. So a failed run is repeated, at most twice, if one
/// of the report's `latencies` shows a pause.
fn report_despite_pauses(arguments: &str, latencies: &[&str]) -> Value {
    let mut repeats = 0;
    loop {
        let dir = tempfile::tempdir().expect("a directory");
        let output = bench_in(dir.path(), &format!("{arguments} --json"));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let was_paused = latencies.iter().any(|field| report[*field].as_f64() >= Some(PAUSE_MS));
        if output.status.success() || !was_paused || repeats == 2 {
            return report_of(dir.path(), &output);
        }
        eprintln!("repeating a run that was paused: {report}\n{}", stderr(&output));
        repeats += 1;
    }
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
    // All transfers run at the same time, so one pause of their target can fail them all.
    let report = until("a run that moves a leader", || {
        let report = report_despite_pauses("transfer --groups 5", &["write_ms_max"]);
        let outcomes = report["outcomes"].as_object().expect("an object");
        assert_eq!(outcomes.values().filter_map(|count| count.as_u64()).sum::<u64>(), 5, "{report}");
        (report["moved"].as_u64() > Some(0)).then_some(report)
    });
    assert!(report["writes"].as_u64() > Some(0), "{report}");
}

#[test]
fn hosts_restart_in_turn_under_load_and_no_request_fails() {
    let report = report_despite_pauses("rolling-restart --groups 5", &["steady_ms_max", "pause_ms_max"]);
    assert_eq!(report["restarts"].as_array().map(Vec::len), Some(3), "{report}");
    assert!(report["requests"].as_u64() > Some(0) && report["requests_failed"] == 0, "{report}");
}
