//! Backups that run concurrently with splits: every key ends up in exactly one export.

use super::{attempt, cancel_at, patient, proceed};
use crate::splits::shards::{CHILD, PARENT, Shards, TYPE};
use longboat::*;
use std::ops::Range;
use std::path::Path;
use testkit::*;

const GRANDCHILD: GroupId = GroupId(3);

/// Starts a parent group in which the counters of the keys 10 and 70 are both 1.
fn with_counts() -> Shards<Counters> {
    let shards = Shards::start();
    assert_eq!([10, 70].map(|key| shards.increment(1, PARENT, key)), [1, 1]);
    with_a_catalog(shards.host(1));
    shards
}

/// Restores a backup on one new host, and returns each group's range and the keys that it has counted.
fn owners(backup: impl AsRef<Path>) -> Vec<(Range<u64>, Vec<u64>)> {
    let mut hosts = Hosts::start(0, |setup| setup.factory::<Counters>(TYPE));
    let report = hosts.try_found_from(&[9], backup, OnlineRestoreOptions::default().factory(TYPE)).unwrap();
    let shards = report.groups.iter().map(|restored| hosts.read::<Counters>(9, restored.group));
    shards.map(|shard| (shard.from..shard.to, shard.counts.into_keys().collect())).collect()
}

fn halves() -> Vec<(Range<u64>, Vec<u64>)> {
    vec![(0..50, vec![10]), (50..KEYS, vec![70])]
}

#[test]
fn a_host_that_missed_a_split_backs_up_the_child() {
    for compacts in [false, true] {
        let mut shards = with_counts();
        shards.abort(3);
        shards.split(shards.leader(PARENT), PARENT, CHILD, 50).unwrap();
        (1..=2).filter(|_| compacts).for_each(|i| shards.compact(i, PARENT));
        shards.open(3);
        assert_eq!(owners(complete_backup(shards.host(3))), halves(), "compacts: {compacts}");
    }
}

#[test]
fn a_split_before_the_parents_export_adds_the_child_and_one_after_it_does_not() {
    for (phase, groups_done, expected) in
        [(BackupPhase::Barrier, 0, halves()), (BackupPhase::Export, 1, vec![(0..KEYS, vec![10, 70])])]
    {
        let (shards, backup, mut split) = (with_counts(), temp_dir(), None);
        // Ticks of the survey also report the barrier phase. A split during such a tick is still found by the export.
        let report = attempt(shards.host(1), &backup, patient(), |at| {
            if (at.phase, at.groups_done) == (phase, groups_done) {
                split.get_or_insert_with(|| shards.split(1, PARENT, CHILD, 50).unwrap());
            }
            proceed(at)
        });
        assert!(split.is_some() && report.unwrap().manifest.is_complete());
        assert_eq!(owners(&backup), expected);
    }
}

#[test]
fn a_backup_that_is_resumed_after_a_split_exports_the_parent_again() {
    let (shards, backup) = (with_counts(), temp_dir());
    let cancelled = attempt(shards.host(1), &backup, patient(), cancel_at(BackupPhase::Export, 1));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    shards.split(1, PARENT, CHILD, 50).unwrap();

    // The parent's export still has the child's keys, and cannot be renewed.
    (1..=3).for_each(|i| shards.host(i).stop_replica(PARENT).unwrap());
    wait_for("the stop", || (1..=3).all(|i| shards.host(i).stopped_groups() == [PARENT]));
    let mut brief = BackupOptions::default();
    brief.barrier_timeout = std::time::Duration::from_millis(500);
    // The short timeout also limits the read of the catalog.
    let outcome = || Some(attempt(shards.host(1), &backup, brief.clone(), proceed));
    let refused = until("the catalog", || outcome().filter(|it| !matches!(it, Err(BackupError::Cluster(_)))));
    assert!(matches!(refused, Err(BackupError::CannotResume { .. })), "{refused:?}");

    assert!((1..=3).all(|i| shards.host(i).resume_managed().is_empty()));
    let report = attempt(shards.host(1), &backup, patient(), proceed).unwrap();
    assert!(report.manifest.is_complete() && report.groups_reused == 0, "{report:?}");
    assert_eq!(owners(&backup), halves());
}

#[test]
fn a_deleted_child_is_not_missed() {
    let shards = with_counts();
    shards.split(1, PARENT, CHILD, 50).unwrap();
    shards.split(1, CHILD, GRANDCHILD, 60).unwrap();
    shards.host(1).cluster().delete_group(CHILD, TIMEOUT).wait().unwrap();
    let backup = complete_backup(shards.host(1));
    assert_eq!(owners(&backup), [(0..50, vec![10]), (60..KEYS, vec![70])]);
}
