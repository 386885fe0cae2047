//! Full disks: reclaiming space, restarting, draining leaders and proposing deletions.

use crate::count::Count;
use crate::fixtures::data_disk;
use crate::list::List;
use crate::single_host::{MILLI, SingleHost, events, outcome, voters};
use crate::three_hosts::ThreeHosts;
use longboat_engine::{
    AdminRequest, EngineConfig, GroupShared, HostEvent, LogRequest, ReplicaConfig, SnapshotOptions, Start,
};
use longboat_io::sim::SimDisk;
use longboat_logdb::KeyValue;
use longboat_raft::{ProposeOptions, ReplicaId, Time};
use longboat_rsm::{Pending, RequestError};
use std::path::Path;
use std::sync::Arc;

/// The default settings, scaled down by 256.
const SEGMENT_BYTES: u64 = 256 << 10;
const RESERVE_BYTES: u64 = 4 * SEGMENT_BYTES;
const NEVER: Time = Time(u64::MAX - 1);

/// A host with a one-member group on a small volume.
struct Small {
    single: SingleHost,
    group: Arc<GroupShared>,
}

impl Small {
    fn open(disk: &SimDisk, start: Start) -> Self {
        Self::open_with(disk, start, SingleHost::config(1))
    }

    fn open_with(disk: &SimDisk, start: Start, replica: ReplicaConfig) -> Self {
        let (payload_bytes_max, disk_reserve_bytes) = (SEGMENT_BYTES as usize / 4, RESERVE_BYTES);
        let config = EngineConfig { payload_bytes_max, disk_reserve_bytes, ..SingleHost::engine() };
        let single =
            SingleHost::open_with(disk.process(), Path::new("/data"), Some(disk.clone()), KeyValue::Memory, config);
        let single = single.expect("the host opens");
        let group = single.start_machine(replica, start, Count::<u64>::new(drop));
        let mut small = Self { single, group };
        small.pass(300);
        small
    }

    fn pass(&mut self, millis: u64) {
        self.single.pass_with_jobs(millis, 1);
        assert_eq!(self.single.host.shared.lifecycle.failure(), None);
    }

    /// Writes about one journal block, and returns the number of values applied so far.
    fn write(&mut self) -> Result<usize, RequestError> {
        let mut parts = self.group.enqueue::<Count<u64>>([7; 96].into_iter(), ProposeOptions::default(), NEVER)?;
        self.pass(3);
        let (completion, slots) = parts.pop().unwrap();
        outcome(Pending::new(completion, slots.end - 1))
    }

    /// Writes until the disk is full, and returns the number of values applied.
    fn fill(&mut self) -> usize {
        let applied = (0..5000).map_while(|_| self.write().ok()).last().unwrap();
        self.pass(500);
        assert!(matches!(self.write(), Err(RequestError::DiskFull { .. })));
        applied
    }

    fn snapshot(&mut self) {
        let saved = self.group.enqueue_snapshot(SnapshotOptions::default(), NEVER).unwrap();
        self.pass(400);
        outcome(saved).unwrap();
    }
}

#[test]
fn writes_resume_after_the_log_that_filled_the_disk_is_compacted() {
    let disk = data_disk(1);
    disk.fill_to(12 * SEGMENT_BYTES);
    let mut small = Small::open(&disk, voters(1));
    small.single.host.shared.events.listen();
    let applied = small.fill();
    small.snapshot();
    assert_eq!(small.write(), Ok(applied + 96));
    let mut events = events(&small.single.host.shared);
    events.retain(|event| !matches!(event, HostEvent::Replica { .. }));
    assert!(matches!(events[..], [HostEvent::DiskSpaceLow { .. }, HostEvent::DiskSpaceRecovered { .. }]), "{events:?}");
}

#[test]
fn a_requested_compaction_frees_an_overhead_that_has_filled_the_disk() {
    let disk = data_disk(1);
    disk.fill_to(12 * SEGMENT_BYTES);
    let config = ReplicaConfig { compaction_overhead: 1 << 30, ..SingleHost::config(1) };
    let mut small = Small::open_with(&disk, voters(1), config);
    let applied = small.fill();
    small.snapshot();
    assert!(matches!(small.write(), Err(RequestError::DiskFull { .. })));
    let compacted = small.group.request(NEVER, |reply| AdminRequest::Log(LogRequest::Compact(None, reply))).unwrap();
    small.pass(400);
    outcome(compacted).unwrap();
    assert_eq!(small.write(), Ok(applied + 96));
}

