//! A new cluster spreads the replicas and the leaders of its factories' groups.

use longboat::*;
use testkit::*;

fn setup(setup: &mut Setup) {
    setup.options = HostOptions::default();
    setup.factory::<Sum>("sum");
}

fn policy(hosts: &Hosts) -> Policy {
    hosts.found();
    hosts[1].cluster().policy(TIMEOUT).wait().unwrap()
}

fn led(host: &NodeHost, groups: std::ops::RangeInclusive<u64>) -> usize {
    groups.filter(|group| host.replica(GroupId(*group)).is_ok_and(|replica| replica.is_leader())).count()
}

#[test]
fn a_new_host_gets_replicas_and_a_restarted_host_gets_leaders() {
    let mut hosts = Hosts::start(3, setup);
    hosts.connected();
    assert!(policy(&hosts).balance);
    for group in 1..=12 {
        hosts.create(GroupId(group), "sum", &[1, 2, 3]).unwrap();
    }
    hosts.restart(2);
    wait_for("leaders", || led(&hosts[2], 1..=12) >= 3);
    hosts.add_host();
    wait_for("replicas", || (1..=12).filter(|group| hosts[4].has_replica(GroupId(*group))).count() == 9);
}

#[test]
fn the_leaders_of_groups_without_a_factory_stay() {
    let hosts = Hosts::start(2, setup);
    hosts.found();
    for group in 1..=4 {
        for id in 1..=2 {
            hosts[id].start_replica(bootstrap([1, 2]), group_config(group, id), Sum::default).unwrap();
        }
    }
    for group in 5..=8 {
        hosts.create(GroupId(group), "sum", &[1, 2]).unwrap();
    }
    for group in (1..=8).map(GroupId) {
        until("the transfer", || {
            hosts[1].replica(group).ok()?.transfer_leader(ReplicaId(1), TIMEOUT).ok()?.wait().ok()
        });
    }
    wait_for("the leaders of the factory's groups", || led(&hosts[2], 5..=8) == 4);
    wait_for("the other leaders", || led(&hosts[1], 1..=4) == 4);
}

#[test]
fn balancing_is_off_on_request_and_after_an_upgrade() {
    let hosts = Hosts::start(1, |host| {
        setup(host);
        host.options.cluster.balance = false;
    });
    assert!(!policy(&hosts).balance);

    let mut upgraded = Hosts::start(0, setup);
    let id = upgraded.add_closed();
    older_store(&upgraded.config(id));
    upgraded.open(id);
    assert!(!policy(&upgraded).balance);
}
