//! The loads on hosts in one process, run as a user runs them.

use crate::{bench, bench_in, report, stderr};
use serde_json::Value;
use testkit::until;

/// The fields that the comparison with other engines and the plots read.
const FIELDS: [&str; 19] = [
    "system",
    "scenario",
    "groups",
    "payload",
    "inflight",
    "proposals_per_s",
    "reads_per_s",
    "cpu_us_per_op",
    "cores",
    "p50_us",
    "p99_us",
    "p999_us",
    "fdatasyncs",
    "entries_per_fdatasync",
    "peak_rss_mb",
    "rss_per_replica_kb",
    "start_s",
    "elected_s",
    "errors",
];

/// The arguments with which the comparison calls.
const THROUGHPUT: &str = "throughput --payload 16 --warmup 0.2 --duration 1";

/// The report of a run in which all of `counts` are positive. A pause can fill the whole measured second.
fn busy_report(arguments: &str, counts: &[&str]) -> Value {
    until(&format!("a run with positive {counts:?}"), || {
        let report = report(&format!("{THROUGHPUT} {arguments}"));
        println!("{report}");
        counts.iter().all(|count| report[*count].as_f64() > Some(0.0)).then_some(report)
    })
}

#[test]
fn throughput_prints_one_line_with_every_field() {
    let report = busy_report("--groups 3 --inflight 8 --reads 0", &["proposals_per_s", "fdatasyncs"]);
    let fields = report.as_object().expect("an object");
    for field in FIELDS {
        assert!(fields.contains_key(field), "no {field} in {report}");
    }
    assert_eq!(report["reads_per_s"].as_f64(), Some(0.0), "{report}");
}

#[test]
fn reads_and_proposals_are_counted_apart() {
    busy_report("--groups 2 --inflight 64 --reads 50", &["proposals_per_s", "reads_per_s"]);
}

#[test]
fn a_directory_with_a_host_in_it_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::create_dir(dir.path().join("host-1")).expect("made");
    let output = bench_in(dir.path(), "throughput --groups 1");
    assert!(!output.status.success());
    assert!(stderr(&output).contains("exists already"), "{}", stderr(&output));
}

#[test]
fn out_of_range_options_name_the_option() {
    for arguments in [["--groups", "0"], ["--inflight", "0"], ["--reads", "101"], ["--duration", "100000"]] {
        let output = bench(&format!("throughput {}", arguments.join(" ")));
        assert!(!output.status.success(), "{arguments:?}");
        assert!(stderr(&output).contains(arguments[0]), "{}", stderr(&output));
    }
}

#[test]
fn a_group_restarts_with_more_entries_than_one_batch_takes() {
    assert_eq!(report("restart --groups 1 --entries 70000")["entries"], 70_000);
}
