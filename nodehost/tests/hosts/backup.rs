//! Backup and restore of whole hosts.

mod crashes;
mod frozen;
mod manifest;
mod partial;
mod splits;

use crate::descriptors::with_descriptors;
use longboat::*;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use testkit::*;

pub(crate) fn proceed(_: BackupProgress) -> ControlFlow<()> {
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

/// Takes a complete backup.
pub(crate) fn back_up(host: &NodeHost) -> TempDir {
    let dir = temp_dir();
    let manifest = host.backup(&dir, patient(), proceed).unwrap().manifest;
    assert!(manifest.is_complete(), "{:?}", manifest.skipped);
    dir
}

fn moving(hosts: &[(u64, u64)]) -> RestoreOptions {
    let mut options = RestoreOptions::default();
    let map = hosts.iter().map(|&(old, new)| (HostId(old), (new > 0).then_some(HostId(new))));
    options.placement = RestorePlacement::Hosts(map.collect());
    options
}

/// A host with its own directory.
struct Node {
    host: NodeHost,
    dir: TempDir,
}

impl Node {
    /// Host 1 with single-member groups, each of which holds its own ID.
    fn with_groups(groups: u64) -> Self {
        let node = Self::resume(temp_dir(), 1);
        let spec = |group| (bootstrap([1]), group_config(group, 1), List::default());
        let groups = node.host.start_replicas((1..=groups).map(spec)).unwrap();
        let writes: Vec<_> = groups.iter().map(|group| group.propose(group.id().0, TIMEOUT).unwrap()).collect();
        writes.into_iter().for_each(|write| assert_eq!(write.wait(), Ok(1)));
        node
    }

    fn restored(backup: &TempDir, id: u64, options: RestoreOptions) -> Self {
        let dir = temp_dir();
        restore_backup(&host_config(&dir, id), backup, options, proceed).unwrap();
        Self::resume(dir, id)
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

fn connect(nodes: &[Node]) {
    testkit::connect(nodes.iter().map(|node| &node.host));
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
fn a_backup_of_a_lagging_host_has_every_acknowledged_write_and_restores_on_other_hosts() {
    let mut cluster = Groups::start(3, 0);
    (1..=3).for_each(|group| assert_eq!(cluster.put(3, group, 0), 1));
    cluster.close(3);
    for group in 1..=3 {
        cluster.leader(group);
        cluster.put_all(1, group, (1..20).map(|value| value * group));
    }
    // Host 3 returns without knowing its peers, so it cannot catch up before its barriers have begun.
    cluster.open_with(3, |host| host.is_introduced = false);
    cluster.start_replicas(3);
    let (backup, mut seen) = (temp_dir(), Vec::new());
    let report = cluster[3].backup(&backup, patient(), |progress| {
        seen.push(progress);
        if seen.len() == 2 {
            assert_eq!(progress.groups_done, 0, "no barrier passes without a quorum");
            testkit::connect(cluster.iter());
        }
        proceed(progress)
    });
    let manifest = report.unwrap().manifest;
    assert!(manifest.is_complete(), "{manifest:?}");
    let last = seen.last().unwrap();
    assert_eq!((last.phase, last.groups_done, last.groups_total), (BackupPhase::Export, 3, 3));
    assert_eq!(last.bytes_done, manifest.bytes());
    let found = verify_backup(&backup, proceed).unwrap();
    assert!(found.corrupt.is_empty() && found.manifest == manifest);

    let nodes = [7, 8, 9].map(|id| Node::restored(&backup, id, moving(&[(1, 7), (2, 8), (3, 9)])));
    connect(&nodes);
    for group in 1..=3 {
        nodes[0].put(group, 1000);
        let expected: Vec<u64> = (0..20).map(|value| value * group).chain([1000]).collect();
        nodes.iter().for_each(|node| assert_eq!(node.read(group), expected));
        let members: Vec<_> = nodes[1].group(group).members().iter().map(|m| (m.replica.0, m.host.0)).collect();
        assert_eq!(members, [(7, 7), (8, 8), (9, 9)]);
    }
}

#[test]
fn hosts_restored_from_different_backups_do_not_mix_even_if_the_state_is_equal() {
    let source = Node::with_groups(1);
    let (first, second) = (back_up(&source.host), back_up(&source.host));
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Members(voters(4..=6));
    let nodes = [(&first, 4), (&first, 5), (&second, 6)].map(|(from, id)| Node::restored(from, id, options.clone()));
    let odd = nodes[2].group(1);
    connect(&nodes);
    wait_for("the rejection", || odd.stale_read(()) == Err(RequestError::OriginMismatch));
    nodes[0].put(1, 2);
    assert_eq!(nodes[1].read(1), [1, 2]);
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

    // Group 3 always waits for the whole timeout. If another group exceeds it too, the next attempt adds that one.
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_millis(500);
    let attempt = |groups| {
        let manifest = host.backup(&backup, options.clone(), proceed).unwrap().manifest;
        (manifest.groups.len() == groups && causes(&manifest).contains(&(3, SkipCause::NoQuorum))).then_some(manifest)
    };
    let first = until("group 1", || attempt(1));
    let others = [(3, SkipCause::NoQuorum), (4, SkipCause::Witness), (5, SkipCause::Failed)];
    assert_eq!(causes(&first), [&[(2, SkipCause::Stopped)], &others[..]].concat());
    assert!(!first.is_complete() && inspect_backup(&backup).unwrap() == first);

    let target = temp_dir();
    let refused = restore_backup(&host_config(&target, 1), &backup, RestoreOptions::default(), proceed);
    assert!(matches!(&refused, Err(BackupError::Partial(skipped)) if *skipped == first.skipped), "{refused:?}");
    assert_eq!(count_files(&target), 0);

    host.start_replica(ReplicaStart::Restart, config(2), List::default).unwrap();
    let second = until("group 2", || attempt(2));
    assert_eq!((causes(&second), second.id, second.groups[0]), (others.to_vec(), first.id, first.groups[0]));
    let mut partial = RestoreOptions::default();
    partial.allow_partial = true;
    let restored = Node::restored(&backup, 1, partial);
    assert_eq!((restored.host.replicas().len(), restored.read(1), restored.read(2)), (2, vec![1], vec![2]));
}

#[test]
fn a_survivor_without_a_quorum_is_backed_up_as_stale_on_request() {
    let mut cluster = Groups::start(1, 0);
    cluster.put(1, 1, 7);
    (2..=3).for_each(|i| cluster.close(i));
    let (backup, mut options) = (temp_dir(), BackupOptions::default());
    (options.barrier_timeout, options.allow_stale) = (Duration::from_millis(200), true);
    let manifest = cluster.host(1).backup(&backup, options, proceed).unwrap().manifest;
    assert!(manifest.skipped.is_empty() && manifest.groups[0].stale && !manifest.is_complete(), "{manifest:?}");
    assert_eq!(Node::restored(&backup, 1, moving(&[(1, 1), (2, 0), (3, 0)])).read(1), [7]);

    cluster.open(2);
    cluster.put(1, 1, 8);
    let report = cluster.host(1).backup(&backup, patient(), proceed).unwrap();
    assert!(report.manifest.is_complete() && report.groups_reused == 0, "{report:?}");
    assert_eq!(count_files(backup.path().join("stale")), 0);
    assert_eq!(Node::restored(&backup, 1, moving(&[(1, 1), (2, 0), (3, 0)])).read(1), [7, 8]);
}

#[test]
fn a_witness_is_restored_as_a_witness() {
    let cluster = Groups::start(0, 0);
    let start = bootstrap(1..=2).and_witness(ReplicaId(3), HostId(3));
    for i in 1..=2 {
        cluster.host(i).start_replica(start.clone(), cluster.config(i, 1), List::default).unwrap();
    }
    cluster.put(1, 1, 7);
    let backup = back_up(cluster.host(1));
    // Without host 2, a write needs the witness.
    let nodes = [1, 3].map(|id| Node::restored(&backup, id, RestoreOptions::default()));
    connect(&nodes);
    assert_eq!(nodes[1].host.replicas()[0].kind, Some(ReplicaKind::Witness));
    nodes[0].put(1, 8);
    assert_eq!(nodes[0].read(1), [7, 8]);
}

#[test]
fn a_joint_configuration_is_restored_as_its_outcome_and_moved_members_get_unused_ids() {
    let cluster = Groups::start(1, 0);
    cluster.put(1, 1, 7);
    let group = cluster.group(1, 1);
    let change = ConfigChange::new().add_non_voting(ReplicaId(2), HostId(2)).remove(ReplicaId(3)).explicit();
    wait_for("a joint configuration", || {
        let _outcome = group.change_membership(change.clone(), TIMEOUT).unwrap().wait();
        group.membership().is_joint()
    });
    let restored = Node::restored(&back_up(cluster.host(1)), 3, moving(&[(1, 3), (2, 9)]));
    let members: Vec<_> = restored.group(1).members().iter().map(|m| (m.replica.0, m.host.0, m.kind)).collect();
    assert_eq!(members, [(4, 3, ReplicaKind::Voter), (9, 9, ReplicaKind::NonVoting)]);
    assert_eq!(restored.read(1), [7]);
}

#[test]
fn an_interrupted_backup_resumes_after_a_restart() {
    let (node, backup) = (Node::with_groups(20), temp_dir());
    let cancelled = node.host.backup(&backup, patient(), cancel_at(BackupPhase::Export, 5));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    let node = Node::resume(node.close(), 1);
    assert!(node.host.backup(&backup, patient(), proceed).unwrap().manifest.is_complete());
    assert_eq!(count_files(backup.path().join("groups")), 20);
    let restored = Node::restored(&backup, 1, RestoreOptions::default());
    (1..=20).for_each(|group| assert_eq!(restored.read(group), [group]));
}

#[test]
fn an_interrupted_backup_resumes_and_replaces_corrupt_exports() {
    let (node, backup) = (Node::with_groups(20), temp_dir());
    let cancelled = node.host.backup(&backup, patient(), cancel_at(BackupPhase::Export, 5));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    assert!(matches!(verify_backup(&backup, proceed), Err(BackupError::Unfinished(_))));
    let target = temp_dir();
    let refused = restore_backup(&host_config(&target, 1), &backup, RestoreOptions::default(), proceed);
    assert!(matches!(refused, Err(BackupError::Unfinished(_))), "{refused:?}");
    let foreign = Node::with_groups(1).host.backup(&backup, patient(), proceed);
    assert!(matches!(foreign, Err(BackupError::CannotResume { .. })), "{foreign:?}");

    let exports = backup.path().join("groups");
    let done = count_files(&exports);
    assert!((5..20).contains(&done), "{done}");
    flip_a_bit(&std::fs::read_dir(&exports).unwrap().next().unwrap().unwrap().path().join("snapshot.bin"));
    std::fs::create_dir(exports.join("snapshot-20-2-1-99.tmp")).unwrap();
    let report = node.host.backup(&backup, patient(), proceed).unwrap();
    assert_eq!((report.manifest.is_complete(), report.groups_reused, count_files(&exports)), (true, done - 1, 20));
    let restored = Node::restored(&backup, 1, RestoreOptions::default());
    (1..=20).for_each(|group| assert_eq!(restored.read(group), [group]));
}

#[test]
fn a_backup_fails_if_its_host_closes() {
    let (node, backup) = (Node::with_groups(3), temp_dir());
    let outcome = node.host.backup(&backup, patient(), |progress| {
        node.host.close(TIMEOUT).unwrap();
        proceed(progress)
    });
    assert!(matches!(outcome, Err(BackupError::HostStopped)), "{outcome:?}");
    assert_eq!(inspect_backup(&backup).unwrap().finished_unix_s, None);
}

#[test]
fn unsuitable_backup_directories_are_refused_and_left_alone() {
    let (node, dir) = (Node::with_groups(1), temp_dir());
    let attempt = |path: &Path| node.host.backup(path, patient(), proceed).unwrap_err();
    let file = dir.path().join("notes");
    std::fs::write(&file, "mine").unwrap();
    assert!(matches!(attempt(dir.path()), BackupError::NotEmpty(_)));
    assert!(matches!(attempt(&dir.path().join("a/b")), BackupError::NoParent(_)));
    assert_names(attempt(&file), &file);
    assert_eq!(count_files(&dir), 1);
    let new = dir.path().join("new");
    let report = node.host.backup(&new, patient(), |progress| {
        assert!(matches!(attempt(&new), BackupError::InUse(_)));
        proceed(progress)
    });
    assert!(matches!(attempt(&new), BackupError::AlreadyFinished(_)));
    assert_eq!(inspect_backup(&new).unwrap(), report.unwrap().manifest);
}

#[test]
fn corrupt_missing_and_substituted_exports_are_named_and_nothing_is_restored() {
    let node = Node::with_groups(4);
    let backup = back_up(&node.host);
    // Another cluster's export of group 3, with the same name and size.
    let other = Node::with_groups(0);
    start_alone(&other.host, 3, List::default());
    other.put(3, 99);
    let (other, files) = (back_up(&other.host), [0, 1, 2].map(|at| snapshot_file(&backup, at)));
    flip_a_bit(&files[0]);
    std::fs::remove_file(&files[1]).unwrap();
    for name in ["snapshot.bin", "snapshot.meta"] {
        std::fs::copy(snapshot_file(&other, 0).with_file_name(name), files[2].with_file_name(name)).unwrap();
    }
    let corrupt = verify_backup(&backup, proceed).unwrap().corrupt;
    assert_eq!(corrupt.iter().map(|(group, _)| group.0).collect::<Vec<_>>(), [1, 2, 3]);
    corrupt.iter().zip(&files).for_each(|((_, error), file)| assert_names(error, file.parent().unwrap()));

    let target = temp_dir();
    let restore = |groups: &[u64]| {
        let mut options = RestoreOptions::default();
        options.groups = Some(groups.iter().copied().map(GroupId).collect());
        restore_backup(&host_config(&target, 1), &backup, options, proceed)
    };
    (1..=3).for_each(|group| assert!(matches!(restore(&[group, 4]), Err(BackupError::Export { .. }))));
    assert!(matches!(restore(&[4, 5]), Err(BackupError::NoSuchGroup(GroupId(5)))));
    assert_eq!(count_files(&target), 0);
    assert_eq!(restore(&[4]).unwrap().restored.len(), 1);
    assert_eq!(Node::resume(target, 1).read(4), [4]);
}

#[test]
fn a_restore_over_existing_groups_needs_a_later_epoch_each_time() {
    let node = Node::with_groups(1);
    let (first, second) = (back_up(&node.host), back_up(&node.host));
    node.put(1, 2);
    let own = host_config(&node.dir, 1);
    let restore = |backup: &TempDir, epoch: Option<u64>| {
        let mut options = RestoreOptions::default();
        options.epoch = epoch.map(GroupEpoch);
        restore_backup(&own, backup, options, proceed).map(|report| report.restored[0].was_done)
    };
    assert!(restore(&first, None).unwrap_err().to_string().contains("in use"));
    let dir = node.close();
    assert_eq!((restore(&first, None).unwrap(), restore(&first, None).unwrap()), (false, true));
    assert!(restore(&second, None).unwrap_err().to_string().contains("already reached epoch 2"));
    assert!(!restore(&second, Some(3)).unwrap());
    assert_eq!(Node::resume(dir, 1).read(1), [1]);
}

#[test]
fn a_second_restore_of_the_same_backup_fails_once_the_group_has_run() {
    let node = Node::with_groups(1);
    let (backup, own) = (back_up(&node.host), host_config(&node.dir, 1));
    let (mut dir, mut options) = (node.close(), RestoreOptions::default());
    for epoch in 2..=3 {
        restore_backup(&own, &backup, options.clone(), proceed).unwrap();
        let node = Node::resume(dir, 1);
        assert_eq!(node.read(1), [1]);
        node.put(1, 2);
        dir = node.close();
        let error = restore_backup(&own, &backup, options.clone(), proceed).unwrap_err().to_string();
        assert!(error.contains(&format!("already reached epoch {epoch}")), "{error}");
        options.epoch = Some(GroupEpoch(epoch + 1));
    }
    assert_eq!(Node::resume(dir, 1).read(1), [1, 2]);
}

#[test]
fn a_mistaken_host_id_or_map_creates_nothing() {
    let (backup, target) = (back_up(&Node::with_groups(1).host), temp_dir());
    let restore = |options| restore_backup(&host_config(&target, 4), &backup, options, proceed).unwrap_err();
    assert!(matches!(restore(RestoreOptions::default()), BackupError::NothingToRestore(HostId(4))));
    assert!(matches!(restore(moving(&[(2, 4)])), BackupError::HostMap(_)));
    assert_eq!(count_files(&target), 0);
}

#[test]
fn file_errors_of_export_and_import_name_their_paths() {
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
    let import = Import::new(&exported.dir, ReplicaId(1), voters([1]));
    let under_a_file = NodeHostConfig { data_dir: file.join("data"), ..own.clone() };
    assert_names(import_snapshots(&under_a_file, [import.clone()]).unwrap_err(), &file);
    std::fs::remove_file(exported.dir.join("snapshot.meta")).unwrap();
    assert_names(import_snapshots(&own, [import]).unwrap_err(), exported.dir.join("snapshot.meta"));
    let stored = data.path().join(format!("snapshots/1/1/snapshot-{index}/snapshot.bin"));
    flip_a_bit(&stored);
    assert_names(export_latest_snapshot(&own, GroupId(1), dir.path()).unwrap_err(), &stored);
}

/// Backs up and restores more groups than one import batch, interrupting the restore after its first batch.
fn round_trip(groups: u64, target: &TempDir) {
    let node = Node::with_groups(groups);
    let timed = |what: &str, begun: Instant| println!("{what} of {groups} groups: {:.1?}", begun.elapsed());
    let begun = Instant::now();
    let backup = back_up(&node.host);
    timed("backup", begun);
    node.close();
    let begun = Instant::now();
    let found = verify_backup(&backup, proceed).unwrap();
    assert!(found.corrupt.is_empty() && found.manifest.groups.len() as u64 == groups);
    timed("verification", begun);

    let (own, options) = (host_config(target, 2), moving(&[(1, 2)]));
    let cancelled = restore_backup(&own, &backup, options.clone(), cancel_at(BackupPhase::Import, 260));
    assert!(matches!(cancelled, Err(BackupError::Cancelled)), "{cancelled:?}");
    assert!(matches!(NodeHost::open(own.clone()), Err(OpenError::RestoreInterrupted(_))));
    let mut subset = options.clone();
    subset.groups = Some([GroupId(1)].into());
    assert!(matches!(restore_backup(&own, &backup, subset, proceed), Err(BackupError::RestoreMismatch(_))));
    let begun = Instant::now();
    let restored = restore_backup(&own, &backup, options, proceed).unwrap().restored;
    timed("resumed restore", begun);
    assert_eq!((restored.len() as u64, restored.iter().filter(|group| group.was_done).count()), (groups, 256));
    let host = NodeHost::open(own).unwrap();
    let started = host.resume_all(&group_config(0, 0), |_, _| List::default()).groups;
    assert_eq!(started.len() as u64, groups);
    started.iter().for_each(|group| assert_eq!(group.read((), TIMEOUT).unwrap().wait(), Ok(vec![group.id().0])));
}

#[test]
fn more_groups_than_descriptors_are_backed_up_and_restored() {
    with_descriptors(160, |dir| round_trip(320, dir));
}

#[test]
#[ignore = "writes and syncs 30,000 files"]
fn ten_thousand_groups_are_backed_up_and_restored_within_1024_descriptors() {
    with_descriptors(1024, |dir| round_trip(10_000, dir));
}
