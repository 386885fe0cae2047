//! Backups of a group that was bootstrapped again on wrong directories, and of a group that only appears to have been.

use super::fences::{add_catalog, begin_anew_unseen, move_replica, own_replica, with_adopted_group};
use longboat::*;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;
use testkit::{Hosts, Sum, TIMEOUT, assert_has, group_config, temp_dir, until, wait_for};

const GROUP: GroupId = GroupId(1);

/// The group is on hosts 1 to 3, and the catalog on all five.
fn with_catalog() -> Hosts {
    add_catalog(with_adopted_group(3))
}

/// Bootstraps the group on wrong directories of hosts 2 and 3, and writes to it.
fn begin_anew_in(hosts: &mut Hosts, wrong: &Path, writes: usize) {
    [2, 3].into_iter().for_each(|id| hosts.close(id));
    for id in [2, 3] {
        let begin = |hosts: &Hosts| {
            hosts[id].start_replica(testkit::bootstrap(1..=3), group_config(1, id), Sum::default).unwrap();
        };
        hosts.open_without_seats_with(id, |s| s.config.data_dir = wrong.join(id.to_string()), begin);
    }
    (0..writes).for_each(|_| _ = hosts.put::<Sum>(2, GROUP, 1000));
}

/// Leaves an unfinished backup that has the group's export.
fn interrupt_backup(hosts: &Hosts, dir: &Path) {
    let cancel = |at: BackupProgress| match (at.phase, at.groups_done) {
        (BackupPhase::Export, 1..) => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    };
    let attempt = || hosts[4].cluster().backup(dir, BackupOptions::default(), cancel).wait();
    wait_for("the export", || matches!(attempt(), Err(BackupError::Cancelled)));
}

fn resume(hosts: &Hosts, dir: &Path) -> Result<BackupReport, BackupError> {
    hosts.connected();
    let attempt = || hosts[5].cluster().backup(dir, BackupOptions::default(), |_| ControlFlow::Continue(())).wait();
    until("the catalog", || Some(attempt()).filter(|outcome| !matches!(outcome, Err(BackupError::Cluster(_)))))
}

#[track_caller]
fn assert_cannot_resume(hosts: &Hosts, dir: &Path, reason: &str) {
    let error = resume(hosts, dir).unwrap_err();
    assert!(matches!(error, BackupError::CannotResume { .. }), "{error}");
    assert_has(&error.to_string(), reason);
    assert_eq!(std::fs::read_dir(dir.join("groups")).unwrap().count(), 1);
}

/// Takes the group off host 1, so that no running replica can tell the new group from the real one.
fn with_group_on_hosts_2_and_3() -> Hosts {
    let hosts = with_catalog();
    until("the removal", || hosts[2].cluster().remove_replica(GROUP, ReplicaId(1), None, TIMEOUT).wait().ok());
    wait_for("the deletion", || hosts.holders(GROUP) == [2, 3]);
    hosts
}

#[test]
fn a_backup_from_wrong_directories_is_not_resumed_on_the_right_ones() {
    let (wrong, dir, mut hosts) = (temp_dir(), temp_dir(), with_group_on_hosts_2_and_3());
    begin_anew_in(&mut hosts, wrong.path(), 1);
    interrupt_backup(&hosts, dir.path());
    [2, 3].into_iter().for_each(|id| hosts.close(id));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    assert_eq!(hosts.read::<Sum>(2, GROUP), 3);
    assert_cannot_resume(&hosts, dir.path(), "host 2 has changed its data directory");
}

#[test]
fn a_member_that_has_joined_the_wrong_group_does_not_confirm_its_export() {
    let (wrong, dir, mut hosts) = (temp_dir(), temp_dir(), with_group_on_hosts_2_and_3());
    begin_anew_in(&mut hosts, wrong.path(), 50);
    until("the voter", || {
        hosts[2].cluster().add_replica(GROUP, HostId(5), ReplicaKind::Voter, None, TIMEOUT).wait().ok()
    });
    interrupt_backup(&hosts, dir.path());
    [2, 3].into_iter().for_each(|id| hosts.close(id));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    assert_cannot_resume(&hosts, dir.path(), "group 1");
}

