//! Groups come back into a running cluster, online or from stopped hosts, and no key gets two owners.

use longboat::OnlineRestoreError as Refusal;
use longboat::RecoveryOutcome::{Gone, MayHaveLostWrites, Whole};
use longboat::RestoreOutcome::{Restored, Resumed};
use longboat::*;
use std::io::{Read, Write};
use std::ops::ControlFlow;
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

const G: GroupId = GroupId(1);
const CHILD: GroupId = GroupId(2);
const THIRD: GroupId = GroupId(3);

fn proceed(_: BackupProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

/// Hosts with `G`, which has counted the key 70 once.
fn start_with<M: TestMachine>(count: u64, has_catalog: bool, on: &[u64]) -> Hosts {
    let config = |group: GroupId| GroupConfig { check_quorum: false, ..group_config(group.0, 0) };
    let hosts = Hosts::in_memory(count, move |s| s.factory_with::<M>("m", |new| new.config(config).adopts(|_| true)));
    hosts.connected();
    hosts.finalized();
    if has_catalog {
        hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    }
    hosts.create(G, "m", on).unwrap();
    hosts.put::<M>(on[0], G, 70);
    hosts
}

fn start(count: u64, on: &[u64]) -> Hosts {
    start_with::<Counters>(count, true, on)
}

/// A backup of the cluster or, if that has no catalog, of host 1.
fn back_up(hosts: &Hosts) -> TempDir {
    until("a complete backup", || {
        let (dir, options) = (temp_dir(), BackupOptions::default());
        let report = match hosts[1].cluster().record() {
            Some(_) => hosts[1].cluster().backup(&dir, options, proceed).wait(),
            None => hosts[1].backup(&dir, options, proceed),
        };
        report.ok()?.manifest.is_complete().then_some(dir)
    })
}

fn only(groups: &[GroupId]) -> OnlineRestoreOptions {
    OnlineRestoreOptions::default().groups(groups.iter().copied()).timeout(TIMEOUT)
}

/// Restores online, and repeats that while an election on a busy machine keeps it from deciding.
fn restore(
    hosts: &Hosts,
    at: u64,
    dir: &TempDir,
    options: OnlineRestoreOptions,
) -> Result<OnlineRestoreReport, Refusal> {
    until("a decision", || match hosts[at].cluster().restore(dir, options.clone()).wait() {
        Err(Refusal::RelativeUnavailable { .. }) => None,
        outcome => Some(outcome),
    })
}

/// Restores one group while these hosts are stopped.
#[track_caller]
fn restore_offline(hosts: &mut Hosts, dir: &TempDir, group: GroupId, on: &[u64]) {
    on.iter().for_each(|id| close_and_restore(hosts, *id, dir, with_members(group, on)));
    on.iter().for_each(|id| hosts.open(*id));
    hosts.connected();
}

fn with_members(group: GroupId, on: &[u64]) -> RestoreOptions {
    let mut options = RestoreOptions::default();
    let members = InitialMembers::voters(on.iter().map(|id| (ReplicaId(100 + id), HostId(*id))));
    (options.groups, options.placement) = (Some([group].into()), RestorePlacement::Members(members));
    options
}

#[track_caller]
fn close_and_restore(hosts: &mut Hosts, id: u64, dir: &TempDir, options: RestoreOptions) {
    hosts.close(id);
    restore_backup(&hosts.config(id), dir, options, proceed).unwrap();
}

fn delete(hosts: &Hosts, at: u64, group: GroupId) {
    until("the deletion", || hosts[at].delete_group(group, TIMEOUT).wait().ok());
}

fn split(hosts: &Hosts, id: u64, parent: GroupId, child: GroupId, key: u8) {
    until("the split", || {
        let split = || hosts.group::<Counters>(id, parent).split(child, "m", &[key], TIMEOUT).ok()?.wait().ok();
        split().map(drop).or(hosts[id].has_replica(child).then_some(()))
    });
    assert_eq!(hosts.read::<Counters>(id, child).from, u64::from(key));
}

fn span(hosts: &Hosts, id: u64, group: GroupId) -> (u64, u64) {
    let shard = hosts.read::<Counters>(id, group);
    (shard.from, shard.to)
}

fn recover(hosts: &Hosts, at: u64, lost: &[u64]) -> Vec<GroupRecovery> {
    let options = RecoverOptions::new(lost.iter().copied().map(HostId)).timeout(TIMEOUT);
    let report = hosts[at].cluster().recover(options).wait().unwrap();
    report.groups.into_iter().filter(|group| Some(group.group) != report.catalog).collect()
}

fn outcomes(groups: &[GroupRecovery]) -> Vec<(GroupId, RecoveryOutcome)> {
    groups.iter().map(|group| (group.group, group.outcome)).collect()
}

fn record(hosts: &Hosts, at: u64, group: GroupId) -> Option<GroupRecord> {
    until("the catalog", || hosts[at].cluster().group_record(group, TIMEOUT).wait().ok())
}

/// Has every host report its groups, and every replica of the catalog apply that.
fn reconcile(hosts: &Hosts, at: u64) {
    until("the reports", || hosts[at].cluster().stray_replicas(TIMEOUT).wait().ok());
    let catalog = hosts[at].cluster().record().unwrap().group;
    let applied =
        || hosts.iter().filter_map(|host| Some(host.cluster().node().host().hosted_replica(catalog)?.applied));
    let written = applied().max();
    wait_for("the catalog's followers", || applied().min() >= written);
}

/// Waits until the host has refused its restored replica, which must never have had a leader.
#[track_caller]
fn assert_refused(hosts: &Hosts, id: u64, group: GroupId) {
    assert_stray(hosts, id, group, StrayReason::RestoreRefused);
}

#[track_caller]
fn assert_stray(hosts: &Hosts, id: u64, group: GroupId, reason: StrayReason) {
    let node = hosts[id].cluster().node().clone();
    let has_leader = || node.host().hosted_replica(group).unwrap().leader.is_some();
    let is_it = |stray: &StrayReplica| (stray.group, stray.reason) == (group, reason);
    wait_for("the refusal", || node.stray_replicas().iter().any(is_it) || has_leader());
    assert!(!has_leader(), "group {group} serves");
}

#[track_caller]
fn assert_owned(outcome: Result<OnlineRestoreReport, Refusal>, restored: GroupId, by: GroupId) {
    assert!(
        matches!(outcome, Err(Refusal::KeysOwned { group, owner }) if (group, owner) == (restored, by)),
        "{outcome:?}"
    );
}

fn stop(hosts: &Hosts, id: u64, group: GroupId) {
    hosts[id].stop_replica(group).unwrap();
    wait_for("the stop", || hosts[id].stopped_groups().contains(&group));
}

/// Removes the group's replica from host 3, which must not take it back.
fn keep_off_host_3(hosts: &Hosts, group: GroupId) {
    hosts[3].refuse_new_replicas(true);
    until("the removal", || hosts[1].remove_replica(group, ReplicaId(3), None, TIMEOUT).wait().ok());
    wait_for("the data to go", || !hosts[3].has_replica(group));
    hosts[3].refuse_new_replicas(false);
}

for_each_kind! { Counters: a_deleted_group_comes_back_with_its_voters, }

fn a_deleted_group_comes_back_with_its_voters<M: TestMachine<Query = (), Answer = Shard>>() {
    let mut hosts = start_with::<M>(4, true, &[1, 2, 3]);
    hosts.create(CHILD, "m", &[2, 3, 4]).unwrap();
    let dir = back_up(&hosts);
    // The second round finds a tombstone of the first, on a host that has restarted.
    for (at, epoch) in [(4, 2), (4, 3), (2, 4)] {
        hosts.put::<M>(hosts.leader(G), G, 71);
        delete(&hosts, 1, G);
        let planned = restore(&hosts, at, &dir, OnlineRestoreOptions::default().dry_run(true)).unwrap();
        assert!(hosts.holders(G).is_empty() && record(&hosts, 1, G).unwrap().is_deleted());
        let report = restore(&hosts, at, &dir, OnlineRestoreOptions::default()).unwrap();
        for report in [&planned, &report] {
            let [group] = &report.groups[..] else { panic!("{report:?}") };
            assert_eq!((group.group, group.outcome, group.epoch.0, group.voters.len()), (G, Restored, epoch, 3));
            assert!(report.is_complete() && report.existing == 1);
        }
        hosts.restart(at);
        for voter in &report.groups[0].voters {
            assert_eq!(hosts.read::<M>(voter.0, G).counts, [(70, 1)].into());
        }
        hosts.connected();
    }
    assert_eq!(hosts.put::<M>(2, G, 70), 2);
    assert_eq!(restore(&hosts, 1, &dir, only(&[G])).unwrap().groups[0].outcome, Resumed);
    assert_eq!(hosts.put::<M>(2, G, 70), 3, "a repeat keeps later writes");
    assert_eq!(inspect_backup(back_up(&hosts)).unwrap().groups[0].epoch, GroupEpoch(4));
}

#[test]
fn a_gone_group_replaces_its_witness_and_regains_its_voters() {
    let mut hosts = start(5, &[1]);
    let new = NewGroup::new(CHILD, "m", [4, 5].map(HostId)).and_witness(HostId(1));
    hosts[1].create_group(new, TIMEOUT).wait().unwrap();
    hosts.put::<Counters>(4, CHILD, 5);
    let dir = back_up(&hosts);
    [4, 5].into_iter().for_each(|id| hosts.abort(id));
    let refused = restore(&hosts, 1, &dir, only(&[CHILD]));
    assert!(matches!(refused, Err(Refusal::Cluster(ClusterError::HostsUnreachable { .. }))), "{refused:?}");
    assert_eq!(outcomes(&recover(&hosts, 1, &[4, 5])), [(CHILD, Gone)]);
    assert_eq!(restore(&hosts, 1, &dir, only(&[CHILD])).unwrap().groups[0].voters, [1, 2, 3].map(HostId));
    assert_eq!(hosts.put::<Counters>(3, CHILD, 5), 2);
    assert_eq!(outcomes(&recover(&hosts, 1, &[4, 5])), []);
}

#[test]
fn bad_input_is_refused_and_changes_nothing() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.create(CHILD, "m", &[1, 2, 3]).unwrap();
    let (dir, foreign, of_host) = (back_up(&hosts), back_up(&start(1, &[1])), temp_dir());
    assert!(hosts[1].backup(&of_host, BackupOptions::default(), proceed).unwrap().manifest.is_complete());
    delete(&hosts, 1, G);
    let refusal = |hosts: &Hosts, at, dir: &TempDir, groups: &[GroupId]| {
        let error = restore(hosts, at, dir, only(groups)).unwrap_err();
        let left = record(hosts, 1, G).unwrap();
        assert!(hosts.holders(G).is_empty() && left.is_deleted() && left.epoch == GroupEpoch(1), "{error}");
        match error {
            Refusal::Backup(error) => format!("{error:?}"),
            error => format!("{error:?}"),
        }
    };
    assert_has(&refusal(&hosts, 1, &foreign, &[G]), "OtherCluster");
    assert_has(&refusal(&hosts, 1, &of_host, &[G]), "NotClusterBackup");
    assert_has(&refusal(&hosts, 1, &temp_dir(), &[G]), "Io");
    assert_has(&refusal(&hosts, 1, &dir, &[]), "Invalid");
    assert_has(&refusal(&hosts, 1, &dir, &[G, THIRD]), "NoSuchGroup");
    assert_has(&refusal(&hosts, 1, &dir, &[G, CHILD]), "GroupExists");
    hosts[2].refuse_new_replicas(true);
    assert_has(&refusal(&hosts, 2, &dir, &[G]), "HostRefuses");
    hosts[2].refuse_new_replicas(false);

    delete(&hosts, 1, CHILD);
    let file = inspect_backup(&dir).unwrap().groups[1].export_dir(dir.path()).join("snapshot.bin");
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() * 2 / 3;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    assert_has(&refusal(&hosts, 1, &dir, &[G, CHILD]), "Export");

    hosts.close(3);
    hosts.open_with(3, |s| s.factories.clear());
    hosts.connected();
    [1, 3].into_iter().for_each(|at| assert_has(&refusal(&hosts, at, &dir, &[G]), "MissingFactory"));
}

