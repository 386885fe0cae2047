//! Backups and restores of a whole cluster.

use longboat::*;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::*;

const FIXTURE: &[u8] = include_bytes!("../../../../testing/fuzz/corpus/backup_manifest/version-2-cluster");
const FIXTURE_ZONES: &[u8] = include_bytes!("../../../../testing/fuzz/corpus/backup_manifest/version-2-zones");

fn proceed(_: BackupProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

fn setup(s: &mut Setup) {
    s.factory::<Sum>("sum");
    s.factory::<Filed<Counters>>("counters");
}

/// An initialized cluster in which group `n` stores the value `n`, and has replicas on three consecutive hosts,
/// starting at host `n`.
fn cluster(count: u64, groups: u64) -> Hosts {
    let hosts = Hosts::start(count, setup);
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    for group in 1..=groups {
        let on: Vec<_> = (0..count.min(3)).map(|at| (group - 1 + at) % count + 1).collect();
        hosts.create(GroupId(group), "sum", &on).unwrap();
        hosts.put::<Sum>(on[0], GroupId(group), group);
    }
    hosts
}

fn back_up(hosts: &Hosts, id: u64, dir: &Path) -> BackupReport {
    let report = hosts[id].cluster().backup(dir, BackupOptions::default(), proceed).wait().unwrap();
    assert!(report.manifest.is_complete(), "{:?}", report.manifest);
    report
}

/// A new cluster of these hosts.
fn restored(dir: &Path, ids: &[u64]) -> Hosts {
    let mut hosts = Hosts::start(0, setup);
    hosts.found_from(ids, dir);
    hosts
}

fn sum(hosts: &Hosts, group: u64) -> u64 {
    hosts.read::<Sum>(hosts.leader(GroupId(group)), GroupId(group))
}

fn live_groups(hosts: &Hosts, id: u64) -> Vec<u64> {
    let groups = hosts[id].cluster().catalog(TIMEOUT).wait().unwrap().groups;
    groups.iter().filter(|(_, record)| record.state == GroupState::Live).map(|(group, _)| group.0).collect()
}

fn split(host: &NodeHost, parent: u64, child: u64, key: u8) {
    host.cluster().split_group(GroupId(parent), GroupId(child), "counters", &[key], TIMEOUT).wait().unwrap();
}

#[test]
fn a_backup_of_five_hosts_restores_on_four_and_on_six_with_its_catalog() {
    let (hosts, dir) = (cluster(5, 6), temp_dir());
    hosts[1].cluster().delete_group(GroupId(6), TIMEOUT).wait().unwrap();
    hosts[1].cluster().set_policy(PolicyChange::default().repair_after(None), TIMEOUT).wait().unwrap();
    assert_eq!(back_up(&hosts, 1, dir.path()).manifest.groups.len(), 5);
    assert!(verify_backup(&dir, proceed).unwrap().corrupt.is_empty());
    drop(hosts);
    for ids in [&[4, 2, 3, 1][..], &[6, 5, 4, 3, 2, 1]] {
        let hosts = restored(dir.path(), ids);
        for group in 1..=5 {
            assert_eq!((sum(&hosts, group), hosts.holders(GroupId(group)).len()), (group, 3));
        }
        assert_eq!(live_groups(&hosts, 4), [1, 2, 3, 4, 5]);
        assert_eq!(hosts[2].cluster().policy(TIMEOUT).wait().unwrap().repair_after, None);
        assert!(hosts.create(GroupId(6), "sum", &[1, 2, 3]).is_err(), "the deleted ID stays used");
        let stranger = *ids.iter().find(|id| !hosts.holders(GroupId(1)).contains(id)).unwrap();
        let twin = ReplicaStart::bootstrap([(ReplicaId(stranger), HostId(stranger))]);
        let started = hosts[stranger].start_replica(twin, group_config(1, stranger), Sum::default);
        assert!(started.is_err());
    }
}

#[test]
fn every_key_is_in_one_export_although_groups_split_and_move_under_load() {
    split_and_move_under_load(BackupOptions::default(), &[10]);
}

#[test]
fn a_backup_that_is_not_one_moment_adds_the_children_that_split_off_before_the_export() {
    let mut options = BackupOptions::default();
    options.allow_inconsistent = true;
    split_and_move_under_load(options, &[10, 11, 12]);
}

fn split_and_move_under_load(options: BackupOptions, shards: &[u64]) {
    let (hosts, dir) = (cluster(4, 1), temp_dir());
    hosts.create(GroupId(10), "counters", &[1, 2, 3]).unwrap();
    [10, 40, 70].into_iter().for_each(|key| assert_eq!(hosts.put::<Filed<Counters>>(1, GroupId(10), key), 1));
    let (host, mut phases, is_done) = (hosts[1].clone(), Vec::new(), AtomicBool::new(false));
    // The splits and the move come between the barriers and the exports.
    let interfere = move |at: BackupProgress| {
        if at.groups_total == 2 && at.groups_done == 0 && !phases.contains(&at.phase) {
            phases.push(at.phase);
            if at.phase == BackupPhase::Export {
                split(&host, 10, 11, 60);
                split(&host, 11, 12, 65);
                let members = host.cluster().locate_group(GroupId(1), TIMEOUT).wait().unwrap().membership;
                let old = members.replicas().find(|id| members.host_of(*id) == Some(HostId(2))).unwrap();
                host.cluster().move_replica(GroupId(1), old, HostId(4), None, TIMEOUT).wait().unwrap();
            }
        }
        proceed(at)
    };
    let (writer, backing) = (hosts.group::<Filed<Counters>>(1, GroupId(10)), hosts[4].cluster());
    let report = std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                drop(writer.propose(1, TIMEOUT).map(|write| write.wait()));
            }
        });
        let report = backing.backup(dir.path(), options, interfere).wait();
        is_done.store(true, Ordering::Relaxed);
        report.unwrap()
    });
    assert!(report.manifest.is_complete(), "{report:?}");
    assert_eq!(report.manifest.groups.iter().map(|g| g.group.0).collect::<Vec<_>>(), [&[1], shards].concat());
    drop(hosts);
    let hosts = restored(dir.path(), &[1, 2, 3]);
    for key in [10, 40, 70] {
        let counts = shards.iter().map(|group| hosts.put::<Filed<Counters>>(1, GroupId(*group), key));
        assert_eq!(counts.filter(|count| *count > 0).collect::<Vec<_>>(), [2], "key {key}");
    }
}

