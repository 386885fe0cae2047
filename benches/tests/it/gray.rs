//! Every case of `longboat-bench gray` sets up its cluster, reports and ends.

use clap::ValueEnum;
use longboat_bench::scenarios::gray::{self, Case, Options};

#[test]
fn every_case_reports_its_times() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = Options { case: Vec::new(), groups: 1, duration: 0.2 };
    for case in Case::value_variants() {
        let report =
            serde_json::to_value(gray::run(*case, &options, dir.path()).expect("the case runs")).expect("JSON");
        assert!(report["longest_pause_s"].as_f64() > Some(0.0), "{report}");
        assert!(report.get("done_s").is_none_or(|time| time.is_number()), "{report}");
    }
}
