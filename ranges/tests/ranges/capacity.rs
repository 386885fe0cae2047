//! A host gets the ranges that fit on its disk, and loses only as many as it must.

use crate::support::*;
use longboat::{HealthCause, HostId, NodeHostConfig, RebalanceOptions};
use longboat_ranges::Kv;
use std::ops::ControlFlow;
use std::sync::Arc;
use testkit::{Hosts, SlowDisk, wait_for};

const RANGES: usize = 12;
const ROWS_PER_RANGE: usize = 20;
const ROW_BYTES: usize = 50_000;
/// A range has slightly more than this many bytes.
const RANGE_BYTES: u64 = (ROWS_PER_RANGE * ROW_BYTES) as u64;
const RESERVE_BYTES: u64 = 4 << 20;

/// Three hosts with all ranges, and a fourth whose disk reports what the test says.
fn start_with_small_disk() -> (Hosts, SlowDisk) {
    let disk = SlowDisk::default();
    let small = disk.clone();
    let hosts = Hosts::start(4, move |setup| {
        install(setup, manual_store(NEVER));
        if setup.id == 4 {
            setup.config = NodeHostConfig {
                disk_reserve_bytes: RESERVE_BYTES,
                journal_segment_bytes: 1 << 20,
                payload_bytes_max: 1 << 18,
                ..setup.config.clone()
            };
            let disk = Arc::new(small.clone());
            setup.builder(|builder| builder.file_system(disk));
        }
    });
    let kv = create::<Kv>(&hosts, "kv", 3);
    fill(&kv, 0..RANGES * ROWS_PER_RANGE, ROW_BYTES);
    (1..RANGES).for_each(|range| kv.split_at(key(range * ROWS_PER_RANGE)).wait().unwrap());
    wait_for("the sizes", || {
        let layout = hosts[1].cluster().layout().wait().unwrap();
        layout.groups.values().all(|group| group.size.is_some_and(|bytes| bytes.abs_diff(RANGE_BYTES) < 1_000))
    });
    (hosts, disk)
}

fn set_free_bytes(hosts: &Hosts, disk: &SlowDisk, bytes: u64) {
    disk.set_free_bytes(bytes);
    wait_for("the measurement", || metric(&hosts[4], "disk_free_bytes") == Some(bytes as f64));
}

/// The replicas that host 4 would have after a rebalance.
fn planned_replicas(hosts: &Hosts) -> usize {
    let mut layout = hosts[1].cluster().layout().wait().unwrap();
    layout.plan(&Default::default()).unwrap().steps.iter().for_each(|step| layout.apply(step));
    layout.replica_counts()[&HostId(4)]
}

#[test]
fn a_host_with_a_small_disk_gets_what_fits() {
    let (hosts, disk) = start_with_small_disk();
    for (spare_bytes, replicas) in [(0, 0), (RANGE_BYTES * 4, 3), (RANGE_BYTES * 100, RANGES * 3 / 4)] {
        set_free_bytes(&hosts, &disk, 2 * RESERVE_BYTES + spare_bytes);
        // A host that is briefly degraded gets no replicas.
        wait_for(&format!("{replicas} replicas in the plan"), || planned_replicas(&hosts) == replicas);
    }
}

#[test]
fn a_host_below_its_reserve_sheds_only_what_it_must() {
    let (hosts, disk) = start_with_small_disk();
    set_free_bytes(&hosts, &disk, 1 << 30);
    hosts[1].cluster().rebalance(&RebalanceOptions::default(), |_| ControlFlow::Continue(())).wait().unwrap();
    assert_eq!(planned_replicas(&hosts), 9);

    // Host 4 gives up the space that it lacks, plus a tenth of its 9 MB.
    set_free_bytes(&hosts, &disk, RESERVE_BYTES - RANGE_BYTES / 2);
    wait_for("the shortage", || hosts[4].health_of(HostId(4)).cause() == Some(HealthCause::LowDiskSpace));
    wait_for("the sizes of its replicas", || planned_replicas(&hosts) == 7);
}
