//! What is recorded of one incarnation of a group says nothing about another, in backups, restores and recoveries.

use super::second_faults::finding;
use crate::recoveries::run_recovery;
use longboat::RecoveryOutcome::{Gone, MayHaveLostWrites, NotRecovered};
use longboat::view::FindingKind;
use longboat::*;
use std::ops::ControlFlow;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

const G: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);

fn proceed(_: BackupProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

/// The leaders of its groups keep appending without a quorum.
fn setup(s: &mut Setup) {
    let config = |group: GroupId| GroupConfig { check_quorum: false, ..group_config(group.0, 0) };
    s.factory_with::<Counters>("m", |factory| factory.config(config).adopts(|_| true));
}

/// Hosts with `G`, which has counted the key 70 once.
fn start(count: u64, has_catalog: bool, on: &[u64]) -> Hosts {
    let hosts = Hosts::in_memory(count, setup);
    hosts.connected();
    hosts.finalized();
    if has_catalog {
        hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    }
    hosts.create(G, "m", on).unwrap();
    hosts.put::<Counters>(on[0], G, 70);
    on.iter().for_each(|id| assert_eq!(count_of(&hosts, *id, G), 1));
    hosts
}

fn count_of(hosts: &Hosts, id: u64, group: GroupId) -> u64 {
    hosts.read::<Counters>(id, group).counts.values().sum()
}

/// A complete backup of the cluster or, if that has no catalog, of host 1.
#[track_caller]
fn back_up(hosts: &Hosts) -> TempDir {
    let (dir, options) = (temp_dir(), BackupOptions::default());
    let report = match hosts[1].cluster().record() {
        Some(_) => hosts[1].cluster().backup(&dir, options, proceed).wait(),
        None => hosts[1].backup(&dir, options, proceed),
    };
    let manifest = report.unwrap().manifest;
    assert!(manifest.is_complete(), "{manifest:?}");
    dir
}

fn exported(dir: &TempDir) -> Vec<GroupId> {
    inspect_backup(dir).unwrap().groups.iter().map(|export| export.group).collect()
}

/// Restores one group, with new replica IDs on these hosts.
fn only(group: GroupId, on: &[u64]) -> RestoreOptions {
    let mut options = RestoreOptions::default();
    let members = InitialMembers::voters(on.iter().map(|id| (ReplicaId(100 + id), HostId(*id))));
    (options.groups, options.placement) = (Some([group].into()), RestorePlacement::Members(members));
    options
}

fn restore(hosts: &Hosts, id: u64, dir: &TempDir, options: RestoreOptions) -> Result<RestoreReport, BackupError> {
    restore_backup(&hosts.config(id), dir, options, proceed)
}

/// Stops these hosts, restores the group on them, and starts them.
#[track_caller]
fn bring_back(hosts: &mut Hosts, dir: &TempDir, group: GroupId, on: &[u64]) {
    on.iter().for_each(|id| hosts.close(*id));
    on.iter().for_each(|id| drop(restore(hosts, *id, dir, only(group, on)).unwrap()));
    on.iter().for_each(|id| hosts.open(*id));
    assert_eq!(count_of(hosts, on[0], group), 1);
}

#[track_caller]
fn recover(hosts: &Hosts, at: u64, lost: &[u64]) -> RecoveryReport {
    run_recovery(&hosts[at], RecoverOptions::new(lost.iter().copied().map(HostId)).timeout(TIMEOUT)).unwrap()
}

/// The outcomes of the application's groups.
fn outcomes(report: &RecoveryReport) -> Vec<(GroupId, RecoveryOutcome)> {
    let groups = report.groups.iter().filter(|group| Some(group.group) != report.catalog);
    groups.map(|group| (group.group, group.outcome)).collect()
}

fn allocate(hosts: &Hosts, id: u64) -> Vec<GroupId> {
    until("an allocation", || hosts[id].cluster().allocate_group_ids(3, TIMEOUT).wait().ok())
}

fn delete(hosts: &Hosts, group: GroupId) {
    until("the deletion", || hosts[1].cluster().delete_group(group, TIMEOUT).wait().ok());
}

/// Waits until the catalog has a record of which `is_it` holds, and every running replica of the catalog has applied it.
#[track_caller]
fn recorded(hosts: &Hosts, group: GroupId, is_it: impl Fn(GroupRecord) -> bool) {
    wait_for("the record", || {
        hosts[1].cluster().group_record(group, TIMEOUT).wait().ok().flatten().is_some_and(&is_it)
    });
    let catalog = hosts[1].cluster().record().unwrap().group;
    let applied =
        || hosts.iter().filter_map(|host| Some(host.cluster().node().host().hosted_replica(catalog)?.applied));
    let written = applied().max();
    wait_for("the catalog's followers", || applied().min() >= written);
}

fn stop(hosts: &Hosts, id: u64, group: GroupId) {
    hosts[id].stop_replica(group).unwrap();
    wait_for("the stop", || hosts[id].stopped_groups().contains(&group));
}

fn resume(hosts: &Hosts, id: u64) {
    assert!(hosts[id].resume_managed().is_empty());
}

/// Splits `OTHER` off `G` at host `id`.
fn split(hosts: &Hosts, id: u64, key: u8) {
    until("the split", || {
        let split = || hosts.group::<Counters>(id, G).split(OTHER, "m", &[key], TIMEOUT).ok()?.wait().ok();
        split().map(drop).or(hosts[id].has_replica(OTHER).then_some(()))
    });
}

fn last_index(hosts: &Hosts, id: u64) -> Index {
    hosts.group::<Counters>(id, G).log_info(TIMEOUT).unwrap().wait().unwrap().last
}

#[test]
fn a_restored_catalog_allocates_no_id_that_was_used_after_the_backup() {
    let mut hosts = start(4, true, &[1, 2, 3]);
    let (dir, used) = (back_up(&hosts), allocate(&hosts, 1)[0]);
    hosts.create(used, "m", &[1, 2, 3]).unwrap();
    delete(&hosts, used);
    hosts.close_all();
    (1..=3).for_each(|id| drop(restore(&hosts, id, &dir, RestoreOptions::default()).unwrap()));
    (1..=3).for_each(|id| hosts.open(id));
    let (first, second) = (allocate(&hosts, 1), allocate(&hosts, 2));
    assert!(first[0].0 > used.0 + 2, "{first:?}");
    assert!((1..100).contains(&(second[0].0 - first[2].0)), "it skips ahead only once: {first:?}, {second:?}");
}

#[test]
fn a_catalog_that_is_recovered_from_a_lagging_replica_allocates_no_id_twice() {
    let mut hosts = start(3, true, &[1]);
    hosts.abort(1);
    let before = allocate(&hosts, 2);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(1);
    assert!(recover(&hosts, 1, &[2, 3]).is_complete());
    let after = allocate(&hosts, 1);
    assert!(after[0] > before[2], "{before:?}, then {after:?}");

    // A forgotten incarnation has allocated this ID and the IDs after it, and a host reports only the group that it
    // has.
    let reported = GroupId(after[2].0 + (1 << 30));
    hosts[1].start_replica(bootstrap([1]), group_config(reported.0, 1), Counters::default).unwrap();
    recorded(&hosts, reported, |_| true);
    assert!(allocate(&hosts, 1)[0].0 > reported.0 + (1 << 30));
}

/// Backs `G` up, recovers it from the loss of host 2, and deletes it.
fn recovered_and_deleted() -> (Hosts, TempDir) {
    let mut hosts = start(4, true, &[1, 2]);
    let dir = back_up(&hosts);
    hosts.abort(2);
    assert!(recover(&hosts, 1, &[2]).is_complete());
    delete(&hosts, G);
    (hosts, dir)
}

#[test]
fn a_recovered_and_deleted_group_is_restored_in_a_new_epoch_and_backed_up() {
    let (mut hosts, dir) = recovered_and_deleted();
    hosts.close(4);
    let mut used = only(G, &[4]);
    used.epoch = Some(GroupEpoch(2));
    assert_has(&restore(&hosts, 4, &dir, used).unwrap_err().to_string(), "already reached epoch 2");
    let with_another_host = restore(&hosts, 4, &dir, only(G, &[3, 4]));
    assert_has(&with_another_host.unwrap_err().to_string(), "use a later epoch on every host");
    for was_done in [false, true] {
        let restored = restore(&hosts, 4, &dir, only(G, &[4])).unwrap().restored;
        assert_eq!((restored[0].epoch, restored[0].was_done), (GroupEpoch(3), was_done));
    }
    hosts.open(4);
    assert_eq!(count_of(&hosts, 4, G), 1);
    assert_eq!(exported(&back_up(&hosts)), [G]);
}

#[test]
fn a_recovered_and_deleted_group_is_imported_in_a_new_epoch() {
    let (mut hosts, dir) = recovered_and_deleted();
    hosts.close(4);
    let export = inspect_backup(&dir).unwrap().groups[0].export_dir(dir.path());
    let import = Import::new(export, ReplicaId(104), InitialMembers::voters([(ReplicaId(104), HostId(4))]));
    assert_eq!(import_snapshots(&hosts.config(4), [import]).unwrap()[0].epoch, GroupEpoch(3));
}

#[test]
fn the_builder_imports_a_recovered_and_deleted_group_in_a_new_epoch() {
    let (mut hosts, dir) = recovered_and_deleted();
    hosts.close(4);
    let export = inspect_backup(&dir).unwrap().groups[0].export_dir(dir.path());
    let import = Import::new(export, ReplicaId(104), InitialMembers::voters([(ReplicaId(104), HostId(4))]));
    assert_eq!(NodeHost::builder(hosts.config(4)).import_snapshots([import]).unwrap()[0].epoch, GroupEpoch(3));
}

#[test]
fn a_group_that_a_new_host_restores_in_the_epoch_of_its_deletion_waits_for_a_later_one() {
    let (mut hosts, dir) = recovered_and_deleted();
    let new = hosts.add_closed();
    restore(&hosts, new, &dir, only(G, &[new])).unwrap();
    hosts.open(new);
    hosts.connected();
    let strays =
        || hosts[1].cluster().stray_replicas(TIMEOUT).wait().map(|report| report.remaining).unwrap_or_default();
    wait_for("the refusal", || strays().iter().any(|stray| stray.reason == StrayReason::RestoreRefused));
    hosts.close(new);
    let mut later = only(G, &[new]);
    later.epoch = Some(GroupEpoch(3));
    restore(&hosts, new, &dir, later).unwrap();
    hosts.open(new);
    assert_eq!(count_of(&hosts, new, G), 1);
    let attempt = || hosts[1].cluster().backup(temp_dir().path(), BackupOptions::default(), proceed).wait().ok();
    let manifest = until("a complete backup", || Some(attempt()?.manifest).filter(BackupManifest::is_complete));
    assert_eq!(manifest.groups.len(), 1);
}

/// Restores `G`, whose deletion in epoch 2 the first of these hosts has recorded. Leaves them closed.
#[track_caller]
fn restore_in_the_named_epoch(hosts: &mut Hosts, dir: &TempDir, on: &[u64]) {
    on.iter().for_each(|id| hosts.close(*id));
    let mut options = only(G, &[]);
    let members = InitialMembers::voters(on.iter().map(|id| (ReplicaId(200 + id), HostId(*id))));
    options.placement = RestorePlacement::Members(members);
    assert_has(&restore(hosts, on[0], dir, options.clone()).unwrap_err().to_string(), "already reached epoch 2");
    options.epoch = Some(GroupEpoch(3));
    on.iter().for_each(|id| drop(restore(hosts, *id, dir, options.clone()).unwrap()));
}

#[test]
fn hosts_that_joined_after_a_deletion_lose_no_write_of_the_restored_group() {
    let (mut hosts, dir) = recovered_and_deleted();
    let on = [4, hosts.add_host(), hosts.add_host()];
    hosts.connected();
    restore_in_the_named_epoch(&mut hosts, &dir, &on);
    on[1..].iter().for_each(|id| hosts.open(*id));
    hosts.put::<Counters>(on[1], G, 70);
    hosts.open(4);
    assert_eq!(count_of(&hosts, 4, G), 2);
}

#[test]
fn a_host_that_was_off_during_a_deletion_restores_the_group_in_the_same_epoch() {
    let mut hosts = start(4, true, &[1, 2, 3]);
    let dir = back_up(&hosts);
    bring_back(&mut hosts, &dir, G, &[1, 2, 3]);
    hosts.connected();
    hosts.close(4);
    delete(&hosts, G);
    hosts.open(4);
    restore_in_the_named_epoch(&mut hosts, &dir, &[1, 4]);
    [1, 4].into_iter().for_each(|id| hosts.open(id));
    assert_eq!(count_of(&hosts, 4, G), 1);
}

#[test]
fn a_deleted_and_restored_group_is_recovered() {
    for has_catalog in [true, false] {
        let mut hosts = start(4, has_catalog, &[1, 2, 3]);
        let dir = back_up(&hosts);
        delete(&hosts, G);
        bring_back(&mut hosts, &dir, G, &[1, 2, 3]);
        [2, 3].into_iter().for_each(|id| hosts.abort(id));
        assert_eq!(outcomes(&recover(&hosts, 1, &[2, 3])), [(G, MayHaveLostWrites)]);
        assert_eq!(count_of(&hosts, 1, G), 1);
    }
}

#[test]
fn a_deleted_and_restored_group_is_missed_when_its_host_is_lost() {
    let mut hosts = start(4, true, &[4]);
    let dir = back_up(&hosts);
    delete(&hosts, G);
    bring_back(&mut hosts, &dir, G, &[4]);
    recorded(&hosts, G, |record| record.epoch == GroupEpoch(2));
    hosts.abort(4);
    let mut hasty = BackupOptions::default();
    hasty.barrier_timeout = Duration::from_millis(200);
    let attempt = || hosts[1].cluster().backup(temp_dir().path(), hasty.clone(), proceed).wait().ok();
    assert_eq!(Vec::from_iter(until("a backup", attempt).manifest.skipped.iter().map(|g| g.group)), [G]);
    assert_eq!(outcomes(&recover(&hosts, 1, &[4])), [(G, Gone)]);
}

#[test]
fn a_superseded_survivor_is_never_whole() {
    for has_catalog in [true, false] {
        let mut hosts = start(3, has_catalog, &[1, 2]);
        let dir = back_up(&hosts);
        bring_back(&mut hosts, &dir, G, &[2, 3]);
        hosts.put::<Counters>(2, G, 70);
        wait_for("the stop", || hosts[1].stopped_groups() == [G]);
        if has_catalog {
            recorded(&hosts, G, |record| record.epoch == GroupEpoch(2));
        }
        [2, 3].into_iter().for_each(|id| hosts.abort(id));
        if has_catalog {
            hosts.restart(1);
        }
        let report = recover(&hosts, 1, &[2, 3]);
        assert_eq!((outcomes(&report), report.groups[0].epoch), (vec![(G, MayHaveLostWrites)], Some(GroupEpoch(3))));
        assert_eq!(count_of(&hosts, 1, G), 1);
    }
}

#[test]
fn a_superseded_quorum_does_not_count_as_healthy() {
    let mut hosts = start(4, true, &[1]);
    let dir = back_up(&hosts);
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(1)), TIMEOUT).wait().unwrap();
    bring_back(&mut hosts, &dir, G, &[4]);
    recorded(&hosts, G, |record| record.epoch == GroupEpoch(2));
    hosts.abort(4);
    assert_eq!(outcomes(&recover(&hosts, 1, &[4])), [(G, MayHaveLostWrites)]);
    assert_eq!(count_of(&hosts, 1, G), 1);
}