/// A state machine whose snapshot has more chunks than are fetched at once.
struct Large;

impl StateMachine for Large {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, _: u64) -> Result<(), MachineError> {
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, out: &mut dyn std::io::Write) -> Result<(), MachineError> {
        Ok(out.write_all(&vec![7; 2 << 20])?)
    }

    fn recover(&mut self, input: &mut dyn std::io::Read) -> Result<(), MachineError> {
        Ok(std::io::copy(input, &mut std::io::sink()).map(drop)?)
    }
}

#[test]
fn a_large_group_that_was_started_by_hand_is_fetched_and_its_spool_is_removed() {
    let (hosts, dir) = (cluster(2, 0), temp_dir());
    hosts[2].start_replica(bootstrap(2..=2), group_config(9, 2), || Large).unwrap();
    hosts.put::<Large>(2, GroupId(9), 1);
    assert!(back_up(&hosts, 1, dir.path()).manifest.bytes() > 2 << 20);
    assert!(verify_backup(&dir, proceed).unwrap().corrupt.is_empty());
    wait_for("an empty spool", || std::fs::read_dir(hosts.dir(2).join("exports")).unwrap().count() == 0);
}

#[test]
fn a_group_on_a_host_that_is_down_makes_the_backup_incomplete_until_it_is_resumed() {
    let (mut hosts, dir) = (cluster(3, 0), temp_dir());
    hosts.create(GroupId(1), "sum", &[3]).unwrap();
    hosts.abort(3);
    let mut hasty = BackupOptions::default();
    hasty.barrier_timeout = Duration::from_millis(200);
    hasty.allow_inconsistent = true;
    // The catalog may be electing a leader.
    let manifest = until("an attempt", || hosts[1].cluster().backup(&dir, hasty.clone(), proceed).wait().ok()).manifest;
    assert_eq!(manifest.skipped.iter().map(|g| (g.group.0, g.cause)).collect::<Vec<_>>(), [(1, SkipCause::Missing)]);
    hosts.open(3);
    assert_eq!(back_up(&hosts, 2, dir.path()).manifest.groups.len(), 1);
}

