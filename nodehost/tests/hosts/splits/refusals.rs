//! Splits that are refused with a typed error, and change nothing.
use super::shards::{CHILD, PARENT, Shards, TYPE, config};
use super::with_counts;
use longboat::*;
use testkit::*;

fn refusal(result: Result<Pending<SplitDone>, RequestError>) -> SplitError {
    match result.and_then(Pending::wait) {
        Err(RequestError::SplitRefused(why)) => why,
        other => panic!("expected a refusal, got {other:?}"),
    }
}

fn expect_unchanged(shards: &Shards<Counters>, hosts: std::ops::RangeInclusive<u64>) {
    for i in hosts {
        shards.expect(i, PARENT, 0..KEYS, &[(10, 1), (70, 2)]);
        assert!(!shards.host(i).has_replica(CHILD));
    }
}

#[test]
fn invalid_arguments_and_unknown_factories_are_refused() {
    let shards = with_counts::<Counters>();
    let (parent, long_name, large) = (shards.group(1, PARENT), "x".repeat(65), vec![0; (64 << 10) + 1]);
    for (child, name, argument) in [
        (GroupId(0), TYPE, &[50][..]),
        (PARENT, TYPE, &[50]),
        (CHILD, "", &[50]),
        (CHILD, &long_name, &[50]),
        (CHILD, TYPE, &large),
    ] {
        assert!(matches!(refusal(parent.split(child, name, argument, TIMEOUT)), SplitError::Invalid(_)));
    }
    let unknown = SplitError::NoFactory { machine_type: "other".to_owned(), host: HostId(1) };
    assert_eq!(refusal(parent.split(CHILD, "other", &[50], TIMEOUT)), unknown);
    expect_unchanged(&shards, 1..=3);
}

#[test]
fn a_factory_that_one_member_lacks_is_refused() {
    let mut shards = with_counts::<Counters>();
    shards.close(3);
    shards.open_with(3, |host| host.factories.clear());
    shards.start_replica(3, PARENT, ReplicaStart::Restart);
    shards.read(3, PARENT);
    let missing = SplitError::NoFactory { machine_type: TYPE.to_owned(), host: HostId(3) };
    assert_eq!(refusal(shards.group(3, PARENT).split(CHILD, TYPE, &[50], TIMEOUT)), missing);
    expect_unchanged(&shards, 1..=3);
}

#[test]
fn an_id_that_another_host_uses_or_has_used_is_refused() {
    let shards = with_counts::<Counters>();
    let (used, alone) = (GroupId(7), bootstrap([2]));
    shards.host(2).start_replica(alone, config(used, 2), List::default).unwrap();
    let split = || refusal(shards.group(1, PARENT).split(used, TYPE, &[50], TIMEOUT));
    let exists = SplitError::ChildExists { child: used, host: HostId(2) };
    assert_eq!(split(), exists);
    shards.host(2).stop_replica(used).unwrap();
    shards.host(2).remove_data(used).unwrap().wait().unwrap();
    assert_eq!(split(), exists);
    expect_unchanged(&shards, 1..=3);
}

#[test]
fn of_concurrent_splits_with_one_id_only_one_happens() {
    let shards = with_counts::<Counters>();
    let pending = [1, 2, 3].map(|i| shards.group(i, PARENT).split(CHILD, TYPE, &[70 - 10 * i as u8], TIMEOUT).unwrap());
    let results = pending.map(Pending::wait);
    let refused = |result: &_| matches!(result, Err(RequestError::SplitRefused(SplitError::ChildExists { .. })));
    let winner = results.iter().position(Result::is_ok).unwrap_or_else(|| panic!("{results:?}"));
    assert_eq!(results.iter().filter(|result| refused(result)).count(), 2, "{results:?}");
    let at = 60 - 10 * winner as u64;
    shards.expect(1, PARENT, 0..at, &[(10, 1)]);
    shards.expect(1, CHILD, at..KEYS, &[(70, 2)]);
}

#[test]
fn a_split_during_a_joint_change_or_a_promotion_is_refused() {
    let mut shards = with_counts::<Counters>();
    let absent = shards.add_host();
    shards.close(absent);
    let parent = shards.group(shards.leader(PARENT), PARENT);
    let change = |change| parent.change_membership(change, TIMEOUT).unwrap().wait().unwrap();
    let split = || refusal(parent.split(CHILD, TYPE, &[50], TIMEOUT));
    change(ConfigChange::new().add_and_promote(ReplicaId(4), HostId(4)));
    assert_eq!(split(), SplitError::MembershipChanging);
    change(ConfigChange::new().remove(ReplicaId(4)).explicit());
    assert_eq!(split(), SplitError::MembershipChanging);
    expect_unchanged(&shards, 1..=3);
    change(ConfigChange::leave_joint());
    parent.split(CHILD, TYPE, &[50], TIMEOUT).unwrap().wait().unwrap();
}

#[test]
fn a_machine_without_split_support_refuses() {
    let shards = with_counts::<Counters>();
    let plain = GroupId(5);
    let start = |i| shards.host(i).start_replica(bootstrap(1..=3), config(plain, i), List::default);
    let groups = [1, 2, 3].map(|i| start(i).unwrap());
    assert_eq!(refusal(groups[1].split(CHILD, TYPE, &[], TIMEOUT)), SplitError::Machine(SplitRefusal::Unsupported));
    assert_eq!(put(&groups[0], 7), 1);
    // The ID is free again, also for another parent.
    shards.split(1, PARENT, CHILD, 50).unwrap();
}

#[test]
fn a_fenced_member_is_refused() {
    let mut shards = with_counts::<Counters>();
    let before = until("the store", || shards.host(1).peer_store(HostId(3)));
    shards.close(3);
    shards.wipe(3);
    shards.open(3);
    until("the new store", || shards.host(1).peer_store(HostId(3)).filter(|store| *store != before));
    assert_eq!(refusal(shards.group(1, PARENT).split(CHILD, TYPE, &[50], TIMEOUT)), SplitError::Fenced(ReplicaId(3)));
    expect_unchanged(&shards, 1..=2);
}

#[test]
fn a_lone_replica_splits() {
    let shards = Shards::<Counters>::without_groups(500);
    shards.start_replica(1, PARENT, bootstrap([1]));
    shards.expect(1, PARENT, 0..KEYS, &[]);
    shards.split(1, PARENT, CHILD, 50).unwrap();
    shards.expect(1, CHILD, 50..KEYS, &[]);
}

#[test]
fn a_child_cannot_be_created_as_a_new_group() {
    let shards = with_counts::<Counters>();
    shards.split(1, PARENT, CHILD, 50).unwrap();
    let created =
        shards.host(1).cluster().create_group(NewGroup::new(CHILD, TYPE, [1, 2, 3].map(HostId)), TIMEOUT).wait();
    assert!(matches!(created, Err(PlacementError::GroupExists { group: CHILD, .. })), "{created:?}");
}
