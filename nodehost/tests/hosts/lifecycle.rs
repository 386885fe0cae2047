//! Listing a host's replicas and restarting them in their stored roles.

use longboat::*;
use std::time::Duration;
use testkit::*;

#[test]
fn every_replica_is_listed_and_resumed_with_its_kind() {
    let mut cluster = Groups::start(5, 0);
    let extra = cluster.add_host();
    (1..=5).for_each(|g| _ = cluster.put(1, g, g));
    // A witness and a non-voting member join on the fourth host; a third one joins and is not added yet.
    let witness = GroupConfig { replica: ReplicaId(4), ..cluster.config(extra, 1) };
    cluster.host(extra).start_witness(ReplicaStart::Join, witness).expect("starts");
    until("a witness", || cluster.group(1, 1).add_witness(ReplicaId(4), HostId(4), TIMEOUT).unwrap().wait().ok());
    cluster.join(extra, 2, 4).expect("starts");
    until("a member", || cluster.group(1, 2).add_non_voting(ReplicaId(4), HostId(4), TIMEOUT).unwrap().wait().ok());
    cluster.join(extra, 3, 4).expect("starts");
    let heard = |g: u64| (cluster.host(extra).replica(GroupId(g)).unwrap().info().last_index.0 > 0).then_some(());
    (1..=2).for_each(|g| until("a log", || heard(g)));
    let kinds = |cluster: &Groups| -> Vec<_> {
        cluster.host(extra).replicas().iter().map(|r| (r.group.0, r.kind, r.running)).collect()
    };
    let expected = |running| {
        vec![(1, Some(ReplicaKind::Witness), running), (2, Some(ReplicaKind::NonVoting), running), (3, None, running)]
    };
    wait_for("the members to be known there", || kinds(&cluster) == expected(true));
    let index = snapshot(&cluster.group(1, 4));
    [1, extra].iter().for_each(|&i| cluster.reopen_empty(i));

    let stored = kinds(&cluster);
    assert_eq!((stored[0], stored[2]), (expected(false)[0], expected(false)[2]));
    assert!(stored[1].1.is_some_and(|kind| kind != ReplicaKind::Witness), "its log has payloads");
    let four = cluster.host(1).replicas()[3];
    assert_eq!((four.group, four.applied, four.leader, four.running), (GroupId(4), index, None, false));
    assert!(cluster.host(1).has_replica(GroupId(5)) && !cluster.host(1).has_replica(GroupId(6)));

    let template = GroupConfig { group: GroupId::ZERO, replica: ReplicaId::ZERO, ..cluster.config(1, 1) };
    let resumed = cluster.host(extra).resume_all(&template, |_, _| List::default());
    assert_eq!((resumed.groups.len(), resumed.witnesses.len(), resumed.failed.len()), (1, 1, 0), "{resumed:?}");
    assert_eq!(resumed.unknown, [GroupId(3)]);
    // All replicas resume, except the replica with invalid settings. That failure does not keep the others from
    // starting.
    let resumed = cluster.host(1).resume_with(|stored, kind| {
        assert_eq!(kind, ReplicaKind::Voter);
        let group = stored.group;
        let heartbeat_interval_ms = if group == GroupId(2) { 0 } else { template.heartbeat_interval_ms };
        let config = GroupConfig { group, replica: stored.replica, heartbeat_interval_ms, ..template.clone() };
        (group != GroupId(5)).then(|| (config, Some(List::default())))
    });
    assert_eq!(resumed.groups.iter().map(|g| g.id().0).collect::<Vec<_>>(), [1, 3, 4]);
    assert!(matches!(resumed.failed[..], [(GroupId(2), StartError::Config(_))]), "{resumed:?}");
    assert_eq!(cluster.host(1).stopped_groups(), [GroupId(2), GroupId(5)]);
    cluster.host(1).wait_ready(TIMEOUT).expect("they have leaders");
    assert!(cluster.host(1).replicas()[0].leader.is_some());
    assert_eq!(cluster.read(1, 4), [4]);
}

#[test]
fn wait_ready_names_groups_without_a_leader() {
    let mut cluster = Groups::start(2, 0);
    (1..=2).for_each(|g| _ = cluster.put(1, g, g));
    (1..=3).for_each(|i| cluster.close(i));
    cluster.open(1);
    let waiting = cluster.host(1).wait_ready(Duration::from_millis(50)).expect_err("no quorum");
    assert_eq!(waiting.len(), 2);
    cluster.open(2);
    cluster.host(1).wait_ready(TIMEOUT).expect("two of three");
}

#[test]
fn a_host_that_has_all_time_to_close_is_closed() {
    let dir = temp_dir();
    for _ in 0..3 {
        let host = NodeHost::open(host_config(&dir, 1)).expect("nobody has the directory any more");
        let other = host.clone();
        let beside = std::thread::spawn(move || other.close(Duration::MAX));
        host.close(Duration::MAX).expect("closes in order");
        beside.join().unwrap().expect("closes in order");
    }
}