#[test]
fn a_backup_from_the_right_directories_is_resumed_only_on_them() {
    let (wrong, dir, mut hosts) = (temp_dir(), temp_dir(), with_group_on_hosts_2_and_3());
    interrupt_backup(&hosts, dir.path());
    begin_anew_in(&mut hosts, wrong.path(), 50);
    assert_cannot_resume(&hosts, dir.path(), "host 2 has changed its data directory");
    [2, 3].into_iter().for_each(|id| hosts.close(id));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    assert!(until("their replay", || resume(&hosts, dir.path()).ok()).manifest.is_complete());
}

#[test]
fn the_export_of_a_release_that_records_no_stores_is_taken_again() {
    let (dir, hosts) = (temp_dir(), with_catalog());
    interrupt_backup(&hosts, dir.path());
    std::fs::remove_file(dir.path().join("stores")).unwrap();
    // Like the elections of an upgrade, this advances the log.
    hosts.put::<Sum>(1, GROUP, 1);
    let report = resume(&hosts, dir.path()).unwrap();
    assert!(report.manifest.is_complete() && report.groups_reused == 0, "{report:?}");
}

#[test]
fn a_backup_is_resumed_after_the_loss_of_one_directory() {
    let (dir, mut hosts) = (temp_dir(), with_catalog());
    interrupt_backup(&hosts, dir.path());
    hosts.wipe(3);
    hosts.open(3);
    let report = resume(&hosts, dir.path()).unwrap();
    assert!(report.manifest.is_complete(), "{report:?}");
}

#[test]
fn one_voter_confirms_no_export() {
    let created = Hosts::start(3, |s| s.factory::<Sum>("sum"));
    created.create(GROUP, "sum", &[1, 2, 3]).unwrap();
    let (dir, mut hosts) = (temp_dir(), add_catalog(created));
    interrupt_backup(&hosts, dir.path());
    [2, 3].into_iter().for_each(|id| hosts.close(id));
    let mut brief = BackupOptions::default();
    brief.barrier_timeout = Duration::from_millis(300);
    let attempt = || hosts[5].cluster().backup(&dir, brief.clone(), |_| ControlFlow::Continue(())).wait().err();
    let refusal = until("the catalog", || attempt().filter(|error| !matches!(error, BackupError::Cluster(_))));
    assert_has(&refusal.to_string(), "can be neither confirmed nor renewed");

    // Nothing shows whether hosts 2 and 3 have run on their own directories.
    let (dir, mut hosts) = (temp_dir(), with_catalog());
    interrupt_backup(&hosts, dir.path());
    [2, 3].into_iter().for_each(|id| hosts.close(id));
    assert_cannot_resume(&hosts, dir.path(), "until more of its voters run");
    let _ = until("the recovery", || hosts[1].cluster().recover(RecoverOptions::new([2, 3].map(HostId))).wait().ok());
    assert_cannot_resume(&hosts, dir.path(), "group 1 has been recovered");
}

#[test]
fn an_export_is_taken_again_once_most_of_its_voters_have_moved() {
    let (dir, hosts) = (temp_dir(), with_catalog());
    interrupt_backup(&hosts, dir.path());
    [2, 3].into_iter().for_each(|from| move_replica(&hosts, from, from + 2));
    let report = resume(&hosts, dir.path()).unwrap();
    assert!(report.manifest.is_complete() && report.groups_reused == 0, "{report:?}");
}

#[test]
fn a_quorum_that_a_member_has_fenced_gives_only_a_stale_export() {
    let mut hosts = with_catalog();
    begin_anew_unseen(&mut hosts);
    hosts.open(1);
    hosts.connected();
    wait_for("the fences", || own_replica(&hosts[1]).fenced.len() == 2);
    let (dir, mut options) = (temp_dir(), BackupOptions::default());
    options.allow_inconsistent = true;
    let back_up = |options| {
        hosts[2].cluster().backup(dir.path(), options, |_| ControlFlow::Continue(())).wait().unwrap().manifest
    };
    assert_has(&back_up(options.clone()).skipped[0].reason, "host 1 ignores a majority of the voters");
    options.allow_stale = true;
    let manifest = back_up(options);
    assert!(manifest.groups[0].stale && !manifest.is_complete());
}