#[test]
fn a_parent_whose_log_has_another_split_with_the_childs_id_is_refused() {
    // The first split takes effect after all if its entry arrives late enough to find the followers running again.
    let (mut hosts, old, others) = until("a first split that is lost", || {
        let hosts = start(3, false, &[1, 2, 3]);
        let old = hosts.leader(G);
        let others = Vec::from_iter((1..=3).filter(|id| *id != old));
        others.iter().for_each(|id| stop(&hosts, *id, G));
        let before = last_index(&hosts, old);
        let _first = hosts.group::<Counters>(old, G).split(OTHER, "m", &[30], TIMEOUT).unwrap();
        wait_for("the entry", || last_index(&hosts, old) > before);
        stop(&hosts, old, G);
        others.iter().for_each(|id| resume(&hosts, *id));
        split(&hosts, others[0], 60);
        (hosts.read::<Counters>(old, OTHER).from == 60).then_some((hosts, old, others))
    });
    others.iter().for_each(|id| hosts.abort(*id));

    // The child has its first epoch only during the first call.
    for _ in 0..2 {
        assert_eq!(outcomes(&recover(&hosts, old, &others)), [(G, NotRecovered), (OTHER, MayHaveLostWrites)]);
    }
    hosts[old].cluster().delete_group(OTHER, TIMEOUT).wait().unwrap();
    assert_eq!(outcomes(&recover(&hosts, old, &others)), [(G, MayHaveLostWrites)]);
    assert_eq!(hosts.read::<Counters>(old, G), Shard { counts: [(70, 1)].into(), ..Shard::default() });
}

