//! Rollbacks, restores and recoveries follow each other, and still no key has two owners and no loss goes unreported.
//!
//! This file has the shared set-up, and the tests of backups and restores.

mod creations;
mod host_backups;
mod partial;
mod recoveries;
mod rollback_checks;
mod same_ids;

use crate::recoveries::run_recovery;
use longboat::OnlineRestoreError as Refusal;
use longboat::RecoveryOutcome::{MayHaveLostWrites, NotRecovered};
use longboat::view::{Finding, FindingKind};
use longboat::*;
use std::ops::ControlFlow;
use std::sync::{Arc, Barrier};
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

pub(super) const G: GroupId = GroupId(1);
pub(super) const CHILD: GroupId = GroupId(2);
pub(super) const THIRD: GroupId = GroupId(3);
const OTHER: GroupId = GroupId(4);

pub(super) fn proceed(_: BackupProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

pub(super) fn setup(s: &mut Setup) {
    let config = |group: GroupId| GroupConfig { check_quorum: false, ..group_config(group.0, 0) };
    s.factory_with::<Counters>("m", |new| new.config(config).adopts(|_| true));
}

/// Hosts with `G`, which has counted the key 70 once.
pub(super) fn prepare(hosts: Hosts, has_catalog: bool, on: &[u64]) -> Hosts {
    hosts.connected();
    hosts.finalized();
    if has_catalog {
        hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    }
    hosts.create(G, "m", on).unwrap();
    hosts.put::<Counters>(on[0], G, 70);
    hosts
}

pub(super) fn start(count: u64, on: &[u64]) -> Hosts {
    prepare(Hosts::in_memory(count, setup), true, on)
}

fn attempt(hosts: &Hosts, dir: &TempDir) -> Result<BackupManifest, BackupError> {
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_secs(2);
    Ok(hosts[1].cluster().backup(dir, options, proceed).wait()?.manifest)
}

pub(super) fn back_up(hosts: &Hosts) -> TempDir {
    until("a complete backup", || {
        let dir = temp_dir();
        attempt(hosts, &dir).ok()?.is_complete().then_some(dir)
    })
}

pub(super) fn only(groups: &[GroupId]) -> OnlineRestoreOptions {
    OnlineRestoreOptions::default().groups(groups.iter().copied()).timeout(TIMEOUT)
}

pub(super) fn restore(
    hosts: &Hosts,
    at: u64,
    dir: &TempDir,
    groups: &[GroupId],
) -> Result<OnlineRestoreReport, Refusal> {
    until("a decision", || match hosts[at].cluster().restore(dir, only(groups)).wait() {
        Err(Refusal::RelativeUnavailable { .. }) => None,
        outcome => Some(outcome),
    })
}

fn with_members(group: GroupId, on: &[u64]) -> RestoreOptions {
    let mut options = RestoreOptions::default();
    let members = InitialMembers::voters(on.iter().map(|id| (ReplicaId(100 + id), HostId(*id))));
    (options.groups, options.placement) = (Some([group].into()), RestorePlacement::Members(members));
    options
}

fn in_place() -> RestoreOptions {
    let mut options = RestoreOptions::default();
    options.remove_unknown_groups = true;
    options
}

pub(super) fn delete(hosts: &Hosts, group: GroupId) {
    until("the deletion", || hosts[1].cluster().delete_group(group, TIMEOUT).wait().ok());
}

fn split(hosts: &Hosts, parent: GroupId, child: GroupId, key: u8) {
    until("the split", || {
        let split = || hosts.group::<Counters>(1, parent).split(child, "m", &[key], TIMEOUT).ok()?.wait().ok();
        split().map(drop).or(hosts[1].has_replica(child).then_some(()))
    });
    assert_eq!(hosts.read::<Counters>(1, child).from, u64::from(key));
}

fn delete_whole(hosts: &Hosts, group: GroupId) {
    until("the deletion", || hosts[1].cluster().delete_group(group, TIMEOUT).wait().ok());
    wait_for("its data to go", || hosts.holders(group).is_empty());
}

fn await_reports(hosts: &Hosts) {
    until("the reports", || hosts[1].cluster().stray_replicas(TIMEOUT).wait().ok());
}

/// Waits until the replica has stopped, and checks that it answers no read until then.
fn never_serves(hosts: &Hosts, id: u64, group: GroupId) {
    wait_for("the replica to stop", || {
        let Ok(replica) = hosts[id].group::<Counters>(group) else { return true };
        let answer = replica.read((), Duration::from_millis(200)).and_then(Pending::wait);
        assert!(answer.is_err(), "host {id} serves {answer:?}");
        false
    });
}

fn split_on(hosts: &Hosts, at: u64, parent: GroupId, child: GroupId, key: u8) {
    until("the split", || {
        let done = hosts[at].cluster().split_group(parent, child, "m", &[key], TIMEOUT).wait();
        (done.is_ok() || hosts[at].has_replica(child)).then_some(())
    });
    hosts.read::<Counters>(at, child);
}

/// Hosts without groups, of which the first three are a quorum of the catalog.
fn start_beside_catalog(count: u64) -> Hosts {
    let mut hosts = Hosts::in_memory(3, setup);
    hosts.connected();
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    (4..=count).for_each(|id| hosts.open(id));
    hosts.connected();
    hosts.finalized();
    hosts
}

/// Restarts hosts on empty directories, and keeps their own.
fn misdirect(hosts: &mut Hosts, ids: &[u64]) -> TempDir {
    let wrong = temp_dir();
    ids.iter().for_each(|id| hosts.abort(*id));
    ids.iter().for_each(|id| hosts.open_with(*id, |s| s.config.data_dir = wrong.path().join(id.to_string())));
    hosts.connected();
    wrong
}

fn recover_without(hosts: &Hosts, lost: &[u64]) -> RecoveryReport {
    let options = RecoverOptions::new(lost.iter().copied().map(HostId)).timeout(TIMEOUT);
    until("the recovery", || hosts[1].cluster().recover(options.clone()).wait().ok())
}

pub(super) fn outcome(report: &RecoveryReport, group: GroupId) -> Option<RecoveryOutcome> {
    report.groups.iter().find(|one| one.group == group).map(|one| one.outcome)
}

pub(super) fn stop(hosts: &Hosts, id: u64, group: GroupId) {
    hosts[id].stop_replica(group).unwrap();
    wait_for("the stop", || hosts[id].stopped_groups().contains(&group));
}

/// Restores the whole cluster on the running hosts, in place or on empty disks.
pub(super) fn roll_back(hosts: &mut Hosts, dir: &TempDir, is_empty: bool) {
    let ids = hosts.ids();
    ids.iter().for_each(|id| if is_empty { hosts.wipe(*id) } else { hosts.abort(*id) });
    ids.iter().for_each(|id| drop(restore_backup(&hosts.config(*id), dir, in_place(), proceed).unwrap()));
    ids.iter().for_each(|id| hosts.open(*id));
    hosts.connected();
    reconcile(hosts);
}

/// Has every host report its groups, and every replica of the catalog apply that.
pub(super) fn reconcile(hosts: &Hosts) {
    await_reports(hosts);
    let catalog = hosts[1].cluster().record().unwrap().group;
    let applied =
        || hosts.iter().filter_map(|host| Some(host.cluster().node().host().hosted_replica(catalog)?.applied));
    let written = applied().max();
    wait_for("the catalog's followers", || applied().min() >= written);
}

fn try_recover(hosts: &Hosts, at: u64, lost: &[u64]) -> Result<RecoveryReport, ClusterError> {
    let options = RecoverOptions::new(lost.iter().copied().map(HostId)).timeout(TIMEOUT);
    run_recovery(&hosts[at], options)
}

#[track_caller]
pub(super) fn recover(hosts: &Hosts, at: u64, lost: &[u64]) -> RecoveryReport {
    try_recover(hosts, at, lost).unwrap()
}

/// Restarts a host with the only member of a restored group.
#[track_caller]
fn restore_offline(hosts: &mut Hosts, id: u64, dir: &TempDir, group: GroupId) {
    hosts.close(id);
    let mut options = with_members(group, &[id]);
    options.allow_unknown_groups = true;
    restore_backup(&hosts.config(id), dir, options, proceed).unwrap();
    hosts.open(id);
}

#[track_caller]
pub(super) fn assert_owned(outcome: Result<OnlineRestoreReport, Refusal>, by: GroupId) {
    assert!(matches!(outcome, Err(Refusal::KeysOwned { owner, .. }) if owner == by), "{outcome:?}");
}

/// Waits until the host has refused its restored replica, which must never have had a leader.
#[track_caller]
fn assert_refused(hosts: &Hosts, id: u64, group: GroupId) {
    let node = hosts[id].cluster().node().clone();
    let has_leader = || node.host().hosted_replica(group).unwrap().leader.is_some();
    wait_for("a decision", || has_leader() || node.stray_replicas().iter().any(|stray| stray.group == group));
    assert!(!has_leader(), "group {group} serves");
}

#[test]
fn a_child_of_an_abandoned_timeline_is_refused_although_its_id_and_index_repeat() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    let [abandoned, present] = [[50, 20], [70, 30]].map(|[child, third]| {
        roll_back(&mut hosts, &before, true);
        split(&hosts, G, CHILD, child);
        split(&hosts, G, THIRD, third);
        back_up(&hosts)
    });
    delete(&hosts, CHILD);
    assert_owned(restore(&hosts, 1, &abandoned, &[CHILD]), G);
    delete(&hosts, G);
    assert_owned(restore(&hosts, 1, &abandoned, &[CHILD]), THIRD);
    assert_owned(restore(&hosts, 1, &abandoned, &[G, CHILD]), THIRD);
    let _ = restore(&hosts, 1, &present, &[CHILD]).unwrap();
}

