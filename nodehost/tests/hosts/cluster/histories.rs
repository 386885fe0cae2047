//! After any sequence of rollbacks, restores and recoveries, no key belongs to two groups, and every data loss is
//! reported.
//!
//! This file has the shared set-up, and the tests of backups and restores.

mod creations;
mod orphans;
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

/// Creates the group `G` on the hosts in `on`, and increments its counter for key 70 once.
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

/// Makes one backup attempt, which skips the groups that are unavailable.
fn attempt(hosts: &Hosts, dir: &TempDir) -> Result<BackupManifest, BackupError> {
    attempt_with(hosts, dir, true)
}

fn attempt_with(hosts: &Hosts, dir: &TempDir, allow_inconsistent: bool) -> Result<BackupManifest, BackupError> {
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_secs(2);
    options.allow_inconsistent = allow_inconsistent;
    Ok(hosts[1].cluster().backup(dir, options, proceed).wait()?.manifest)
}

pub(super) fn back_up(hosts: &Hosts) -> TempDir {
    until("a complete backup", || {
        let dir = temp_dir();
        attempt_with(hosts, &dir, false).ok()?.is_complete().then_some(dir)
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
    until("a decision", || match hosts[at].cluster().restore(claim(hosts, at, dir), only(groups)).wait() {
        Err(Refusal::RelativeUnavailable { .. }) => None,
        outcome => Some(outcome),
    })
}

/// Restores a group on host 1, and not on a former host, which may run on a wrong directory.
pub(super) fn restore_on_host_1(hosts: &Hosts, dir: &TempDir, group: GroupId) -> OnlineRestoreReport {
    let options = only(&[group]).hosts([HostId(1)]);
    until("a decision", || match hosts[1].cluster().restore(claim(hosts, 1, dir), options.clone()).wait() {
        Err(Refusal::RelativeUnavailable { .. }) => None,
        outcome => Some(outcome.unwrap()),
    })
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

/// Restarts hosts on empty directories, and leaves their real data directories intact.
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

/// Founds a new cluster from the backup, on empty directories of the running hosts.
pub(super) fn roll_back(hosts: &mut Hosts, dir: &TempDir) {
    hosts.found_from(&hosts.ids(), dir);
    reconcile(hosts);
}

/// Turns a backup from before [`roll_back`] into a backup of an abandoned timeline of the present cluster. The offline
/// restore of an earlier release left such backups behind.
fn claim<'a>(hosts: &Hosts, at: u64, dir: &'a TempDir) -> &'a TempDir {
    let (manifest, own) = (inspect_backup(dir).unwrap(), hosts[at].cluster().record().unwrap().cluster.0);
    if manifest.cluster.as_ref().is_some_and(|cluster| cluster.id != own) {
        let mut body = serde_json::to_value(&manifest).unwrap();
        body["id"] = format!("{:016x}", manifest.id ^ 1).into();
        body["cluster"]["id"] = format!("{own:032x}").into();
        body["cluster"]["operations"] = (1u64 << 62).into();
        body["consistent"] = false.into();
        let body = format!("{body}\n");
        let sum = longboat_raft::crc::crc32c(0, body.as_bytes());
        std::fs::write(dir.path().join("manifest"), format!("longboat-backup 2 {sum:08x}\n{body}")).unwrap();
    }
    dir
}

/// Makes every host report its groups, and every replica of the catalog apply the reports.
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

#[track_caller]
pub(super) fn assert_owned(outcome: Result<OnlineRestoreReport, Refusal>, by: GroupId) {
    assert!(matches!(outcome, Err(Refusal::KeysOwned { owner, .. }) if owner == by), "{outcome:?}");
}

#[test]
fn a_child_of_an_abandoned_timeline_is_refused_although_its_id_and_index_repeat() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    let [abandoned, present] = [[50, 20], [70, 30]].map(|[child, third]| {
        roll_back(&mut hosts, &before);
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
    roll_back(&mut hosts, &before);
    assert_owned(restore(&hosts, 1, &after, &[THIRD]), G);
}

#[test]
fn a_grandparent_is_not_restored_beside_a_grandchild_whose_parent_the_catalog_has_forgotten() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, G, CHILD, 50);
    split(&hosts, CHILD, THIRD, 80);
    [CHILD, G].into_iter().for_each(|group| delete(&hosts, group));
    let after = back_up(&hosts);
    roll_back(&mut hosts, &after);
    assert_owned(restore(&hosts, 1, &before, &[G]), THIRD);
}

