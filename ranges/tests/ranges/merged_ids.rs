//! Tests that only the IDs of merged ranges remain. The IDs must serve every purpose of the records and tombstones that
//! they replace.

use crate::merge_recovery::{lose_hosts_2_and_3, merge_and_forget};
use crate::merge_remedies::await_catalog_voters;
use crate::support::*;
use longboat::{GroupId, GroupState, HostId, InitOptions, NodeHost};
use longboat::{PolicyChange, RecoverOptions, ReplicaKind};
use longboat_ranges::{Kv, RangeStore};
use std::collections::BTreeSet;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, restore_with_deleted, temp_dir, until, wait_for};

const SOON: Duration = Duration::from_millis(10);
/// Many times the number of merge records that a host drops at once.
const MERGES_MAX: usize = 1_000;

fn has_only_id(host: &NodeHost, group: GroupId) -> bool {
    let cluster = host.cluster();
    let shared = cluster.node().host();
    shared.factories.catalog().unwrap().is_only_merged(group) && shared.registry.stored(group).is_none()
}

/// Merges the range at "m" and then other ranges, until host 1 keeps only the ID of the range at "m". Returns that ID.
fn merge_until_dropped(hosts: &Hosts) -> GroupId {
    let kv = kv(&hosts[1]);
    let source = range_of(&kv, "m").group;
    merge_and_forget(hosts, 1, "m");
    for _ in (0..MERGES_MAX).take_while(|_| !has_only_id(&hosts[1], source)) {
        divide(&kv, "z");
        kv.merge_at("z").wait().unwrap();
    }
    wait_for("the pruning", || has_only_id(&hosts[1], source));
    source
}

/// The groups that the catalog does not consider deleted. A split that has failed may keep its ID reserved.
fn recorded(host: &NodeHost) -> BTreeSet<GroupId> {
    let groups = host.cluster().catalog(TIMEOUT).wait().unwrap().groups.into_iter();
    let open = groups.filter(|(_, record)| !matches!(record.state, GroupState::Reserved | GroupState::Deleted));
    open.map(|(group, _)| group).collect()
}

#[test]
fn nothing_waits_for_a_host_that_is_down_and_it_deletes_its_merged_ranges_when_it_returns() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(SOON));
    let first = create::<Kv>(&hosts, "kv", 3);
    divide(&first, "m");
    first.put("x", "old").wait().unwrap();
    verify(&hosts, &first);
    let live = BTreeSet::from([range_of(&first, "").group]);
    hosts.abort(3);
    let source = merge_until_dropped(&hosts);
    first.put("x", "new").wait().unwrap();
    wait_for("the deletions", || recorded(&hosts[1]) == live);

    hosts.restart(1);
    assert!(has_only_id(&hosts[1], source));
    hosts.open(3);
    assert_eq!(kv(&hosts[3]).get("x").wait().unwrap(), Some("new".into()));
    verify(&hosts, &kv(&hosts[3]));
    wait_for("the live ranges", || {
        hosts.iter().all(|host| BTreeSet::from_iter(host.replicas().iter().map(|it| it.group)) == live)
    });
}

#[test]
fn a_rebuilt_catalog_learns_of_the_merges_from_the_hosts() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(SOON));
    divide(&create::<Kv>(&hosts, "kv", 1), "m");
    let catalog = hosts[1].cluster().record().unwrap().group;
    wait_for("three voters", || hosts[1].replica(catalog).is_ok_and(|it| it.membership().voters.len() == 3));
    let source = merge_until_dropped(&hosts);
    lose_hosts_2_and_3(&mut hosts);
    let rebuild = InitOptions::default().rebuild([2, 3].map(HostId));
    until("the rebuild", || hosts[1].cluster().init(rebuild.clone()).wait().ok());
    assert!(hosts[1].cluster().group_record(source, TIMEOUT).wait().unwrap().unwrap().is_deleted());
}

#[test]
fn a_restore_brings_back_a_range_of_which_only_the_id_was_left() {
    let (mut hosts, dir) = (start(1, |_| manual_store(SOON)), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 1);
    divide(&first, "m");
    first.put("x", "1").wait().unwrap();
    back_up_whole(&hosts, dir.path());
    let source = merge_until_dropped(&hosts);
    // A restore is refused if it meets a range that is being deleted.
    let live = BTreeSet::from([range_of(&first, "").group]);
    wait_for("the deletions", || recorded(&hosts[1]) == live);
    back_up_whole(&hosts, temp_dir().path());
    let check = |hosts: &Hosts| {
        let kv = kv(&hosts[1]);
        assert_eq!((kv.get("x").wait().unwrap(), range_of(&kv, "x").group), (Some("1".into()), source));
        back_up_whole(hosts, temp_dir().path());
    };

    hosts[1].cluster().delete_group(range_of(&first, "").group, TIMEOUT).wait().unwrap();
    let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    check(&hosts);
    hosts.restart(1);
    check(&hosts);

    hosts.found_from(&[1], &dir);
    check(&hosts);
    assert!(!hosts[1].cluster().node().host().factories.is_merged(source));
}