fn cancel_after_one_export(hosts: &Hosts, dir: &Path) {
    let cancel = |at: BackupProgress| match (at.phase, at.groups_done) {
        (BackupPhase::Export, 1..) => ControlFlow::Break(()),
        _ => proceed(at),
    };
    let cancelled = hosts[1].cluster().backup(dir, BackupOptions::default(), cancel).wait();
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
}

#[test]
fn a_backup_resumes_at_another_host_unless_an_operation_has_held_the_lock() {
    let (mut hosts, dirs) = (cluster(4, 4), [temp_dir(), temp_dir()]);
    cancel_after_one_export(&hosts, dirs[0].path());
    let lock = hosts[2].cluster().exclude_backups("a merge", TIMEOUT).wait().unwrap();
    let mut hasty = BackupOptions::default();
    hasty.barrier_timeout = Duration::from_millis(1);
    let locked = hosts[1].cluster().backup(&dirs[1], hasty, proceed).wait();
    assert!(matches!(locked, Err(BackupError::Cluster(ClusterError::Locked { .. }))), "{locked:?}");
    lock.release(TIMEOUT).wait().unwrap();
    assert_eq!(back_up(&hosts, 2, dirs[0].path()).groups_reused, 0);

    cancel_after_one_export(&hosts, dirs[1].path());
    hosts.abort(1);
    let report = back_up(&hosts, 3, dirs[1].path());
    assert!(report.groups_reused > 0 && report.unreachable == [HostId(1)], "{report:?}");
}

#[test]
fn a_backup_needs_a_catalog_and_is_resumed_only_in_its_cluster() {
    let (hosts, other, dir) = (cluster(3, 1), cluster(1, 1), temp_dir());
    cancel_after_one_export(&hosts, dir.path());
    let resumed = other[1].cluster().backup(&dir, BackupOptions::default(), proceed).wait();
    assert!(matches!(resumed, Err(BackupError::ClusterMismatch { .. })), "{resumed:?}");
    _ = back_up(&hosts, 2, dir.path());
    let bare = Hosts::start(1, setup);
    let refused = bare[1].cluster().backup(temp_dir().path(), BackupOptions::default(), proceed).wait();
    assert!(matches!(refused, Err(BackupError::Cluster(ClusterError::NoCatalog))), "{refused:?}");
}

#[test]
fn the_version_2_manifest_of_a_cluster_is_read() {
    let dir = temp_dir();
    std::fs::write(dir.path().join("manifest"), FIXTURE).unwrap();
    let cluster = inspect_backup(&dir).unwrap().cluster.unwrap();
    assert_eq!((cluster.id, cluster.next_id, cluster.repair_after_ms), (0xabc, GroupId(8), Some(600_000)));
    assert_eq!((cluster.groups[0].factory.as_deref(), cluster.groups[0].parent), (Some("kv"), Some(GroupId(7))));
    assert_eq!(cluster.deleted_groups().collect::<BTreeSet<_>>(), [GroupId(7)].into());
    assert!(cluster.zones.is_empty());

    std::fs::write(dir.path().join("manifest"), FIXTURE_ZONES).unwrap();
    let zones = Vec::from_iter(inspect_backup(&dir).unwrap().cluster.unwrap().zones);
    assert_eq!(zones, [(HostId(1), "a".to_owned()), (HostId(3), "b".to_owned())]);
}

