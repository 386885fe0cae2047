//! One call creates the shards that are missing, and is safe at every start.

use longboat::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::*;

const SHARDS: u64 = 48;

fn start(count: u64) -> Hosts {
    Hosts::start(count, |setup| {
        setup.production();
        setup.factory::<Sum>("sum");
        setup.factory::<List>("list");
    })
}

fn create(host: &NodeHost, count: u64) -> PendingCluster<ShardsReport> {
    host.cluster().create_shards("sum", (1..=count).map(GroupId), 3, TIMEOUT)
}

#[test]
fn all_hosts_create_the_shards_at_once_when_the_cluster_is_founded() {
    let hosts = start(4);
    let calls = Vec::from_iter(hosts.iter().map(|host| create(host, SHARDS)));
    hosts.found();
    let created = BTreeSet::from_iter(calls.into_iter().flat_map(|call| call.wait().unwrap().created));
    assert!(created.iter().copied().eq((1..=SHARDS).map(GroupId)));
    for group in created {
        let holders = hosts.holders(group);
        assert_eq!((holders.len(), hosts.read::<Sum>(holders[0], group)), (3, 0));
    }
}

#[test]
fn a_repeat_leaves_moved_lost_and_deleted_shards_alone() {
    let mut hosts = start(3);
    hosts.found();
    hosts[1].cluster().set_policy(PolicyChange::default().balance(false), TIMEOUT).wait().unwrap();
    create(&hosts[1], 3).wait().unwrap();
    let [moved, lost, deleted] = [1, 2, 3].map(GroupId);
    hosts.put::<Sum>(1, moved, 5);
    hosts.add_host();
    hosts.connected();
    hosts[1].cluster().move_replica(moved, ReplicaId(3), HostId(4), None, TIMEOUT).wait().unwrap();
    hosts[1].cluster().delete_group(deleted, TIMEOUT).wait().unwrap();
    (1..=3).for_each(|id| hosts[id].stop_replica(lost).unwrap());
    (1..=3).for_each(|id| until("the removal", || hosts[id].remove_data(lost).ok()?.wait().ok()));

    let report = create(&hosts[4], 4).wait().unwrap();
    assert_eq!((report.created, report.deleted), ([GroupId(4)].into(), [deleted].into()));
    assert!(hosts.holders(lost).is_empty());
    assert_eq!(hosts.read::<Sum>(4, moved), 5);
}

#[test]
fn each_refusal_names_its_cause() {
    let (hosts, brief) = (start(2), Duration::from_secs(1));
    let refusal = |factory, groups: std::ops::Range<u64>, voters, timeout| {
        hosts[1].cluster().create_shards(factory, groups.map(GroupId), voters, timeout).wait().unwrap_err().to_string()
    };
    assert_has(&refusal("sum", 1..3, 2, brief), "volumes");
    hosts.found();
    assert_has(&refusal("sum", 0..3, 2, TIMEOUT), "not the ID 0");
    assert_has(&refusal("sum", 1..u64::MAX, 2, TIMEOUT), "at most 1000000");
    assert_has(&refusal("sum", 1..3, 0, TIMEOUT), "replicas");
    wait_for("too few hosts", || refusal("sum", 1..3, 3, brief).contains("cannot choose the hosts"));
    hosts.create(GroupId(2), "list", &[1]).unwrap();
    assert_has(&refusal("sum", 1..3, 2, TIMEOUT), "group 2 belongs to the factory \"list\"");
    assert!(hosts.holders(GroupId(1)).is_empty());
}

#[test]
fn a_shard_that_cannot_begin_or_has_no_factory_fails_the_call_with_its_cause() {
    let hosts = Hosts::start(1, |setup| {
        setup.production();
        setup.factories.push(Factory::new("sum", |_, _| Err::<Sum, _>(MachineError::user("old storage"))));
    });
    hosts.found();
    super::restore_sources::start_by_hand::<Sum>(&hosts, GroupId(1), &[1]);
    let call = |group| hosts[1].cluster().create_shards("sum", [GroupId(group)], 1, Duration::from_secs(1)).wait();
    wait_for("the missing factory", || call(1).unwrap_err().to_string().contains("no factory manages it"));
    let mut groups = 2..;
    wait_for("the failure", || call(groups.next().unwrap()).unwrap_err().to_string().contains("old storage"));
}

/// Five hosts whose catalog records the intent to create shard 1 on the first three hosts. No replica has started, and
/// the hosts in `dead` are down.
fn interrupted(dead: &[u64]) -> Hosts {
    let broken = Arc::new(AtomicBool::new(true));
    let is_broken = Arc::clone(&broken);
    let mut hosts = Hosts::start(5, move |setup| {
        setup.production();
        let is_broken = Arc::clone(&is_broken);
        setup.factories.push(Factory::new("sum", move |_, _| match is_broken.load(Ordering::SeqCst) {
            true => Err(MachineError::user("broken".to_owned())),
            false => Ok(Sum::default()),
        }));
    });
    hosts.found();
    assert!(matches!(hosts.create(GroupId(1), "sum", &[1, 2, 3]), Err(PlacementError::Failed { .. })));
    dead.iter().for_each(|id| hosts.abort(*id));
    broken.store(false, Ordering::SeqCst);
    hosts
}

#[test]
fn a_shard_begins_on_the_majority_that_survives_its_creation() {
    for is_retired in [false, true] {
        let mut hosts = interrupted(&[1]);
        if is_retired {
            hosts.iter().for_each(|host| host.remove_peer(HostId(1)));
        }
        assert_eq!(create(&hosts[4], 1).wait().unwrap(), ShardsReport::default());
        assert_eq!((hosts.put::<Sum>(2, GroupId(1), 5), hosts.holders(GroupId(1))), (5, vec![2, 3]));
        if !is_retired {
            hosts.open(1);
            assert_eq!(hosts.read::<Sum>(1, GroupId(1)), 5);
        }
    }
}

#[test]
fn a_shard_whose_majority_is_down_waits_and_the_timeout_names_those_hosts() {
    let mut hosts = interrupted(&[1, 2]);
    let attempt = || hosts[4].cluster().create_shards("sum", [GroupId(1)], 3, Duration::from_secs(2)).wait();
    let timeout =
        until("the timeout", || Some(attempt().unwrap_err().to_string()).filter(|it| it.contains("[1, 2] do")));
    assert_has(&timeout, "start them");
    hosts.open(2);
    create(&hosts[4], 1).wait().unwrap();
    assert_eq!(hosts.put::<Sum>(2, GroupId(1), 5), 5);
}
