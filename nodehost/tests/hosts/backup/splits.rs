//! Backups and restores beside splits: every key has one owner afterwards, or the call names the child.

use super::{back_up, cancel_at, causes, patient, proceed};
use crate::splits::shards::{CHILD, PARENT, Shards};
use longboat::*;
use std::ops::Range;
use std::path::Path;
use tempfile::TempDir;
use testkit::*;

const GRANDCHILD: GroupId = GroupId(3);

/// A parent with one count each of the keys 10 and 70.
fn with_counts() -> Shards<Counters> {
    let shards = Shards::start();
    assert_eq!([10, 70].map(|key| shards.increment(1, PARENT, key)), [1, 1]);
    shards
}

fn on_host_9() -> RestoreOptions {
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Members(voters([9]));
    options
}

/// Restores a backup on one new host, and returns each group's range and the keys that it has counted.
fn owners(backup: impl AsRef<Path>) -> Vec<(Range<u64>, Vec<u64>)> {
    let dir = temp_dir();
    restore_backup(&host_config(&dir, 9), backup, on_host_9(), proceed).unwrap();
    let host = NodeHost::open(host_config(&dir, 9)).unwrap();
    let groups = host.resume_all(&group_config(0, 0), |_, _| Counters::default()).groups;
    let shards = groups.iter().map(|group| group.read((), TIMEOUT).unwrap().wait().unwrap());
    shards.map(|shard| (shard.from..shard.to, shard.counts.into_keys().collect())).collect()
}

fn halves() -> Vec<(Range<u64>, Vec<u64>)> {
    vec![(0..50, vec![10]), (50..KEYS, vec![70])]
}

/// Moves host `i`'s replica of a group to host `to`.
fn move_away(shards: &Shards<Counters>, group: GroupId, i: u64, to: u64) {
    shards.host(i).cluster().move_replica(group, ReplicaId(i), HostId(to), None, TIMEOUT).wait().unwrap();
    wait_for("the removal", || !shards.host(i).has_replica(group));
}

fn restore_in_place(shards: &Shards<Counters>, i: u64, backup: &TempDir) -> Result<RestoreReport, BackupError> {
    restore_backup(&shards.config(i), backup, RestoreOptions::default(), proceed)
}

#[track_caller]
fn assert_refused(outcome: Result<RestoreReport, BackupError>, child: GroupId) {
    assert!(
        matches!(&outcome, Err(BackupError::SplitSinceBackup(splits)) if *splits == [(PARENT, child)]),
        "{outcome:?}"
    );
}

#[test]
fn a_host_that_missed_a_split_backs_up_the_child() {
    for compacts in [false, true] {
        let mut shards = with_counts();
        shards.abort(3);
        shards.split(shards.leader(PARENT), PARENT, CHILD, 50).unwrap();
        (1..=2).filter(|_| compacts).for_each(|i| shards.compact(i, PARENT));
        shards.open(3);
        assert_eq!(owners(back_up(shards.host(3))), halves(), "compacts: {compacts}");
    }
}

