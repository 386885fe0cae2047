//! A snapshot larger than the available memory.

use crate::report_in;

/// The process's memory, with its thread stacks, is limited to a third of its state. The process saves the state, sends
/// it to a second host and recovers it there. The state machine checks every byte.
#[test]
fn state_larger_than_memory_is_streamed() {
    let dir = tempfile::tempdir_in(".").expect("a directory on a disk");
    let report = report_in(dir.path(), "snapshot --groups 1 --bytes 512MiB --memory-limit 192MiB");
    assert_eq!(report["memory_limit_mb"], 192.0, "{report}");
    assert!(report["peak_rss_mb"].as_f64().is_some_and(|mb| mb > 1.0 && mb < 192.0), "{report}");
}