#[test]
fn a_log_that_is_compacted_in_time_never_fills_a_volume_smaller_than_the_journal() {
    let disk = data_disk(2);
    disk.fill_to(12 * SEGMENT_BYTES);
    let mut small = Small::open(&disk, voters(1));
    for _ in 0..8 {
        (0..64).for_each(|_| assert_eq!(small.write().map(drop), Ok(())));
        small.snapshot();
    }
}

#[test]
fn a_host_restarts_without_free_space_and_frees_its_compacted_log() {
    let disk = data_disk(3);
    let mut small = Small::open(&disk, voters(1));
    let applied = (0..420).map(|_| small.write().unwrap()).last().unwrap();
    small.snapshot();
    disk.kill();
    drop(small);
    disk.fill_to(0);
    let mut small = Small::open(&disk, Start::Restart);
    small.pass(1500);
    assert_eq!(small.write(), Ok(applied + 96));
    assert!(disk.process().list(Path::new("/data")).unwrap().contains(&"ballast".into()), "the ballast is restored");
}

/// Three voters, and the id of their leader.
fn cluster(change: fn(&mut ReplicaConfig)) -> (ThreeHosts, u64) {
    let mut three = ThreeHosts::down(3, change);
    (three.disks, three.in_memory, three.short) = ((1..=3).map(data_disk).collect(), true, true);
    three.engine = |config| config.disk_reserve_bytes = 8 * RESERVE_BYTES;
    three.bootstrap();
    three.pass(1500);
    let leader = three.leader();
    (three, leader)
}

/// Fills a host's disk until only this percentage of its reserve is free.
fn leave(three: &ThreeHosts, host: u64, percent: u64) {
    three.disks[host as usize - 1].fill_to(8 * RESERVE_BYTES * percent / 100);
}

#[test]
fn a_leader_without_space_hands_over_even_if_quiesced() {
    for percent in [80, 30] {
        let (mut three, full) = cluster(|config| config.quiesce_after_nanos = 500 * MILLI);
        leave(&three, full, percent);
        three.pass(1000);
        let leader = three.leader();
        assert_ne!(leader, full);
        three.put_on(leader, 0..10);
    }
}

#[test]
fn leadership_stays_while_all_hosts_lack_space_and_moves_to_the_first_that_recovers() {
    let (mut three, leader) = cluster(|_| {});
    let before = three.one(leader).shared.leader();
    (1..=3).for_each(|host| leave(&three, host, 80));
    three.pass(3000);
    assert_eq!(three.one(leader).shared.leader(), before, "the leader or term changed");
    let recovered = leader % 3 + 1;
    leave(&three, recovered, 200);
    three.pass(1500);
    assert_eq!(three.leader(), recovered);
}

#[test]
fn a_preferred_leader_without_space_neither_leads_nor_delays_proposals() {
    let (mut three, preferred) = cluster(|config| config.preferred = Some(ReplicaId(1)));
    assert_eq!(preferred, 1);
    leave(&three, 1, 80);
    three.pass(1000);
    let leader = three.leader();
    assert_ne!(leader, 1);
    let group = Arc::clone(&three.one(leader).shared);
    let before = group.leader();
    for value in 0..200 {
        group.enqueue::<List>([value].into_iter(), ProposeOptions::default(), NEVER).unwrap();
        three.pass(10);
        assert_eq!(three.state(leader).last(), Some(&value));
    }
    assert_eq!(group.leader(), before);
    leave(&three, 1, 200);
    three.until("transfer to the preferred leader", |three| three.leader() == 1);
}

#[test]
fn deletions_use_the_upper_half_of_the_reserve_on_leaders_and_followers() {
    let (mut three, _) = cluster(|_| {});
    (1..=3).for_each(|host| leave(&three, host, 80));
    three.pass(150);
    for host in 1..=3 {
        let group = Arc::clone(&three.one(host).shared);
        let refused = group.enqueue::<List>([0].into_iter(), ProposeOptions::default(), NEVER);
        assert!(matches!(refused, Err(RequestError::DiskFull { .. })));
        group.enqueue_deletions::<List>([host].into_iter(), NEVER).unwrap();
        three.until("applied deletion", |three| three.state(host).last() == Some(&host));
    }
    leave(&three, 1, 40);
    three.pass(150);
    let refused = three.one(1).shared.enqueue_deletions::<List>([0].into_iter(), NEVER);
    assert!(matches!(refused, Err(RequestError::DiskFull { .. })));
}
