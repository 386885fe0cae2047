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
    restore(&hosts, 1, &before, &[G]).unwrap();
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
    restore(&hosts, 1, &before, &[G]).unwrap();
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
    restore(&hosts, 5, &before, &[G]).unwrap();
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
    until("the recovery", || hosts[1].cluster().recover(options.clone()).wait().ok());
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
    recover_without(&hosts, &[4]);
    restore(&hosts, 1, &before, &[G]).unwrap();
    hosts.close_all();
    (1..=4).for_each(|id| drop(restore_in_place(&hosts, id, &partial).unwrap()));
    (1..=4).for_each(|id| hosts.open(id));
    never_serves(&hosts, 4, CHILD);
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
}
