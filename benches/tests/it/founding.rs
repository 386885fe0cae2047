//! `longboat-bench founding` reports its times.

#[test]
fn the_founding_and_both_starts_are_timed() {
    let report = crate::report("founding --groups 20");
    for time in [&report["founding_s"], &report["with_catalog"]["ready_s"], &report["without_catalog"]["ready_s"]] {
        assert!(time.as_f64() > Some(0.0), "{report}");
    }
}