#[test]
fn a_group_without_a_factory_is_refused() {
    let hosts = Hosts::in_memory(1, |s| s.factory::<Counters>("m"));
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts[1].start_replica(bootstrap([1]), group_config(G.0, 1), Counters::default).unwrap();
    let dir = back_up(&hosts);
    stop(&hosts, 1, G);
    hosts[1].remove_data(G).unwrap().wait().unwrap();
    assert!(matches!(restore(&hosts, 1, &dir, only(&[G])), Err(Refusal::Unmanaged(G))));
}

#[test]
fn a_second_restore_is_refused_and_then_resumes_the_first_whose_host_has_crashed() {
    let mut hosts = start(3, &[1, 2, 3]);
    let dir = back_up(&hosts);
    delete(&hosts, 1, G);
    [2, 3].into_iter().for_each(|id| hosts.probe(id).hold(Call::Recover));
    let first = hosts[1].cluster().restore(&dir, only(&[G]));
    hosts.probe(2).wait_until_held();
    for dry_run in [false, true] {
        let second = restore(&hosts, 3, &dir, only(&[G]).dry_run(dry_run));
        assert!(matches!(second, Err(Refusal::InProgress(HostId(1)))), "{second:?}");
    }
    hosts.abort(1);
    assert!(matches!(first.wait(), Err(Refusal::Closed)));
    [2, 3].into_iter().for_each(|id| hosts.probe(id).release());
    hosts.open(1);
    let group = &restore(&hosts, 3, &dir, only(&[G])).unwrap().groups[0];
    assert_eq!((group.outcome, group.epoch, group.voters.len()), (Resumed, GroupEpoch(2), 3));
    assert_eq!(hosts.put::<Counters>(3, G, 70), 2);
}