#[test]
fn a_parent_that_has_its_childs_split_without_knowing_it_committed_is_recovered() {
    let mut hosts = start(3, false, &[1, 2, 3]);
    let leader = hosts.leader(G);
    let (survivor, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    stop(&hosts, third, G);
    hosts.network().intercept(move |from, _, _| from == survivor);
    let before = last_index(&hosts, leader);
    let split = hosts.group::<Counters>(leader, G).split(OTHER, "m", &[60], TIMEOUT).unwrap();
    wait_for("the entry", || last_index(&hosts, survivor) > before);
    stop(&hosts, survivor, G);
    hosts.network().intercept(|_, _, _| false);
    resume(&hosts, third);
    drop(split.wait());
    assert_eq!(hosts.read::<Counters>(survivor, OTHER).from, 60);
    [leader, third].into_iter().for_each(|id| hosts.abort(id));
    let report = recover(&hosts, survivor, &[leader, third]);
    assert_eq!(outcomes(&report), [(G, MayHaveLostWrites), (OTHER, MayHaveLostWrites)]);
    assert_eq!(hosts.read::<Counters>(survivor, G).to, 60);
}

#[track_caller]
fn assert_overlaps(outcome: Result<RestoreReport, BackupError>) {
    assert!(matches!(&outcome, Err(BackupError::SplitSinceBackup(splits)) if *splits == [(G, OTHER)]), "{outcome:?}");
}

#[test]
fn a_gone_child_is_not_restored_beside_a_parent_that_was_recovered_from_before_its_split() {
    for has_catalog in [true, false] {
        let mut hosts = start(4, has_catalog, &[1, 2, 3]);
        stop(&hosts, 3, G);
        split(&hosts, 1, 50);
        assert_eq!(count_of(&hosts, 3, OTHER), 1);
        until("the removal", || hosts[1].cluster().remove_replica(OTHER, ReplicaId(3), None, TIMEOUT).wait().ok());
        wait_for("the child's data to go", || !hosts[3].has_replica(OTHER));
        let dir = back_up(&hosts);
        if has_catalog {
            recorded(&hosts, OTHER, |record| record.parent == Some(G));
        }
        [1, 2].into_iter().for_each(|id| hosts.abort(id));
        hosts[4].refuse_new_replicas(true);
        let report = recover(&hosts, 3, &[1, 2]);
        (0..10).for_each(|_| _ = hosts.put::<Counters>(3, G, 70));
        hosts.close_all();
        assert_overlaps(restore(&hosts, 3, &dir, only(OTHER, &[3])));
        if has_catalog {
            assert_eq!(outcomes(&report), [(G, MayHaveLostWrites), (OTHER, Gone)]);
            assert_has(report.groups[1].reason.as_ref().unwrap(), "group 1 owns its keys again");
            assert_overlaps(restore(&hosts, 4, &dir, only(OTHER, &[4])));
            let mut both = only(G, &[4]);
            (both.groups, both.epoch) = (Some([G, OTHER].into()), Some(GroupEpoch(3)));
            restore(&hosts, 4, &dir, both).unwrap();
        }
    }
}

#[test]
fn a_parent_is_not_rolled_back_beside_a_restored_child_that_has_moved() {
    let mut hosts = start(2, true, &[1]);
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(1)), TIMEOUT).wait().unwrap();
    let before = back_up(&hosts);
    split(&hosts, 1, 50);
    assert_eq!(count_of(&hosts, 1, OTHER), 1);
    let after = back_up(&hosts);
    delete(&hosts, OTHER);
    bring_back(&mut hosts, &after, OTHER, &[1]);
    hosts.connected();
    until("the move", || hosts[1].cluster().move_replica(OTHER, ReplicaId(101), HostId(2), None, TIMEOUT).wait().ok());
    wait_for("the child's data to go", || !hosts[1].has_replica(OTHER));
    hosts.close(1);
    assert_overlaps(restore(&hosts, 1, &before, only(G, &[1])));
}

