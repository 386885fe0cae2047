//! A restore yields keys only to ranges with later rows, also after an earlier restore has changed their ranks.

use crate::deletion::roll_back;
use crate::merge_recovery::{catch_up, lose_hosts_2_and_3, recover};
use crate::merge_remedies::await_catalog_voters;
use crate::support::*;
use longboat::{BackupOptions, BackupPhase, BackupProgress, GroupId, OnlineRestoreError, OnlineRestoreOptions};
use longboat::{HostId, OnlineRestoreReport, RangeState};
use longboat_ranges::{ErrorKind, Kv, KvCommand, Ranges, Watch};
use std::ops::ControlFlow;
use tempfile::TempDir;
use testkit::{Hosts, TIMEOUT, restore_with_deleted, temp_dir, wait_for};

/// One host, and two directories for backups.
fn one_host() -> (Hosts, Ranges<Kv>, [TempDir; 2]) {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    (hosts, kv, [temp_dir(), temp_dir()])
}

fn merge(hosts: &Hosts, key: &str) {
    kv(&hosts[1]).merge_at(key).wait().unwrap();
    at_rest(&hosts[1], RangeState::Retired);
}

fn lose(hosts: &Hosts, groups: &[GroupId]) {
    groups.iter().for_each(|group| hosts[1].cluster().delete_group(*group, TIMEOUT).wait().unwrap());
}

fn restore(hosts: &Hosts, dir: &TempDir, only: Option<GroupId>) -> Result<OnlineRestoreReport, OnlineRestoreError> {
    match only {
        Some(group) => hosts[1].cluster().restore(dir, OnlineRestoreOptions::default().groups([group])).wait(),
        None => restore_with_deleted(&hosts[1], dir),
    }
}

#[track_caller]
fn assert_refused(hosts: &Hosts, dir: &TempDir, by: GroupId) {
    let refusal = restore(hosts, dir, None).unwrap_err();
    assert!(matches!(refusal, OnlineRestoreError::KeysOwned { owner, .. } if owner == by), "{refusal}");
}

#[test]
fn a_restored_range_does_not_yield_to_one_that_has_returned_with_older_rows() {
    let (hosts, kv, [older, newer]) = one_host();
    ["m", "t"].into_iter().for_each(|boundary| divide(&kv, boundary));
    let [first, middle, last] = ["a", "n", "x"].map(|key| range_of(&kv, key).group);
    back_up_whole(&hosts, older.path());
    merge(&hosts, "t");
    lose(&hosts, &[last]);
    merge(&hosts, "m");
    kv.put("n", "newest").wait().unwrap();
    back_up_whole(&hosts, newer.path());
    lose(&hosts, &[first]);
    assert_eq!(restore(&hosts, &older, Some(last)).unwrap().returning, [middle]);
    assert_eq!(kv.get("n").wait().unwrap(), None);
    assert_refused(&hosts, &newer, middle);
}

#[test]
fn a_retired_range_with_a_lower_generation_does_not_cut_a_restored_one_short() {
    let (hosts, kv, [older, newer]) = one_host();
    let first = range_of(&kv, "a").group;
    back_up_whole(&hosts, older.path());
    for _ in 0..3 {
        divide(&kv, "k");
        merge(&hosts, "k");
    }
    kv.put("x", "saved").wait().unwrap();
    back_up_whole(&hosts, newer.path());
    roll_back(&hosts, older.path(), &[first]);
    ["t", "m"].into_iter().for_each(|boundary| divide(&kv, boundary));
    let [middle, last] = ["n", "x"].map(|key| range_of(&kv, key).group);
    merge(&hosts, "m");
    lose(&hosts, &[first, last]);
    assert_refused(&hosts, &newer, middle);
    lose(&hosts, &[middle]);
    assert!(restore(&hosts, &newer, None).unwrap().is_complete());
    assert_eq!(kv.get("x").wait().unwrap(), Some("saved".into()));
}

