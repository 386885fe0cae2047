//! Backup, restore and recovery of a cluster of ranges.

use crate::support::*;
use longboat::{HostId, RecoverOptions};
use longboat_ranges::{Kv, KvCommand};
use std::time::Duration;
use testkit::{TIMEOUT, temp_dir, until, wait_for};

#[test]
fn a_backup_restores_on_new_hosts_where_ranges_split_on() {
    let (mut hosts, dir) = (start(3, |_| store().space::<Lists>("lists")), temp_dir());
    let (first, lists) = (create::<Kv>(&hosts, "kv", 3), create::<Lists>(&hosts, "lists", 3));
    let rows = fill(&first, 0..30, 100);
    [10, 20].into_iter().for_each(|boundary| first.split_at(key(boundary)).wait().unwrap());
    lists.write(("a".into(), 7)).wait().unwrap();
    back_up_whole(&hosts, dir.path());
    hosts.close_all();

    let ids = [(); 3].map(|()| hosts.add_closed());
    hosts.found_from(&ids, &dir);
    let restored = kv(&hosts[ids[0]]);
    restored.create(ids.map(HostId)).wait().unwrap();
    assert_eq!(collect(restored.scan(..)), rows);
    assert_eq!(handle::<Lists>(&hosts[ids[1]], "lists").write(("a".into(), 8)).wait().unwrap(), 2);
    restored.split_at(key(25)).wait().unwrap();
    assert_eq!(restored.list(..).wait().unwrap().len(), 4);
    verify(&hosts, &restored);
}

#[test]
fn a_rollback_undoes_later_writes_and_splits() {
    let ((hosts, stores), dir) = (start_in_memory(3, store()), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 3);
    let rows = fill(&first, 0..30, 100);
    first.split_at(key(10)).wait().unwrap();
    drop(first.watch("w", ..key(10)).wait().unwrap());
    back_up_whole(&hosts, dir.path());
    [5, 20].into_iter().for_each(|boundary| first.split_at(key(boundary)).wait().unwrap());
    fill(&first, 0..40, 1_000);
    verify(&hosts, &first);
    let groups = Vec::from_iter(longboat::inspect_backup(&dir).unwrap().groups.iter().map(|export| export.group));
    assert_eq!(crate::deletion::roll_back(&hosts, dir.path(), &groups).len(), 4);
    let restored = kv(&hosts[2]);
    assert_eq!(collect(restored.scan(..)), rows);
    assert_eq!(restored.list(..).wait().unwrap().len(), 2);
    verify(&hosts, &restored);
    wait_for("the later rows to go", || stores.iter().all(|store| store.bytes() < 4_000));

    let mut watch = restored.watch("w", ..key(10)).wait().unwrap();
    restored.delete(key(7)).wait().unwrap();
    let commands = [(); 2].map(|()| watch.next_timeout(TIMEOUT).unwrap().unwrap().command);
    assert_eq!(commands, [None, Some(KvCommand::Delete { key: key(7).into() })]);
}

#[test]
fn the_exports_of_all_ranges_found_a_cluster() {
    let (mut hosts, dir) = (start(1, |_| store()), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&first, 0..30, 100);
    first.split_at(key(10)).wait().unwrap();
    back_up_whole(&hosts, dir.path());
    hosts.found_from(&[1], dir.path().join("groups"));
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);
}

#[test]
fn one_survivor_recovers_every_range() {
    let mut hosts = start(3, |_| store());
    let survivor = create::<Kv>(&hosts, "kv", 3);
    [10, 20].into_iter().for_each(|boundary| survivor.split_at(key(boundary)).wait().unwrap());
    let mut rows = fill(&survivor, 0..30, 100);
    verify(&hosts, &survivor);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));

    let report = run_recovery(&hosts[1], RecoverOptions::new([2, 3].map(HostId))).unwrap();
    assert!(report.is_complete(), "{report:?}");
    rows.extend(fill(&survivor, 30..40, 100));
    survivor.split_at(key(30)).wait().unwrap();
    hosts.restart(1);
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);
}

#[test]
fn a_recovery_after_a_restore_does_not_take_a_merged_range_for_gone() {
    let (mut hosts, dir) = (start(3, |_| manual_store(Duration::from_millis(10))), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 3);
    let rows = fill(&first, 0..10, 100);
    divide(&first, &key(5));
    divide(&first, &key(20));
    let merged = range_of(&first, &key(5)).group;
    first.merge_at(key(5)).wait().unwrap();
    wait_for("the deletion", || {
        let catalog = hosts[1].cluster().catalog(TIMEOUT).wait().unwrap();
        catalog.groups.iter().all(|(group, _)| *group != merged)
    });
    back_up_whole(&hosts, dir.path());
    hosts.close_all();

    let ids = [(); 3].map(|()| hosts.add_closed());
    hosts.found_from(&ids, &dir);
    let [survivor, lost @ ..] = ids;
    let restored = kv(&hosts[survivor]);
    assert_eq!(collect(restored.scan(..)), rows);
    verify(&hosts, &restored);
    // Delete a range to leave a gap in the key space. The remaining ranges then no longer cover all keys, which would
    // prove that no other range is missing.
    let last = range_of(&restored, &key(20)).group;
    until("the deletion", || hosts[survivor].cluster().delete_group(last, TIMEOUT).wait().ok());
    // The other two hosts can commit the deletion without the survivor.
    let catalog = until("the catalog's record", || hosts[survivor].cluster().record()).group;
    let applied = |id: u64| hosts[id].replica(catalog).ok().map(|replica| replica.info().applied);
    let latest = ids.into_iter().filter_map(applied).max();
    wait_for("the survivor's copy of the catalog", || applied(survivor) >= latest);
    lost.into_iter().for_each(|id| hosts.abort(id));

    for dry_run in [true, false] {
        let options = RecoverOptions::new(lost.map(HostId)).dry_run(dry_run);
        let report = run_recovery(&hosts[survivor], options).unwrap();
        assert_gaps(&report, &[&key(20)]);
    }
    assert!(restored.get(key(5)).wait().unwrap().is_some());
}

#[test]
fn the_range_map_names_a_stopped_range() {
    let hosts = start(1, |_| store());
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.split_at("m").wait().unwrap();
    let (map, group) = (|| hosts[1].cluster().ranges(TIMEOUT).wait().unwrap(), range_of(&kv, "m").group);
    assert_eq!(map().stopped, []);
    stop(&hosts, group);
    wait_for("the stopped range", || map().stopped == [group]);
    assert_eq!(map().ranges.len(), 1);
}