#[test]
fn a_child_that_was_restored_with_its_parent_can_later_be_restored_alone() {
    let mut hosts = start(4, true, &[1, 2, 3]);
    stop(&hosts, 3, G);
    split(&hosts, 1, 50);
    assert_eq!(count_of(&hosts, 3, OTHER), 1);
    until("the removal", || hosts[1].cluster().remove_replica(OTHER, ReplicaId(3), None, TIMEOUT).wait().ok());
    wait_for("the child's data to go", || !hosts[3].has_replica(OTHER));
    let dir = back_up(&hosts);
    recorded(&hosts, OTHER, |record| record.parent == Some(G));
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    hosts[4].refuse_new_replicas(true);
    assert_eq!(outcomes(&recover(&hosts, 3, &[1, 2])), [(G, MayHaveLostWrites), (OTHER, Gone)]);
    hosts.close(3);
    let mut both = only(G, &[3]);
    (both.groups, both.epoch) = (Some([G, OTHER].into()), Some(GroupEpoch(3)));
    restore(&hosts, 3, &dir, both).unwrap();
    hosts.open(3);
    hosts.connected();
    assert_eq!((hosts.read::<Counters>(3, G).to, count_of(&hosts, 3, OTHER)), (50, 1));
    let later = until("a backup", || {
        let dir = temp_dir();
        let report = hosts[3].cluster().backup(&dir, BackupOptions::default(), proceed).wait().ok()?;
        report.manifest.is_complete().then_some(dir)
    });
    until("the deletion", || hosts[3].cluster().delete_group(OTHER, TIMEOUT).wait().ok());
    hosts.close_all();
    let mut alone = only(OTHER, &[]);
    alone.placement =
        RestorePlacement::Members(InitialMembers::voters([3, 4].map(|id| (ReplicaId(200 + id), HostId(id)))));
    restore(&hosts, 3, &later, alone.clone()).expect("the parent's host accepts it");
    restore(&hosts, 4, &later, alone).expect("the other host accepts it");
}

