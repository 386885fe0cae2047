//! What is recorded of one epoch of a group says nothing about another epoch, in backups, restores and recoveries.

use crate::recoveries::run_recovery;
use longboat::RecoveryOutcome::{Gone, MayHaveLostWrites, NotRecovered};
use longboat::*;
use std::ops::ControlFlow;
use std::path::Path;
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

/// Starts hosts with the group `G`, whose counter for key 70 is 1.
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

fn exported(dir: &TempDir) -> Vec<GroupId> {
    inspect_backup(dir).unwrap().groups.iter().map(|export| export.group).collect()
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

/// Waits until the catalog has a record that satisfies `is_it`, and every running replica of the catalog has applied
/// that record.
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
    let (dir, used) = (complete_backup(&hosts[1]), allocate(&hosts, 1)[0]);
    hosts.create(used, "m", &[1, 2, 3]).unwrap();
    delete(&hosts, used);
    hosts.found_from(&[1, 2, 3], &dir);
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
    let dir = complete_backup(&hosts[1]);
    hosts.abort(2);
    assert!(recover(&hosts, 1, &[2]).is_complete());
    delete(&hosts, G);
    (hosts, dir)
}

#[test]
fn a_recovered_and_deleted_group_is_restored_in_a_new_epoch_and_backed_up() {
    let (hosts, dir) = recovered_and_deleted();
    hosts.roll_back(G, &dir, &[4]);
    assert_eq!(hosts[4].cluster().locate_group(G, TIMEOUT).wait().unwrap().epoch, GroupEpoch(3));
    assert_eq!(count_of(&hosts, 4, G), 1);
    assert_eq!(exported(&complete_backup(&hosts[1])), [G]);
}

#[test]
fn a_deleted_and_restored_group_is_recovered() {
    let mut hosts = start(4, true, &[1, 2, 3]);
    let dir = complete_backup(&hosts[1]);
    delete(&hosts, G);
    hosts.roll_back(G, &dir, &[1, 2, 3]);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    assert_eq!(outcomes(&recover(&hosts, 1, &[2, 3])), [(G, MayHaveLostWrites)]);
    assert_eq!(count_of(&hosts, 1, G), 1);
}

#[test]
fn a_deleted_and_restored_group_is_missed_when_its_host_is_lost() {
    let mut hosts = start(4, true, &[4]);
    let dir = complete_backup(&hosts[1]);
    delete(&hosts, G);
    hosts.roll_back(G, &dir, &[4]);
    recorded(&hosts, G, |record| record.epoch == GroupEpoch(2));
    hosts.abort(4);
    let mut hasty = BackupOptions::default();
    hasty.barrier_timeout = Duration::from_millis(200);
    hasty.allow_inconsistent = true;
    let attempt = || hosts[1].cluster().backup(temp_dir().path(), hasty.clone(), proceed).wait().ok();
    assert_eq!(Vec::from_iter(until("a backup", attempt).manifest.skipped.iter().map(|g| g.group)), [G]);
    assert_eq!(outcomes(&recover(&hosts, 1, &[4])), [(G, Gone)]);
}

#[test]
fn a_superseded_survivor_is_never_whole() {
    let mut hosts = start(3, true, &[1, 2]);
    let dir = complete_backup(&hosts[1]);
    hosts.roll_back_without(1, G, &dir, &[2, 3]);
    hosts.open(1);
    hosts.put::<Counters>(2, G, 70);
    wait_for("the stop", || hosts[1].stopped_groups() == [G]);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    let report = recover(&hosts, 1, &[2, 3]);
    assert_eq!(outcomes(&report), [(G, MayHaveLostWrites)]);
    assert_eq!(count_of(&hosts, 1, G), 1);
}

#[test]
fn a_superseded_quorum_does_not_count_as_healthy() {
    let mut hosts = start(4, true, &[1]);
    let dir = complete_backup(&hosts[1]);
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(1)), TIMEOUT).wait().unwrap();
    hosts.roll_back_without(1, G, &dir, &[4]);
    hosts.open(1);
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

