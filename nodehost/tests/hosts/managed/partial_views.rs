//! Deletions, creations and searches by a host that reaches only a part of the cluster.

use super::*;
use PlacementError::*;

fn delete(hosts: &Hosts, id: u64) -> Result<(), PlacementError> {
    hosts[id].cluster().delete_group(GROUP, TIMEOUT).wait()
}

fn await_holders(hosts: &Hosts, ids: &[u64]) {
    wait_for("the deletion of the replicas", || hosts.holders(GROUP) == ids);
}

fn incomplete(hosts: &[u64]) -> Result<(), PlacementError> {
    Err(Incomplete(hosts.iter().copied().map(HostId).collect()))
}

/// Host 2 has a replica that believes hosts 1 and 2 to be the members. The group runs on hosts 3 and 4, which are cut
/// off.
fn with_stale_replica() -> Hosts {
    let mut hosts = Hosts::in_memory(4, factories);
    let new = NewGroup::new(GROUP, "list", [HostId(1)]).and_non_voting(HostId(2));
    hosts[1].cluster().create_group(new, TIMEOUT).wait().unwrap();
    append::<List>(&hosts, 2, GROUP, 7);
    hosts.abort(2);
    for (old, to) in [(2, 4), (1, 3)] {
        move_to(&hosts, GROUP, old, to).unwrap();
    }
    await_holders(&hosts, &[3, 4]);
    hosts.partition(&[3, 4]);
    hosts.open(2);
    hosts
}

#[test]
fn a_deletion_that_finds_only_a_stale_replica_is_incomplete_and_ends_when_the_partition_heals() {
    let mut hosts = with_stale_replica();
    assert_eq!(delete(&hosts, 1), incomplete(&[3, 4]));
    assert_eq!(hosts.holders(GROUP), [3, 4]);
    append::<List>(&hosts, 3, GROUP, 8);

    // The stored deletion records alone must complete the deletion: no member sends anything to hosts 1 and 2.
    for id in [1, 2] {
        hosts.abort(id);
        hosts.open(id);
    }
    assert_eq!(delete(&hosts, 2), incomplete(&[3, 4]));
    hosts.partition(&[]);
    await_holders(&hosts, &[]);
    assert_eq!(delete(&hosts, 4), Ok(()));
}

#[test]
fn a_deleted_group_stops_although_it_is_idle_when_the_partition_heals() {
    let hosts = Hosts::in_memory(3, factories);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    append::<List>(&hosts, 1, GROUP, 7);
    let await_quiescence = |last: u64| wait_for("quiescence", || (1..=last).all(|id| hosts[id].info().quiesced == 1));
    await_quiescence(3);
    // Frames are dropped without an error, as by a failed switch.
    hosts.network().intercept(|from, to, _| from == 3 || to == 3);
    // The hosts that hang must not use up the time before host 3 is told.
    let attempt = || Some(hosts[3].cluster().delete_group(GROUP, Duration::from_secs(4)).wait());
    let deleted = until("a recorded deletion", || attempt().filter(|outcome| !matches!(outcome, Err(Timeout(_)))));
    assert!(matches!(&deleted, Err(Incomplete(hosts)) if hosts.starts_with(&[HostId(1), HostId(2)])), "{deleted:?}");
    await_holders(&hosts, &[1, 2]);
    await_quiescence(2);
    hosts.network().intercept(|_, _, _| false);
    await_holders(&hosts, &[]);
}

#[test]
fn a_host_without_a_member_does_not_hold_up_a_deletion() {
    let mut hosts = Hosts::start(5, factories);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    append::<List>(&hosts, 1, GROUP, 7);
    hosts.abort(3);
    hosts.abort(5);
    assert_eq!(delete(&hosts, 4), incomplete(&[3]));
    hosts.open(3);
    await_holders(&hosts, &[]);
    assert_eq!(delete(&hosts, 4), Ok(()));
    hosts.abort(1);
    assert_eq!(delete(&hosts, 2), Ok(()), "host 1 has done its part");
}

#[test]
fn a_member_that_only_other_hosts_know_is_not_taken_for_retired() {
    let mut hosts = Hosts::start(4, factories);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.abort(3);
    hosts[4].remove_peer(HostId(3));
    assert_eq!(delete(&hosts, 4), incomplete(&[3]));
    [1, 2].iter().for_each(|id| hosts[*id].remove_peer(HostId(3)));
    assert_eq!(delete(&hosts, 4), Ok(()));
}

#[test]
fn a_group_on_unreachable_hosts_is_neither_unknown_nor_created_again() {
    let mut hosts = Hosts::start(4, factories);
    hosts.create(GROUP, "list", &[3, 4]).unwrap();
    hosts.abort(3);
    hosts.abort(4);
    let (host, new) = (&hosts[1], |group| NewGroup::new(GroupId(group), "list", [HostId(1), HostId(2)]));
    let created = host.cluster().create_group(new(GROUP.0), TIMEOUT);
    let (located, deleted) = (host.cluster().locate_group(GROUP, TIMEOUT), host.cluster().delete_group(GROUP, TIMEOUT));
    for error in [created.wait().err(), located.wait().err(), deleted.wait().err()] {
        assert!(matches!(error, Some(Unreachable(HostId(3 | 4)))), "{error:?}");
    }
    assert!(hosts.holders(GROUP).is_empty());
    host.cluster().create_group(new(2).unreachable_hosts_max(2), TIMEOUT).wait().unwrap();

    // One unreachable host does not block the creation, because an existing group with two members would show on
    // another host.
    hosts.open(3);
    hosts[1].cluster().create_group(new(3), TIMEOUT).wait().unwrap();
    let strict = hosts[1].cluster().create_group(new(4).unreachable_hosts_max(0), TIMEOUT).wait();
    assert_eq!(strict, Err(Unreachable(HostId(4))));
}

#[test]
fn of_two_creations_on_different_hosts_at_most_one_succeeds() {
    let hosts = Hosts::start(2, factories);
    hosts.create(GroupId(99), "list", &[1, 2]).unwrap();
    for group in (1..=8).map(GroupId) {
        let create = |id| hosts[id].cluster().create_group(NewGroup::new(group, "list", [HostId(id)]), TIMEOUT);
        let errors: Vec<_> = [1, 2].map(create).into_iter().filter_map(|pending| pending.wait().err()).collect();
        assert!(!errors.is_empty() && errors.iter().all(|error| matches!(error, GroupExists { .. })), "{errors:?}");
    }
}