#[test]
fn a_stale_cluster_backup_leaves_out_a_child_whose_parent_predates_the_split() {
    let (hosts, dir) = (start(3, true, &[1, 2, 3]), temp_dir());
    hosts.group::<Counters>(3, G).request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    stop(&hosts, 3, G);
    split(&hosts, 1, 50);
    assert_eq!(count_of(&hosts, 3, OTHER), 1);
    [1, 2].into_iter().for_each(|id| stop(&hosts, id, G));
    resume(&hosts, 3);
    let mut stale = BackupOptions::default();
    (stale.allow_stale, stale.barrier_timeout) = (true, Duration::from_millis(500));
    let manifest = until("a backup with the parent", || {
        let manifest = hosts[3].cluster().backup(&dir, stale.clone(), proceed).wait().ok()?.manifest;
        (manifest.groups.first()?.group == G).then_some(manifest)
    });
    assert_eq!((exported(&dir), manifest.skipped[0].group), (vec![G], OTHER));

    [1, 2].into_iter().for_each(|id| resume(&hosts, id));
    let manifest = hosts[3].cluster().backup(&dir, BackupOptions::default(), proceed).wait().unwrap().manifest;
    assert!(manifest.is_complete() && exported(&dir) == [G, OTHER], "{manifest:?}");
}

