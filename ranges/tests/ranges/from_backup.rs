//! A new cluster is founded from a backup.

use crate::strict::{await_no_findings, create_everywhere, finding, found, founded, strict};
use crate::support::*;
use longboat::view::FindingKind;
use longboat::*;
use longboat_ranges::Row;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

const REPAIR_AFTER: Option<Duration> = Some(Duration::from_secs(77));

/// Returns a cluster with four ranges, its rows, and its backup.
fn backed_up() -> (Hosts, Vec<Row>, TempDir) {
    let ((hosts, rows), dir) = (founded(), temp_dir());
    [75, 150, 225].into_iter().for_each(|number| kv(&hosts[1]).split_at(key(number)).wait().unwrap());
    hosts[1].cluster().set_policy(PolicyChange::default().repair_after(REPAIR_AFTER), TIMEOUT).wait().unwrap();
    back_up_whole(&hosts, dir.path());
    (hosts, rows, dir)
}

pub(crate) fn restore(host: &NodeHost, dir: &Path) -> Result<InitFromBackupReport, OnlineRestoreError> {
    host.cluster().init_from_backup(dir, TIMEOUT, drop).wait()
}

/// Repeats the call until nothing is left to do.
fn finish(host: &NodeHost, dir: &Path) {
    wait_for("the restore", || matches!(restore(host, dir), Err(OnlineRestoreError::AlreadyRestored)));
}

fn assert_untouched(hosts: &Hosts) {
    assert!(hosts.iter().all(|host| host.cluster().record().is_none() && host.replicas().is_empty()));
}

fn largest_file(dir: &Path) -> Option<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = entries.filter_map(|path| if path.is_dir() { largest_file(&path) } else { Some(path) });
    files.filter(|file| !file.ends_with("manifest")).max_by_key(|file| file.metadata().unwrap().len())
}

#[test]
fn the_new_cluster_has_the_rows_and_the_policy_and_is_a_cluster_of_its_own() {
    let (old, mut rows, dir) = backed_up();
    let new = Hosts::start(4, |setup| {
        strict(setup);
        setup.config.deployment_id += 1;
    });
    let create = kv(&new[2]).create([1, 2, 3].map(HostId));
    let report = restore(&new[4], dir.path()).unwrap();
    create.wait().unwrap();
    assert!(report.restore.is_complete() && report.restore.groups.len() == 4, "{report:?}");
    assert_ne!(report.init.record.cluster, old[1].cluster().record().unwrap().cluster);
    assert_eq!(collect(kv(&new[1]).scan(..)), rows);
    assert_eq!(starts(&kv(&new[1])), starts(&kv(&old[1])));
    let policy = new[1].cluster().catalog(TIMEOUT).wait().unwrap().summary.policy;
    assert_eq!((policy.repair_after, policy.balance), (REPAIR_AFTER, true));
    let [old_id, new_id] =
        [&old, &new].map(|hosts| hosts[1].cluster().allocate_group_ids(1, TIMEOUT).wait().unwrap()[0]);
    assert!(new_id.0 > old_id.0 + (1 << 31), "{old_id} {new_id}");
    await_no_findings(&new[1]);

    rows.extend(fill(&kv(&new[3]), 300..310, 10));
    kv(&new[3]).split_at(key(305)).wait().unwrap();
    assert!(matches!(restore(&new[1], dir.path()), Err(OnlineRestoreError::AlreadyRestored)));
    assert!(matches!(found(&new[1]), Err(ClusterError::AlreadyFounded(_))));
    assert_eq!(collect(kv(&new[2]).scan(..)), rows);

    let (second, third) = (temp_dir(), Hosts::start(3, strict));
    back_up_whole(&new, second.path());
    assert!(restore(&third[1], second.path()).unwrap().restore.is_complete());
    assert_eq!(collect(kv(&third[2]).scan(..)), rows);
}

#[test]
fn a_cluster_with_data_refuses_and_keeps_its_later_writes() {
    let (hosts, mut rows, dir) = backed_up();
    rows.extend(fill(&kv(&hosts[1]), 300..310, 10));
    let refusal = restore(&hosts[2], dir.path());
    assert!(matches!(refusal, Err(OnlineRestoreError::Cluster(ClusterError::AlreadyFounded(_)))), "{refusal:?}");
    assert_eq!(collect(kv(&hosts[3]).scan(..)), rows);
}

#[test]
fn hosts_that_have_joined_the_old_cluster_are_refused_with_a_warning() {
    let (mut hosts, _, dir) = backed_up();
    let joined = hosts.add_host();
    assert_has(&restore(&hosts[joined], dir.path()).unwrap_err().to_string(), "do not stop or empty them");
}

#[test]
fn health_says_that_a_restore_is_unfinished() {
    let (_, rows, dir) = backed_up();
    let (hosts, export) = (Hosts::start(3, strict), largest_file(dir.path()).unwrap());
    let (present, absent) = (export.clone(), export.with_extension("absent"));
    let interrupted = hosts[1].cluster().init_from_backup(&dir, TIMEOUT, move |at| {
        if at.phase == OnlineRestorePhase::Restore {
            _ = std::fs::rename(&present, &absent);
        }
    });
    assert!(matches!(interrupted.wait(), Err(OnlineRestoreError::Interrupted(_))));
    assert_has(&finding(&hosts[2], FindingKind::Missing).remedy, "has not finished");
    std::fs::rename(export.with_extension("absent"), export).unwrap();
    finish(&hosts[2], dir.path());
    assert_eq!(collect(kv(&hosts[3]).scan(..)), rows);
}

