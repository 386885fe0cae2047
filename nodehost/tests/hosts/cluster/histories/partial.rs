//! A rollback to a partial backup keeps the replicas of the groups that it lacks.

use super::*;

fn back_up_without(hosts: &Hosts, group: GroupId) -> TempDir {
    until("a partial backup", || {
        let dir = temp_dir();
        attempt(hosts, &dir).ok()?.skipped.iter().any(|skipped| skipped.group == group).then_some(dir)
    })
}

fn restore_in_place(hosts: &Hosts, id: u64, dir: &TempDir) -> Result<RestoreReport, BackupError> {
    let mut options = RestoreOptions::default();
    (options.remove_unknown_groups, options.allow_partial) = (true, true);
    restore_backup(&hosts.config(id), dir, options, proceed)
}

/// Splits `THIRD` off `CHILD` and that off `G`, all on host `at`.
fn split_twice(hosts: &Hosts, at: u64) {
    split_on(hosts, at, G, CHILD, 50);
    split_on(hosts, at, CHILD, THIRD, 80);
}

#[test]
fn a_kept_ancestor_from_before_the_splits_refuses_a_restored_grandchild() {
    let mut hosts = start(3, &[1]);
    let before = back_up(&hosts);
    split_twice(&hosts, 1);
    delete_whole(&hosts, CHILD);
    hosts[1].stop_replica(G).unwrap();
    wait_for("the stop", || hosts[1].stopped_groups().contains(&G));
    let partial = back_up_without(&hosts, G);
    [THIRD, G].into_iter().for_each(|group| delete_whole(&hosts, group));
    let _ = restore(&hosts, 1, &before, &[G]).unwrap();
    hosts.close_all();
    let refusal = restore_in_place(&hosts, 1, &partial).unwrap_err();
    assert!(matches!(&refusal, BackupError::SplitSinceBackup(splits) if splits[..] == [(G, THIRD)]), "{refusal}");
}

#[test]
fn a_restored_ancestor_from_before_the_splits_refuses_a_kept_grandchild() {
    let (mut hosts, wrong) = (start(4, &[4]), temp_dir());
    let before = back_up(&hosts);
    split_twice(&hosts, 4);
    await_reports(&hosts);
    delete_whole(&hosts, CHILD);
    hosts.close(4);
    hosts.open_with(4, |s| s.config.data_dir = wrong.path().into());
    hosts.connected();
    let _ = restore(&hosts, 1, &before, &[G]).unwrap();
    hosts.close(4);
    hosts.open(4);
    hosts.connected();
    await_reports(&hosts);
    let partial = back_up_without(&hosts, THIRD);
    hosts.close_all();
    let refusal = restore_in_place(&hosts, 4, &partial).unwrap_err();
    assert!(matches!(&refusal, BackupError::SplitSinceBackup(splits) if splits[..] == [(G, THIRD)]), "{refusal}");
}

#[test]
fn a_kept_replica_that_was_superseded_stays_stopped() {
    let (mut hosts, wrong) = (start(5, &[4]), temp_dir());
    hosts.create(OTHER, "m", &[1, 2, 3]).unwrap();
    let before = back_up(&hosts);
    hosts.close(4);
    hosts.open_with(4, |s| s.config.data_dir = wrong.path().into());
    hosts.connected();
    let _ = restore(&hosts, 5, &before, &[G]).unwrap();
    hosts.close(4);
    hosts.open(4);
    hosts.wipe(5);
    hosts.open(5);
    hosts.connected();
    wait_for("the old life to stop", || hosts[4].stopped_groups().contains(&G));
    let partial = back_up_without(&hosts, G);
    hosts.close_all();
    (1..=5).for_each(|id| drop(restore_in_place(&hosts, id, &partial).unwrap()));
    (1..=5).for_each(|id| hosts.open(id));
    hosts.read::<Counters>(1, OTHER);
    never_serves(&hosts, 4, G);
    assert!(!hosts[1].cluster().health(TIMEOUT).wait().unwrap().healthy);
}

#[test]
fn the_lost_quorum_of_a_kept_group_does_not_serve_beside_its_recovery() {
    let mut hosts = start(5, &[3, 4, 5]);
    hosts.create(OTHER, "m", &[1, 2, 3]).unwrap();
    await_reports(&hosts);
    [4, 5].into_iter().for_each(|id| hosts.abort(id));
    let partial = back_up_without(&hosts, G);
    let options = RecoverOptions::new([HostId(4), HostId(5)]).timeout(TIMEOUT);
    let _ = until("the recovery", || hosts[1].cluster().recover(options.clone()).wait().ok());
    let count = hosts.put::<Counters>(3, G, 70);
    hosts.close_all();
    (1..=5).for_each(|id| drop(restore_in_place(&hosts, id, &partial).unwrap()));
    [4, 5, 1].into_iter().for_each(|id| hosts.open(id));
    [4, 5].into_iter().for_each(|id| never_serves(&hosts, id, G));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    assert_eq!(hosts.put::<Counters>(3, G, 70), count + 1);
}

#[test]
fn a_kept_child_stays_stopped_if_its_kept_parent_has_taken_its_keys_back() {
    let mut hosts = start(4, &[4]);
    hosts.create(OTHER, "m", &[1, 2, 3]).unwrap();
    let before = back_up(&hosts);
    split_on(&hosts, 4, G, CHILD, 50);
    await_reports(&hosts);
    hosts.abort(4);
    let partial = back_up_without(&hosts, CHILD);
    let _ = recover_without(&hosts, &[4]);
    let _ = restore(&hosts, 1, &before, &[G]).unwrap();
    hosts.close_all();
    (1..=4).for_each(|id| drop(restore_in_place(&hosts, id, &partial).unwrap()));
    (1..=4).for_each(|id| hosts.open(id));
    never_serves(&hosts, 4, CHILD);
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);

    let record = || hosts[1].cluster().group_record(CHILD, TIMEOUT).wait().ok().flatten();
    wait_for("the catalog to hear of it", || record().is_some_and(|record| record.hosts.is_empty()));
    split_on(&hosts, 1, G, THIRD, 30);
    delete(&hosts, G);
    assert_eq!(outcome(&recover_without(&hosts, &[]), CHILD), Some(NotRecovered));
}