#[test]
fn a_merge_does_not_hide_that_rows_are_older_than_the_backup() {
    let (hosts, kv, [older, newer]) = one_host();
    ["m", "t"].into_iter().for_each(|boundary| divide(&kv, boundary));
    let [first, old] = ["a", "n"].map(|key| range_of(&kv, key).group);
    back_up_whole(&hosts, older.path());
    merge(&hosts, "m");
    lose(&hosts, &[old]);
    divide(&kv, "m");
    kv.put("n", "newest").wait().unwrap();
    back_up_whole(&hosts, newer.path());
    lose(&hosts, &["n", "x"].map(|key| range_of(&kv, key).group));
    let _ = restore(&hosts, &older, Some(old)).unwrap();
    assert_eq!(kv.get("n").wait().unwrap(), None);
    kv.merge_at("m").wait().unwrap();
    wait_for("the retirement", || {
        let ranges = hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().ranges;
        ranges.iter().any(|it| it.group == old && it.descriptor.state == RangeState::Retired)
    });
    assert_refused(&hosts, &newer, first);
}

#[test]
fn a_restored_range_yields_to_the_children_that_split_off_during_its_backup() {
    let (hosts, kv, [backup, _]) = one_host();
    let first = range_of(&kv, "a").group;
    kv.put("a", "saved").wait().unwrap();
    let (splitter, mut boundaries) = (kv.clone(), vec!["m", "t"]);
    let split = move |progress: BackupProgress| {
        if progress.phase == BackupPhase::Export && progress.groups_done == progress.groups_total {
            let split_all = || boundaries.drain(..).for_each(|boundary| divide(&splitter, boundary));
            std::thread::scope(|scope| scope.spawn(split_all).join().unwrap());
        }
        ControlFlow::Continue(())
    };
    assert!(hosts[1].cluster().backup(&backup, BackupOptions::default(), split).wait().unwrap().manifest.is_complete());
    assert_eq!(starts(&kv).len(), 3);
    kv.put("x", "newest").wait().unwrap();
    lose(&hosts, &[first]);
    assert!(restore(&hosts, &backup, None).unwrap().is_complete());
    assert_eq!(collect(kv.scan(..)), [("a".into(), "saved".into()), ("x".into(), "newest".into())]);
}

#[test]
fn a_range_that_has_lost_a_check_does_not_return_once_the_winner_is_lost() {
    for has_winner_retired in [false, true] {
        let (hosts, kv, [older, newer]) = one_host();
        divide(&kv, "m");
        kv.put("x", "old").wait().unwrap();
        back_up_whole(&hosts, older.path());
        merge(&hosts, "m");
        divide(&kv, "m");
        kv.put("x", "new").wait().unwrap();
        let [first, winner] = ["a", "x"].map(|key| range_of(&kv, key).group);
        if has_winner_retired {
            merge(&hosts, "m");
        }
        let take_back = || {
            lose(&hosts, &[first]);
            let _ = restore(&hosts, &older, Some(first)).unwrap();
            kv.get("a").wait().unwrap();
        };
        take_back();
        assert_eq!(at_rest(&hosts[1], RangeState::Retired), [first, winner]);
        back_up_whole(&hosts, newer.path());

        lose(&hosts, &[winner]);
        take_back();
        let _ = restore(&hosts, &newer, Some(winner)).unwrap();
        assert_eq!(kv.get("x").wait().unwrap(), Some("new".into()));
    }
}

/// Merges at `key`, and deletes the source.
fn merge_for_good(hosts: &Hosts, key: &str) {
    let source = range_of(&kv(&hosts[1]), key).group;
    merge(hosts, key);
    lose(hosts, &[source]);
}

fn lose_owners(hosts: &Hosts, keys: [&str; 2]) {
    lose(hosts, &keys.map(|key| range_of(&kv(&hosts[1]), key).group));
}

#[test]
fn a_retired_range_that_would_cut_a_restored_one_short_is_noticed_although_a_gap_has_reset_its_generation() {
    let (hosts, kv, [backup, _]) = one_host();
    kv.split_at("b").wait().unwrap();
    for _ in 0..4 {
        divide(&kv, "k");
        merge_for_good(&hosts, "k");
    }
    back_up_whole(&hosts, backup.path());
    lose(&hosts, &[range_of(&kv, "c").group]);
    kv.fill_gaps([HostId(1)]).wait().unwrap();
    ["t", "m"].into_iter().for_each(|boundary| divide(&kv, boundary));
    let retired = range_of(&kv, "m").group;
    merge(&hosts, "m");
    lose_owners(&hosts, ["c", "x"]);
    assert_refused(&hosts, &backup, retired);
}