#[test]
fn a_restore_does_not_replace_a_group_that_was_created_since_its_checks() {
    let mut hosts = start(2, &[1]);
    let before = back_up(&hosts);
    hosts.create(OTHER, "m", &[1]).unwrap();
    let after = back_up(&hosts);
    roll_back(&mut hosts, &before);
    let pause = Arc::new(Barrier::new(2));
    let paused = Arc::clone(&pause);
    let _ = until("the checks", || {
        hosts[2].cluster().restore(claim(&hosts, 2, &after), only(&[OTHER]).dry_run(true)).wait().ok()
    });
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

/// Splits a group that host 1 may lack.
pub(super) fn split_at(hosts: &Hosts, id: u64, parent: GroupId, child: GroupId) {
    until("the split", || {
        let split = || hosts.group::<Counters>(id, parent).split(child, "m", &[50], TIMEOUT).ok()?.wait().ok();
        split().map(drop).or(hosts[id].has_replica(child).then_some(()))
    });
}

#[test]
fn a_cluster_backup_is_incomplete_until_a_group_that_a_restore_left_out_is_deleted() {
    let (mut hosts, partial) = (start(1, &[1]), temp_dir());
    hosts.create(OTHER, "m", &[1]).unwrap();
    stop(&hosts, 1, OTHER);
    until("a partial backup", || attempt(&hosts, &partial).ok());
    let _ = hosts.try_found_from(&[1], &partial, OnlineRestoreOptions::default().allow_partial(true)).unwrap();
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
    roll_back(&mut hosts, &before);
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

pub(super) fn move_child(hosts: &Hosts, from: u64, to: u64) {
    let replica = until("the child", || hosts[from].cluster().node().host().hosted_replica(CHILD)).replica;
    until("the move", || hosts[from].cluster().move_replica(CHILD, replica, HostId(to), None, TIMEOUT).wait().ok());
    wait_for("the old replica's deletion", || !hosts[from].has_replica(CHILD));
}

#[test]
fn an_old_life_whose_host_was_misdirected_during_the_restore_does_not_split_and_stops_for_good() {
    let mut hosts = start(4, &[4]);
    let dir = back_up(&hosts);
    wait_for("its record", || hosts[4].cluster().record().is_some());
    hosts.roll_back_without(4, G, &dir, &[3]);
    hosts.put::<Counters>(3, G, 70);
    hosts.open(4);
    hosts.connected();
    // Once the old epoch has stopped, this call splits the group in its new epoch.
    drop(hosts[4].cluster().split_group(G, CHILD, "m", &[50], TIMEOUT).wait());
    assert!(!hosts[4].has_replica(CHILD));
    wait_for("the stray", || !hosts[4].cluster().node().stray_replicas().is_empty());
    hosts.partition(&[4]);
    hosts.restart(4);
    let write = || hosts[4].group::<Counters>(G).ok()?.propose(9, TIMEOUT).ok()?.wait().ok();
    assert_eq!(write(), None);
}

/// Starts a host on an empty directory, as if its volume were not mounted.
pub(super) fn reopen_on(hosts: &mut Hosts, id: u64, wrong: &TempDir) {
    hosts.close(id);
    hosts.open_with(id, |s| s.config.data_dir = wrong.path().into());
    hosts.connected();
}

/// Starts a host on its own directory, and waits until its replica of `CHILD` has stopped because it is superseded.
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
    let (mut hosts, wrong) = (start(4, &[4]), temp_dir());
    let before = back_up(&hosts);
    split_at(&hosts, 4, G, CHILD);
    hosts.read::<Counters>(4, CHILD);
    reconcile(&hosts);
    reopen_on(&mut hosts, 4, &wrong);
    let _ = restore_on_host_1(&hosts, &before, G);
    assert_eq!(hosts.read::<Counters>(1, G).to, 100);
    assert_child_returns_superseded(&mut hosts, 4);
    assert_eq!(outcome(&recover(&hosts, 1, &[]), CHILD), Some(NotRecovered));
    delete(&hosts, CHILD);
    assert!(recover(&hosts, 1, &[]).is_complete());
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
    hosts.found_from(&[1, 2, 3], &dir);
    let voters = || Some(hosts[1].cluster().locate_group(G, TIMEOUT).wait().ok()?.membership.voters.len());
    wait_for("three voters", || voters() == Some(3));
}

/// Whether the health check at host `at` reports the group as missing.
pub(super) fn is_missing(hosts: &Hosts, at: u64, group: GroupId) -> bool {
    let health = hosts[at].cluster().health(TIMEOUT).wait().unwrap();
    let is_it = |finding: &Finding| finding.kind == FindingKind::Missing && finding.groups.contains(&group);
    !health.healthy && health.findings.iter().any(is_it)
}

#[test]
fn a_group_that_a_restore_left_out_stays_missing_if_its_online_restore_is_interrupted() {
    let (mut hosts, partial) = (start(1, &[1]), temp_dir());
    hosts.create(OTHER, "m", &[1]).unwrap();
    let (complete, hidden) = (back_up(&hosts), temp_dir());
    stop(&hosts, 1, OTHER);
    until("a partial backup", || attempt(&hosts, &partial).ok());
    let _ = hosts.try_found_from(&[1], &partial, OnlineRestoreOptions::default().allow_partial(true)).unwrap();
    claim(&hosts, 1, &complete);
    wait_for("the finding", || is_missing(&hosts, 1, OTHER));

    // Interrupt the restore by moving the backup's directory away once the group ID is reserved.
    let (path, moved) = (complete.path().to_owned(), hidden.path().join("backup"));
    wait_for("the interruption", || {
        let (path, moved) = (path.clone(), moved.clone());
        let restoring = hosts[1].cluster().restore_with_progress(&complete, only(&[OTHER]), move |at| {
            if at.phase == OnlineRestorePhase::Restore {
                std::fs::rename(&path, &moved).unwrap();
            }
        });
        restoring.wait().is_err() && !complete.path().exists()
    });
    wait_for("the finding", || is_missing(&hosts, 1, OTHER));
    let manifest = until("a backup", || attempt(&hosts, &temp_dir()).ok());
    assert!(manifest.skipped.iter().any(|skipped| skipped.group == OTHER), "{manifest:?}");
    std::fs::rename(moved, path).unwrap();
    let _ = until("the restore", || restore(&hosts, 1, &complete, &[OTHER]).ok());
    wait_for("the finding to go", || !is_missing(&hosts, 1, OTHER));
}

#[test]
fn a_restore_of_all_groups_names_one_whose_only_replica_is_superseded() {
    let mut hosts = start(4, &[1]);
    hosts.create(OTHER, "m", &[1]).unwrap();
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(1)), TIMEOUT).wait().unwrap();
    let dir = back_up(&hosts);
    hosts.roll_back_without(1, G, &dir, &[4]);
    hosts.open(1);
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