#[test]
fn a_displaced_child_of_a_deleted_parent_is_not_kept() {
    let mut hosts = start(4, &[4]);
    hosts.create(OTHER, "m", &[1, 2, 3]).unwrap();
    let before = back_up(&hosts);
    split_on(&hosts, 4, G, CHILD, 50);
    await_reports(&hosts);
    let _wrong = misdirect(&mut hosts, &[4]);
    let _ = restore(&hosts, 1, &before, &[G]).unwrap();
    split_on(&hosts, 1, G, THIRD, 30);
    delete_whole(&hosts, G);
    let partial = back_up_without(&hosts, CHILD);
    hosts.close_all();
    let refusal = restore_in_place(&hosts, 4, &partial).unwrap_err();
    assert!(matches!(&refusal, BackupError::SplitSinceBackup(splits) if splits[..] == [(G, CHILD)]), "{refusal}");
}

/// Stopped hosts that are rolled back to a backup without `CHILD`, which host 3 had recovered alone since.
fn roll_back_after_recovery(on_survivor: impl FnOnce(&Hosts)) -> Hosts {
    let mut hosts = start(3, &[1, 2, 3]);
    split(&hosts, G, CHILD, 50);
    (1..=3).for_each(|id| drop(hosts.read::<Counters>(id, CHILD)));
    reconcile(&hosts);
    [1, 2].into_iter().for_each(|id| stop(&hosts, id, CHILD));
    let partial = back_up_without(&hosts, CHILD);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    let _ = try_recover(&hosts, 3, &[1, 2]).unwrap();
    on_survivor(&hosts);
    hosts.close(3);
    let mut options = in_place();
    (options.allow_partial, options.epoch) = (true, Some(GroupEpoch(5)));
    (1..=3).for_each(|id| drop(restore_backup(&hosts.config(id), &partial, options.clone(), proceed).unwrap()));
    hosts
}

#[test]
fn a_kept_quorum_waits_for_the_host_that_has_continued_its_group() {
    let mut hosts = roll_back_after_recovery(|hosts| assert_eq!(hosts.put::<Counters>(3, CHILD, 70), 2));
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    hosts.read::<Counters>(1, G);
    assert!(hosts.group::<Counters>(1, CHILD).read((), Duration::from_secs(6)).and_then(Pending::wait).is_err());
    hosts.open(3);
    assert_eq!(hosts.put::<Counters>(3, CHILD, 70), 3);
}

#[test]
fn a_kept_quorum_serves_once_the_silent_host_is_declared_lost() {
    let mut hosts = roll_back_after_recovery(|_| {});
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    hosts.read::<Counters>(1, G);
    let _ = recover_without(&hosts, &[3]);
    assert_eq!(hosts.put::<Counters>(1, CHILD, 70), 2);
}

#[test]
fn an_empty_replica_does_not_carry_out_the_order_of_a_deleted_one() {
    let mut hosts = roll_back_after_recovery(|hosts| {
        until("the deletion", || hosts[3].cluster().delete_group(CHILD, TIMEOUT).wait().ok());
        wait_for("its data to go", || !hosts[3].has_replica(CHILD));
    });
    (1..=3).for_each(|id| hosts.open(id));
    [1, 2].into_iter().for_each(|id| never_serves(&hosts, id, CHILD));
    assert_eq!(outcome(&recover_without(&hosts, &[]), CHILD), Some(MayHaveLostWrites));
    assert_eq!(hosts.put::<Counters>(hosts.leader(CHILD), CHILD, 70), 2);
}

#[test]
fn a_replica_that_has_missed_a_restore_is_not_kept_by_a_later_one() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.create(OTHER, "m", &[1, 2]).unwrap();
    hosts.read::<Counters>(3, G);
    let whole = back_up(&hosts);
    hosts.close_all();
    [1, 2].into_iter().for_each(|id| drop(restore_in_place(&hosts, id, &whole).unwrap()));
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    hosts.read::<Counters>(2, G);
    stop(&hosts, 2, G);
    let partial = back_up_without(&hosts, G);
    hosts.close_all();
    let refusal = restore_in_place(&hosts, 3, &partial).unwrap_err();
    assert!(matches!(&refusal, BackupError::TimelineMismatch(groups) if groups[..] == [G]), "{refusal}");
    [1, 2, 1].into_iter().for_each(|id| drop(restore_in_place(&hosts, id, &partial).unwrap()));
}

#[test]
fn a_rollback_that_never_started_does_not_make_its_kept_replicas_foreign() {
    let mut hosts = start(1, &[1]);
    hosts.create(OTHER, "m", &[1]).unwrap();
    stop(&hosts, 1, G);
    let [wrong, right] = [(); 2].map(|()| back_up_without(&hosts, G));
    hosts.close_all();
    restore_in_place(&hosts, 1, &wrong).unwrap();
    let mut options = in_place();
    (options.allow_partial, options.epoch) = (true, Some(GroupEpoch(9)));
    restore_backup(&hosts.config(1), &right, options, proceed).unwrap();
    hosts.open(1);
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
}
