//! Backup, restore and recovery of a cluster of ranges.

use crate::support::*;
use longboat::{HostId, RecoverOptions, RestoreOptions, RestorePlacement, SnapshotOptions, restore_backup};
use longboat_ranges::{Kv, KvCommand};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, temp_dir, until, wait_for};

fn restore(hosts: &mut Hosts, ids: &[u64], dir: &Path, options: &RestoreOptions) {
    for id in ids {
        restore_backup(&hosts.config(*id), dir, options.clone(), |_| ControlFlow::Continue(())).unwrap();
    }
    ids.iter().for_each(|id| hosts.open(*id));
}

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
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Onto(ids.map(HostId).into());
    restore(&mut hosts, &ids, dir.path(), &options);
    let restored = kv(&hosts[ids[0]]);
    restored.create(ids.map(HostId)).wait().unwrap();
    assert_eq!(collect(restored.scan(..)), rows);
    assert_eq!(handle::<Lists>(&hosts[ids[1]], "lists").write(("a".into(), 8)).wait().unwrap(), 2);
    restored.split_at(key(25)).wait().unwrap();
    assert_eq!(restored.list(..).wait().unwrap().len(), 4);
    verify(&hosts, &restored);
}

#[test]
fn a_restore_in_place_undoes_later_writes_and_splits() {
    let ((mut hosts, stores), dir) = (start_in_memory(3, store()), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 3);
    let rows = fill(&first, 0..30, 100);
    first.split_at(key(10)).wait().unwrap();
    drop(first.watch("w", ..key(10)).wait().unwrap());
    back_up_whole(&hosts, dir.path());
    [5, 20].into_iter().for_each(|boundary| first.split_at(key(boundary)).wait().unwrap());
    fill(&first, 0..40, 1_000);
    verify(&hosts, &first);
    hosts.close_all();

    let mut options = RestoreOptions::default();
    options.remove_unknown_groups = true;
    restore(&mut hosts, &[1, 2, 3], dir.path(), &options);
    let restored = kv(&hosts[2]);
    assert_eq!(collect(restored.scan(..)), rows);
    assert_eq!(restored.list(..).wait().unwrap().len(), 2);
    verify(&hosts, &restored);
    assert!(stores.iter().all(|store| store.bytes() < 4_000));

    let mut watch = restored.watch("w", ..key(10)).wait().unwrap();
    restored.delete(key(7)).wait().unwrap();
    let commands = [(); 2].map(|()| watch.next_timeout(TIMEOUT).unwrap().unwrap().command);
    assert_eq!(commands, [None, Some(KvCommand::Delete { key: key(7).into() })]);
}

#[test]
fn a_restore_in_place_undoes_the_last_split_on_a_host_without_its_placement_file() {
    let (mut hosts, dir) = (start(1, |_| store()), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&first, 0..30, 100);
    back_up_whole(&hosts, dir.path());
    first.split_at(key(10)).wait().unwrap();
    hosts.close_all();
    std::fs::remove_file(hosts.dir(1).join("placement")).unwrap();
    let mut options = RestoreOptions::default();
    options.remove_unknown_groups = true;
    restore(&mut hosts, &[1], dir.path(), &options);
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
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Onto(ids.map(HostId).into());
    restore(&mut hosts, &ids, dir.path(), &options);
    let [survivor, lost @ ..] = ids;
    let restored = kv(&hosts[survivor]);
    assert_eq!(collect(restored.scan(..)), rows);
    verify(&hosts, &restored);
    // With a gap, the keys no longer tell that nothing else is missing.
    let last = range_of(&restored, &key(20)).group;
    until("the deletion", || hosts[survivor].cluster().delete_group(last, TIMEOUT).wait().ok());
    // The other two can commit the deletion without the survivor.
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

#[test]
fn a_host_that_starts_late_after_a_restore_joins_a_range_whose_split_is_forgotten() {
    let (mut hosts, dir) = (start(3, |_| manual_store(NEVER)), temp_dir());
    let parent = range_of(&create::<Kv>(&hosts, "kv", 3), "").group;
    back_up_whole(&hosts, dir.path());
    (1..=3).for_each(|id| hosts.wipe(id));
    for id in 1..=3 {
        let proceed = |_| ControlFlow::Continue(());
        restore_backup(&hosts.config(id), &dir, RestoreOptions::default(), proceed).unwrap();
    }
    (1..=2).for_each(|id| hosts.open(id));
    // A range remembers 64 children.
    let kv = kv(&hosts[1]);
    (0..=64).rev().for_each(|number| kv.split_at(key(number)).wait().unwrap());
    kv.put("", "after the splits").wait().unwrap();
    kv.put(key(64), "old").wait().unwrap();
    let options = || SnapshotOptions::default().with_compaction_overhead(0);
    until("the snapshot", || hosts[1].replica(parent).ok()?.request_snapshot(options(), TIMEOUT).ok()?.wait().ok());

    hosts.abort(2);
    hosts.open(3);
    assert_eq!(kv.get(key(64)).wait().unwrap(), Some("old".into()));
}