#[test]
fn a_repeat_leaves_groups_alone_that_were_recovered_or_lost_after_the_restore() {
    let (_, rows, dir) = backed_up();
    let mut hosts = Hosts::start(3, strict);
    assert!(restore(&hosts[1], dir.path()).unwrap().restore.is_complete());
    hosts[1].cluster().set_policy(PolicyChange::default().repair_after(None), TIMEOUT).wait().unwrap();
    let lost = range_of(&kv(&hosts[1]), "").group;
    verify(&hosts, &kv(&hosts[1]));
    let record = || hosts[3].cluster().group_record(lost, TIMEOUT).wait().unwrap().unwrap();
    wait_for("the record of all voters", || record().hosts.len() == 3);
    await_no_findings(&hosts[1]);
    hosts.abort(1);
    hosts.abort(2);
    stop_and_remove(&hosts[3], lost);
    let _ = run_recovery(&hosts[3], RecoverOptions::new([1, 2].map(HostId))).unwrap();

    assert!(!finding(&hosts[3], FindingKind::Missing).remedy.contains("init --new"));
    let refusal = restore(&hosts[3], dir.path());
    assert!(matches!(refusal, Err(OnlineRestoreError::MissingSinceImport(group)) if group == lost), "{refusal:?}");
    assert!(!hosts[3].has_replica(lost));

    let _ = hosts[3].cluster().restore(&dir, OnlineRestoreOptions::default()).wait().unwrap();
    let repeat = restore(&hosts[3], dir.path());
    assert!(matches!(repeat, Ok(_) | Err(OnlineRestoreError::AlreadyRestored)), "{repeat:?}");
    assert_eq!(collect(kv(&hosts[3]).scan(..)), rows);
}

fn stop_and_remove(host: &NodeHost, group: GroupId) {
    host.stop_replica(group).unwrap();
    wait_for("the removal", || host.remove_data(group).and_then(Pending::wait).is_ok());
}

#[test]
fn a_corrupt_or_partial_backup_and_unfit_hosts_found_nothing() {
    let (mut old, rows, dir) = backed_up();
    let mut new = Hosts::start(3, strict);
    let (damaged, partial) = (temp_dir(), temp_dir());
    restore(&new[1], damaged.path()).unwrap_err();
    copy_dir(dir.path(), damaged.path());
    let export = largest_file(damaged.path()).unwrap();
    flip_a_bit(&export);
    restore(&new[1], damaged.path()).unwrap_err();
    std::fs::remove_file(export).unwrap();
    restore(&new[1], damaged.path()).unwrap_err();

    let group = range_of(&kv(&old[1]), "").group;
    old.iter().for_each(|host| drop(host.stop_replica(group)));
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_secs(1);
    options.allow_inconsistent = true;
    let backup = old[1].cluster().backup(partial.path(), options, |_| ControlFlow::Continue(()));
    assert!(!backup.wait().unwrap().manifest.is_complete());
    old.close_all();
    assert!(matches!(restore(&new[1], partial.path()), Err(OnlineRestoreError::IncompleteBackup(_))));

    new.close(3);
    assert_has(&restore(&new[1], dir.path()).unwrap_err().to_string(), "3");
    assert_untouched(&new);

    let bare = Hosts::start(1, |setup| setup.options.cluster.strict = true);
    assert_has(&restore(&bare[1], dir.path()).unwrap_err().to_string(), "lacks the backup's factory");
    assert_untouched(&bare);

    new.open(3);
    assert!(restore(&new[1], dir.path()).unwrap().restore.is_complete());
    assert_eq!(collect(kv(&new[2]).scan(..)), rows);
}

#[test]
fn a_restore_whose_host_crashes_in_any_phase_is_resumed_at_another() {
    let (_, rows, dir) = backed_up();
    let phases = {
        let (hosts, (send, seen)) = (Hosts::start(3, strict), mpsc::channel());
        let _ = hosts[1].cluster().init_from_backup(&dir, TIMEOUT, move |at| _ = send.send(at.phase)).wait().unwrap();
        let mut phases = Vec::from_iter(seen.try_iter());
        phases.dedup();
        phases
    };
    assert!(phases.len() >= 3, "{phases:?}");
    std::thread::scope(|scope| {
        for &phase in &phases {
            let (dir, rows) = (dir.path(), &rows);
            scope.spawn(move || {
                let (mut hosts, (send, reached)) = (Hosts::start(3, strict), mpsc::channel());
                drop(hosts[1].cluster().init_from_backup(dir, TIMEOUT, move |at| {
                    if at.phase == phase {
                        _ = send.send(());
                    }
                }));
                reached.recv().unwrap();
                hosts.restart(1);
                let create = kv(&hosts[3]).create([1, 2, 3].map(HostId));
                finish(&hosts[2], dir);
                create.wait().unwrap();
                assert_eq!(&collect(kv(&hosts[3]).scan(..)), rows, "{phase:?}");
                await_no_findings(&hosts[1]);
            });
        }
    });
}

#[test]
fn concurrent_restores_make_one_cluster() {
    let (_, rows, dir) = backed_up();
    let hosts = Hosts::start(3, strict);
    let calls = Vec::from_iter(hosts.iter().map(|host| host.cluster().init_from_backup(&dir, TIMEOUT, drop)));
    let outcomes = Vec::from_iter(calls.into_iter().map(PendingRestore::wait));
    assert!(outcomes.iter().any(Result::is_ok), "{outcomes:?}");
    finish(&hosts[1], dir.path());
    create_everywhere(&hosts);
    assert_eq!(collect(kv(&hosts[2]).scan(..)), rows);
    await_no_findings(&hosts[3]);
}