#[test]
fn a_restored_range_does_not_yield_to_one_that_loses_its_own_first_key() {
    let (hosts, kv, [backup, _]) = one_host();
    ["c", "f"].into_iter().for_each(|boundary| divide(&kv, boundary));
    kv.put("x", "saved").wait().unwrap();
    back_up_whole(&hosts, backup.path());
    ["f", "c"].into_iter().for_each(|boundary| merge_for_good(&hosts, boundary));
    divide(&kv, "d");
    merge(&hosts, "d");
    ["f", "c"].into_iter().for_each(|boundary| divide(&kv, boundary));
    merge(&hosts, "c");
    lose_owners(&hosts, ["a", "x"]);
    assert!(restore(&hosts, &backup, None).unwrap().is_complete());
    assert_eq!(kv.get("x").wait().unwrap(), Some("saved".into()));
}

/// The next item of a watch, other than a timeout.
fn next(watch: &mut Watch<Kv>) -> Result<Option<KvCommand>, ErrorKind> {
    let items = watch.map(|item| item.map(|change| change.command).map_err(|error| error.kind));
    items.take(3).find(|item| !matches!(item, Err(ErrorKind::Timeout))).unwrap()
}

#[test]
fn a_watch_reports_a_retired_range_that_returns_in_place_of_a_restored_one() {
    let (hosts, kv, [backup, _]) = one_host();
    let put_in_child = |watch: &mut Watch<Kv>, value: &str| {
        divide(&kv, "m");
        kv.put("x", value).wait().unwrap();
        assert!(matches!(next(watch), Ok(Some(KvCommand::Put { .. }))));
        watch.ack().wait().unwrap();
    };
    let mut watch = kv.watch("w", ..).wait().unwrap();
    put_in_child(&mut watch, "saved");
    back_up_whole(&hosts, backup.path());
    merge_for_good(&hosts, "m");
    watch = kv.watch("w", ..).wait().unwrap();
    put_in_child(&mut watch, "middle");
    merge(&hosts, "m");
    watch = kv.watch("w", ..).wait().unwrap();
    put_in_child(&mut watch, "newest");

    lose(&hosts, &[range_of(&kv, "x").group]);
    let _ = restore(&hosts, &backup, None).unwrap();
    assert_eq!(kv.get("x").wait().unwrap(), Some("middle".into()));
    assert!(next(&mut watch).is_err());
    assert!(matches!(next(&mut kv.watch("w", ..).wait().unwrap()), Ok(None)));
}

#[test]
fn a_restored_range_does_not_outrank_a_later_one_that_is_recovered() {
    let ((mut hosts, _stores), [older, newer]) = (start_in_memory(3, manual_store(NEVER)), [temp_dir(), temp_dir()]);
    hosts.connected();
    let own = create::<Kv>(&hosts, "kv", 3);
    own.split_at("b").wait().unwrap();
    let (catalog, lost) = (await_catalog_voters(&hosts), range_of(&own, "c").group);
    // The check after a restore and a merge both raise the range's tenure.
    back_up_whole(&hosts, older.path());
    lose(&hosts, &[lost]);
    let _ = restore(&hosts, &older, None).unwrap();
    own.put("x", "saved").wait().unwrap();
    divide(&own, "k");
    merge_for_good(&hosts, "k");
    back_up_whole(&hosts, newer.path());

    lose(&hosts, &[lost]);
    own.fill_gaps([1, 2, 3].map(HostId)).wait().unwrap();
    divide(&own, "m");
    own.put("x", "newest").wait().unwrap();
    verify(&hosts, &own);
    let [filler, later] = ["c", "x"].map(|key| range_of(&own, key).group);
    lose(&hosts, &[filler]);
    [2, 3].into_iter().for_each(|id| hosts[id].stop_replica(later).unwrap());
    wait_for("the stop", || (2..=3).all(|id| hosts[id].replica(later).is_err()));
    let _ = restore(&hosts, &newer, None).unwrap();
    [lost, catalog].into_iter().for_each(|group| catch_up(&hosts, group));
    lose_hosts_2_and_3(&mut hosts);
    recover(&hosts);
    assert_eq!(kv(&hosts[1]).get("x").wait().unwrap(), Some("newest".into()));
}