#[test]
fn a_repeat_during_a_move_adds_no_voter() {
    let hosts = start(4, &[1, 2, 3]);
    let dir = back_up(&hosts);
    delete(&hosts, 1, G);
    let voters = restore(&hosts, 1, &dir, only(&[G])).unwrap().groups[0].voters.clone();
    let free = (1..=4).find(|id| !voters.contains(&HostId(*id))).unwrap();
    hosts.probe(free).hold(Call::Recover);
    let moving = hosts[1].move_replica(G, hosts[1].replica(G).unwrap().info().replica, HostId(free), None, TIMEOUT);
    hosts.probe(free).wait_until_held();
    for dry_run in [true, false] {
        let group = &restore(&hosts, 1, &dir, only(&[G]).dry_run(dry_run)).unwrap().groups[0];
        assert_eq!((group.outcome, &group.voters), (Resumed, &voters));
    }
    hosts.probe(free).release();
    assert_eq!(moving.wait().unwrap().membership.voters.len(), 3);
}

#[test]
fn an_import_whose_state_machine_fails_is_not_reported_as_restored() {
    let mut hosts = start_with::<Filed<Counters>>(2, true, &[1]);
    let dir = back_up(&hosts);
    delete(&hosts, 1, G);
    hosts.probe(1).fail(Call::Open);
    assert!(matches!(restore(&hosts, 1, &dir, only(&[G])), Err(Refusal::Interrupted(_))));
    hosts.probe(1).clear();
    hosts.probe(2).fail(Call::Recover);
    assert!(matches!(restore(&hosts, 2, &dir, only(&[G])), Err(Refusal::Interrupted(_))));
    let repeated = restore(&hosts, 2, &dir, only(&[G]));
    assert!(matches!(repeated, Err(Refusal::Interrupted(_))), "{repeated:?}");
    hosts.probe(2).clear();
    hosts.restart(2);
    assert_eq!(restore(&hosts, 1, &dir, only(&[G])).unwrap().groups[0].epoch, GroupEpoch(3));
    assert_eq!(hosts.put::<Filed<Counters>>(2, G, 70), 2);
}

#[test]
fn more_groups_than_a_batch_are_restored_with_progress() {
    let hosts = start(1, &[1]);
    let groups = Vec::from_iter((1..=70).map(GroupId));
    let create = |group: &GroupId| hosts[1].create_group(NewGroup::new(*group, "m", [HostId(1)]), TIMEOUT);
    Vec::from_iter(groups[1..].iter().map(create)).into_iter().for_each(|created| drop(created.wait().unwrap()));
    let dir = back_up(&hosts);
    let deletions = Vec::from_iter(groups.iter().map(|group| hosts[1].delete_group(*group, TIMEOUT)));
    deletions.into_iter().for_each(|deleted| deleted.wait().unwrap());
    let (sender, seen) = std::sync::mpsc::channel();
    let report = hosts[1].cluster().restore_with_progress(&dir, only(&groups), move |at| _ = sender.send(at)).wait();
    assert!(report.unwrap().groups.iter().map(|group| group.group).eq(groups));
    let last = seen.try_iter().last().unwrap();
    assert_eq!((last.phase, last.done, last.total), (OnlineRestorePhase::Restore, 70, 70));
}

