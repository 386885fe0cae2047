//! Lease reads on real hosts. The simulator and the model check the timing of leases, so no test here depends on time.

use crate::wakers::OnWake;
use longboat::{GroupId, HostId, InitOptions, NodeHost, OpenError, ProposeOptions, ReplicaId};
use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;
use testkit::{Hosts, List, TIMEOUT, host_config, snapshot, temp_dir, until, wait_for};

const GROUP: GroupId = GroupId(1);
const LEASE: Duration = Duration::from_secs(1);

fn start() -> Hosts {
    let hosts = Hosts::in_memory(3, |setup| {
        setup.factory::<List>("list");
        setup.builder(|builder| builder.read_leases(LEASE, |group| group == GROUP));
    });
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts
}

/// Cuts off a leader that then still serves a read, which only a lease allows.
fn cut_off_lease_holder(hosts: &Hosts) -> u64 {
    until("a read under a lease", || {
        hosts.partition(&[]);
        let leader = hosts.leader(GROUP);
        hosts.read::<List>(leader, GROUP);
        hosts.partition(&[leader]);
        hosts.group::<List>(leader, GROUP).read((), LEASE / 4).ok()?.wait().ok().map(|_| leader)
    })
}

/// Writes through the majority. From then on the old leader must not answer from its state.
fn assert_lease_has_ended_after_a_write(hosts: &Hosts, old: u64, value: u64) {
    let other = old % 3 + 1;
    wait_for("a new leader", || {
        hosts.group::<List>(other, GROUP).leader().is_some_and(|leader| leader.replica != ReplicaId(old))
    });
    hosts.put::<List>(other, GROUP, value);
    assert!(hosts.group::<List>(old, GROUP).read((), LEASE / 4).and_then(|read| read.wait()).is_err());
    assert!(hosts.group::<List>(old, GROUP).read_inline((), LEASE / 4).and_then(|read| read.wait()).is_err());
}

#[test]
fn the_read_index_of_a_backup_uses_no_lease() {
    let hosts = start();
    let host = hosts[cut_off_lease_holder(&hosts)].cluster().node().host().clone();
    let replica = host.group(GROUP).unwrap();
    assert!(replica.enqueue_quorum_read(replica.deadline_after(LEASE / 4)).unwrap().wait().is_err());
}

#[test]
fn inline_reads_see_every_completed_write_at_any_replica_and_fail_after_a_restart() {
    let mut hosts = start();
    let groups = [1, 2, 3].map(|id| hosts.group::<List>(id, GROUP));
    for value in 1..=30 {
        hosts.put::<List>(value % 3 + 1, GROUP, value);
        for group in &groups {
            assert!(until("a read", || group.read_inline((), TIMEOUT).ok()?.wait().ok()).contains(&value));
        }
    }
    let leader = hosts.leader(GROUP);
    hosts.restart(leader);
    assert!(groups[leader as usize - 1].read_inline((), TIMEOUT).is_err());
}

/// The test reads from within the commit notice's waker, which runs at the earliest moment at which a client can know
/// of the commit.
#[test]
fn an_inline_read_sees_the_command_of_a_commit_notice() {
    let hosts = start();
    let (report, reads) = crossbeam_channel::unbounded();
    let (mut value, mut checked) = (0, 0);
    wait_for("reads from wakers", || {
        let leader = hosts.leader(GROUP);
        hosts.read::<List>(leader, GROUP);
        let (group, report) = (hosts.group::<List>(leader, GROUP), report.clone());
        value += 1;
        let mut proposal = group.propose_with_commit_notice(value, ProposeOptions::default(), TIMEOUT).unwrap();
        let waker = Waker::from(Arc::new(OnWake(move || report.send(group.read_inline((), TIMEOUT)).unwrap())));
        if Pin::new(&mut proposal.committed).poll(&mut Context::from_waker(&waker)).is_pending() {
            let read = reads.recv_timeout(TIMEOUT).unwrap().and_then(|read| read.wait());
            if let (Ok(_), Ok(values)) = (proposal.committed.wait(), read) {
                assert!(values.contains(&value), "{value} is not in {values:?}");
                checked += 1;
            }
        }
        checked == 10
    });
}

/// Under a lease, a leader without a quorum would accept a change instead of refusing it.
#[test]
fn a_policy_that_covers_every_group_is_not_asked_about_the_catalog() {
    let asked = Arc::new(Mutex::new(BTreeSet::new()));
    let record = Arc::clone(&asked);
    let mut hosts = Hosts::in_memory(3, move |setup| {
        let record = Arc::clone(&record);
        let covers = move |group| {
            record.lock().unwrap().insert(group);
            true
        };
        setup.factory::<List>("list");
        setup.builder(|builder| builder.read_leases(LEASE, covers));
    });
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.restart(2);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    assert_eq!(*asked.lock().unwrap(), [GROUP].into());
}

#[test]
fn a_new_leader_outwaits_the_lease_also_after_restarts_from_snapshots() {
    let mut hosts = start();
    assert_lease_has_ended_after_a_write(&hosts, cut_off_lease_holder(&hosts), 1);
    hosts.partition(&[]);
    for id in 1..=3 {
        hosts.read::<List>(id, GROUP);
        snapshot(&hosts[id].replica(GROUP).unwrap());
        hosts.restart(id);
    }
    assert_lease_has_ended_after_a_write(&hosts, cut_off_lease_holder(&hosts), 2);
}

#[test]
fn a_transfer_ends_the_lease() {
    let hosts = start();
    cut_off_lease_holder(&hosts);
    hosts.partition(&[]);
    let old = until("a transfer", || {
        let old = hosts.leader(GROUP);
        hosts.read::<List>(old, GROUP);
        hosts[old]
            .replica(GROUP)
            .unwrap()
            .transfer_leader(ReplicaId(old % 3 + 1), TIMEOUT)
            .ok()?
            .wait()
            .ok()
            .map(|_| old)
    });
    hosts.partition(&[old]);
    assert_lease_has_ended_after_a_write(&hosts, old, 1);
}

#[test]
fn a_duration_out_of_range_is_refused() {
    let dir = temp_dir();
    for duration in [Duration::ZERO, Duration::from_millis(2_001), Duration::MAX] {
        let opened = NodeHost::builder(host_config(dir.path(), HostId(1).0)).read_leases(duration, |_| true).open();
        assert!(matches!(opened, Err(OpenError::Config(_))), "{duration:?}");
    }
}
