//! The benchmarks that run each host in its own process.

use crate::report;

#[test]
fn replicas_are_replaced_under_load_although_the_caller_dies_and_nothing_is_lost() {
    let report = report("replace --groups 5");
    assert_eq!((report["lost"].as_u64(), report["replaced"].as_u64()), (Some(0), Some(5)), "{report}");
    assert!(report["acknowledged"].as_u64() > Some(0), "{report}");
    assert!(report["resumed"].as_u64() > Some(0), "nothing was under way when the caller died: {report}");
}

#[test]
fn leadership_is_transferred_under_load() {
    let report = report("transfer --groups 5");
    let outcomes = report["outcomes"].as_object().expect("an object");
    assert_eq!(outcomes.values().filter_map(|count| count.as_u64()).sum::<u64>(), 5, "{report}");
    assert!(report["moved"].as_u64() > Some(0) && report["writes"].as_u64() > Some(0), "{report}");
}

#[test]
fn hosts_restart_in_turn_under_load_and_no_request_fails() {
    let report = report("rolling-restart --groups 5");
    assert_eq!(report["restarts"].as_array().map(Vec::len), Some(3), "{report}");
    assert!(report["requests"].as_u64() > Some(0) && report["requests_failed"] == 0, "{report}");
}
