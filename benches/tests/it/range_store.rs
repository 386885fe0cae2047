//! The loads of the range store, in their smallest form.

use crate::report;

#[test]
fn each_load_reports_its_figures() {
    let sizes = "--ranges 5 --clients 2 --warmup 0.1 --duration 0.2 --mib 2 --merges 4 --merge-delay 0.1";
    for (load, figure) in [
        ("writes --at-leader", "puts_per_s"),
        ("writes --batch 20", "puts_per_s"),
        ("lookup", "cold_p50_us"),
        ("move", "move_ms"),
        ("split", "split_pause_ms"),
        ("snapshots", "cpu_per_snapshot_ms"),
        ("backup", "pause_ms"),
        ("restore", "restore_cpu_ms"),
        ("merge", "pause_max_us"),
        ("shrink", "merged_ms"),
        ("queue", "catalog_records_end"),
        ("queue-without-host", "catch_up_ms"),
        ("subscriptions --subscriptions 5 --front-ends 2", "front_ends_inside_puts_percent"),
    ] {
        let report = report(&format!("range-store {sizes} --load {load}"));
        assert!(report[figure].as_f64().is_some_and(|value| value > 0.0), "{report}");
    }
}

#[test]
fn ycsb_runs_each_workload_on_both_stores() {
    for store in ["ranges", "rocksdb"] {
        let report = report(&format!("ycsb --store {store} --rows 500 --clients 50 --rate 5000 --duration 0"));
        for phase in ["load", "a", "b", "c", "d", "e", "f"] {
            assert!(report[format!("{phase}_max_us")].as_f64().is_some_and(|value| value > 0.0), "{report}");
        }
    }
}

#[test]
fn a_short_soak_runs_each_planned_operation_and_draws_its_plot() {
    let dir = testkit::temp_dir();
    let plot = dir.path().join("soak.svg");
    let report = report(&format!("soak --minutes 0 --timeout 300 --data-mib 4 --plot {}", plot.display()));
    assert_eq!(report["operations"].as_array().map(Vec::len), Some(4), "{report}");
    assert!(std::fs::read_to_string(plot).is_ok_and(|svg| svg.contains("Resident memory")));
}

#[test]
fn external_clients_come_and_go_and_their_rate_is_compared() {
    let outage = "--outage 0.25 --after-outage 0.75 --outage-rate 100";
    let report =
        report(&format!("external-clients --connected 5 --churn 50 --requests 4 --pairs 1 --duration 0.05 {outage}"));
    for outage in [&report["external_outage"], &report["host_outage"]] {
        assert_eq!(["succeeded", "failed"].map(|it| outage[it].as_u64().unwrap_or(0)).iter().sum::<u64>(), 200);
    }
    assert_eq!(report["churned"], 50);
    assert!(report["gets"]["ratio"].as_f64() > Some(0.0), "{report}");
}