#[test]
fn parents_and_children_are_restored_only_from_one_side_of_their_split() {
    let hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 50);
    split(&hosts, 1, CHILD, THIRD, 80);
    let after = back_up(&hosts);
    delete(&hosts, 1, G);
    assert_owned(restore(&hosts, 1, &before, only(&[G])), G, CHILD);
    delete(&hosts, 1, CHILD);
    assert_owned(restore(&hosts, 1, &before, only(&[G])), G, THIRD);
    [CHILD, G].into_iter().for_each(|group| drop(restore(&hosts, 1, &after, only(&[group])).unwrap()));
    assert_eq!([G, CHILD].map(|group| span(&hosts, 1, group)), [(0, 50), (50, 80)]);

    [G, CHILD, THIRD].into_iter().for_each(|group| delete(&hosts, 1, group));
    restore(&hosts, 1, &before, only(&[G])).unwrap();
    assert_eq!(span(&hosts, 1, G), (0, 100));
    [CHILD, THIRD].into_iter().for_each(|group| assert_owned(restore(&hosts, 1, &after, only(&[group])), group, G));

    // A later life of the parent has given the same keys to another child.
    let sibling = GroupId(4);
    split(&hosts, 1, G, sibling, 40);
    delete(&hosts, 1, G);
    assert_owned(restore(&hosts, 1, &after, only(&[CHILD])), CHILD, sibling);
    assert_owned(restore(&hosts, 1, &after, only(&[G, CHILD])), G, sibling);
    delete(&hosts, 1, sibling);
    assert_eq!(restore(&hosts, 1, &after, OnlineRestoreOptions::default()).unwrap().groups.len(), 3);
}

#[test]
fn children_of_two_lives_of_a_parent_are_not_restored_together() {
    let hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 50);
    let early = back_up(&hosts);
    [G, CHILD].into_iter().for_each(|group| delete(&hosts, 1, group));
    restore(&hosts, 1, &before, only(&[G])).unwrap();
    split(&hosts, 1, G, THIRD, 40);
    let late = back_up(&hosts);
    [G, THIRD].into_iter().for_each(|group| delete(&hosts, 1, group));
    for [(first, its_dir), (second, dir)] in [[(CHILD, &early), (THIRD, &late)], [(THIRD, &late), (CHILD, &early)]] {
        restore(&hosts, 1, its_dir, only(&[first])).unwrap();
        assert_owned(restore(&hosts, 1, dir, only(&[second])), second, first);
        delete(&hosts, 1, first);
    }
}

#[test]
fn a_superseded_stray_does_not_vouch_for_a_child() {
    let mut hosts = start(3, &[1]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 50);
    let early = back_up(&hosts);
    delete(&hosts, 1, CHILD);
    restore_offline(&mut hosts, &before, G, &[2]);
    split(&hosts, 2, G, THIRD, 40);
    until("the move", || hosts[2].move_replica(THIRD, ReplicaId(102), HostId(3), None, TIMEOUT).wait().ok());
    reconcile(&hosts, 1);
    hosts.abort(2);
    recover(&hosts, 1, &[2]);
    let refused = hosts[1].cluster().restore(&early, only(&[CHILD])).wait();
    assert!(matches!(refused, Err(Refusal::RelativeUnavailable { relative: G, .. })), "{refused:?}");
}

/// `G` serves on hosts 1 and 2. Host 3 has a refused restore of it, from the backup before its split.
fn with_refused_parent() -> (Hosts, TempDir) {
    let mut hosts = start(3, &[1, 2]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 80);
    restore_offline(&mut hosts, &before, G, &[3]);
    assert_refused(&hosts, 3, G);
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
    (hosts, before)
}

#[test]
fn a_refused_restore_does_not_spoil_a_backup() {
    let (hosts, _dir) = with_refused_parent();
    for at in [1, 3] {
        let dir = temp_dir();
        let backup = hosts[at].cluster().backup(&dir, BackupOptions::default(), proceed);
        let manifest = backup.wait().unwrap().manifest;
        assert!(manifest.is_complete() && manifest.groups[0].epoch == GroupEpoch(1), "at {at}: {manifest:?}");
    }
}

#[test]
fn a_refused_restore_replaces_the_live_group_only_if_it_is_repeated() {
    let (mut hosts, before) = with_refused_parent();
    let fourth = GroupId(4);
    hosts.create(fourth, "m", &[3]).unwrap();
    let later = back_up(&hosts);
    hosts.close(3);
    delete(&hosts, 1, CHILD);
    // One check decides on both groups, so it is over once this one serves.
    let mut options = RestoreOptions::default();
    (options.groups, options.allow_unknown_groups) = (Some([fourth].into()), true);
    restore_backup(&hosts.config(3), &later, options, proceed).unwrap();
    hosts.open(3);
    hosts.put::<Counters>(3, fourth, 1);
    assert_refused(&hosts, 3, G);
    assert_eq!((record(&hosts, 1, G).unwrap().epoch, hosts.put::<Counters>(1, G, 70)), (GroupEpoch(1), 3));
    restore_offline(&mut hosts, &before, G, &[3]);
    assert_eq!(hosts.put::<Counters>(3, G, 70), 2);
}