#[test]
fn the_version_3_manifest_has_the_versions_of_factories() {
    let dir = temp_dir();
    let fixture = include_bytes!("../../../../testing/fuzz/corpus/backup_manifest/version-3");
    std::fs::write(dir.path().join("manifest"), fixture).unwrap();
    assert_eq!(Vec::from_iter(inspect_backup(&dir).unwrap().cluster.unwrap().versions), [("kv".to_owned(), 2)]);
}

#[test]
fn a_backup_whose_lock_an_operation_has_taken_fails_and_begins_again() {
    let (hosts, dir) = (Hosts::in_memory(3, setup), temp_dir());
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(GroupId(1), "sum", &[1, 2, 3]).unwrap();
    let ((pause, paused), (resume, resumed)) = (std::sync::mpsc::channel(), std::sync::mpsc::channel::<()>());
    let backup = hosts[3].cluster().backup(&dir, BackupOptions::default(), move |at| {
        if (at.phase, at.groups_done) == (BackupPhase::Export, 1) {
            _ = (pause.send(()), resumed.recv());
        }
        proceed(at)
    });
    paused.recv().unwrap();
    hosts.partition(&[3]);
    let lock =
        until("the backup's hold to expire", || hosts[1].cluster().exclude_backups("merge", TIMEOUT).wait().ok());
    lock.release(TIMEOUT).wait().unwrap();
    hosts.partition(&[]);
    hosts.put::<Sum>(3, GroupId(1), 5);
    drop(resume);
    let failed = backup.wait();
    assert!(matches!(failed, Err(BackupError::Cluster(ClusterError::LockLost))), "{failed:?}");
    assert!(matches!(verify_backup(&dir, proceed), Err(BackupError::Unfinished(_))));
    assert_eq!(back_up(&hosts, 3, dir.path()).groups_reused, 0);
}

/// Four hosts that have registered with a catalog, and a managed group on the first three.
fn registered() -> Hosts {
    let hosts = Hosts::in_memory(4, |setup| setup.factory::<Sum>("sum"));
    hosts.finalized();
    hosts.create(GroupId(1), "sum", &[1, 2, 3]).unwrap();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts
}

fn start_by_hand(hosts: &Hosts, group: u64, id: u64) {
    put(&hosts[id].start_replica(bootstrap([id]), group_config(group, id), Sum::default).unwrap(), 7);
}

/// The silent hosts that a backup at host 1 suspects of having a group that the backup lacks.
fn hiding(hosts: &Hosts) -> Vec<HostId> {
    // The catalog must answer, or the backup would suspect every silent host.
    hosts[1].cluster().policy(TIMEOUT).wait().unwrap();
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_secs(2);
    options.allow_inconsistent = true;
    hosts[1]
        .cluster()
        .backup(temp_dir().path(), options, |_| ControlFlow::Continue(()))
        .wait()
        .unwrap()
        .manifest
        .unreachable
}

#[test]
fn a_host_that_dies_before_it_reports_a_group_makes_a_backup_incomplete() {
    let mut hosts = registered();
    start_by_hand(&hosts, 9, 4);
    hosts.abort(4);
    assert_eq!(hiding(&hosts), [HostId(4)]);

    hosts.open(4);
    let store = hosts[4].info().store;
    wait_for("the report", || {
        let contents = hosts[1].cluster().catalog(TIMEOUT).wait().unwrap();
        let is_registered = contents.summary.hosts[&HostId(4)].store == store;
        is_registered && contents.groups.contains_key(&GroupId(9))
    });
}

fn back_up_only(hosts: &Hosts, dir: &Path, groups: &[u64]) -> Result<BackupManifest, BackupError> {
    let mut options = BackupOptions::default();
    options.groups = Some(groups.iter().copied().map(GroupId).collect());
    Ok(hosts[1].cluster().backup(dir, options, proceed).wait()?.manifest)
}