#[test]
fn a_grandchild_is_not_restored_beside_its_rolled_back_grandparent() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, G, CHILD, 50);
    split(&hosts, CHILD, THIRD, 80);
    delete(&hosts, CHILD);
    let after = back_up(&hosts);
    roll_back(&mut hosts, &before, false);
    assert_owned(restore(&hosts, 1, &after, &[THIRD]), G);
    let new = hosts.add_host();
    hosts.connected();
    restore_offline(&mut hosts, new, &after, THIRD);
    assert_refused(&hosts, new, THIRD);
}

#[test]
fn a_grandparent_is_not_restored_beside_a_grandchild_whose_parent_the_catalog_has_forgotten() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, G, CHILD, 50);
    split(&hosts, CHILD, THIRD, 80);
    [CHILD, G].into_iter().for_each(|group| delete(&hosts, group));
    let after = back_up(&hosts);
    roll_back(&mut hosts, &after, true);
    assert_owned(restore(&hosts, 1, &before, &[G]), THIRD);
    restore_offline(&mut hosts, 1, &before, G);
    assert_refused(&hosts, 1, G);
}

#[test]
fn a_restore_does_not_replace_a_group_that_was_created_since_its_checks() {
    let mut hosts = start(2, &[1]);
    let before = back_up(&hosts);
    hosts.create(OTHER, "m", &[1]).unwrap();
    let after = back_up(&hosts);
    roll_back(&mut hosts, &before, false);
    let pause = Arc::new(Barrier::new(2));
    let paused = Arc::clone(&pause);
    let _ = until("the checks", || hosts[2].cluster().restore(&after, only(&[OTHER]).dry_run(true)).wait().ok());
    let restoring = hosts[2].cluster().restore_with_progress(&after, only(&[OTHER]), move |at| {
        if at.phase == OnlineRestorePhase::Verify {
            (0..2).for_each(|_| _ = paused.wait());
        }
    });
    pause.wait();
    let created = hosts[1]
        .cluster()
        .create_group(NewGroup::new(OTHER, "m", [HostId(1)]).unreachable_hosts_max(1), TIMEOUT)
        .wait();
    pause.wait();
    let restored = restoring.wait();
    assert!(created.is_err() || restored.is_err(), "{restored:?}");
}