/// All five hosts have the catalog. The range at "m" is on hosts 2, 3 and 4, and the preceding range is on hosts 2, 3
/// and 5.
fn with_the_source_on_host_4() -> Hosts {
    let mut hosts = Hosts::in_memory(3, |setup| install(setup, manual_store(SOON)));
    hosts.connected();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let catalog = hosts[1].cluster().record().unwrap().group;
    wait_for("three voters", || hosts[1].replica(catalog).is_ok_and(|it| it.membership().voters.len() == 3));
    let (kv, cluster) = (kv(&hosts[1]), hosts[1].cluster());
    kv.create([2, 3].map(HostId)).wait().unwrap();
    cluster.set_policy(PolicyChange::default().balance(false), TIMEOUT).wait().unwrap();
    // The hosts are added only now, since creating the key space turns balancing on.
    let added = [("x", hosts.add_host()), ("a", hosts.add_host())];
    hosts.connected();
    divide(&kv, "m");
    for (key, host) in added {
        let group = range_of(&kv, key).group;
        until("a replica", || cluster.add_replica(group, HostId(host), ReplicaKind::Voter, None, TIMEOUT).wait().ok());
    }
    ["a", "x"].into_iter().for_each(|key| kv.put(key, "old").wait().unwrap());
    verify(&hosts, &kv);
    // While the catalog's group grows, the loss of two hosts can cost it its quorum.
    let has_grown = |id: u64| hosts[id].replica(catalog).is_ok_and(|it| it.membership().voters.len() == 5);
    wait_for("five voters", || (1..=5).all(has_grown));
    // Until all hosts are registered, a host that is down could hide a group from a backup.
    wait_for("the registrations", || {
        let known = cluster.catalog(TIMEOUT).wait().unwrap().summary.hosts;
        known.len() == 5 && known.values().all(|host| !host.store.is_zero())
    });
    hosts
}

#[test]
fn a_recovery_does_not_bring_back_a_range_that_only_the_catalog_knows_as_merged() {
    let (mut hosts, dir) = (with_the_source_on_host_4(), temp_dir());
    [4, 1].into_iter().for_each(|id| hosts.close(id));
    merge_and_forget(&hosts, 2, "m");
    hosts.open(1);
    hosts.connected();
    kv(&hosts[1]).put("x", "new").wait().unwrap();
    back_up_whole(&hosts, dir.path());
    let catalog = hosts[1].cluster().record().unwrap().group;
    let applied = |id: u64| hosts[id].replica(catalog).ok().map(|replica| replica.info().applied);
    let latest = applied(2).max(applied(3));
    assert!(latest.is_some());
    wait_for("host 1's copy of the catalog", || applied(1) >= latest);

    [2, 3, 5].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(4);
    hosts.connected();
    let options = RecoverOptions::new([2, 3, 5].map(HostId));
    let [preview, recovered] =
        [true, false].map(|dry_run| run_recovery(&hosts[1], options.clone().dry_run(dry_run)).unwrap());
    let listed = [&preview, &recovered].map(|report| Vec::from_iter(report.groups.iter().map(|it| it.group)));
    assert_eq!(listed[0], listed[1]);
    let restored = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    assert_eq!(kv(&hosts[1]).get("x").wait().unwrap(), Some("new".into()), "{recovered:?} {restored:?}");
}

#[test]
fn a_restore_does_not_take_the_stale_replica_of_a_merged_range_for_that_range() {
    let (mut hosts, dir) = (with_the_source_on_host_4(), temp_dir());
    back_up_whole(&hosts, dir.path());
    hosts.close(4);
    merge_and_forget(&hosts, 1, "m");
    hosts[1].cluster().delete_group(range_of(&kv(&hosts[1]), "a").group, TIMEOUT).wait().unwrap();
    hosts.open(4);
    hosts.connected();
    let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    assert_eq!(kv(&hosts[1]).get("x").wait().unwrap(), Some("old".into()));
}

#[test]
fn the_rows_of_a_merged_range_on_a_host_that_cannot_run_it_stop_no_check() {
    let mut hosts = start(3, |_| manual_store(Duration::from_millis(10)));
    let kv = create::<Kv>(&hosts, "kv", 3);
    await_catalog_voters(&hosts);
    divide(&kv, "m");
    verify(&hosts, &kv);
    let source = range_of(&kv, "m").group;
    hosts.close(3);
    kv.merge_at("m").wait().unwrap();
    let is_listed = || hosts[1].cluster().catalog(TIMEOUT).wait().map_or(true, |it| it.groups.contains_key(&source));
    wait_for("the end of its record", || !is_listed());
    hosts.open_with(3, |setup| install(setup, RangeStore::new().space::<Lists>("kv")));
    hosts.connected();
    kv.fill_gaps([HostId(1)]).wait().unwrap();
}