#[test]
fn a_child_that_was_restored_with_its_parent_can_later_be_restored_alone() {
    let mut hosts = start(4, true, &[1, 2, 3]);
    stop(&hosts, 3, G);
    split(&hosts, 1, 50);
    assert_eq!(count_of(&hosts, 3, OTHER), 1);
    until("the removal", || hosts[1].cluster().remove_replica(OTHER, ReplicaId(3), None, TIMEOUT).wait().ok());
    wait_for("the child's data to go", || !hosts[3].has_replica(OTHER));
    let dir = complete_backup(&hosts[1]);
    recorded(&hosts, OTHER, |record| record.parent == Some(G));
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    hosts[4].refuse_new_replicas(true);
    assert_eq!(outcomes(&recover(&hosts, 3, &[1, 2])), [(G, MayHaveLostWrites), (OTHER, Gone)]);
    let both = OnlineRestoreOptions::default().groups([G, OTHER]).rollback(true);
    let _ = hosts[3].cluster().restore(&dir, both).wait().unwrap();
    assert_eq!((hosts.read::<Counters>(3, G).to, count_of(&hosts, 3, OTHER)), (50, 1));
    let later = until("a backup", || {
        let dir = temp_dir();
        let report = hosts[3].cluster().backup(&dir, BackupOptions::default(), proceed).wait().ok()?;
        report.manifest.is_complete().then_some(dir)
    });
    until("the deletion", || hosts[3].cluster().delete_group(OTHER, TIMEOUT).wait().ok());
    hosts.roll_back(OTHER, &later, &[3]);
    assert_eq!(count_of(&hosts, 3, OTHER), 1);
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

/// Replaces the first export of the backup in `to` with the first export of the backup in `from`.
fn replace_first_export(from: &Path, to: &Path) {
    let (export, mut manifest) = (inspect_backup(from).unwrap().groups[0], inspect_backup(to).unwrap());
    manifest.groups[0] = export;
    manifest.consistent = false;
    std::fs::rename(export.export_dir(from), export.export_dir(to)).unwrap();
    let body = serde_json::to_string(&manifest).unwrap() + "\n";
    let sum = longboat_raft::crc::crc32c(0, body.as_bytes());
    std::fs::write(to.join("manifest"), format!("longboat-backup 2 {sum:08x}\n{body}")).unwrap();
}

#[test]
fn a_cluster_backup_with_a_child_and_its_parent_from_before_the_split_is_not_restored() {
    let mut hosts = start(1, true, &[1]);
    let before = complete_backup(&hosts[1]);
    split(&hosts, 1, 50);
    let after = complete_backup(&hosts[1]);
    replace_first_export(before.path(), after.path());
    let refused = hosts.try_found_from(&[1], &after, OnlineRestoreOptions::default());
    assert_has(&refused.unwrap_err().to_string(), "may own keys");
    assert_eq!(hosts[1].replicas().len(), 0);
}

#[test]
fn a_group_that_was_backed_up_before_it_had_regrown_regains_its_voters() {
    let mut hosts = start(3, true, &[1, 2, 3]);
    recorded(&hosts, G, |record| record.voters == 3);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    assert!(recover(&hosts, 1, &[2, 3]).is_complete());
    let (dir, mut hosts) = (complete_backup(&hosts[1]), Hosts::in_memory(0, setup));
    assert_eq!(inspect_backup(&dir).unwrap().cluster.unwrap().groups[0].hosts, [HostId(1)]);
    hosts.found_from(&[1, 2, 3], &dir);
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

#[test]
fn the_deletion_of_a_restored_group_reaches_a_member_that_was_off_after_a_repair() {
    let mut hosts = start(3, true, &[1, 2, 3]);
    let dir = complete_backup(&hosts[1]);
    hosts.found_from(&[1, 2, 3], &dir);
    hosts.wipe(2);
    hosts.open(2);
    hosts.connected();
    // The catalog needs its replica too, or it would lose its quorum with host 3.
    let repair = || hosts[1].cluster().repair(HostId(2), &RebalanceOptions::default(), |_| ControlFlow::Continue(()));
    wait_for("the repair", || repair().wait().is_ok_and(|report| report.complete));
    (1..=3).for_each(|id| assert_eq!(count_of(&hosts, id, G), 1));
    hosts.close(3);
    wait_for("the deletion's start", || {
        drop(hosts[1].cluster().delete_group(G, Duration::from_secs(2)).wait());
        hosts.holders(G).is_empty()
    });
    hosts.open(3);
    wait_for("the deletion's end", || hosts[3].cluster().node().host().hosted_replica(G).is_none());
    delete(&hosts, G);
}
