//! The descendants of a recovered group regain their voters, in whatever order a new catalog hears of them.

use longboat::*;
use testkit::*;

const PARENT: GroupId = GroupId(9);

/// Four hosts without a catalog. The parent has been recovered to one voter, on host 1.
fn recovered() -> Hosts {
    let mut hosts = Hosts::start(5, |s| s.factory::<Counters>("counters"));
    hosts.connected();
    hosts.finalized();
    hosts.create(PARENT, "counters", &[1, 5]).unwrap();
    hosts.abort(5);
    let options = RecoverOptions::new([HostId(5)]).timeout(TIMEOUT);
    let _ = until("the recovery", || hosts[1].cluster().recover(options.clone()).wait().ok());
    hosts
}

fn split(hosts: &Hosts, parent: GroupId, child: GroupId, key: u8) {
    wait_for("the split", || {
        drop(hosts.group::<Counters>(1, parent).split(child, "counters", &[key], TIMEOUT).map(|split| split.wait()));
        hosts[1].replica(child).is_ok()
    });
}

#[track_caller]
fn assert_regrow(hosts: &Hosts, groups: &[GroupId]) {
    until("the catalog", || hosts[1].cluster().init(InitOptions::default()).wait().ok());
    let has_regrown = |group: &GroupId| hosts[1].replica(*group).is_ok_and(|own| own.membership().voters.len() == 3);
    wait_for("three voters", || groups.iter().all(has_regrown));
}

#[test]
fn descendants_with_lower_ids_regrow() {
    let (hosts, child, grandchild) = (recovered(), GroupId(3), GroupId(2));
    split(&hosts, PARENT, child, 50);
    split(&hosts, child, grandchild, 70);
    assert_regrow(&hosts, &[child, grandchild]);
}

#[test]
fn a_child_regrows_after_its_parent_has_left_its_host() {
    let (hosts, child) = (recovered(), GroupId(20));
    split(&hosts, PARENT, child, 50);
    let first = hosts[1].replica(PARENT).unwrap().info().replica;
    for id in 2..=4 {
        until("a voter", || {
            hosts[1].cluster().add_replica(PARENT, HostId(id), ReplicaKind::Voter, None, TIMEOUT).wait().ok()
        });
    }
    until("the removal", || hosts[2].cluster().remove_replica(PARENT, first, None, TIMEOUT).wait().ok());
    wait_for("its data to go", || !hosts[1].has_replica(PARENT));
    assert_regrow(&hosts, &[child]);
}

#[test]
fn a_group_that_is_created_with_too_few_voters_grows() {
    let (hosts, group) = (Hosts::in_memory(3, |s| s.factory::<Counters>("m")), GroupId(1));
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let new = NewGroup::new(group, "m", [HostId(2)]);
    let refusal = hosts[1].cluster().create_group(new.clone().grow_to(u8::MAX), TIMEOUT).wait();
    assert!(matches!(refusal, Err(PlacementError::Invalid(_))), "{refusal:?}");
    hosts[1].cluster().create_group(new.grow_to(3), TIMEOUT).wait().unwrap();
    wait_for("three voters", || {
        hosts[1].cluster().locate_group(group, TIMEOUT).wait().is_ok_and(|found| found.membership.voters.len() == 3)
    });
}