/// Gives the backup in `to` the first export of the one in `from`.
fn replace_first_export(from: &Path, to: &Path) {
    let (export, mut manifest) = (inspect_backup(from).unwrap().groups[0], inspect_backup(to).unwrap());
    manifest.groups[0] = export;
    std::fs::rename(export.export_dir(from), export.export_dir(to)).unwrap();
    let body = serde_json::to_string(&manifest).unwrap() + "\n";
    let sum = longboat_raft::crc::crc32c(0, body.as_bytes());
    std::fs::write(to.join("manifest"), format!("longboat-backup 2 {sum:08x}\n{body}")).unwrap();
}

#[test]
fn a_cluster_backup_with_a_child_and_its_parent_from_before_the_split_is_not_restored() {
    let hosts = start(1, true, &[1]);
    let before = back_up(&hosts);
    split(&hosts, 1, 50);
    let (after, empty) = (back_up(&hosts), temp_dir());
    replace_first_export(before.path(), after.path());
    assert_overlaps(restore_backup(&host_config(&empty, 1), &after, RestoreOptions::default(), proceed));
    assert_eq!(std::fs::read_dir(&empty).unwrap().count(), 0);
}

#[test]
fn a_group_that_was_backed_up_before_it_had_regrown_regains_its_voters() {
    let mut hosts = start(3, true, &[1, 2, 3]);
    recorded(&hosts, G, |record| record.voters == 3);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    assert!(recover(&hosts, 1, &[2, 3]).is_complete());
    let (dir, mut hosts) = (back_up(&hosts), Hosts::in_memory(0, setup));
    assert_eq!(inspect_backup(&dir).unwrap().cluster.unwrap().groups[0].hosts, [HostId(1)]);
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Onto([1, 2, 3].map(HostId).into());
    for id in 1..=3 {
        hosts.wipe(id);
        restore(&hosts, id, &dir, options.clone()).unwrap();
        hosts.open(id);
    }
    let voters = || Some(hosts[1].cluster().group_record(G, TIMEOUT).wait().ok()??.voters).filter(|count| *count > 0);
    assert_eq!(until("the number of voters", voters), 3);
    wait_for("three replicas", || hosts.holders(G) == [1, 2, 3]);
}