#[test]
fn a_backup_is_not_resumed_on_another_timeline() {
    let mut hosts = start(1, &[1]);
    hosts.create(OTHER, "m", &[1]).unwrap();
    let (first, dir) = (back_up(&hosts), temp_dir());
    roll_back(&mut hosts, &first, true);
    hosts.read::<Counters>(1, OTHER);
    stop(&hosts, 1, OTHER);
    until("a partial backup", || attempt(&hosts, &dir).ok());
    roll_back(&mut hosts, &first, true);
    let resumed =
        until("a decision", || Some(attempt(&hosts, &dir)).filter(|r| !matches!(r, Err(BackupError::Cluster(_)))));
    assert!(matches!(resumed, Err(BackupError::CannotResume { .. })), "{resumed:?}");
}

#[test]
fn a_partial_rollback_does_not_remove_the_child_of_a_parent_that_it_keeps() {
    let mut hosts = start(1, &[1]);
    hosts.create(OTHER, "m", &[1]).unwrap();
    let (complete, partial) = (back_up(&hosts), temp_dir());
    stop(&hosts, 1, G);
    until("a partial backup", || attempt(&hosts, &partial).ok());
    assert!(hosts[1].resume_managed().is_empty());
    split(&hosts, G, CHILD, 50);
    hosts.close(1);
    let mut options = in_place();
    options.allow_partial = true;
    let refused = restore_backup(&hosts.config(1), &partial, options, proceed);
    assert!(matches!(&refused, Err(BackupError::SplitOffSkipped(splits)) if *splits == [(G, CHILD)]), "{refused:?}");
    assert_eq!(restore_backup(&hosts.config(1), &complete, in_place(), proceed).unwrap().removed, [CHILD]);
}

