//! The directory of a backup: its exports, its resumption and its verification.

mod crashes;
mod frozen;
mod manifest;
mod moment;
mod splits;

use crate::descriptors::with_descriptors;
use longboat::driven::BackupSource;
use longboat::*;
use longboat_io::{RealDisk, SharedDisk};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use testkit::*;

fn proceed(_: BackupProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

fn cancel_at(phase: BackupPhase, groups: usize) -> impl FnMut(BackupProgress) -> ControlFlow<()> {
    move |at| if at.phase == phase && at.groups_done >= groups { ControlFlow::Break(()) } else { proceed(at) }
}

fn patient() -> BackupOptions {
    let mut options = BackupOptions::default();
    options.barrier_timeout = TIMEOUT;
    options
}

/// Makes one backup attempt on this thread. `Cluster::backup` would use another thread.
fn attempt_on(
    disk: SharedDisk,
    host: &NodeHost,
    dir: &Path,
    options: &BackupOptions,
    mut progress: impl FnMut(BackupProgress) -> ControlFlow<()>,
) -> Result<BackupReport, BackupError> {
    let node = Arc::clone(with_a_catalog(host).node());
    let source = BackupSource { node, disk, new_id: 7, unix_s: || 1 };
    longboat_cluster::blocking::block_on(source.back_up(dir, options, &mut progress))
}

fn attempt(
    host: &NodeHost,
    dir: impl AsRef<Path>,
    options: BackupOptions,
    progress: impl FnMut(BackupProgress) -> ControlFlow<()>,
) -> Result<BackupReport, BackupError> {
    attempt_on(Arc::new(RealDisk), host, dir.as_ref(), &options, progress)
}

/// A host with its own directory.
struct Node {
    host: NodeHost,
    dir: TempDir,
}

impl Node {
    /// Host 1 with single-member groups, each of which stores its own group ID as a value.
    fn with_groups(groups: u64) -> Self {
        let node = Self::resume(temp_dir(), 1);
        node.host.cluster().init(InitOptions::default().new_cluster()).wait().unwrap();
        let spec = |group| (bootstrap([1]), group_config(group, 1), List::default());
        let groups = node.host.start_replicas((1..=groups).map(spec)).unwrap();
        let writes: Vec<_> = groups.iter().map(|group| group.propose(group.id().0, TIMEOUT).unwrap()).collect();
        writes.into_iter().for_each(|write| assert_eq!(write.wait(), Ok(1)));
        node
    }

    /// A new cluster of one host.
    fn restored(backup: &TempDir, options: OnlineRestoreOptions) -> Result<Self, OnlineRestoreError> {
        let (dir, mut strict) = (temp_dir(), HostOptions::default());
        strict.cluster.strict = true;
        let host = NodeHost::builder(host_config(&dir, 9)).options(strict).open().unwrap();
        let _ = host.cluster().init_from_backup_with(backup, options, |_| {}).wait()?;
        Ok(Self::resume(Self { host, dir }.close(), 9))
    }

    fn resume(dir: TempDir, id: u64) -> Self {
        let host = NodeHost::open(host_config(&dir, id)).unwrap();
        let resumed = host.resume_all(&group_config(0, 0), |_, _| List::default());
        assert!(resumed.failed.is_empty() && resumed.unknown.is_empty(), "{resumed:?}");
        Self { host, dir }
    }

    fn close(self) -> TempDir {
        self.host.close(TIMEOUT).unwrap();
        self.dir
    }

    fn group(&self, group: u64) -> Group<List> {
        self.host.group(GroupId(group)).unwrap()
    }

    fn read(&self, group: u64) -> Vec<u64> {
        self.group(group).read((), TIMEOUT).unwrap().wait().unwrap()
    }

    fn put(&self, group: u64, value: u64) {
        put(&self.group(group), value);
    }
}

fn restored(backup: &TempDir) -> Node {
    Node::restored(backup, OnlineRestoreOptions::default()).unwrap()
}

fn partial() -> OnlineRestoreOptions {
    OnlineRestoreOptions::default().allow_partial(true)
}

fn snapshot_file(backup: &TempDir, at: usize) -> PathBuf {
    inspect_backup(backup).unwrap().groups[at].export_dir(backup.path()).join("snapshot.bin")
}

#[track_caller]
fn assert_names(error: impl ToString, path: impl AsRef<Path>) {
    let text = error.to_string();
    assert!(text.contains(path.as_ref().to_str().unwrap()), "{text}");
}

fn causes(manifest: &BackupManifest) -> Vec<(u64, SkipCause)> {
    manifest.skipped.iter().map(|skipped| (skipped.group.0, skipped.cause)).collect()
}

#[test]
fn a_backup_of_a_lagging_host_has_every_acknowledged_write() {
    let mut cluster = Groups::start(3, 0);
    with_a_catalog(&cluster[1]);
    (1..=3).for_each(|group| assert_eq!(cluster.put(3, group, 0), 1));
    cluster.close(3);
    for group in 1..=3 {
        cluster.leader(group);
        cluster.put_all(1, group, (1..20).map(|value| value * group));
    }
    cluster.open(3);
    let (backup, mut seen) = (temp_dir(), Vec::new());
    let report = attempt(&cluster[3], &backup, patient(), |progress| {
        seen.push(progress);
        proceed(progress)
    });
    let manifest = report.unwrap().manifest;
    assert!(manifest.is_complete(), "{manifest:?}");
    let last = seen.last().unwrap();
    assert_eq!((last.phase, last.groups_done, last.groups_total), (BackupPhase::Export, 3, 3));
    assert_eq!(last.bytes_done, manifest.bytes());
    let found = verify_backup(&backup, proceed).unwrap();
    assert!(found.corrupt.is_empty() && found.manifest == manifest);

    let node = restored(&backup);
    (1..=3).for_each(|group| assert_eq!(node.read(group), Vec::from_iter((0..20).map(|value| value * group))));
}

#[test]
fn groups_that_cannot_be_backed_up_are_reported_and_added_by_a_later_attempt() {
    let (node, backup) = (Node::with_groups(2), temp_dir());
    let host = &node.host;
    let config = |group| group_config(group, 1);
    host.stop_replica(GroupId(2)).unwrap();
    host.start_replica(bootstrap(1..=3), config(3), List::default).unwrap();
    host.start_witness(bootstrap(2..=3).and_witness(ReplicaId(1), HostId(1)), config(4)).unwrap();
    let poisoned = host.start_replica(bootstrap([1]), config(5), || List::failing_at(0));
    assert!(poisoned.unwrap().propose(0, TIMEOUT).unwrap().wait().is_err());
    wait_for("the stops", || host.stopped_groups() == [GroupId(2), GroupId(5)]);

    // Group 3 always waits for the whole timeout. If another group also times out, the next attempt adds that group.
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_millis(500);
    options.allow_inconsistent = true;
    let with = |groups| {
        let manifest = attempt(host, &backup, options.clone(), proceed).unwrap().manifest;
        (manifest.groups.len() == groups && causes(&manifest).contains(&(3, SkipCause::NoQuorum))).then_some(manifest)
    };
    let first = until("group 1", || with(1));
    let others = [(3, SkipCause::NoQuorum), (4, SkipCause::Missing), (5, SkipCause::Stopped)];
    assert_eq!(causes(&first), [&[(2, SkipCause::Stopped)], &others[..]].concat());
    assert!(!first.is_complete() && inspect_backup(&backup).unwrap() == first);

    let refused = Node::restored(&backup, OnlineRestoreOptions::default()).err();
    assert!(matches!(refused, Some(OnlineRestoreError::IncompleteBackup(_))), "{refused:?}");

    host.start_replica(ReplicaStart::Restart, config(2), List::default).unwrap();
    let second = until("group 2", || with(2));
    assert_eq!((causes(&second), second.id, second.groups[0]), (others.to_vec(), first.id, first.groups[0]));
    let restored = Node::restored(&backup, partial()).unwrap();
    assert_eq!((restored.host.replicas().len(), restored.read(1), restored.read(2)), (2, vec![1], vec![2]));
}

#[test]
fn a_survivor_without_a_quorum_is_backed_up_as_stale_on_request() {
    let cluster = Groups::start(1, 0);
    with_a_catalog(&cluster[1]);
    cluster.put(1, 1, 7);
    (2..=3).for_each(|i| cluster[i].stop_replica(GroupId(1)).unwrap());
    wait_for("the stops", || (2..=3).all(|i| cluster[i].stopped_groups() == [GroupId(1)]));
    let (backup, mut options) = (temp_dir(), BackupOptions::default());
    (options.barrier_timeout, options.allow_stale) = (Duration::from_millis(200), true);
    // The short timeout also limits the read of the catalog.
    let manifest = until("a backup", || attempt(cluster.host(1), &backup, options.clone(), proceed).ok()).manifest;
    assert!(manifest.skipped.is_empty() && manifest.groups[0].stale && !manifest.is_complete(), "{manifest:?}");
    assert_eq!(restored(&backup).read(1), [7]);

    cluster.start_replicas(2);
    cluster.put(1, 1, 8);
    let report = attempt(cluster.host(1), &backup, patient(), proceed).unwrap();
    assert!(report.manifest.is_complete() && report.groups_reused == 0, "{report:?}");
    assert_eq!(count_files(backup.path().join("stale")), 0);
    assert_eq!(restored(&backup).read(1), [7, 8]);
}

#[test]
fn a_joint_configuration_is_restored() {
    let cluster = Groups::start(1, 0);
    with_a_catalog(&cluster[1]);
    cluster.put(1, 1, 7);
    let group = cluster.group(1, 1);
    let change = ConfigChange::new().add_non_voting(ReplicaId(2), HostId(2)).remove(ReplicaId(3)).explicit();
    wait_for("a joint configuration", || {
        let _outcome = group.change_membership(change.clone(), TIMEOUT).unwrap().wait();
        group.membership().is_joint()
    });
    assert_eq!(restored(&complete_backup(cluster.host(1))).read(1), [7]);
}

#[test]
fn an_interrupted_backup_resumes_after_a_restart() {
    let (node, backup) = (Node::with_groups(20), temp_dir());
    let cancelled = attempt(&node.host, &backup, patient(), cancel_at(BackupPhase::Export, 5));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    let node = Node::resume(node.close(), 1);
    assert!(attempt(&node.host, &backup, patient(), proceed).unwrap().manifest.is_complete());
    assert_eq!(count_files(backup.path().join("groups")), 20);
    let restored = restored(&backup);
    (1..=20).for_each(|group| assert_eq!(restored.read(group), [group]));
}

#[test]
fn an_interrupted_backup_resumes_and_replaces_corrupt_exports() {
    let (node, backup) = (Node::with_groups(20), temp_dir());
    let cancelled = attempt(&node.host, &backup, patient(), cancel_at(BackupPhase::Export, 5));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    assert!(matches!(verify_backup(&backup, proceed), Err(BackupError::Unfinished(_))));
    let refused = Node::restored(&backup, partial()).err();
    assert!(
        matches!(&refused, Some(OnlineRestoreError::Backup(error)) if matches!(**error, BackupError::Unfinished(_)))
    );
    let foreign = attempt(&Node::with_groups(1).host, &backup, patient(), proceed);
    assert!(matches!(foreign, Err(BackupError::ClusterMismatch { .. })), "{foreign:?}");

    let exports = backup.path().join("groups");
    let done = count_files(&exports);
    assert!((5..20).contains(&done), "{done}");
    flip_a_bit(&std::fs::read_dir(&exports).unwrap().next().unwrap().unwrap().path().join("snapshot.bin"));
    std::fs::create_dir(exports.join("snapshot-20-2-1-99.tmp")).unwrap();
    let report = attempt(&node.host, &backup, patient(), proceed).unwrap();
    assert_eq!((report.manifest.is_complete(), report.groups_reused, count_files(&exports)), (true, done - 1, 20));
    let restored = restored(&backup);
    (1..=20).for_each(|group| assert_eq!(restored.read(group), [group]));
}

#[test]
fn a_backup_fails_if_its_host_closes() {
    let (node, backup) = (Node::with_groups(3), temp_dir());
    let outcome = attempt(&node.host, &backup, patient(), |progress| {
        // A slow catalog causes progress reports before the backup has a manifest.
        if progress.phase == BackupPhase::Barrier {
            node.host.close(TIMEOUT).unwrap();
        }
        proceed(progress)
    });
    assert!(matches!(outcome, Err(BackupError::HostStopped)), "{outcome:?}");
    assert_eq!(inspect_backup(&backup).unwrap().finished_unix_s, None);
}

#[test]
fn unsuitable_backup_directories_are_refused_and_left_alone() {
    let (node, dir) = (Node::with_groups(1), temp_dir());
    let refusal = |path: &Path| attempt(&node.host, path, patient(), proceed).unwrap_err();
    let file = dir.path().join("notes");
    std::fs::write(&file, "mine").unwrap();
    assert!(matches!(refusal(dir.path()), BackupError::NotEmpty(_)));
    assert!(matches!(refusal(&dir.path().join("a/b")), BackupError::NoParent(_)));
    assert_names(refusal(&file), &file);
    assert_eq!(count_files(&dir), 1);
    let new = dir.path().join("new");
    let report = attempt(&node.host, &new, patient(), |progress| {
        if progress.phase == BackupPhase::Export && progress.groups_done == 1 {
            assert!(matches!(refusal(&new), BackupError::InUse(_)));
        }
        proceed(progress)
    });
    assert!(matches!(refusal(&new), BackupError::AlreadyFinished(_)));
    assert_eq!(inspect_backup(&new).unwrap(), report.unwrap().manifest);
}

#[test]
fn a_backup_waits_for_a_lock_that_is_about_to_be_released() {
    let (node, backup) = (Node::with_groups(1), temp_dir());
    let mut lock = Some(longboat_io::Disk::lock_dir(&RealDisk, backup.path()).unwrap());
    let report = attempt(&node.host, &backup, patient(), |progress| {
        drop(lock.take());
        proceed(progress)
    });
    assert!(report.unwrap().manifest.is_complete());
}

#[test]
fn a_restore_from_the_parent_of_a_backup_names_that_backup() {
    let (node, parent) = (Node::with_groups(1), temp_dir());
    let backup = parent.path().join("monday");
    assert!(attempt(&node.host, &backup, patient(), proceed).unwrap().manifest.is_complete());
    assert_names(node.host.cluster().restore(&parent, OnlineRestoreOptions::default()).wait().unwrap_err(), &backup);
}

#[test]
fn corrupt_missing_and_substituted_exports_are_named() {
    let node = Node::with_groups(4);
    let backup = complete_backup(&node.host);
    // Another cluster's export of group 3, with the same name and size.
    let other = Node::with_groups(0);
    start_alone(&other.host, 3, List::default());
    other.put(3, 99);
    let (other, files) = (complete_backup(&other.host), [0, 1, 2].map(|at| snapshot_file(&backup, at)));
    flip_a_bit(&files[0]);
    std::fs::remove_file(&files[1]).unwrap();
    for name in ["snapshot.bin", "snapshot.meta"] {
        std::fs::copy(snapshot_file(&other, 0).with_file_name(name), files[2].with_file_name(name)).unwrap();
    }
    let corrupt = verify_backup(&backup, proceed).unwrap().corrupt;
    assert_eq!(corrupt.iter().map(|(group, _)| group.0).collect::<Vec<_>>(), [1, 2, 3]);
    corrupt.iter().zip(&files).for_each(|((_, error), file)| assert_names(error, file.parent().unwrap()));

    (1..=4).for_each(|group| node.put(group, 9));
    node.host.finalize_upgrade().unwrap();
    let restore = |groups: &[u64]| {
        let options = OnlineRestoreOptions::default().groups(groups.iter().copied().map(GroupId)).rollback(true);
        node.host.cluster().restore(&backup, options).wait()
    };
    (1..=3)
        .for_each(|group| assert_names(restore(&[group, 4]).unwrap_err(), files[group as usize - 1].parent().unwrap()));
    assert_eq!(node.read(4), [4, 9]);
    assert_eq!(restore(&[4]).unwrap().groups.len(), 1);
    assert_eq!(Node::resume(node.close(), 1).read(4), [4]);
}

#[test]
fn file_errors_of_exports_name_their_paths() {
    let (node, dir) = (Node::with_groups(1), temp_dir());
    let (file, missing) = (dir.path().join("file"), dir.path().join("missing"));
    std::fs::write(&file, "").unwrap();
    let refused = node.group(1).request_snapshot(SnapshotOptions::export_to(&file), TIMEOUT).unwrap().wait();
    assert_names(refused.unwrap_err(), &file);
    let index = snapshot(&node.group(1));
    node.put(1, 2);
    let data = node.close();
    let own = host_config(&data, 1);
    assert_names(export_latest_snapshot(&own, GroupId(1), &file).unwrap_err(), &file);
    let exported = export_latest_snapshot(&own, GroupId(1), dir.path()).unwrap();
    assert_eq!((exported.index, exported.last_index), (index, index.next()));

    assert_names(inspect_snapshot(&missing).unwrap_err(), missing.join("snapshot.bin"));
    assert_names(inspect_backup(&missing).unwrap_err(), missing.join("manifest"));
    let stored = data.path().join(format!("snapshots/1/1/snapshot-{index}/snapshot.bin"));
    flip_a_bit(&stored);
    assert_names(export_latest_snapshot(&own, GroupId(1), dir.path()).unwrap_err(), &stored);
}

/// Backs up and restores more groups than one batch.
fn round_trip(groups: u64) {
    let node = Node::with_groups(groups);
    let timed = |what: &str, begun: Instant| println!("{what} of {groups} groups: {:.1?}", begun.elapsed());
    let begun = Instant::now();
    let backup = complete_backup(&node.host);
    timed("backup", begun);
    node.close();
    let begun = Instant::now();
    let found = verify_backup(&backup, proceed).unwrap();
    assert!(found.corrupt.is_empty() && found.manifest.groups.len() as u64 == groups);
    timed("verification", begun);

    let begun = Instant::now();
    let node = restored(&backup);
    timed("restore", begun);
    (1..=groups).for_each(|group| assert_eq!(node.read(group), [group]));
}

#[test]
fn more_groups_than_descriptors_are_backed_up_and_restored() {
    with_descriptors(160, |_| round_trip(320));
}

#[test]
#[ignore = "writes and syncs 30,000 files"]
fn ten_thousand_groups_are_backed_up_and_restored_within_1024_descriptors() {
    with_descriptors(1024, |_| round_trip(10_000));
}

#[test]
fn a_corrupt_list_of_unrestored_groups_keeps_the_host_closed() {
    const LIST: &[u8] = include_bytes!("../../../testing/fuzz/corpus/unchecked/unrestored-1");
    let dir = Node::resume(temp_dir(), 1).close();
    let file = dir.path().join("unrestored");
    std::fs::write(&file, &LIST[..LIST.len() - 2]).unwrap();
    assert_names(NodeHost::open(host_config(&dir, 1)).unwrap_err(), &file);
    std::fs::write(&file, LIST).unwrap();
    let refused = Node::resume(dir, 1).host.start_replica(bootstrap([1]), group_config(7, 1), List::default);
    assert!(matches!(refused, Err(StartError::Removed { .. })), "{refused:?}");
}