#[test]
fn without_a_catalog_a_gone_child_is_deleted_at_its_parents_host() {
    let mut hosts = start(2, false, &[1]);
    split(&hosts, 1, 50);
    let child = hosts.group::<Counters>(1, OTHER).info().replica;
    hosts[1].cluster().move_replica(OTHER, child, HostId(2), None, TIMEOUT).wait().unwrap();
    hosts.abort(2);
    assert_eq!(outcomes(&recover(&hosts, 1, &[2])), [(OTHER, Gone)]);
    hosts[1].cluster().delete_group(OTHER, TIMEOUT).wait().unwrap();
    assert_eq!(outcomes(&recover(&hosts, 1, &[2])), []);
    assert_eq!(
        hosts[1].cluster().delete_group(GroupId(9), TIMEOUT).wait(),
        Err(PlacementError::UnknownGroup(GroupId(9)))
    );
}

/// Empties these hosts, and restores a host's backup on them. Leaves them closed.
fn restore_on_empty(hosts: &mut Hosts, dir: &TempDir, on: &[u64]) {
    on.iter().for_each(|id| hosts.wipe(*id));
    on.iter().for_each(|id| drop(restore(hosts, *id, dir, RestoreOptions::default()).unwrap()));
}

/// Hosts without a catalog, on the first three of which `G` was restored.
fn restored(count: u64) -> (Hosts, TempDir) {
    let mut hosts = start(count, false, &[1, 2, 3]);
    let dir = back_up(&hosts);
    restore_on_empty(&mut hosts, &dir, &[1, 2, 3]);
    (1..=3).for_each(|id| hosts.open(id));
    hosts.connected();
    hosts.finalized();
    (1..=3).for_each(|id| assert_eq!(count_of(&hosts, id, G), 1));
    (hosts, dir)
}

/// Like [`restored`], after all hosts have recorded the deletion of `G`.
fn restored_and_deleted(count: u64) -> (Hosts, TempDir) {
    let (hosts, dir) = restored(count);
    wait_for("every host's record", || {
        delete(&hosts, G);
        hosts.iter().all(|host| host.cluster().node().host().factories.deleted(G).is_some())
    });
    (hosts, dir)
}

/// `G` was deleted, and then restored in the same epoch on hosts 1 and 2, which alone run. It has counted twice.
fn restored_again(count: u64) -> Hosts {
    let (mut hosts, dir) = restored_and_deleted(count);
    hosts.close_all();
    restore_on_empty(&mut hosts, &dir, &[1, 2]);
    (1..=2).for_each(|id| hosts.open(id));
    hosts.put::<Counters>(1, G, 70);
    (1..=2).for_each(|id| assert_eq!(count_of(&hosts, id, G), 2));
    hosts
}

