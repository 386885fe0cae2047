//! The `throughput` command, run as a user runs it.

use crate::{bench, bench_in, report, stderr};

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

#[test]
fn throughput_prints_one_line_with_every_field() {
    let report = report(&format!("{THROUGHPUT} --groups 3 --inflight 8 --reads 0"));
    let fields = report.as_object().expect("an object");
    for field in FIELDS {
        assert!(fields.contains_key(field), "no {field} in {report}");
    }
    assert!(report["proposals_per_s"].as_f64() > Some(0.0), "{report}");
    assert_eq!(report["reads_per_s"].as_f64(), Some(0.0), "{report}");
    assert!(report["fdatasyncs"].as_u64() > Some(0), "every write is synced: {report}");
}

#[test]
fn reads_and_proposals_are_counted_apart() {
    let report = report(&format!("{THROUGHPUT} --groups 2 --inflight 64 --reads 50"));
    assert!(report["proposals_per_s"].as_f64() > Some(0.0), "{report}");
    assert!(report["reads_per_s"].as_f64() > Some(0.0), "{report}");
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
