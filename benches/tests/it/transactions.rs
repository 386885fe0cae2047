//! The loads of transactions, in their smallest form. Each run checks the total of its balances.

use crate::report;

#[test]
fn each_case_reports_its_figures() {
    let sizes = "--ranges 2 --accounts 100 --clients 4 --warmup 0 --duration 0 --rounds 2";
    for (case, figure) in [
        ("transfers", "transfers_ratio"),
        ("single", "gets_ratio"),
        ("hot", "slowest_transaction_ms"),
        ("sizes", "get_two_values_of_kib_1024_ms"),
        ("front-end", "transfers_per_s"),
        ("killed", "killed_before_purge_ms"),
    ] {
        let report = report(&format!("transactions {sizes} --case {case}"));
        assert!(report[figure].as_f64().is_some_and(|value| value > 0.0), "{report}");
    }
}

#[test]
fn a_short_soak_leaves_no_lock_record_or_expired_key() {
    let report = report("soak --minutes 0 --timeout 300 --transactions");
    assert_eq!(report["operations"].as_array().map(Vec::len), Some(4), "{report}");
}