#[test]
fn a_backup_of_some_groups_needs_no_other_group_and_is_not_taken_for_a_complete_one() {
    let (mut hosts, dir) = (cluster(3, 2), temp_dir());
    start_by_hand(&hosts, 7, 2);
    hosts.create(GroupId(9), "sum", &[3]).unwrap();
    hosts.close(3);
    let manifest = until("the catalog", || back_up_only(&hosts, dir.path(), &[1, 7]).ok());
    assert_eq!(Vec::from_iter(manifest.groups.iter().map(|export| export.group.0)), [1, 7]);
    assert_eq!(
        Vec::from_iter(manifest.skipped.iter().map(|it| (it.group.0, it.is_unselected()))),
        [(2, true), (9, true)]
    );
    assert!(manifest.has_all_selected() && !manifest.is_complete(), "{manifest:?}");
    assert_eq!(verify_backup(&dir, proceed).unwrap().manifest, manifest);

    hosts.open(3);
    assert_eq!(hosts.put::<Sum>(1, GroupId(1), 10), 11);
    hosts.roll_back(GroupId(1), &dir, &[1, 2, 3]);
    assert_eq!((sum(&hosts, 1), sum(&hosts, 2)), (1, 2));

    let refused = hosts.try_found_from(&[1], &dir, OnlineRestoreOptions::default());
    assert!(matches!(refused, Err(OnlineRestoreError::IncompleteBackup(_))), "{refused:?}");
    let _ = hosts.try_found_from(&[1], &dir, OnlineRestoreOptions::default().allow_partial(true)).unwrap();
    assert_eq!(hosts[1].resume_all(&group_config(0, 0), |_, _| Sum::default()).groups.len(), 1);
    assert_eq!((sum(&hosts, 1), sum(&hosts, 7)), (1, 7));
    assert!(hosts.create(GroupId(2), "sum", &[1]).is_err(), "a group that was not selected begins empty");
}

#[test]
fn a_list_of_groups_is_checked_and_may_name_all_of_them() {
    let (hosts, dirs) = (cluster(1, 2), [(); 3].map(|()| temp_dir()));
    let refused = back_up_only(&hosts, dirs[0].path(), &[]);
    assert!(matches!(refused, Err(BackupError::Cluster(ClusterError::Invalid(_)))), "{refused:?}");
    let manifest = back_up_only(&hosts, dirs[1].path(), &[1, 5]).unwrap();
    assert!(!manifest.has_all_selected(), "{manifest:?}");
    assert_has(&manifest.skipped.iter().find(|it| it.group.0 == 5).unwrap().reason, "no such group");
    assert!(back_up_only(&hosts, dirs[2].path(), &[1, 2]).unwrap().is_complete());
}

#[test]
fn a_backup_of_a_parent_or_of_its_child_leaves_out_the_other() {
    let mut hosts = cluster(1, 0);
    hosts.create(GroupId(10), "counters", &[1]).unwrap();
    split(&hosts[1], 10, 11, 50);
    hosts.put::<Filed<Counters>>(1, GroupId(11), 70);
    let dirs = [10, 11].map(|group| {
        let dir = temp_dir();
        let manifest = back_up_only(&hosts, dir.path(), &[group]).unwrap();
        assert!(manifest.has_all_selected() && !manifest.is_complete() && manifest.groups.len() == 1, "{manifest:?}");
        dir
    });
    hosts.put::<Filed<Counters>>(1, GroupId(11), 70);
    hosts.roll_back(GroupId(10), &dirs[0], &[1]);
    hosts.roll_back(GroupId(11), &dirs[1], &[1]);
    hosts.restart(1);
    assert_eq!([10, 11].map(|group| hosts.put::<Filed<Counters>>(1, GroupId(group), 70)), [0, 2]);
}