#[test]
fn a_cluster_backup_does_not_overwrite_another_cluster_that_has_no_catalog() {
    let foreign = back_up(&start(1, &[1]));
    let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
    hosts.close(1);
    let refused = restore_backup(&hosts.config(1), &foreign, RestoreOptions::default(), proceed);
    assert!(matches!(refused, Err(BackupError::ForeignDirectory(_))), "{refused:?}");
}

#[test]
fn without_a_catalog_a_whole_backup_of_a_host_does_not_serve_beside_a_later_child() {
    let (mut hosts, dir) = (prepare(Hosts::in_memory(2, setup), false, &[1]), temp_dir());
    drop(hosts[1].backup(&dir, BackupOptions::default(), proceed).unwrap());
    split(&hosts, G, CHILD, 50);
    until("the move", || hosts[1].cluster().move_replica(CHILD, ReplicaId(1), HostId(2), None, TIMEOUT).wait().ok());
    hosts.wipe(1);
    let mut options = RestoreOptions::default();
    options.allow_partial = true;
    restore_backup(&hosts.config(1), &dir, options, proceed).unwrap();
    hosts.probe(1).hold(Call::Recover);
    hosts.open(1);
    hosts.connected();
    hosts.probe(1).release();
    assert_refused(&hosts, 1, G);
}

/// Starts host 1, where `G` is restored, while the catalog has no quorum. The group must wait for that.
#[track_caller]
fn open_without_the_catalog(hosts: &mut Hosts, dir: &TempDir) {
    restore_backup(&hosts.config(1), dir, with_members(G, &[1]), proceed).unwrap();
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(1);
    assert_waits(hosts, 1);
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    hosts.connected();
}

#[test]
fn a_lagging_replica_of_the_catalog_admits_no_parent_beside_its_child() {
    let mut hosts = start(4, &[4]);
    let dir = back_up(&hosts);
    reconcile(&hosts);
    hosts.close(1);
    until("the split", || {
        let split = || hosts.group::<Counters>(4, G).split(CHILD, "m", &[50], TIMEOUT).ok()?.wait().ok();
        split().map(drop).or(hosts[4].has_replica(CHILD).then_some(()))
    });
    let replica = until("the child", || hosts[4].cluster().node().host().hosted_replica(CHILD)).replica;
    until("the move", || hosts[4].cluster().move_replica(CHILD, replica, HostId(2), None, TIMEOUT).wait().ok());
    open_without_the_catalog(&mut hosts, &dir);
    assert_refused(&hosts, 1, G);
}

#[test]
fn a_restored_group_waits_for_the_catalog_which_stops_the_old_life_and_remembers_the_new_one() {
    let mut hosts = start(4, &[4]);
    let dir = back_up(&hosts);
    reconcile(&hosts);
    hosts.close(1);
    open_without_the_catalog(&mut hosts, &dir);
    hosts.put::<Counters>(1, G, 70);
    wait_for("the old life to stop", || hosts[4].stopped_groups().contains(&G));
    hosts.abort(1);
    hosts.restart(4);
    hosts.connected();
    assert_eq!(outcome(&recover(&hosts, 4, &[1]), G), Some(MayHaveLostWrites));
}

/// Splits a group that host 1 may lack.
pub(super) fn split_at(hosts: &Hosts, id: u64, parent: GroupId, child: GroupId) {
    until("the split", || {
        let split = || hosts.group::<Counters>(id, parent).split(child, "m", &[50], TIMEOUT).ok()?.wait().ok();
        split().map(drop).or(hosts[id].has_replica(child).then_some(()))
    });
}

#[test]
fn a_restored_group_serves_only_once_its_old_life_has_stopped_for_good() {
    for has_catalog in [false, true] {
        let (mut hosts, dir) = (prepare(Hosts::in_memory(2, setup), has_catalog, &[1]), temp_dir());
        drop(hosts[1].backup(&dir, BackupOptions::default(), proceed).unwrap());
        let splits = |hosts: &Hosts| {
            let split = || hosts[1].group::<Counters>(G).ok()?.split(CHILD, "m", &[50], TIMEOUT).ok()?.wait().ok();
            split().is_some()
        };
        restore_offline(&mut hosts, 2, &dir, G);
        hosts.put::<Counters>(2, G, 70);
        assert!(!splits(&hosts));
        hosts.restart(1);
        assert!(!splits(&hosts) && !hosts[1].has_replica(CHILD));
    }
}

