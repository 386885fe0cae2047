//! A restore or a recovery of a group considers every group related to it by splits that may own its keys, whether the
//! relative is present, gone or only reserved.

use super::histories::{
    CHILD, G, THIRD, assert_child_returns_superseded, assert_owned, back_up, delete, is_missing, move_child, only,
    outcome, reconcile, recover, reopen_on, restore, restore_on_host_1, roll_back, start, stop,
};
use longboat::OnlineRestoreError as Refusal;
use longboat::RecoveryOutcome::{MayHaveLostWrites, NotRecovered};
use longboat::*;
use std::sync::{Arc, Barrier};
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

/// The catalog is on hosts 1 to 3, and no group gains voters. Also returns a backup from before any split.
fn start_backed_up(count: u64, on: &[u64]) -> (Hosts, TempDir) {
    let hosts = start(count, on);
    let dir = back_up(&hosts);
    if on.len() == 1 {
        keep_one_voter(&hosts);
    }
    (hosts, dir)
}

fn keep_one_voter(hosts: &Hosts) {
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(1)), TIMEOUT).wait().unwrap();
}

fn split(hosts: &Hosts, at: u64, parent: GroupId, child: GroupId, key: u8) {
    until("the split", || {
        let done = hosts[at].cluster().split_group(parent, child, "m", &[key], TIMEOUT).wait();
        (done.is_ok() || hosts[at].has_replica(child)).then_some(())
    });
    assert_eq!(hosts.read::<Counters>(at, child).from, u64::from(key));
    reconcile(hosts);
}

/// Starts a host on its own directory, and has it compare its replicas with the catalog.
fn reopen(hosts: &mut Hosts, id: u64) {
    hosts.close(id);
    hosts.open(id);
    hosts.connected();
    reconcile(hosts);
}

fn record(hosts: &Hosts, group: GroupId) -> Option<GroupRecord> {
    until("the catalog", || hosts[1].cluster().group_record(group, TIMEOUT).wait().ok())
}

/// Deletes a group, and waits until no host has it.
fn remove(hosts: &Hosts, group: GroupId) {
    delete(hosts, group);
    wait_for("its data to go", || hosts.iter().all(|host| !host.has_replica(group)));
}

#[track_caller]
fn assert_not_recovered(hosts: &Hosts, group: GroupId, why: &str) {
    let report = recover(hosts, 1, &[]);
    let found = report.groups.iter().find(|one| one.group == group && one.outcome == NotRecovered);
    assert!(found.and_then(|one| one.reason.as_ref()).is_some_and(|reason| reason.contains(why)), "{report:?}");
}

/// Checks that the restore of `CHILD` is refused because the related group `gone` has no reachable state.
#[track_caller]
fn assert_awaits(hosts: &Hosts, dir: &TempDir, gone: GroupId) {
    let refused = hosts[1].cluster().restore(dir, only(&[CHILD])).wait();
    assert!(matches!(refused, Err(Refusal::RelativeUnavailable { relative, .. }) if relative == gone), "{refused:?}");
}

#[test]
fn a_displaced_grandchild_is_not_recovered_beside_its_restored_grandparent() {
    let ((mut hosts, before), wrong) = (start_backed_up(4, &[4]), temp_dir());
    split(&hosts, 4, G, CHILD, 50);
    split(&hosts, 4, CHILD, THIRD, 80);
    reopen_on(&mut hosts, 4, &wrong);
    let _ = restore_on_host_1(&hosts, &before, G);
    reopen(&mut hosts, 4);
    [CHILD, THIRD].into_iter().for_each(|group| assert_not_recovered(&hosts, group, "group 1 continues from before"));
    remove(&hosts, G);
    assert!(recover(&hosts, 1, &[]).is_complete());
    assert_eq!([CHILD, THIRD].map(|group| hosts.read::<Counters>(4, group).to), [80, 100]);
}

#[test]
fn a_displaced_child_is_not_recovered_beside_a_child_of_its_parents_later_life() {
    let ((mut hosts, before), wrong) = (start_backed_up(4, &[4]), temp_dir());
    split(&hosts, 4, G, CHILD, 50);
    reopen_on(&mut hosts, 4, &wrong);
    let _ = restore_on_host_1(&hosts, &before, G);
    split(&hosts, 1, G, THIRD, 60);
    reopen(&mut hosts, 4);
    remove(&hosts, G);
    assert_not_recovered(&hosts, CHILD, "group 3 may own them too");
    remove(&hosts, THIRD);
    assert_eq!(outcome(&recover(&hosts, 1, &[]), CHILD), Some(MayHaveLostWrites));
    assert_eq!(hosts.put::<Counters>(4, CHILD, 70), 2);
}