#[test]
fn a_restore_that_one_host_has_refused_does_not_replace_the_live_group_from_another() {
    let mut hosts = start(4, &[1, 2]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 80);
    [3, 4].into_iter().for_each(|id| close_and_restore(&mut hosts, id, &before, with_members(G, &[3, 4])));
    hosts.open(3);
    assert_refused(&hosts, 3, G);
    hosts.open(4);
    hosts.connected();
    assert_refused(&hosts, 4, G);
    // As if host 4 had been off.
    close_and_restore(&mut hosts, 4, &before, with_members(G, &[3, 4]));
    delete(&hosts, 1, CHILD);
    hosts.open(4);
    assert_stray(&hosts, 4, G, StrayReason::RestoreWaiting);
    assert_eq!((record(&hosts, 1, G).unwrap().epoch, hosts.put::<Counters>(1, G, 70)), (GroupEpoch(1), 2));

    close_and_restore(&mut hosts, 3, &before, with_members(G, &[3, 4]));
    hosts.open(3);
    assert_eq!((hosts.put::<Counters>(3, G, 70), record(&hosts, 1, G).unwrap().epoch), (2, GroupEpoch(2)));
}

#[test]
fn a_group_that_is_restored_on_a_minority_of_its_hosts_keeps_serving() {
    let mut hosts = start(3, &[1, 2, 3]);
    let dir = back_up(&hosts);
    let mut options = RestoreOptions::default();
    options.groups = Some([G].into());
    close_and_restore(&mut hosts, 3, &dir, options.clone());
    hosts.open(3);
    assert_stray(&hosts, 3, G, StrayReason::RestoreWaiting);
    for count in 2..5 {
        let leader = until("a leader", || [1, 2].into_iter().find(|id| hosts[*id].replica(G).unwrap().is_leader()));
        assert_eq!(hosts.put::<Counters>(leader, G, 70), count);
    }
    close_and_restore(&mut hosts, 2, &dir, options);
    hosts.open(2);
    assert_eq!(hosts.put::<Counters>(2, G, 70), 2);
}

#[test]
fn a_restore_that_has_yet_to_be_checked_does_not_spoil_a_backup() {
    let mut hosts = start(3, &[1, 2]);
    let before = back_up(&hosts);
    hosts.probe(3).hold(Call::Recover);
    restore_offline(&mut hosts, &before, G, &[3]);
    hosts.probe(3).wait_until_held();
    let manifest = inspect_backup(back_up(&hosts));
    hosts.probe(3).release();
    assert_eq!(manifest.unwrap().groups[0].epoch, GroupEpoch(1));
}

#[test]
fn all_hosts_together_check_a_restore_if_the_catalog_is_lost() {
    let mut hosts = start(3, &[1, 2, 3]);
    let dir = back_up(&hosts);
    hosts.close_all();
    [2, 3].into_iter().for_each(|id| hosts.wipe(id));
    restore_backup(&hosts.config(1), &dir, with_members(G, &[1]), proceed).unwrap();
    (1..=3).for_each(|id| hosts.open(id));
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
}

#[test]
fn an_online_restore_gives_way_to_a_recovery_of_the_parent_that_has_begun_since_its_checks() {
    let hosts = start(2, &[2]);
    split(&hosts, 2, G, CHILD, 50);
    let dir = back_up(&hosts);
    delete(&hosts, 1, CHILD);
    let survivor = hosts[2].cluster().node().clone();
    let order = longboat_engine::EpochOrder {
        group: G,
        epoch: GroupEpoch(2),
        host: HostId(2),
        replica: ReplicaId(2),
        is_whole: false,
        lost: [].into(),
        children: [].into(),
    };
    // What a recovery does on each survivor before the group continues.
    let accept = move |at: OnlineRestoreProgress| {
        if at.phase == OnlineRestorePhase::Verify {
            survivor.host().stores.recoveries.accept(vec![order.clone()]).unwrap();
        }
    };
    let error = hosts[1].cluster().restore_with_progress(&dir, only(&[CHILD]), accept).wait().unwrap_err();
    assert_has(&error.to_string(), "group 1 was recovered");
    assert!(hosts.holders(CHILD).is_empty() && record(&hosts, 1, CHILD).unwrap().is_deleted());
}

#[test]
fn without_a_catalog_hosts_that_got_another_map_of_hosts_or_none_do_not_serve() {
    let mut hosts = start_with::<Counters>(3, false, &[1, 2, 3]);
    let dir = back_up(&hosts);
    let mut mapped = RestoreOptions::default();
    mapped.placement =
        RestorePlacement::Hosts([(1, 4), (2, 5), (3, 3)].map(|(a, b)| (HostId(a), Some(HostId(b)))).into());
    let plain = RestoreOptions::default();
    let mut sides = [([1, 2], &plain), ([4, 5], &mapped)];
    for _ in 0..2 {
        (1..=5).for_each(|id| hosts.wipe(id));
        for (ids, options) in sides {
            ids.iter().for_each(|id| drop(restore_backup(&hosts.config(*id), &dir, options.clone(), proceed).unwrap()));
        }
        let [(first, _), (second, _)] = sides;
        [3].into_iter().chain(first).for_each(|id| hosts.open(id));
        assert_eq!(hosts.put::<Counters>(first[0], G, 70), 2);
        // Their replicas start only once they reach the others.
        second.into_iter().for_each(|id| hosts.probe(id).hold(Call::Recover));
        second.into_iter().for_each(|id| hosts.open(id));
        hosts.connected();
        second.into_iter().for_each(|id| hosts.probe(id).release());
        second.into_iter().for_each(|id| assert_refused(&hosts, id, G));
        sides.reverse();
    }
}

