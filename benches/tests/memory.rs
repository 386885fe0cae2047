//! Measures the heap usage of a quiesced replica.
//!
//! An idle group must use little memory, even if it was once busy. RocksDB uses another allocator and is not counted;
//! its share does not grow with quiesced groups. This is a separate binary because it counts for the whole process.

use counting_allocator::live_bytes;
use longboat_bench::harness::cluster::{Cluster, ClusterConfig};
use longboat_bench::machines::counter::Counter;
use longboat_bench::scenarios::restart::write_everywhere;
use std::thread;
use std::time::{Duration, Instant};

/// The number of groups, each with three replicas. With this many groups, hosts free the buffers that a burst leaves
/// behind.
const GROUPS: usize = 3_000;
const REPLICAS: usize = 3 * GROUPS;
/// The most bytes per replica. This includes its state machine, its share of the hosts' fixed memory, and the unused
/// half of tables.
const REPLICA_BYTES_MAX: usize = 2_700;
/// How long the groups may take to quiesce, and their hosts to free their buffers.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The time between two polls.
const LOOK: Duration = Duration::from_millis(100);

#[test]
fn quiesced_replica_uses_little_heap() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = ClusterConfig {
        dir: dir.path().to_path_buf(),
        groups: GROUPS,
        quiesce_after_ms: Some(1_000),
        ..ClusterConfig::default()
    };
    let before = live_bytes();
    let cluster = Cluster::<Counter>::start(&config).expect("starts");
    write_everywhere(&cluster, 1).expect("all groups write");
    let busy = (live_bytes() - before) / REPLICAS;
    let begun = Instant::now();
    let (mut silent, mut each) = (0, busy);
    while begun.elapsed() < TIMEOUT && !(silent == REPLICAS as u64 && each <= REPLICA_BYTES_MAX) {
        thread::sleep(LOOK);
        silent = cluster.host_figures().silent;
        each = (live_bytes() - before) / REPLICAS;
    }
    cluster.close().expect("closes");
    println!("{each} bytes for each of {silent} silent replicas, {busy} when all had written");
    assert_eq!(silent, REPLICAS as u64, "all fall silent");
    assert!(each <= REPLICA_BYTES_MAX, "{each} bytes for each silent replica");
}