#[test]
fn a_restored_group_is_not_admitted_during_a_slow_split_of_its_old_life() {
    let mut hosts = start(4, &[1]);
    let dir = back_up(&hosts);
    hosts.probe(1).hang(Call::SaveSplit);
    let split = hosts.group::<Counters>(1, G).split(CHILD, "m", &[50], TIMEOUT).unwrap();
    hosts.probe(1).wait_until_held();
    restore_offline(&mut hosts, 4, &dir, G);
    let read = hosts.group::<Counters>(4, G).read((), Duration::from_secs(2));
    assert!(!read.is_ok_and(|read| read.wait().is_ok()), "the group serves");
    hosts.probe(1).release();
    drop(split.wait());
    assert_refused(&hosts, 4, G);
    assert_eq!(hosts.read::<Counters>(1, G).to, 50);
}

#[test]
fn another_clusters_backup_on_a_new_host_does_not_replace_a_live_group() {
    let foreign = back_up(&start(1, &[1]));
    let mut hosts = start(1, &[1]);
    let new = hosts.add_closed();
    restore_backup(&hosts.config(new), &foreign, with_members(G, &[new]), proceed).unwrap();
    hosts.open(new);
    assert_refused(&hosts, new, G);
    assert_eq!(hosts.read::<Counters>(1, G).to, 100);
}

#[test]
fn a_repeat_on_emptied_disks_does_not_begin_a_life_again() {
    let mut hosts = start(6, &[4]);
    let dir = back_up(&hosts);
    let run = |hosts: &mut Hosts, ids: &[u64]| {
        for id in ids {
            restore_backup(&hosts.config(*id), &dir, with_members(G, &[4, 5, 6]), proceed).unwrap();
        }
        ids.iter().for_each(|id| hosts.open(*id));
    };
    (4..=6).for_each(|id| hosts.close(id));
    run(&mut hosts, &[4, 5, 6]);
    let count = hosts.put::<Counters>(4, G, 70);
    hosts.connected();
    (4..=6).for_each(|id| _ = hosts.read::<Counters>(id, G));
    hosts.close(4);
    (5..=6).for_each(|id| hosts.wipe(id));
    run(&mut hosts, &[5, 6]);
    assert_waits(&hosts, 5);
    hosts.open(4);
    hosts.connected();
    (5..=6).for_each(|id| assert_refused(&hosts, id, G));
    assert_eq!(outcome(&recover(&hosts, 4, &[]), G), Some(MayHaveLostWrites));
    assert!(hosts.put::<Counters>(4, G, 70) > count);
}

#[test]
fn a_cluster_backup_is_incomplete_until_a_group_that_a_restore_left_out_is_deleted() {
    let (mut hosts, partial, mut options) = (start(1, &[1]), temp_dir(), in_place());
    hosts.create(OTHER, "m", &[1]).unwrap();
    stop(&hosts, 1, OTHER);
    until("a partial backup", || attempt(&hosts, &partial).ok());
    hosts.wipe(1);
    options.allow_partial = true;
    restore_backup(&hosts.config(1), &partial, options, proceed).unwrap();
    hosts.open(1);
    let manifest = until("a backup", || attempt(&hosts, &temp_dir()).ok());
    assert!(manifest.skipped.iter().any(|skipped| skipped.group == OTHER), "{manifest:?}");
    delete(&hosts, OTHER);
    back_up(&hosts);
}

#[test]
fn children_of_parents_that_two_timelines_created_under_one_id_do_not_serve_together() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    hosts.create(OTHER, "m", &[1]).unwrap();
    split(&hosts, OTHER, CHILD, 50);
    let abandoned = back_up(&hosts);
    roll_back(&mut hosts, &before, true);
    hosts.create(OTHER, "m", &[1]).unwrap();
    split(&hosts, OTHER, THIRD, 30);
    delete(&hosts, OTHER);
    assert_owned(restore(&hosts, 1, &abandoned, &[CHILD]), THIRD);
}

#[test]
fn a_host_whose_groups_a_decommission_has_given_up_does_not_serve_them_again() {
    let (mut hosts, mut options) = (start(4, &[4]), RebalanceOptions::default());
    hosts.abort(4);
    options.accept_data_loss = true;
    until("the decommission", || {
        hosts[1].cluster().decommission(HostId(4), &options, |_| ControlFlow::Continue(())).wait().ok()
    });
    assert!(hosts.iter().all(|host| host.cluster().node().host().is_banned(HostId(4))));
}

/// Checks that a restored `G` does not serve for longer than hosts get to connect.
#[track_caller]
fn assert_waits(hosts: &Hosts, id: u64) {
    let read = hosts.group::<Counters>(id, G).read((), Duration::from_secs(5));
    assert!(!read.is_ok_and(|read| read.wait().is_ok()), "the group serves");
}