#[test]
fn a_split_before_the_parents_export_adds_the_child_and_one_after_it_does_not() {
    for (phase, groups_done, expected) in
        [(BackupPhase::Barrier, 0, halves()), (BackupPhase::Export, 1, vec![(0..KEYS, vec![10, 70])])]
    {
        let (shards, backup, mut split) = (with_counts(), temp_dir(), None);
        // Ticks of the survey also report the barrier phase. A split during one is found by the export all the same.
        let report = shards.host(1).backup(&backup, patient(), |at| {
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
    let cancelled = shards.host(1).backup(&backup, patient(), cancel_at(BackupPhase::Export, 1));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    shards.split(1, PARENT, CHILD, 50).unwrap();

    // The parent's export still has the child's keys, and cannot be renewed.
    shards.host(1).stop_replica(PARENT).unwrap();
    wait_for("the stop", || shards.host(1).stopped_groups() == [PARENT]);
    let refused = shards.host(1).backup(&backup, patient(), proceed);
    assert!(matches!(refused, Err(BackupError::CannotResume { .. })), "{refused:?}");

    assert!(shards.host(1).resume_managed().is_empty());
    let report = shards.host(1).backup(&backup, patient(), proceed).unwrap();
    assert!(report.manifest.is_complete() && report.groups_reused == 0, "{report:?}");
    assert_eq!(owners(&backup), halves());
}

#[test]
fn a_grandchild_is_not_restored_beside_an_earlier_restore_of_its_deleted_ancestor() {
    let (shards, dir) = (with_counts(), temp_dir());
    let earlier = back_up(shards.host(1));
    shards.split(1, PARENT, CHILD, 50).unwrap();
    shards.split(1, CHILD, GRANDCHILD, 60).unwrap();
    for group in [CHILD, PARENT] {
        shards.host(1).cluster().delete_group(group, TIMEOUT).wait().unwrap();
    }
    let later = back_up(shards.host(1));
    restore_backup(&host_config(&dir, 9), &earlier, on_host_9(), proceed).unwrap();
    assert_refused(restore_backup(&host_config(&dir, 9), &later, on_host_9(), proceed), GRANDCHILD);
}

#[test]
fn a_deleted_child_is_not_missed_but_its_descendants_are() {
    let mut shards = with_counts();
    shards.split(1, PARENT, CHILD, 50).unwrap();
    shards.split(1, CHILD, GRANDCHILD, 60).unwrap();
    shards.host(1).cluster().delete_group(CHILD, TIMEOUT).wait().unwrap();
    let backup = back_up(shards.host(1));
    assert_eq!(owners(&backup), [(0..50, vec![10]), (60..KEYS, vec![70])]);

    // A restored cluster has no record of the deletion.
    let dir = temp_dir();
    restore_backup(&host_config(&dir, 9), &backup, on_host_9(), proceed).unwrap();
    let restored = NodeHost::open(host_config(&dir, 9)).unwrap();
    assert_eq!(restored.resume_all(&group_config(0, 0), |_, _| Counters::default()).groups.len(), 2);
    back_up(&restored);

    let fourth = shards.add_host();
    move_away(&shards, GRANDCHILD, 1, fourth);
    let manifest = shards.host(1).backup(temp_dir(), patient(), proceed).unwrap().manifest;
    assert_eq!(causes(&manifest), [(GRANDCHILD.0, SkipCause::Elsewhere)]);
}

#[test]
fn a_restore_in_place_after_a_split_is_refused_wherever_the_parent_or_the_child_is() {
    let mut shards = with_counts();
    let backup = back_up(shards.host(1));
    shards.split(1, PARENT, CHILD, 50).unwrap();
    (1..=3).for_each(|i| shards.expect(i, PARENT, 0..50, &[(10, 1)]));
    // Host 1 has the split in its log, host 2 in a snapshot, host 3 has only the parent, and host 4 only the child.
    let fourth = shards.add_host();
    move_away(&shards, CHILD, 3, fourth);
    shards.expect(fourth, CHILD, 50..KEYS, &[(70, 1)]);
    (2..=3).for_each(|i| shards.compact(i, PARENT));
    (1..=4).for_each(|i| shards.close(i));
    (1..=3).for_each(|i| assert_refused(restore_in_place(&shards, i, &backup), CHILD));
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Members(InitialMembers::voters([(ReplicaId(9), HostId(4))]));
    assert_refused(restore_backup(&shards.config(fourth), &backup, options, proceed), CHILD);

    (1..=4).for_each(|i| shards.open(i));
    assert_eq!([PARENT, CHILD].map(|group| shards.increment(1, group, 70)), [0, 2]);
}

#[test]
fn a_restore_in_place_is_refused_if_it_would_leave_a_moved_replica_behind() {
    let mut shards = with_counts();
    shards.split(1, PARENT, CHILD, 50).unwrap();
    let fourth = shards.add_host();
    move_away(&shards, PARENT, 3, fourth);
    let backup = back_up(shards.host(1));
    move_away(&shards, CHILD, 3, fourth);
    shards.close(fourth);
    let outcome = restore_in_place(&shards, fourth, &backup);
    assert!(matches!(&outcome, Err(BackupError::MovedSinceBackup(groups)) if *groups == [CHILD]), "{outcome:?}");
}

#[test]
fn a_restore_in_place_succeeds_once_the_child_and_its_descendants_are_deleted() {
    let mut shards = with_counts();
    let backup = back_up(shards.host(1));
    shards.split(1, PARENT, CHILD, 50).unwrap();
    shards.split(1, CHILD, GRANDCHILD, 60).unwrap();
    shards.host(1).cluster().delete_group(CHILD, TIMEOUT).wait().unwrap();
    shards.close(1);
    assert_refused(restore_in_place(&shards, 1, &backup), GRANDCHILD);

    shards.open(1);
    shards.host(1).cluster().delete_group(GRANDCHILD, TIMEOUT).wait().unwrap();
    (1..=3).for_each(|i| shards.close(i));
    (1..=3).for_each(|i| drop(restore_in_place(&shards, i, &backup).unwrap()));
    (1..=3).for_each(|i| shards.open(i));
    shards.expect(1, PARENT, 0..KEYS, &[(10, 1), (70, 1)]);
}

#[test]
fn a_parent_and_a_child_from_either_side_of_their_split_are_not_restored_together() {
    let shards = with_counts();
    let before = back_up(shards.host(1));
    shards.split(1, PARENT, CHILD, 50).unwrap();
    let after = back_up(shards.host(1));
    let mut steps = [(&before, PARENT), (&after, CHILD)];
    for _ in 0..2 {
        let dir = temp_dir();
        let [first, second] = steps.map(|(backup, group)| {
            let mut options = on_host_9();
            options.groups = Some([group].into());
            restore_backup(&host_config(&dir, 9), backup, options, proceed)
        });
        first.unwrap();
        assert_refused(second, CHILD);
        steps.reverse();
    }
}