#[test]
fn a_displaced_child_is_not_recovered_while_the_parent_that_has_its_keys_is_gone() {
    let ((mut hosts, before), wrong) = (start_backed_up(5, &[5]), [temp_dir(), temp_dir()]);
    split(&hosts, 5, G, CHILD, 50);
    move_child(&hosts, 5, 4);
    reconcile(&hosts);
    remove(&hosts, G);
    reopen_on(&mut hosts, 4, &wrong[0]);
    let _ = restore(&hosts, 5, &before, &[G]).unwrap();
    reopen_on(&mut hosts, 5, &wrong[1]);
    reopen(&mut hosts, 4);
    assert_not_recovered(&hosts, CHILD, "group 1 may own them too");
}

/// The hosts in `on` finish a recorded split while they are cut off from the catalog, and then start on empty
/// directories.
fn split_unreported(hosts: &mut Hosts, on: &[u64]) -> Vec<TempDir> {
    on.iter().for_each(|id| hosts.probe(*id).hold(Call::SaveSplit));
    wait_for("the split to begin", || {
        drop(hosts[on[0]].cluster().split_group(G, CHILD, "m", &[50], Duration::from_secs(1)).wait());
        on.iter().any(|id| hosts.probe(*id).count(Call::SaveSplit) > 0)
    });
    hosts.partition(on);
    on.iter().for_each(|id| hosts.probe(*id).release());
    on.iter().for_each(|id| _ = hosts.read::<Counters>(*id, CHILD));
    on.iter().for_each(|id| hosts.abort(*id));
    hosts.partition(&[]);
    let wrong = Vec::from_iter(on.iter().map(|_| temp_dir()));
    for (id, dir) in on.iter().zip(&wrong) {
        hosts.open_with(*id, |s| s.config.data_dir = dir.path().into());
    }
    hosts.connected();
    wait_for("the reservation", || record(hosts, CHILD).is_some_and(|it| it.state == GroupState::Reserved));
    wrong
}

#[test]
fn a_child_that_the_catalog_only_reserves_does_not_return_beside_its_restored_parent() {
    let (mut hosts, before) = start_backed_up(4, &[4]);
    let _wrong = split_unreported(&mut hosts, &[4]);
    let _ = restore_on_host_1(&hosts, &before, G);
    assert_child_returns_superseded(&mut hosts, 4);
    assert_not_recovered(&hosts, CHILD, "group 1 continues from before");
    remove(&hosts, CHILD);
}

#[test]
fn a_recovery_displaces_a_reserved_child_and_its_split_can_be_repeated() {
    for is_repeated in [false, true] {
        let mut hosts = start(5, &[1, 4, 5]);
        hosts.read::<Counters>(1, G);
        stop(&hosts, 1, G);
        let _wrong = split_unreported(&mut hosts, &[4, 5]);
        keep_one_voter(&hosts);
        assert_eq!(outcome(&recover(&hosts, 1, &[]), G), Some(MayHaveLostWrites));
        assert_eq!(hosts.read::<Counters>(1, G).to, 100);
        if is_repeated {
            split(&hosts, 1, G, CHILD, 50);
            assert_eq!(hosts.put::<Counters>(1, CHILD, 70), 2);
        } else {
            assert_child_returns_superseded(&mut hosts, 4);
        }
    }
}

#[test]
fn a_child_is_not_restored_while_a_gone_parent_or_sibling_may_have_its_keys() {
    let ((mut hosts, before), wrong) = (start_backed_up(4, &[4]), temp_dir());
    split(&hosts, 4, G, CHILD, 50);
    let after = back_up(&hosts);
    [CHILD, G].into_iter().for_each(|group| remove(&hosts, group));
    let _ = restore(&hosts, 4, &before, &[G]).unwrap();
    split(&hosts, 4, G, THIRD, 60);
    assert_owned(restore(&hosts, 1, &after, &[CHILD]), G);
    reopen_on(&mut hosts, 4, &wrong);
    for gone in [G, THIRD] {
        assert_awaits(&hosts, &after, gone);
        delete(&hosts, gone);
    }
    let _ = restore(&hosts, 1, &after, &[CHILD]).unwrap();
}