#[test]
fn without_a_catalog_a_second_plan_for_a_hosts_backup_does_not_serve() {
    let mut hosts = start_with::<Counters>(3, false, &[1, 2, 3]);
    let dir = back_up(&hosts);
    let mut plain = RestoreOptions::default();
    plain.placement = RestorePlacement::Onto((1..=5).map(HostId).collect());
    let mut zoned = plain.clone();
    zoned.zones = [1, 2, 3].map(|id| (HostId(id), "a".to_owned())).into();
    (1..=5).for_each(|id| hosts.wipe(id));
    for (id, options) in [(1, &plain), (2, &plain), (4, &zoned), (5, &zoned)] {
        restore_backup(&hosts.config(id), &dir, options.clone(), proceed).unwrap();
    }
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
    [4, 5].into_iter().for_each(|id| hosts.open(id));
    [4, 5].into_iter().for_each(|id| assert_refused(&hosts, id, G));
    assert_eq!(hosts.put::<Counters>(1, G, 70), 3);
}

#[test]
fn a_gone_child_does_not_serve_on_a_new_host_beside_a_parent_from_before_its_split() {
    for has_catalog in [true, false] {
        let mut hosts = start_with::<Counters>(3, has_catalog, &[1, 2, 3]);
        hosts.read::<Counters>(3, G);
        stop(&hosts, 3, G);
        split(&hosts, 1, G, CHILD, 50);
        hosts.read::<Counters>(3, CHILD);
        keep_off_host_3(&hosts, CHILD);
        let dir = back_up(&hosts);
        if has_catalog {
            reconcile(&hosts, 1);
        }
        [1, 2].into_iter().for_each(|id| hosts.abort(id));
        assert_eq!(outcomes(&recover(&hosts, 3, &[1, 2]))[0], (G, MayHaveLostWrites));
        let new = hosts.add_host();
        hosts.connected();
        restore_offline(&mut hosts, &dir, CHILD, &[new]);
        assert_refused(&hosts, new, CHILD);
        hosts.restart(new);
        assert_refused(&hosts, new, CHILD);
        if has_catalog {
            // The first check after the restart may end during the recovery or, on a busy machine, after it.
            let is_undecided = |group: &GroupRecovery| {
                group.reason.as_ref().is_some_and(|reason| reason.contains("its offline restore still waits"))
            };
            let report =
                until("the check", || Some(recover(&hosts, 3, &[1, 2])).filter(|all| !all.iter().any(is_undecided)));
            assert_eq!(outcomes(&report), [(G, MayHaveLostWrites), (CHILD, Gone)]);
            assert_eq!(record(&hosts, 3, CHILD).map(|it| (it.epoch, it.origin)), Some((GroupEpoch(2), 0)));
            assert_owned(restore(&hosts, 3, &dir, only(&[CHILD])), CHILD, G);
        }
        delete(&hosts, 3, G);
        assert_eq!(span(&hosts, new, CHILD), (50, 100));
    }
}

#[test]
fn a_gone_grandchild_is_not_restored_beside_a_parent_that_a_recovery_has_created_again() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.read::<Counters>(3, G);
    stop(&hosts, 3, G);
    let leader = until("another leader", || Some(hosts.leader(G)).filter(|leader| *leader != 3));
    hosts.put::<Counters>(leader, G, 70);
    assert!(hosts[3].resume_managed().is_empty());
    hosts.read::<Counters>(3, G);
    hosts[3].refuse_new_replicas(true);

    // Host 3 gets the split's entry, and never applies it.
    let last = |id| hosts.group::<Counters>(id, G).log_info(TIMEOUT).unwrap().wait().unwrap().last;
    stop(&hosts, 3 - leader, G);
    hosts.network().intercept(|from, _, _| from == 3);
    let (before, _split) =
        (last(leader), hosts.group::<Counters>(leader, G).split(CHILD, "m", &[50], TIMEOUT).unwrap());
    wait_for("the entry", || last(3) > before);
    stop(&hosts, 3, G);
    hosts.network().intercept(|_, _, _| false);
    assert!(hosts[3 - leader].resume_managed().is_empty());
    split(&hosts, leader, G, CHILD, 50);
    split(&hosts, 1, CHILD, THIRD, 80);
    let dir = back_up(&hosts);
    reconcile(&hosts, 1);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    hosts[3].refuse_new_replicas(false);
    let report = recover(&hosts, 3, &[1, 2]);
    assert_eq!(outcomes(&report), [(G, MayHaveLostWrites), (CHILD, MayHaveLostWrites), (THIRD, Gone)]);
    assert_has(report[2].reason.as_ref().unwrap(), "group 2 owns its keys again");
    assert_owned(restore(&hosts, 3, &dir, only(&[THIRD])), THIRD, CHILD);
    let new = hosts.add_host();
    hosts.connected();
    restore_offline(&mut hosts, &dir, THIRD, &[new]);
    assert_refused(&hosts, new, THIRD);
}

#[test]
fn a_child_that_was_deleted_and_restored_elsewhere_is_known_at_its_parents_host() {
    for has_catalog in [true, false] {
        let mut hosts = start_with::<Counters>(3, has_catalog, &[1]);
        let before = back_up(&hosts);
        split(&hosts, 1, G, CHILD, 50);
        let after = back_up(&hosts);
        delete(&hosts, 1, CHILD);
        restore_offline(&mut hosts, &after, CHILD, &[2]);
        assert_eq!(span(&hosts, 2, CHILD), (50, 100));
        wait_for("the deletion to end", || hosts[1].cluster().node().host().deleted_life(CHILD).is_none());
        hosts.close(1);
        let mut parent = RestoreOptions::default();
        parent.groups = Some([G].into());
        let refused = restore_backup(&hosts.config(1), &before, parent, proceed);
        assert!(matches!(refused, Err(BackupError::SplitSinceBackup(_))), "{refused:?}");
        hosts.open(1);
        restore_offline(&mut hosts, &before, G, &[3]);
        assert_refused(&hosts, 3, G);
        if has_catalog {
            assert_eq!(hosts[1].cluster().remove_stray_replicas(TIMEOUT).wait().unwrap().removed.len(), 1);
        } else {
            hosts.abort(2);
            assert!(outcomes(&recover(&hosts, 1, &[2])).contains(&(CHILD, Gone)));
        }
    }
}

