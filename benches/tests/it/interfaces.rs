//! `longboat-bench interfaces` runs every case.

#[test]
fn each_way_to_write_and_read_has_a_rate_at_each_size() {
    let report = crate::report("interfaces --payloads 16,200 --clients 2 --case-ms 1");
    let cases = report["cases"].as_array().expect("a list");
    assert_eq!(cases.len(), 3 * 9 + 2 * 6);
    assert!(cases.iter().all(|case| (0..2).all(|size| case[1][size].as_f64() > Some(0.0))), "{report}");
}