pub(super) fn move_child(hosts: &Hosts, from: u64, to: u64) {
    let replica = until("the child", || hosts[from].cluster().node().host().hosted_replica(CHILD)).replica;
    until("the move", || hosts[from].cluster().move_replica(CHILD, replica, HostId(to), None, TIMEOUT).wait().ok());
    wait_for("the old replica's deletion", || !hosts[from].has_replica(CHILD));
}

#[test]
fn a_new_host_that_is_cut_off_does_not_conclude_that_there_is_no_catalog() {
    let mut hosts = start(1, &[1]);
    let dir = back_up(&hosts);
    split(&hosts, G, CHILD, 50);
    let new = hosts.add_closed();
    restore_backup(&hosts.config(new), &dir, with_members(G, &[new]), proceed).unwrap();
    hosts.partition(&[new]);
    // The replica starts only once its host knows the peer.
    hosts.probe(new).hold(Call::Recover);
    hosts.open(new);
    hosts.probe(new).release();
    assert_waits(&hosts, new);
    hosts.partition(&[]);
    assert_refused(&hosts, new, G);
    assert_eq!(hosts.read::<Counters>(1, G).to, 50);
}

#[test]
fn a_restored_parent_waits_for_a_host_that_has_crashed_before_it_reported_the_child() {
    let mut hosts = start(4, &[4]);
    let dir = back_up(&hosts);
    wait_for("the split", || {
        let split = hosts[4].cluster().split_group(G, CHILD, "m", &[50], TIMEOUT);
        split.wait().is_ok() || hosts[4].has_replica(CHILD)
    });
    hosts.read::<Counters>(4, CHILD);
    hosts.abort(4);
    restore_offline(&mut hosts, 3, &dir, G);
    add_absent_peer(&hosts[3], 4);
    assert_waits(&hosts, 3);
    hosts.open(4);
    assert_refused(&hosts, 3, G);
}

#[test]
fn an_old_life_whose_host_was_off_during_the_restore_does_not_split_and_stops_for_good() {
    let mut hosts = start(4, &[4]);
    let dir = back_up(&hosts);
    wait_for("its record", || hosts[4].cluster().record().is_some());
    hosts.close(4);
    restore_offline(&mut hosts, 3, &dir, G);
    hosts.put::<Counters>(3, G, 70);
    hosts.open(4);
    hosts.connected();
    // Once the old incarnation has stopped, this splits the new incarnation.
    drop(hosts[4].cluster().split_group(G, CHILD, "m", &[50], TIMEOUT).wait());
    assert!(!hosts[4].has_replica(CHILD));
    wait_for("the stray", || !hosts[4].cluster().node().stray_replicas().is_empty());
    hosts.partition(&[4]);
    hosts.restart(4);
    let write = || hosts[4].group::<Counters>(G).ok()?.propose(9, TIMEOUT).ok()?.wait().ok();
    assert_eq!(write(), None);
}

/// Restores the backup of host 3 there, and starts it while the other members are off.
fn start_a_lone_restored_member(has_catalog: bool, is_emptied: bool) -> Hosts {
    let (mut hosts, dir) = (prepare(Hosts::in_memory(3, setup), has_catalog, &[1, 2, 3]), temp_dir());
    hosts.read::<Counters>(3, G);
    drop(hosts[3].backup(&dir, BackupOptions::default(), proceed).unwrap());
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
    hosts.close_all();
    if is_emptied {
        hosts.wipe(3);
    }
    restore_backup(&hosts.config(3), &dir, RestoreOptions::default(), proceed).unwrap();
    hosts.open(3);
    hosts
}

#[test]
fn a_lone_restored_member_does_not_end_a_group_whose_other_hosts_start_later() {
    for has_catalog in [false, true] {
        let mut hosts = start_a_lone_restored_member(has_catalog, true);
        [1, 2].into_iter().for_each(|id| add_absent_peer(&hosts[3], id));
        assert_waits(&hosts, 3);
        [1, 2].into_iter().for_each(|id| hosts.open(id));
        hosts.connected();
        assert_eq!(hosts.put::<Counters>(1, G, 70), 3);
        assert_refused(&hosts, 3, G);
    }
}

#[test]
fn a_lone_restored_member_does_not_end_the_only_replica_with_later_writes() {
    let mut hosts = start_a_lone_restored_member(false, true);
    hosts.wipe(2);
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    hosts.connected();
    assert_waits(&hosts, 3);
    assert_eq!(outcome(&recover(&hosts, 1, &[]), G), Some(MayHaveLostWrites));
    // Host 1 has acknowledged the second write, so it has it.
    assert_eq!(hosts.put::<Counters>(1, G, 70), 3);
}