#[test]
fn a_gone_restored_group_does_not_serve_in_its_used_epoch() {
    let mut hosts = start(4, &[4]);
    let dir = back_up(&hosts);
    restore_offline(&mut hosts, &dir, G, &[4]);
    assert_eq!(hosts.put::<Counters>(4, G, 70), 2);
    hosts.abort(4);
    assert_eq!(outcomes(&recover(&hosts, 1, &[4])), [(G, Gone)]);
    restore_offline(&mut hosts, &dir, G, &[2, 3]);
    [2, 3].into_iter().for_each(|id| assert_refused(&hosts, id, G));
    assert_eq!(restore(&hosts, 2, &dir, only(&[G])).unwrap().groups[0].epoch, GroupEpoch(3));
    assert_eq!((hosts.put::<Counters>(2, G, 70), hosts[3].has_replica(G)), (2, false));
}

/// A range whose one command sets its span to the keys from `command / 256` to before `command % 256`, as a merge would.
/// Zero stands for no bound.
#[derive(Default)]
struct Span(Option<RangeDescriptor>);

impl StateMachine for Span {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, index: Index, command: u64) -> Result<u64, MachineError> {
        let [.., start, end] = command.to_be_bytes();
        let bound = |key: u8| (key > 0).then(|| vec![key]);
        self.0 = Some(RangeDescriptor::new("keys", bound(start).unwrap_or_default(), bound(end), index.0));
        Ok(command)
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&serde_json::to_vec(&self.0).unwrap())?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0 = serde_json::from_reader(input).unwrap();
        Ok(())
    }

    fn range_descriptor(&self) -> Option<&RangeDescriptor> {
        self.0.as_ref()
    }
}

#[test]
fn a_range_is_not_restored_beside_an_unrelated_one_that_has_taken_its_keys() {
    let mut hosts = Hosts::in_memory(2, |s| s.factories.push(Factory::new("m", |_, _| Ok(Span::default()))));
    hosts.connected();
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let own = |hosts: &Hosts, group, start: u64, end: u64| hosts.put::<Span>(1, group, start * 256 + end);
    for (group, start, end) in [(G, 0, 10), (CHILD, 10, 20), (THIRD, 20, 0)] {
        hosts.create(group, "m", &[1]).unwrap();
        own(&hosts, group, start, end);
    }
    let dir = back_up(&hosts);
    delete(&hosts, 1, CHILD);
    own(&hosts, G, 0, 11);
    assert_owned(restore(&hosts, 1, &dir, only(&[CHILD])), CHILD, G);
    own(&hosts, THIRD, 19, 0);
    own(&hosts, G, 0, 10);
    assert_owned(restore(&hosts, 1, &dir, only(&[CHILD])), CHILD, THIRD);
    restore_offline(&mut hosts, &dir, CHILD, &[2]);
    assert_refused(&hosts, 2, CHILD);
    hosts[1].cluster().remove_stray_replicas(TIMEOUT).wait().unwrap();
    own(&hosts, THIRD, 20, 0);
    stop(&hosts, 1, G);
    let undecided = hosts[1].cluster().restore(&dir, only(&[CHILD])).wait();
    assert!(matches!(undecided, Err(Refusal::RelativeUnavailable { relative: G, .. })), "{undecided:?}");
    assert!(hosts[1].resume_managed().is_empty());
    assert!(restore(&hosts, 1, &dir, only(&[CHILD])).unwrap().is_complete());
}

#[test]
fn a_restore_without_names_passes_over_a_deleted_range_only_if_all_its_keys_have_owners() {
    let hosts = Hosts::in_memory(1, |s| s.factories.push(Factory::new("m", |_, _| Ok(Span::default()))));
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let own = |group, start: u64, end: u64| hosts.put::<Span>(1, group, start * 256 + end);
    let create = |group, start, end| {
        hosts.create(group, "m", &[1]).unwrap();
        own(group, start, end);
    };
    create(G, 0, 20);
    create(THIRD, 20, 0);
    let (dir, all) = (back_up(&hosts), OnlineRestoreOptions::default().timeout(TIMEOUT));
    own(G, 0, 10);
    create(CHILD, 10, 20);
    [G, THIRD].into_iter().for_each(|group| delete(&hosts, 1, group));
    assert_owned(restore(&hosts, 1, &dir, all.clone()), G, CHILD);
    own(CHILD, 0, 20);
    assert_eq!(Vec::from_iter(restore(&hosts, 1, &dir, all).unwrap().groups.iter().map(|one| one.group)), [THIRD]);
}

for_each_kind! { Counters: a_group_that_is_restored_offline_serves_after_the_checks, }

fn a_group_that_is_restored_offline_serves_after_the_checks<M: TestMachine<Query = (), Answer = Shard>>() {
    let mut hosts = start_with::<M>(2, true, &[2]);
    let dir = back_up(&hosts);
    hosts.put::<M>(2, G, 70);
    restore_offline(&mut hosts, &dir, G, &[2]);
    assert_eq!((hosts.put::<M>(2, G, 70), record(&hosts, 1, G).unwrap().epoch), (2, GroupEpoch(2)));
}

