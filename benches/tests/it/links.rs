//! Real hosts send entries over a slow link only once.

use longboat_bench::scenarios::links::{self, Case, Options};

fn assert_sent_once(case: Case, options: Options) {
    let dir = tempfile::tempdir().expect("a directory");
    // The long timeout keeps a busy machine from causing elections.
    let options = Options { rate_kib: Some(8 << 10), election_timeout_ms: Some(3000), ..options };
    let report = links::run(case, &options, dir.path()).expect("the case runs");
    assert!((1.0..=1.2).contains(&report.bytes_ratio), "{report:?}");
}

#[test]
fn a_large_command_is_sent_once() {
    assert_sent_once(Case::Commands, Options { total_mib: Some(4), ..Options::default() });
}

#[test]
fn returning_host_receives_missed_entries_once() {
    assert_sent_once(Case::CatchUp, Options { total_mib: Some(10), groups: Some(40), ..Options::default() });
}