/// Starts a host on an empty directory, as if its volume were not mounted.
pub(super) fn reopen_on(hosts: &mut Hosts, id: u64, wrong: &TempDir) {
    hosts.close(id);
    hosts.open_with(id, |s| s.config.data_dir = wrong.path().into());
    hosts.connected();
}

/// Starts a host on its own directory, and waits until its replica of `CHILD` has stopped as a superseded one.
#[track_caller]
pub(super) fn assert_child_returns_superseded(hosts: &mut Hosts, id: u64) {
    hosts.close(id);
    hosts.open(id);
    hosts.connected();
    let is_it = |stray: &StrayReplica| (stray.group, stray.reason) == (CHILD, StrayReason::Superseded);
    wait_for("the stray", || hosts[id].cluster().node().stray_replicas().iter().any(is_it));
    wait_for("the stop", || hosts[id].stopped_groups().contains(&CHILD));
}

#[test]
fn a_gone_child_does_not_return_beside_a_restored_parent_that_has_its_keys() {
    for is_online in [true, false] {
        let (mut hosts, wrong) = (start(4, &[4]), temp_dir());
        let before = back_up(&hosts);
        split_at(&hosts, 4, G, CHILD);
        hosts.read::<Counters>(4, CHILD);
        reconcile(&hosts);
        reopen_on(&mut hosts, 4, &wrong);
        if is_online {
            let _ = restore(&hosts, 1, &before, &[G]).unwrap();
        } else {
            restore_offline(&mut hosts, 1, &before, G);
        }
        assert_eq!(hosts.read::<Counters>(1, G).to, 100);
        assert_child_returns_superseded(&mut hosts, 4);
        assert_eq!(outcome(&recover(&hosts, 1, &[]), CHILD), Some(NotRecovered));
        delete(&hosts, CHILD);
        assert!(recover(&hosts, 1, &[]).is_complete());
    }
}

#[test]
fn without_a_catalog_a_group_is_not_restored_in_the_epoch_in_which_it_was_deleted() {
    let (mut hosts, dir) = (prepare(Hosts::in_memory(2, setup), false, &[1]), temp_dir());
    drop(hosts[1].backup(&dir, BackupOptions::default(), proceed).unwrap());
    let run = |hosts: &mut Hosts, id: u64, options: RestoreOptions| {
        hosts.wipe(id);
        restore_backup(&hosts.config(id), &dir, options, proceed).unwrap();
        // The replica starts only once its host has met the other.
        hosts.probe(id).hold(Call::Recover);
        hosts.open(id);
        hosts.connected();
        hosts.probe(id).release();
    };
    run(&mut hosts, 1, with_members(G, &[1]));
    hosts.put::<Counters>(1, G, 70);
    delete(&hosts, G);
    let mut options = with_members(G, &[2]);
    run(&mut hosts, 2, options.clone());
    assert_refused(&hosts, 2, G);
    options.epoch = Some(GroupEpoch(3));
    run(&mut hosts, 2, options);
    assert_eq!(hosts.put::<Counters>(2, G, 70), 2);
}

#[test]
fn a_member_that_awaited_its_promotion_is_not_restored() {
    let mut hosts = start(2, &[1]);
    hosts.probe(2).hold(Call::Recover);
    hosts.group::<Counters>(1, G).request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(3)), TIMEOUT).wait().unwrap();
    let members = |hosts: &Hosts| hosts[1].cluster().node().host().hosted_replica(G).unwrap().membership;
    wait_for("the new member", || !members(&hosts).promotions.is_empty());
    let dir = back_up(&hosts);
    hosts.probe(2).release();
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Onto([1, 2, 3].map(HostId).into());
    (1..=3).for_each(|id| hosts.wipe(id));
    (1..=3).for_each(|id| drop(restore_backup(&hosts.config(id), &dir, options.clone(), proceed).unwrap()));
    (1..=3).for_each(|id| hosts.open(id));
    let voters = || Some(hosts[1].cluster().locate_group(G, TIMEOUT).wait().ok()?.membership.voters.len());
    wait_for("three voters", || voters() == Some(3));
}

/// Whether health calls the group missing.
pub(super) fn is_missing(hosts: &Hosts, at: u64, group: GroupId) -> bool {
    let health = hosts[at].cluster().health(TIMEOUT).wait().unwrap();
    let is_it = |finding: &Finding| finding.kind == FindingKind::Missing && finding.groups.contains(&group);
    !health.healthy && health.findings.iter().any(is_it)
}