#[test]
fn a_gone_child_is_restored_alone_if_its_gone_parent_has_kept_their_split() {
    let ((mut hosts, _before), wrong) = (start_backed_up(4, &[4]), temp_dir());
    split(&hosts, 4, G, CHILD, 50);
    let after = back_up(&hosts);
    remove(&hosts, G);
    let _ = restore(&hosts, 4, &after, &[G]).unwrap();
    reopen_on(&mut hosts, 4, &wrong);
    let _ = hosts[1].cluster().restore(&after, only(&[CHILD])).wait().unwrap();
}

#[test]
fn an_online_restore_does_not_replace_a_group_that_has_returned_since_its_checks() {
    let ((mut hosts, dir), wrong) = (start_backed_up(4, &[4]), temp_dir());
    assert_eq!(hosts.put::<Counters>(4, G, 70), 2);
    reopen_on(&mut hosts, 4, &wrong);
    let _ = until("the checks", || hosts[1].cluster().restore(&dir, only(&[G]).dry_run(true)).wait().ok());
    let gate = Arc::new(Barrier::new(2));
    let paused = Arc::clone(&gate);
    let restoring = hosts[1].cluster().restore_with_progress(&dir, only(&[G]), move |at| {
        if at.phase == OnlineRestorePhase::Verify {
            (0..2).for_each(|_| _ = paused.wait());
        }
    });
    gate.wait();
    hosts.close(4);
    hosts.open(4);
    assert_eq!(hosts.put::<Counters>(4, G, 70), 3);
    gate.wait();
    let restored = restoring.wait();
    assert!(restored.is_err(), "{restored:?}");
    assert_eq!(hosts.put::<Counters>(4, G, 70), 4);
}

/// Host 1 is lost with the catalog.
fn rebuild(hosts: &mut Hosts) {
    wait_for("its record", || hosts[2].cluster().record().is_some());
    hosts.abort(1);
    let _ = recover(hosts, 2, &[1]);
    hosts[2].cluster().init(InitOptions::default().rebuild([HostId(1)]).timeout(TIMEOUT)).wait().unwrap();
}

fn give_up(hosts: &Hosts, group: GroupId) {
    wait_for("the finding", || is_missing(hosts, 2, group));
    until("the deletion", || hosts[2].cluster().delete_group(group, TIMEOUT).wait().ok());
    wait_for("the finding to go", || !is_missing(hosts, 2, group));
}

#[test]
fn ancestors_that_are_gone_with_the_catalog_are_missing_after_the_rebuild() {
    let mut hosts = start(2, &[1]);
    split(&hosts, 1, G, CHILD, 50);
    split(&hosts, 1, CHILD, THIRD, 80);
    let replica = hosts[1].cluster().node().host().hosted_replica(THIRD).unwrap().replica;
    until("the move", || hosts[1].cluster().move_replica(THIRD, replica, HostId(2), None, TIMEOUT).wait().ok());
    rebuild(&mut hosts);
    assert!(!recover(&hosts, 2, &[1]).is_complete());
    [G, CHILD].into_iter().for_each(|group| give_up(&hosts, group));
    assert!(recover(&hosts, 2, &[1]).is_complete());
    assert_eq!(hosts.read::<Counters>(2, THIRD).from, 80);
}

#[test]
fn relatives_whose_deletions_only_a_lost_catalog_knew_can_be_deleted_again() {
    let mut hosts = start(2, &[1, 2]);
    split(&hosts, 1, G, CHILD, 50);
    split(&hosts, 1, CHILD, THIRD, 80);
    [G, THIRD].into_iter().for_each(|group| remove(&hosts, group));
    let dir = back_up(&hosts);
    roll_back(&mut hosts, &dir);
    hosts.put::<Counters>(2, CHILD, 70);
    rebuild(&mut hosts);
    [G, THIRD].into_iter().for_each(|group| give_up(&hosts, group));
    assert!(recover(&hosts, 2, &[1]).is_complete());
    assert_eq!(hosts.put::<Counters>(2, CHILD, 70), 3);
}
