//! Proposals and reads, on any replica, over restarts.

use longboat::*;
use std::time::Duration;
use testkit::*;

#[test]
fn write_at_any_replica_is_read_at_every_replica() {
    let cluster = Groups::start(4, 0);
    for group in 1..=4 {
        for (i, value) in (1..=3).zip(10..) {
            cluster.put(i, group, value);
            for j in 1..=3 {
                assert!(cluster.read(j, group).contains(&value), "group {group}, written at {i}, read at {j}");
            }
        }
    }
}

#[test]
fn a_batch_keeps_its_order_and_completes_as_one() {
    let cluster = Groups::start(1, 0);
    for i in [cluster.leader(1), nth_after(cluster.leader(1), 1)] {
        let before = cluster.read(i, 1).len();
        let batch = cluster.group(i, 1).propose_batch((0..1000u64).collect::<Vec<_>>(), TIMEOUT).unwrap();
        let results = batch.wait();
        let lens: Vec<usize> = results.into_iter().map(|r| r.expect("applied") as usize).collect();
        assert_eq!(lens, (before + 1..=before + 1000).collect::<Vec<_>>());
        assert_eq!(cluster.read(i, 1)[before..], (0..1000).collect::<Vec<u64>>());
    }
}

#[test]
fn group_continues_without_one_host_and_the_host_catches_up() {
    let mut cluster = Groups::start(3, 0);
    (1..=3).for_each(|g| assert_eq!(cluster.put(1, g, 1), 1));
    let down = cluster.leader(2);
    cluster.abort(down);
    let up = nth_after(down, 1);
    for g in 1..=3 {
        cluster.leader(g);
        assert_eq!(cluster.put(up, g, 2), 2);
    }
    cluster.open(down);
    for g in 1..=3 {
        assert_eq!(cluster.read(down, g), [1, 2]);
    }
}

#[test]
fn all_hosts_restarted_have_all_that_was_acknowledged() {
    let mut cluster = Groups::start(8, 0);
    for round in 0..3 {
        for g in 1..=8 {
            cluster.put(nth_after(g, round + 1), g, round);
        }
        cluster.reopen_all();
        for g in 1..=8 {
            assert_eq!(cluster.read(round + 1, g), (0..=round).collect::<Vec<_>>());
        }
    }
}

#[test]
fn without_a_quorum_requests_time_out_and_report_their_stage() {
    let mut cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    let alone = cluster.leader(1);
    (1..=3).filter(|&i| i != alone).for_each(|i| cluster.close(i));
    let group = cluster.group(alone, 1);
    let error = group.propose(7, Duration::from_millis(300)).unwrap().wait().expect_err("no quorum");
    assert!(matches!(error, RequestError::Timeout { .. }), "{error}");
    let error = group.read((), Duration::from_millis(300)).unwrap().wait().expect_err("no quorum");
    assert!(matches!(error, RequestError::Timeout { may_have_applied: false, .. }), "{error}");
    assert_eq!(group.stale_read(()).unwrap(), [1]);
}

#[test]
fn a_state_machine_that_returns_an_error_stops_its_replica_only() {
    let machine = |_: &Hosts, id, _| if id == 1 { List::failing_at(666) } else { List::default() };
    let cluster = Groups::new(Hosts::start(3, |_| {}), machine).with_groups(3);
    (1..=3).for_each(|g| assert_eq!(cluster.put(2, g, 1), 1));
    // Host 1's replica of group 2 fails when the value reaches it; the other replicas apply it.
    assert_eq!(cluster.put(2, 2, 666), 2);
    until("a stopped replica", || cluster.host(1).group::<List>(GroupId(2)).err());
    // A proposal that is forwarded to a stopped leader is lost, so wait until host 3 knows a new leader.
    until("another leader", || cluster.group(3, 2).leader().filter(|l| l.replica != ReplicaId(1)));
    assert_eq!(cluster.put(3, 2, 3), 3);
    assert_eq!(cluster.put(1, 1, 4), 2);
    assert_eq!(cluster.put(1, 3, 4), 2);
    assert_eq!(cluster.host(1).info().machine_failures, 1);
}

#[test]
fn close_resolves_every_pending_request() {
    let mut cluster = Groups::start(1, 0);
    let leader = cluster.leader(1);
    (1..=3).filter(|&i| i != leader).for_each(|i| cluster.close(i));
    let group = cluster.group(leader, 1);
    let proposal = group.propose(1, TIMEOUT).unwrap();
    let read = group.read((), TIMEOUT).unwrap();
    let host = cluster.take(leader);
    host.close(Duration::from_millis(100)).expect("closes in order");
    assert!(proposal.wait().is_err());
    assert!(read.wait().is_err());
    assert!(matches!(group.propose(2, TIMEOUT), Err(RequestError::Stopped)));
}

#[test]
fn restarted_replica_resumes_its_state() {
    let cluster = Groups::start(2, 20);
    let host = cluster.host(1);
    for round in 0..5u64 {
        for value in 0..10 {
            assert_eq!(cluster.put(2, 1, round * 10 + value), round * 10 + value + 1);
        }
        host.stop_replica(GroupId(1)).unwrap();
        wait_for("a stopped replica", || host.stopped_groups().contains(&GroupId(1)));
        assert!(matches!(host.stop_replica(GroupId(1)), Err(RequestError::GroupNotFound(_))));
        cluster.start_replica(1, 1).expect("restarts");
        assert_eq!(cluster.read(1, 1), (0..(round + 1) * 10).collect::<Vec<_>>());
    }
    assert_eq!(cluster.put(1, 2, 1), 1);
}
