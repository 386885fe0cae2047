//! One call creates the shards that are missing, and is safe at every start.

use super::by_hand::found;
use longboat::*;
use std::collections::BTreeSet;
use std::time::Duration;
use testkit::*;

const SHARDS: u64 = 48;

fn start(count: u64) -> Hosts {
    Hosts::start(count, |setup| {
        setup.options.cluster.strict = true;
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
    found(&hosts);
    let created = BTreeSet::from_iter(calls.into_iter().flat_map(|call| call.wait().unwrap().created));
    assert!(created.iter().copied().eq((1..=SHARDS).map(GroupId)));
    for group in created {
        let holders = hosts.holders(group);
        assert_eq!((holders.len(), hosts.put::<Sum>(holders[0], group, 1)), (3, 1));
    }
}

#[test]
fn a_repeat_leaves_moved_lost_and_deleted_shards_alone() {
    let mut hosts = start(3);
    found(&hosts);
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
    found(&hosts);
    assert_has(&refusal("sum", 0..3, 2, TIMEOUT), "not the ID 0");
    assert_has(&refusal("sum", 1..u64::MAX, 2, TIMEOUT), "at most 1000000");
    assert_has(&refusal("sum", 1..3, 0, TIMEOUT), "replicas");
    wait_for("too few hosts", || refusal("sum", 1..3, 3, brief).contains("cannot choose the hosts"));
    hosts.create(GroupId(2), "list", &[1]).unwrap();
    assert_has(&refusal("sum", 1..3, 2, TIMEOUT), "group 2 belongs to the factory \"list\"");
    assert!(hosts.holders(GroupId(1)).is_empty());
}