#[test]
fn without_a_catalog_only_a_survivor_that_has_followed_its_group_is_whole() {
    #[derive(Clone, Copy, PartialEq)]
    enum Survivor {
        Current,
        Restarted,
        Off,
        Stopped,
    }
    for survivor in [Survivor::Current, Survivor::Restarted, Survivor::Off, Survivor::Stopped] {
        let mut hosts = start_with::<Counters>(2, false, &[1, 2]);
        let dir = back_up(&hosts);
        match survivor {
            Survivor::Off => hosts.close(1),
            Survivor::Stopped => stop(&hosts, 1, G),
            _ => {}
        }
        if survivor != Survivor::Current {
            restore_offline(&mut hosts, &dir, G, &[2]);
            hosts.put::<Counters>(2, G, 70);
        }
        hosts.abort(2);
        match survivor {
            Survivor::Off => hosts.open(1),
            Survivor::Restarted => hosts.restart(1),
            _ => {}
        }
        let expected = if survivor == Survivor::Current { Whole } else { MayHaveLostWrites };
        assert_eq!(outcomes(&recover(&hosts, 1, &[2])), [(G, expected)]);
    }
}

/// One attempt at a backup of the cluster, which does not wait long for a group.
fn attempt(hosts: &Hosts, dir: &TempDir) -> Result<BackupManifest, BackupError> {
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_secs(2);
    Ok(hosts[1].cluster().backup(dir, options, proceed).wait()?.manifest)
}

/// A backup that has the child, and has skipped its parent.
fn back_up_only_child(hosts: &Hosts) -> TempDir {
    until("a partial backup", || {
        let dir = temp_dir();
        attempt(hosts, &dir).ok()?.groups.iter().map(|export| export.group).eq([CHILD]).then_some(dir)
    })
}

#[test]
fn a_survivor_that_missed_a_restore_with_its_catalog_is_not_whole() {
    let mut hosts = start(3, &[1, 2]);
    let dir = back_up(&hosts);
    reconcile(&hosts, 1);
    hosts.close_all();
    let mut options = RestoreOptions::default();
    (options.groups, options.placement) = (Some([G].into()), RestorePlacement::Onto([2, 3].map(HostId).into()));
    [2, 3].into_iter().for_each(|id| drop(restore_backup(&hosts.config(id), &dir, options.clone(), proceed).unwrap()));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    hosts.put::<Counters>(2, G, 70);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(1);
    [2, 3].into_iter().for_each(|id| add_absent_peer(&hosts[1], id));
    assert_eq!(outcomes(&recover(&hosts, 1, &[2, 3])), [(G, MayHaveLostWrites)]);
}

#[test]
fn a_backup_that_is_resumed_after_a_recovery_lacks_a_child_whose_keys_its_parent_owns_again() {
    let mut hosts = start(5, &[1, 4, 5]);
    hosts.read::<Counters>(1, G);
    stop(&hosts, 1, G);
    hosts[1].refuse_new_replicas(true);
    split(&hosts, 4, G, CHILD, 50);
    span(&hosts, 5, CHILD);
    reconcile(&hosts, 1);
    stop(&hosts, 5, G);
    let dir = back_up_only_child(&hosts);
    [4, 5].into_iter().for_each(|id| hosts.abort(id));
    assert_eq!(outcomes(&recover(&hosts, 1, &[4, 5])), [(G, MayHaveLostWrites), (CHILD, Gone)]);
    let manifest = until("the parent's export", || {
        attempt(&hosts, &dir).ok().filter(|manifest| manifest.groups.iter().any(|export| export.group == G))
    });
    assert!(manifest.groups.len() == 1 && !manifest.is_complete(), "{manifest:?}");
}

#[test]
fn a_partial_rollback_does_not_put_a_child_beside_a_kept_parent_from_before_its_split() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 50);
    stop(&hosts, 1, G);
    let partial = back_up_only_child(&hosts);
    assert!(hosts[1].resume_managed().is_empty());
    [CHILD, G].into_iter().for_each(|group| delete(&hosts, 1, group));
    restore(&hosts, 1, &before, only(&[G])).unwrap();
    hosts.close(1);
    let mut options = RestoreOptions::default();
    (options.remove_unknown_groups, options.allow_partial) = (true, true);
    let refused = restore_backup(&hosts.config(1), &partial, options, proceed);
    assert!(matches!(refused, Err(BackupError::SplitSinceBackup(_))), "{refused:?}");
}

#[test]
fn a_group_whose_restore_is_refused_during_a_recovery_is_gone() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.read::<Counters>(3, G);
    stop(&hosts, 3, G);
    split(&hosts, 1, G, CHILD, 50);
    hosts.read::<Counters>(3, CHILD);
    keep_off_host_3(&hosts, CHILD);
    let dir = back_up(&hosts);
    reconcile(&hosts, 1);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    assert_eq!(outcomes(&recover(&hosts, 3, &[1, 2]))[0], (G, MayHaveLostWrites));
    let new = hosts.add_host();
    hosts.connected();
    restore_offline(&mut hosts, &dir, CHILD, &[new]);
    assert_refused(&hosts, new, CHILD);

    // No check runs before the replica has loaded, and the recovery lists the waiting ones before its second inspection.
    hosts.probe(new).hold(Call::Recover);
    hosts.restart(new);
    hosts.connected();
    let (progress, reports) = std::sync::mpsc::channel();
    let options = RecoverOptions::new([1, 2].map(HostId)).timeout(TIMEOUT);
    let began = std::time::Instant::now();
    let recovery = hosts[3].cluster().recover_with_progress(options, move |report| _ = progress.send(report));
    reports.iter().filter(|report| report.phase == RecoveryPhase::Inspect).nth(1);
    hosts.probe(new).release();
    let report = recovery.wait().unwrap();
    let child = report.groups.iter().find(|group| group.group == CHILD).unwrap();
    // The recovery waits only that long for the check.
    assert!(child.outcome == Gone || began.elapsed() >= Duration::from_secs(10), "{child:?}");
}
