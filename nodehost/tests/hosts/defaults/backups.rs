//! A backup contains the data that its command promises, and a restore brings back only what was lost.

use longboat::*;
use std::ops::ControlFlow;
use std::path::Path;
use testkit::*;

const GROUPS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];

/// One host whose groups each have the value 1.
fn start() -> Hosts {
    let hosts = Hosts::start(1, |setup| {
        setup.config.snapshot_saves_max = 1;
        setup.factory::<Sum>("sum");
    });
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    for group in GROUPS {
        hosts.create(group, "sum", &[1]).unwrap();
        hosts.put::<Sum>(1, group, 1);
    }
    hosts
}

fn back_up(hosts: &Hosts, dir: &Path) -> Result<BackupReport, BackupError> {
    hosts[1].cluster().backup(dir, BackupOptions::default(), |_| ControlFlow::Continue(())).wait()
}

/// Leaves an unfinished backup with the exports of the first two groups.
fn interrupt_backup(hosts: &Hosts, dir: &Path) {
    let interrupt = |progress: BackupProgress| match (progress.phase, progress.groups_done) {
        (BackupPhase::Export, 2..) => ControlFlow::Break(()),
        _ => ControlFlow::Continue(()),
    };
    let interrupted = hosts[1].cluster().backup(dir, BackupOptions::default(), interrupt).wait();
    assert!(matches!(interrupted, Err(BackupError::Cancelled)), "{interrupted:?}");
}

fn delete(hosts: &Hosts, group: GroupId) {
    hosts[1].cluster().delete_group(group, TIMEOUT).wait().unwrap();
}

#[test]
fn a_repeated_backup_has_the_writes_since_its_interruption() {
    let hosts = start();
    let dir = temp_dir();
    interrupt_backup(&hosts, dir.path());
    (0..100).for_each(|_| _ = hosts.put::<Sum>(1, GROUPS[0], 1));
    let report = back_up(&hosts, dir.path()).unwrap();
    assert!(report.manifest.is_complete());

    GROUPS.into_iter().for_each(|group| delete(&hosts, group));
    let restored = hosts[1].cluster().restore(&dir, OnlineRestoreOptions::default().groups(GROUPS)).wait();
    assert!(restored.unwrap().is_complete());
    assert_eq!(GROUPS.map(|group| hosts.read::<Sum>(1, group)), [101, 1, 1]);
    assert_eq!(report.groups_reused, 1);
}

#[test]
fn a_repeated_backup_fails_and_keeps_an_export_that_it_cannot_renew() {
    let hosts = start();
    let dir = temp_dir();
    interrupt_backup(&hosts, dir.path());
    hosts.put::<Sum>(1, GROUPS[0], 1);
    hosts[1].stop_replica(GROUPS[0]).unwrap();
    let files = count_files(&dir);
    let mut options = BackupOptions::default();
    options.barrier_timeout = std::time::Duration::from_secs(2);
    let refused = hosts[1].cluster().backup(&dir, options, |_| ControlFlow::Continue(())).wait();
    assert_has(&refused.unwrap_err().to_string(), "the export of group 1 can be neither confirmed nor renewed");
    assert_eq!(count_files(&dir), files);
}

#[test]
fn a_repeated_backup_names_an_exported_group_that_was_deleted() {
    let hosts = start();
    let dir = temp_dir();
    interrupt_backup(&hosts, dir.path());
    delete(&hosts, GROUPS[0]);
    assert_has(&back_up(&hosts, dir.path()).unwrap_err().to_string(), "group 1 has been deleted since its export");
}

#[test]
fn a_deleted_group_is_restored_only_by_its_id() {
    let hosts = start();
    let dir = temp_dir();
    assert!(back_up(&hosts, dir.path()).unwrap().manifest.is_complete());
    let restore = |options| hosts[1].cluster().restore(&dir, options).wait();
    let [deleted, lost, _] = GROUPS;
    delete(&hosts, deleted);
    let refused = restore(OnlineRestoreOptions::default());
    assert_has(&refused.unwrap_err().to_string(), "--groups 1");

    hosts[1].stop_replica(lost).unwrap();
    until("the removal", || hosts[1].remove_data(lost).ok()?.wait().ok());
    let report = restore(OnlineRestoreOptions::default()).unwrap();
    assert_eq!(Vec::from_iter(report.groups.iter().map(|restored| restored.group)), [lost]);
    assert_eq!((report.deleted, report.existing), (vec![deleted], 1));
    assert!(!hosts[1].has_replica(deleted));

    assert!(restore(OnlineRestoreOptions::default().groups([deleted])).unwrap().is_complete());
    assert_eq!(hosts.read::<Sum>(1, deleted), 1);
}