#[test]
fn a_group_that_a_restore_left_out_stays_missing_if_its_online_restore_is_interrupted() {
    let (mut hosts, partial, mut options) = (start(1, &[1]), temp_dir(), in_place());
    hosts.create(OTHER, "m", &[1]).unwrap();
    let (complete, hidden) = (back_up(&hosts), temp_dir());
    stop(&hosts, 1, OTHER);
    until("a partial backup", || attempt(&hosts, &partial).ok());
    hosts.wipe(1);
    options.allow_partial = true;
    restore_backup(&hosts.config(1), &partial, options, proceed).unwrap();
    hosts.open(1);
    wait_for("the finding", || is_missing(&hosts, 1, OTHER));

    // The backup vanishes once the ID is reserved.
    let (path, moved) = (complete.path().to_owned(), hidden.path().join("backup"));
    wait_for("the interruption", || {
        let (path, moved) = (path.clone(), moved.clone());
        let restoring = hosts[1].cluster().restore_with_progress(&complete, only(&[OTHER]), move |at| {
            if at.phase == OnlineRestorePhase::Restore {
                std::fs::rename(&path, &moved).unwrap();
            }
        });
        matches!(restoring.wait(), Err(Refusal::Interrupted(_)))
    });
    wait_for("the finding", || is_missing(&hosts, 1, OTHER));
    let manifest = until("a backup", || attempt(&hosts, &temp_dir()).ok());
    assert!(manifest.skipped.iter().any(|skipped| skipped.group == OTHER), "{manifest:?}");
    std::fs::rename(moved, path).unwrap();
    let _ = until("the restore", || restore(&hosts, 1, &complete, &[OTHER]).ok());
    wait_for("the finding to go", || !is_missing(&hosts, 1, OTHER));
}

#[test]
fn the_other_groups_of_an_abandoned_timelines_backup_do_not_count_as_left_out() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    [THIRD, OTHER].into_iter().for_each(|group| drop(hosts.create(group, "m", &[1]).unwrap()));
    let abandoned = back_up(&hosts);
    roll_back(&mut hosts, &before, true);
    restore_offline(&mut hosts, 1, &abandoned, THIRD);
    assert!(hosts[1].unrestored_groups().is_empty());
}

#[test]
fn a_restore_of_all_groups_names_one_whose_only_replica_is_superseded() {
    let mut hosts = start(4, &[1]);
    hosts.create(OTHER, "m", &[1]).unwrap();
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(1)), TIMEOUT).wait().unwrap();
    let dir = back_up(&hosts);
    restore_offline(&mut hosts, 4, &dir, G);
    hosts.put::<Counters>(4, G, 70);
    hosts.wipe(4);
    hosts.open(4);
    hosts.connected();
    stop(&hosts, 1, OTHER);
    until("the removal", || hosts[1].remove_data(OTHER).ok()?.wait().ok());
    let report = until("the restore", || hosts[1].cluster().restore(&dir, OnlineRestoreOptions::default()).wait().ok());
    assert_eq!((report.is_complete(), report.existing, report.unavailable), (false, 0, vec![G]));
}

#[test]
fn a_restore_names_the_replicas_that_it_deletes_and_spares_the_old_hosts_of_one_on_new_hosts() {
    let mut hosts = start(2, &[1]);
    let dir = back_up(&hosts);
    hosts.close_all();
    let onto = |host| {
        let mut options = in_place();
        options.placement = RestorePlacement::Onto([HostId(host)].into());
        restore_backup(&hosts.config(1), &dir, options, proceed)
    };
    assert!(matches!(onto(7), Err(BackupError::NothingToRestore(HostId(1)))));
    assert_eq!(onto(2).unwrap().moved_away, [G]);
}

#[test]
fn a_machine_on_disk_refuses_the_backup_of_one_in_memory() {
    let mut hosts = Hosts::in_memory(1, |_| {});
    hosts.close(1);
    hosts.open_with(1, |s| s.factory::<Sum>("m"));
    hosts[1].finalize_upgrade().unwrap();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(G, "m", &[1]).unwrap();
    hosts.put::<Sum>(1, G, 500);
    let dir = back_up(&hosts);
    delete(&hosts, G);
    hosts.close(1);

    hosts.open_with(1, |s| s.factory::<Filed<Sum>>("m"));
    restore(&hosts, 1, &dir, &[G]).unwrap_err();
    let status = hosts[1].group_status(G).unwrap().wait().unwrap();
    assert_has(&format!("{status:?}"), "start the kind that wrote it");
    hosts.close(1);

    hosts.open_with(1, |s| s.factory::<Sum>("m"));
    assert_eq!(hosts.read::<Sum>(1, G), 500);
}