/// Long enough for a replica without a leader to write to its members, and to search for its group.
const SEARCH: Duration = Duration::from_secs(4);

#[test]
fn a_member_that_returns_with_an_earlier_deletion_spares_the_restored_group_and_is_repaired() {
    let mut hosts = restored_again(3);
    hosts.open(3);
    hosts.connected();
    hosts.put::<Counters>(1, G, 70);
    sleep(SEARCH);
    assert_eq!(hosts.holders(G), [1, 2]);
    wait_for("the advice", || finding(&hosts[1], FindingKind::UnderReplicated, "host 3").remedy.contains("repair"));
    let repair =
        || hosts[1].cluster().repair(HostId(3), &RebalanceOptions::default(), |_| ControlFlow::Continue(())).wait();
    wait_for("the repair", || repair().is_ok() && hosts[3].has_replica(G));
    assert_eq!(count_of(&hosts, 3, G), 3);
    delete(&hosts, G);
    wait_for("the end of the second life", || hosts.holders(G).is_empty());
}

#[test]
fn a_restored_replica_without_a_leader_ignores_an_earlier_deletion_on_a_host_without_a_member() {
    let mut hosts = restored_again(4);
    hosts.close_all();
    [4, 1].into_iter().for_each(|id| hosts.open(id));
    hosts.connected();
    sleep(SEARCH);
    assert_eq!(hosts.holders(G), [1]);
    hosts.open(2);
    assert_eq!(count_of(&hosts, 1, G), 2);
    hosts.open(3);
    delete(&hosts, G);
    assert!(hosts.holders(G).is_empty());
}

#[test]
fn a_member_that_was_added_after_the_second_restore_ignores_the_earlier_deletion() {
    let mut hosts = restored_again(3);
    let new = hosts.add_host();
    hosts.connected();
    until("the new member", || {
        hosts[1].cluster().add_replica(G, HostId(new), ReplicaKind::Voter, None, TIMEOUT).wait().ok()
    });
    assert_eq!(count_of(&hosts, new, G), 2);
    hosts.close_all();
    [3, new].into_iter().for_each(|id| hosts.open(id));
    hosts.connected();
    sleep(SEARCH);
    assert_eq!(hosts.holders(G), [new]);
    (1..=2).for_each(|id| hosts.open(id));
    assert_eq!(count_of(&hosts, new, G), 2);
}

#[test]
fn a_second_restore_in_the_same_epoch_is_refused_while_a_member_records_the_deletion() {
    let (mut hosts, dir) = restored_and_deleted(3);
    restore_on_empty(&mut hosts, &dir, &[1, 2]);
    // The replicas start only once their hosts have met host 3.
    (1..=2).for_each(|id| hosts.probe(id).hold(Call::Recover));
    (1..=2).for_each(|id| hosts.open(id));
    hosts.connected();
    (1..=2).for_each(|id| hosts.probe(id).release());
    let is_refused = |id: u64| hosts[id].cluster().node().stray_replicas().iter().any(|stray| stray.group == G);
    wait_for("the refusals", || (1..=2).all(is_refused));
    assert_eq!(hosts.holders(G), [1, 2]);
}

#[test]
fn the_deletion_of_a_restored_group_reaches_a_member_that_was_off_after_a_repair() {
    let (mut hosts, _dir) = restored(3);
    hosts.wipe(2);
    hosts.open(2);
    hosts.connected();
    until("the repair", || hosts[1].cluster().repair_replica(G, HostId(2), TIMEOUT).wait().ok());
    (1..=3).for_each(|id| assert_eq!(count_of(&hosts, id, G), 1));
    hosts.close(3);
    wait_for("the deletion's start", || {
        hosts[1].cluster().delete_group(G, Duration::from_secs(2)).wait().unwrap_err();
        hosts.holders(G).is_empty()
    });
    hosts.open(3);
    wait_for("the deletion's end", || hosts[3].cluster().node().host().hosted_replica(G).is_none());
    delete(&hosts, G);
}
