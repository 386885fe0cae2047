//! A restore yields keys only to ranges with later rows, also after an earlier restore has changed their ranks.

use crate::deletion::roll_back;
use crate::support::*;
use longboat::{BackupOptions, BackupPhase, BackupProgress, GroupId, OnlineRestoreError, OnlineRestoreOptions};
use longboat::{OnlineRestoreReport, RangeState};
use longboat_ranges::{Kv, Ranges};
use std::ops::ControlFlow;
use tempfile::TempDir;
use testkit::{Hosts, TIMEOUT, temp_dir, wait_for};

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
    let options = only.into_iter().fold(OnlineRestoreOptions::default(), |options, group| options.groups([group]));
    hosts[1].cluster().restore(dir, options).wait()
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
    restore(&hosts, &older, Some(old)).unwrap();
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
            restore(&hosts, &older, Some(first)).unwrap();
            kv.get("a").wait().unwrap();
        };
        take_back();
        assert_eq!(at_rest(&hosts[1], RangeState::Retired), [first, winner]);
        back_up_whole(&hosts, newer.path());

        lose(&hosts, &[winner]);
        take_back();
        restore(&hosts, &newer, Some(winner)).unwrap();
        assert_eq!(kv.get("x").wait().unwrap(), Some("new".into()));
    }
}
