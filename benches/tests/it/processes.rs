//! The benchmarks that run each host in its own process.

use crate::{bench_in, report, report_of, stderr};
use longboat_bench::scenarios::handover::TransferReport;
use serde_json::Value;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;
use testkit::process::Servers;
use testkit::{Process, until};

/// A request that takes this long shows that a process was paused.
const PAUSE_MS: f64 = 250.0;

/// The report of a benchmark that fails if a request does.
///
/// A paused leader loses its group, and its requests may then fail. So a failed run is repeated if one of the report's
/// `latencies` shows a pause. Each is a field and its unit in milliseconds.
fn report_despite_pauses(arguments: &str, runs_max: u32, latencies: &[(&str, f64)]) -> Value {
    for _ in 0..runs_max {
        let dir = tempfile::tempdir().expect("a directory");
        let output = bench_in(dir.path(), &format!("{arguments} --json"));
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let was_paused = latencies.iter().any(|(field, unit_ms)| report[*field].as_f64() >= Some(PAUSE_MS / unit_ms));
        if output.status.success() || !was_paused {
            return report_of(dir.path(), &output);
        }
        eprintln!("repeating a run that was paused: {report}\n{}", stderr(&output));
    }
    panic!("`{arguments}` failed {runs_max} times");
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
    let report = report_despite_pauses("transfer --groups 5", 10, &[("write_ms_max", 1.0), ("seconds", 1e3)]);
    assert!(report["moved"] == 5 && report["writes"].as_u64() > Some(0), "{report}");
}

#[test]
fn a_run_fails_unless_every_leader_has_moved() {
    let is_good = |(moved, led_by_target)| {
        TransferReport { groups: 5, moved, led_by_target, ..TransferReport::default() }.is_good()
    };
    assert_eq!([(0, 0), (4, 4), (5, 0), (5, 5)].map(is_good), [false, false, false, true]);
}

#[test]
fn hosts_restart_in_turn_under_load_and_no_request_fails() {
    let report =
        report_despite_pauses("rolling-restart --groups 5", 3, &[("steady_ms_max", 1.0), ("pause_ms_max", 1.0)]);
    assert_eq!(report["restarts"].as_array().map(Vec::len), Some(3), "{report}");
    assert!(report["requests"].as_u64() > Some(0) && report["requests_failed"] == 0, "{report}");
}

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

#[test]
fn killing_a_process_fails_if_it_has_ended_by_itself() {
    assert!(Process::spawn(&mut shell("exec sleep 1000")).kill().is_ok());
    let mut process = Process::spawn(&mut shell("exit 3"));
    process.0.wait().expect("it ends");
    assert!(process.kill().is_err_and(|error| error.to_string().ends_with("exit status: 3")));
}

#[test]
fn neither_a_kill_nor_the_end_of_a_run_hides_the_crash_of_a_server() {
    let ends: [fn(Servers); 2] = [|mut servers| servers.kill([1]), drop];
    for (script, is_crash) in [("ulimit -c 0; kill -ABRT $$", true), ("exit 101", true), ("exit 1", false)] {
        for end in ends {
            let mut servers = Servers::default();
            servers.start(1, &mut shell(script), None).expect("it starts");
            until("the server to end", || servers.check_running().err());
            assert_eq!(catch_unwind(AssertUnwindSafe(|| end(servers))).is_err(), is_crash, "{script}");
        }
    }
}
