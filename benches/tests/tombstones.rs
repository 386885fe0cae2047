//! Measures the heap that deleted groups retain. This is a separate binary because it counts for the whole process.

use counting_allocator::live_bytes;
use longboat::*;
use longboat_bench::machines::counter::Counter;
use std::ops::Range;
use std::time::{Duration, Instant};

const GROUPS: u64 = 50_000;
const GROUP_BYTES_MAX: u64 = 100;
const TIMEOUT: Duration = Duration::from_secs(180);

fn spec(group: u64, replica: u64) -> ReplicaSpec<Counter> {
    // Rare heartbeats, so that a slow machine keeps up with all groups at once.
    let timers = GroupConfig { election_timeout_ms: 25_000, heartbeat_interval_ms: 5_000, ..GroupConfig::default() };
    let config = GroupConfig { group: GroupId(group), replica: ReplicaId(replica), ..timers };
    (ReplicaStart::bootstrap([(ReplicaId(replica), HostId(1))]), config, Counter::default())
}

fn create_and_delete(host: &NodeHost, groups: Range<u64>, replica: u64) {
    host.start_replicas(groups.clone().map(|group| spec(group, replica))).expect("started");
    host.wait_ready(TIMEOUT).map_err(|waiting| waiting.len()).expect("ready");
    let remove = |group| {
        host.stop_replica(group).expect("running");
        host.remove_data(group).expect("stopped")
    };
    for removal in groups.map(GroupId).map(remove).collect::<Vec<_>>() {
        removal.wait().expect("removed");
    }
}

/// Waits until the host has freed its buffers.
fn assert_small(when: &str, baseline: usize, groups: u64) {
    let each = || live_bytes().saturating_sub(baseline) as u64 / groups;
    let begun = Instant::now();
    while each() >= GROUP_BYTES_MAX {
        assert!(begun.elapsed() < TIMEOUT, "{when}: {} bytes per deleted group", each());
        std::thread::sleep(Duration::from_millis(100));
    }
    println!("{when}: {} bytes per deleted group", each());
}

#[test]
fn a_deleted_group_retains_under_100_bytes() {
    for at_once in [GROUPS, GROUPS / 5] {
        let dir = tempfile::tempdir().expect("a directory");
        let config = NodeHostConfig { data_dir: dir.path().into(), host_id: HostId(1), ..NodeHostConfig::default() };
        let host = NodeHost::builder(config.clone()).waive_catalog().open().expect("opens");
        let baseline = live_bytes();
        for first in (1..=GROUPS).step_by(at_once as usize) {
            create_and_delete(&host, first..first + at_once, 1);
        }
        assert_small(&format!("{at_once} at once"), baseline, GROUPS);
        host.close(TIMEOUT).expect("closes");
        drop(host);

        let host = NodeHost::builder(config).waive_catalog().open().expect("opens");
        assert_small("after a restart", baseline, GROUPS);
        create_and_delete(&host, 7..8, 2);
        for replica in [1, 2] {
            let reused = host.start_replicas([spec(7, replica)]).map(drop);
            assert!(matches!(reused, Err(StartError::Removed { .. })), "{reused:?}");
        }
        host.close(TIMEOUT).expect("closes");
    }
}
