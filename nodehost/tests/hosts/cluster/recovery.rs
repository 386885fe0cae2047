//! Recovery from a lost quorum.

use crate::recoveries::run_recovery;
use longboat::RecoveryOutcome::{Gone, MayHaveLostWrites, NotRecovered, Whole};
use longboat::*;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use testkit::*;

const G: GroupId = GroupId(1);
const OTHER: GroupId = GroupId(2);

/// Hosts whose leaders keep appending without a quorum.
fn start<M: TestMachine>(count: u64) -> Hosts {
    let config = |group: GroupId| GroupConfig { check_quorum: false, ..group_config(group.0, 0) };
    let hosts = Hosts::start(count, move |s| s.factory_with::<M>("m", |factory| factory.config(config)));
    hosts.connected();
    hosts.finalized();
    hosts
}

fn options(lost: &[u64]) -> RecoverOptions {
    RecoverOptions::new(lost.iter().copied().map(HostId)).timeout(TIMEOUT)
}

#[track_caller]
fn recover(hosts: &Hosts, at: u64, lost: &[u64]) -> RecoveryReport {
    run_recovery(&hosts[at], options(lost)).unwrap()
}

fn outcomes(report: &RecoveryReport) -> Vec<(GroupId, RecoveryOutcome)> {
    report.groups.iter().map(|group| (group.group, group.outcome)).collect()
}

/// Stops the followers of `G`, whose hosts keep running. Returns the leader's host and the followers' hosts.
fn stop_followers(hosts: &Hosts) -> (u64, Vec<u64>) {
    let leader = hosts.leader(G);
    let others: Vec<u64> = hosts.holders(G).into_iter().filter(|id| *id != leader).collect();
    others.iter().for_each(|id| hosts[*id].stop_replica(G).unwrap());
    wait_for("the stops", || others.iter().all(|id| hosts[*id].replica(G).is_err()));
    (leader, others)
}

/// Makes a request, and waits until it is in the log without being committed.
fn append<T>(replica: &Replica, request: impl FnOnce() -> T) -> T {
    let last = || replica.log_info(TIMEOUT).unwrap().wait().unwrap().last;
    let (before, pending) = (last(), request());
    wait_for("the entry", || last() > before);
    assert!(replica.info().commit < last());
    pending
}

fn split(hosts: &Hosts, parent: GroupId, child: GroupId, key: u8) {
    until("the split", || {
        let split = || hosts.group::<Counters>(1, parent).split(child, "m", &[key], TIMEOUT).ok()?.wait().ok();
        split().map(drop).or(hosts[1].has_replica(child).then_some(()))
    });
}

fn snapshot(replica: &Replica) {
    replica.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
}

fn continues_with_its_whole_log<M>()
where
    M: TestMachine + Machine<Command = u64, Query = (), Answer = Vec<u64>>,
{
    let mut hosts = start::<M>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    let cursor = |hosts: &Hosts, id: u64| hosts[id].cursor(G, "audit").unwrap();
    cursor(&hosts, 1).create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    hosts.put::<M>(1, G, 1);
    (1..=3).for_each(|id| assert_eq!(hosts.read::<M>(id, G), [1]));
    (1..=3).for_each(|id| snapshot(&hosts.group::<M>(id, G)));
    hosts.put::<M>(hosts.leader(G), G, 2);
    let (survivor, lost) = stop_followers(&hosts);
    let group = hosts.group::<M>(survivor, G);
    let _pending = append(&group, || group.propose(3, TIMEOUT).unwrap());
    let _change = append(&group, || group.add_non_voting(ReplicaId(77), HostId(lost[0] + 10), TIMEOUT));
    lost.iter().for_each(|id| hosts.abort(*id));
    hosts[survivor].set_peer_address(HostId(lost[0] + 10), hosts[survivor].local_address());
    let lost = [lost[0], lost[1], lost[0] + 10];

    let plan = run_recovery(&hosts[survivor], options(&lost).dry_run(true)).unwrap();
    assert!(group.is_leader() && !hosts.dir(survivor).join("recovery").exists(), "a dry run changes nothing");
    let report = recover(&hosts, survivor, &lost);
    assert_eq!((outcomes(&report), &plan.groups), (vec![(G, MayHaveLostWrites)], &report.groups));
    assert_eq!((report.groups[0].host, report.groups[0].epoch), (Some(HostId(survivor)), Some(GroupEpoch(2))));
    assert_eq!(hosts.read::<M>(survivor, G), [1, 2, 3]);
    assert_eq!(hosts.group::<M>(survivor, G).members().len(), 1);
    hosts.put::<M>(survivor, G, 4);
    assert_eq!(recover(&hosts, survivor, &lost).groups, report.groups, "a repeat only reports");

    hosts.restart(survivor);
    let new = hosts.add_host();
    hosts[survivor].cluster().add_replica(G, HostId(new), ReplicaKind::Voter, None, TIMEOUT).wait().unwrap();
    assert_eq!(hosts.read::<M>(new, G), [1, 2, 3, 4]);
    let mut stream = cursor(&hosts, new).changes::<u64>(TIMEOUT);
    let mut next = || stream.next_timeout(TIMEOUT).unwrap().unwrap();
    let changes: Vec<_> = (0..5).map(|_| next()).map(|change| (change.position.epoch.0, change.kind)).collect();
    let command = |epoch, value| (epoch, ChangeKind::Command(value));
    assert_eq!(changes, [command(1, 1), command(1, 2), command(1, 3), (2, ChangeKind::NewEpoch), command(2, 4)]);
}

#[test]
fn in_memory_survivor_continues_with_its_whole_log() {
    continues_with_its_whole_log::<List>();
}

#[test]
fn on_disk_survivor_continues_with_its_whole_log() {
    continues_with_its_whole_log::<Filed<List>>();
}

#[test]
fn on_disk_survivor_whose_snapshot_has_no_file_is_not_taken_for_a_witness() {
    type M = Filed<List>;
    let config =
        |group: GroupId| GroupConfig { snapshot_entries: 20, compaction_overhead: 30, ..group_config(group.0, 0) };
    let mut hosts = Hosts::start(3, move |s| s.factory_with::<M>("m", |factory| factory.config(config)));
    hosts.connected();
    hosts.finalized();
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    let mut written = Vec::new();
    wait_for("a compaction without a file", || {
        written.push(written.len() as u64);
        hosts.put::<M>(1, G, written[written.len() - 1]);
        hosts.group::<M>(1, G).info().first_index > Index(1) && !has_files(&hosts.dir(1).join("snapshots"))
    });
    hosts.restart(1);
    assert_eq!(hosts.read::<M>(1, G), written);
    assert_eq!(hosts.group::<M>(1, G).info().snapshots_installed, 0);

    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    assert_eq!(outcomes(&recover(&hosts, 1, &[2, 3])), [(G, MayHaveLostWrites)]);
    assert_eq!(hosts.read::<M>(1, G), written);
}

#[test]
fn session_command_in_the_tail_is_applied_once() {
    let mut hosts = start::<Sum>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    let register = || hosts.group::<Sum>(hosts.leader(G), G).register_session(TIMEOUT).ok()?.wait().ok();
    let mut session = until("a session", register);
    let (survivor, lost) = stop_followers(&hosts);
    let (group, series) = (hosts.group::<Sum>(survivor, G), session.begin().unwrap());
    let _pending = append(&group, || group.propose_in(&session, series, 5, TIMEOUT).unwrap());
    lost.iter().for_each(|id| hosts.abort(*id));
    let _ = recover(&hosts, survivor, &lost);
    assert_eq!(hosts.read::<Sum>(survivor, G), 5);
    assert_eq!(hosts.group::<Sum>(survivor, G).propose_in(&session, series, 5, TIMEOUT).unwrap().wait(), Ok(5));
    assert_eq!(hosts.read::<Sum>(survivor, G), 5);
}

fn split_in_the_tail_recovers_both_halves<M>()
where
    M: TestMachine + Machine<Command = u64, Query = (), Answer = Shard>,
{
    let mut hosts = start::<M>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    [10, 60].into_iter().for_each(|key| _ = hosts.put::<M>(hosts.leader(G), G, key));
    let (survivor, lost) = stop_followers(&hosts);
    let group = hosts.group::<M>(survivor, G);
    let _split = append(&group, || group.split(OTHER, "m", &[50], TIMEOUT).unwrap());
    let _write = append(&group, || group.propose(10, TIMEOUT).unwrap());
    lost.iter().for_each(|id| hosts.abort(*id));

    // The first attempt ends after the child's snapshot.
    hosts.probe(survivor).fail(Call::ApplySplit);
    assert_eq!(outcomes(&recover(&hosts, survivor, &lost)), [(G, NotRecovered), (OTHER, MayHaveLostWrites)]);
    hosts.probe(survivor).clear();
    hosts.restart(survivor);
    assert_eq!(outcomes(&recover(&hosts, survivor, &lost)), [(G, MayHaveLostWrites), (OTHER, MayHaveLostWrites)]);
    assert_eq!(hosts.read::<M>(survivor, G), Shard { from: 0, to: 50, counts: [(10, 2)].into() });
    assert_eq!(hosts.read::<M>(survivor, OTHER), Shard { from: 50, to: KEYS, counts: [(60, 1)].into() });
    assert_eq!(hosts.group::<M>(survivor, G).children()[0].child, OTHER);
}

#[test]
fn in_memory_split_in_the_tail_recovers_both_halves() {
    split_in_the_tail_recovers_both_halves::<Counters>();
}

#[test]
fn on_disk_split_in_the_tail_recovers_both_halves() {
    split_in_the_tail_recovers_both_halves::<Filed<Counters>>();
}

#[test]
fn parent_that_lacks_the_split_of_a_surviving_child_is_refused() {
    let mut hosts = start::<Counters>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.put::<Counters>(3, G, 60);
    hosts[3].stop_replica(G).unwrap();
    wait_for("the stop", || hosts[3].replica(G).is_err());
    until("the split", || {
        let split = || hosts.group::<Counters>(1, G).split(OTHER, "m", &[50], TIMEOUT).ok()?.wait().ok();
        split().map(drop).or(hosts[1].has_replica(OTHER).then_some(()))
    });
    assert_eq!(hosts.read::<Counters>(3, OTHER).from, 50);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    let report = recover(&hosts, 3, &[1, 2]);
    assert_eq!(outcomes(&report), [(G, NotRecovered), (OTHER, MayHaveLostWrites)]);
    assert_has(report.groups[0].reason.as_ref().unwrap(), "group 2 was split off");
    assert!(!report.is_complete());
}

#[test]
fn parent_that_lacks_the_split_towards_a_surviving_grandchild_is_refused() {
    let (mut hosts, grandchild) = (start::<Counters>(5), GroupId(3));
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.put::<Counters>(3, G, 60);
    hosts[3].stop_replica(G).unwrap();
    wait_for("the stop", || hosts[3].replica(G).is_err());
    for (parent, child, key) in [(G, OTHER, 30_u8), (OTHER, grandchild, 50)] {
        until("the split", || {
            let split = || hosts.group::<Counters>(1, parent).split(child, "m", &[key], TIMEOUT).ok()?.wait().ok();
            split().map(drop).or(hosts[1].has_replica(child).then_some(()))
        });
        assert_eq!(hosts.read::<Counters>(3, child).from, u64::from(key));
        let record = || hosts[1].cluster().group_record(child, TIMEOUT).wait().unwrap();
        wait_for("the record of its parent", || record().is_some_and(|record| record.parent == Some(parent)));
    }
    until("the removal", || hosts[1].cluster().remove_replica(OTHER, ReplicaId(3), None, TIMEOUT).wait().ok());
    wait_for("the child's data to go", || !hosts[3].has_replica(OTHER));
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    let report = recover(&hosts, 3, &[1, 2]);
    assert_eq!(outcomes(&report), [(G, NotRecovered), (OTHER, Gone), (grandchild, MayHaveLostWrites)]);
    assert_has(report.groups[0].reason.as_ref().unwrap(), "group 3 was split off");
}

#[test]
fn without_a_catalog_a_possible_ancestor_of_a_surviving_group_is_refused_unless_that_is_accepted() {
    let (mut hosts, grandchild) = (start::<Counters>(3), GroupId(3));
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.put::<Counters>(3, G, 60);
    hosts[3].stop_replica(G).unwrap();
    wait_for("the stop", || hosts[3].replica(G).is_err());
    for (parent, child, key) in [(G, OTHER, 30), (OTHER, grandchild, 50)] {
        split(&hosts, parent, child, key);
        assert_eq!(hosts.read::<Counters>(3, child).from, u64::from(key));
    }
    until("the removal", || hosts[1].cluster().remove_replica(OTHER, ReplicaId(3), None, TIMEOUT).wait().ok());
    wait_for("the child's data to go", || !hosts[3].has_replica(OTHER));
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    let report = recover(&hosts, 3, &[1, 2]);
    assert_eq!(outcomes(&report), [(G, NotRecovered), (grandchild, MayHaveLostWrites)]);
    assert_has(report.groups[0].reason.as_ref().unwrap(), "group 3 descends from group 2");
    let report = run_recovery(&hosts[3], options(&[1, 2]).accept_overlap(true)).unwrap();
    assert_eq!(outcomes(&report), [(G, MayHaveLostWrites), (grandchild, MayHaveLostWrites)]);
}

#[test]
fn two_coordinators_agree_and_leave_healthy_groups_alone() {
    let mut hosts = start::<List>(4);
    let (healthy, witnessed) = (OTHER, GroupId(3));
    hosts.create(G, "m", &[1, 2, 3, 4]).unwrap();
    hosts.create(healthy, "m", &[1, 2, 3]).unwrap();
    let new = NewGroup::new(witnessed, "m", [HostId(3), HostId(4)]).and_witness(HostId(1));
    hosts[1].cluster().create_group(new, TIMEOUT).wait().unwrap();
    assert!(hosts.read::<List>(1, G).is_empty());
    hosts[1].stop_replica(G).unwrap();
    wait_for("the stop", || hosts[1].replica(G).is_err());
    until("a write", || hosts.group::<List>(2, G).propose(7, TIMEOUT).ok()?.wait().ok());
    let written = hosts.read::<List>(2, G);
    let untouched = hosts.group::<List>(1, healthy);
    [3, 4].into_iter().for_each(|id| hosts.abort(id));

    for pending in [1, 2].map(|id| hosts[id].cluster().recover(options(&[3, 4]))) {
        let report = pending.wait().unwrap();
        assert_eq!((outcomes(&report), report.healthy), (vec![(G, Whole), (witnessed, Gone)], 1), "{report:?}");
        assert_eq!((report.groups[0].host, report.groups[0].epoch), (Some(HostId(2)), Some(GroupEpoch(2))));
    }
    assert_eq!(hosts.read::<List>(2, G), written);
    assert_eq!(hosts.holders(G), [2], "the superseded replica is deleted");
    hosts[2].cluster().add_replica(G, HostId(1), ReplicaKind::Voter, None, TIMEOUT).wait().unwrap();
    assert_eq!(hosts.read::<List>(1, G), written);
    until("a read by the old handle", || untouched.read((), TIMEOUT).ok()?.wait().ok());
}

/// Host 1 inspects the group a second time to stop it. That request reaches host 2 after host 5 has recovered the
/// group.
#[test]
fn an_overtaken_coordinator_reports_the_recovery_of_the_other() {
    let mut hosts = Hosts::in_memory(5, |s| s.factory::<List>("m"));
    hosts.finalized();
    hosts.create(G, "m", &[2, 3, 4]).unwrap();
    hosts.put::<List>(2, G, 7);
    [3, 4].into_iter().for_each(|id| hosts.abort(id));
    let (held, inspections) = (Arc::new(Mutex::new(None::<Vec<_>>)), AtomicU32::new(0));
    let (link, switch) = (Arc::clone(&held), Arc::clone(&held));
    hosts.network().intercept(move |from, to, frame| {
        (from, to) == (1, 2) && link.lock().unwrap().as_mut().map(|frames| frames.push(frame.clone())).is_some()
    });
    let overtaken = hosts[1].cluster().recover_with_progress(options(&[3, 4]), move |progress| {
        if progress.phase == RecoveryPhase::Inspect && inspections.fetch_add(1, Ordering::SeqCst) == 1 {
            *switch.lock().unwrap() = Some(Vec::new());
        }
    });
    wait_for("the second inspection", || held.lock().unwrap().is_some());
    let report = recover(&hosts, 5, &[3, 4]);
    assert_eq!(outcomes(&report), [(G, MayHaveLostWrites)]);
    let frames = held.lock().unwrap().take();
    frames.into_iter().flatten().for_each(|frame| hosts.network().deliver(1, 2, frame));
    assert_eq!(overtaken.wait().unwrap().groups, report.groups);
    assert_eq!(hosts.read::<List>(2, G), [7]);
}

#[test]
fn survivor_whose_storage_is_lost_gives_way_to_another() {
    type M = Filed<List>;
    let mut hosts = start::<M>(4);
    hosts.create(G, "m", &[1, 2, 3, 4]).unwrap();
    hosts.put::<M>(1, G, 7);
    for id in [1, 2] {
        assert_eq!(hosts.read::<M>(id, G), [7]);
        snapshot(&hosts.group::<M>(id, G));
    }
    [3, 4].into_iter().for_each(|id| hosts.abort(id));
    let plan = run_recovery(&hosts[1], options(&[3, 4]).dry_run(true)).unwrap();
    let first = plan.groups[0].host.unwrap().0;
    hosts[first].stop_replica(G).unwrap();
    wait_for("the stop", || hosts[first].replica(G).is_err());
    std::fs::remove_file(hosts.storage(first).join(G.to_string())).unwrap();
    let report = recover(&hosts, 1, &[3, 4]);
    assert!(report.is_complete(), "{report:?}");
    assert_eq!(report.groups[0].host, Some(HostId(3 - first)));
    assert_eq!(hosts.read::<M>(3 - first, G), [7]);
}

#[test]
fn wrong_lists_of_lost_hosts_change_nothing() {
    let mut hosts = start::<List>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.abort(3);
    let refusal = |hosts: &Hosts, lost: &[u64]| hosts[1].cluster().recover(options(lost)).wait().unwrap_err();
    assert_eq!(refusal(&hosts, &[2, 3]), ClusterError::LostHostAnswers(HostId(2)));
    assert_eq!(refusal(&hosts, &[1]), ClusterError::LostHostAnswers(HostId(1)));
    assert_has(&refusal(&hosts, &[9]).to_string(), "host 9 is not known");
    hosts.abort(2);
    assert_eq!(refusal(&hosts, &[3]), ClusterError::Unreachable(HostId(2)));
    assert!((1..=3).all(|id| !hosts.dir(id).join("recovery").exists()));
    hosts.open(3);
    assert!(hosts.read::<List>(3, G).is_empty());
}

#[test]
fn lost_host_that_returns_is_told_and_stays_stopped() {
    let mut hosts = start::<List>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, G, 1);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    let _ = recover(&hosts, 1, &[2, 3]);
    hosts.restart(1);
    hosts.open(2);
    assert_has(&until("the notice", || hosts[2].info().failed), "declared this host lost");
    wait_for("the stop", || hosts[2].group::<List>(G).ok().is_none_or(|group| group.propose(9, TIMEOUT).is_err()));
    drop(hosts.take(2).abort());
    hosts.open_with(2, |s| s.is_introduced = false);
    assert!(hosts[2].info().failed.is_some() && hosts[2].replica(G).is_err());

    drop(hosts.take(2).abort());
    hosts.wipe(2);
    hosts.open(2);
    hosts[1].cluster().add_replica(G, HostId(2), ReplicaKind::Voter, None, TIMEOUT).wait().unwrap();
    assert_eq!(hosts.read::<List>(2, G), [1], "an empty store may use the ID");
}

/// Loses the other hosts, which host 1 does not remember having met. They must stop when they return after a recovery.
fn lose_strangers(mut hosts: Hosts, lost: &[u64]) {
    hosts.ids().into_iter().for_each(|id| hosts.abort(id));
    drop(std::fs::remove_file(hosts.dir(1).join("peers")));
    hosts.open(1);
    lost.iter().for_each(|id| add_absent_peer(&hosts[1], *id));
    if hosts[1].cluster().record().is_some() {
        until("the catalog", || hosts[1].cluster().catalog(TIMEOUT).wait().ok());
    }
    let _ = recover(&hosts, 1, lost);
    for &id in lost {
        hosts.open(id);
        assert_has(&until("the notice", || hosts[id].info().failed), "declared this host lost");
    }
}

#[test]
fn lost_host_that_only_a_membership_records_is_told() {
    let hosts = start::<List>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, G, 1);
    lose_strangers(hosts, &[2, 3]);
}

#[test]
fn lost_host_that_only_the_catalog_records_is_told() {
    let mut hosts = start::<List>(1);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let new = hosts.add_host();
    hosts.connected();
    let store = hosts[new].cluster().node().host().incarnations.store();
    let recorded = || Some(hosts[1].cluster().catalog(TIMEOUT).wait().ok()?.summary.hosts.get(&HostId(new))?.store);
    wait_for("the registration", || recorded() == Some(store));
    lose_strangers(hosts, &[new]);
}

#[test]
fn hosts_that_came_back_empty_need_not_be_named() {
    let mut hosts = start::<List>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, G, 1);
    [2, 3].into_iter().for_each(|id| hosts.wipe(id));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    hosts.connected();
    hosts.finalized();
    assert_eq!(outcomes(&recover(&hosts, 2, &[])), [(G, MayHaveLostWrites)]);
    assert_eq!(hosts.read::<List>(1, G), [1]);
}

#[test]
fn replica_without_a_factory_begins_the_epoch_at_its_next_start() {
    let mut groups = Groups::start(1, 0);
    groups.finalized();
    groups.put(1, 1, 7);
    [2, 3].into_iter().for_each(|id| groups.abort(id));
    let report = recover(&groups, 1, &[2, 3]);
    assert_eq!(outcomes(&report), [(G, NotRecovered)]);
    assert_has(report.groups[0].reason.as_ref().unwrap(), "restart that replica");
    groups.start_replicas(1);
    assert_eq!(groups.hosts.read::<List>(1, G), [7]);
    assert_eq!(outcomes(&recover(&groups, 1, &[2, 3])), [(G, MayHaveLostWrites)]);
}

#[test]
fn catalog_is_recovered_and_names_the_groups_that_are_gone() {
    let mut hosts = start::<List>(3);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.create(OTHER, "m", &[2, 3]).unwrap();
    hosts.put::<List>(1, G, 7);
    let catalog = hosts[1].cluster().record().unwrap().group;
    let applied = |id: u64| hosts[id].cluster().node().host().hosted_replica(catalog).map(|replica| replica.applied);
    let written = (1..=3).map(applied).max().unwrap();
    wait_for("the catalog's follower", || applied(1) >= written);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));

    let plan = run_recovery(&hosts[1], options(&[2, 3]).dry_run(true)).unwrap();
    let (sender, progress) = std::sync::mpsc::channel();
    let recovery = hosts[1].cluster().recover_with_progress(options(&[2, 3]), move |at| _ = sender.send(at));
    let report = recovery.wait().unwrap();
    assert_eq!(outcomes(&report), [(G, MayHaveLostWrites), (OTHER, Gone), (catalog, MayHaveLostWrites)]);
    assert!(report.used_catalog && report.catalog == Some(catalog));
    assert_eq!(plan.groups, report.groups, "a dry run reads the catalog without its quorum");
    assert!(progress.try_iter().any(|at| (at.phase, at.done, at.total) == (RecoveryPhase::Recover, 2, 2)));
    let epoch = || hosts[1].cluster().group_record(G, TIMEOUT).wait().unwrap().unwrap().epoch;
    wait_for("the new epoch's record", || epoch() == GroupEpoch(2));

    let new = [hosts.add_host(), hosts.add_host()];
    hosts.connected();
    hosts[1].cluster().create_group(NewGroup::new(GroupId(9), "m", new.map(HostId)), TIMEOUT).wait().unwrap();
    wait_for("the controller to grow the group", || hosts.holders(G).len() == 3);
    new.into_iter().for_each(|id| assert_eq!(hosts.read::<List>(id, G), [7]));
}

#[test]
fn lost_host_is_decommissioned_from_the_healthy_groups() {
    let mut hosts = start::<List>(4);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, G, 7);
    hosts.abort(3);
    assert_eq!((recover(&hosts, 1, &[3]).healthy, hosts.read::<List>(1, G)), (1, vec![7]));
    let moved = hosts[1]
        .cluster()
        .decommission(HostId(3), &RebalanceOptions::default(), |_| std::ops::ControlFlow::Continue(()))
        .wait();
    assert!(hosts[4].has_replica(G), "{moved:?}");
}

/// Waits until the findings, as seen by a host, have exactly these kinds.
#[track_caller]
fn health(hosts: &Hosts, id: u64, kinds: &[view::FindingKind]) -> view::Health {
    until(&format!("findings {kinds:?}"), || {
        let health = hosts[id].cluster().health(TIMEOUT / 4).wait().unwrap();
        health.findings.iter().map(|finding| &finding.kind).eq(kinds).then_some(health)
    })
}

#[test]
fn lost_hosts_are_known_to_new_ones_and_block_nothing() {
    use view::FindingKind::HostLost;
    let mut hosts = start::<List>(3);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.create(OTHER, "m", &[2, 3]).unwrap();
    hosts.put::<List>(1, G, 7);
    let catalog = hosts[1].cluster().record().unwrap().group;
    let applied = |id: u64| hosts[id].cluster().node().host().hosted_replica(catalog).map(|replica| replica.applied);
    let written = (1..=3).map(applied).max().unwrap();
    wait_for("the catalog's follower", || applied(1) >= written);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    let _ = recover(&hosts, 1, &[2, 3]);

    for new in [hosts.add_host(), hosts.add_host()] {
        [2, 3].into_iter().for_each(|lost| add_absent_peer(&hosts[new], lost));
        wait_for("the bans", || hosts[new].cluster().node().host().banned_hosts().len() == 2);
    }
    hosts.connected();
    hosts[4].cluster().delete_group(OTHER, TIMEOUT).wait().unwrap();
    let found = health(&hosts, 5, &[HostLost, HostLost]);
    assert!(found.healthy && found.coverage.unanswered.is_empty(), "{found:?}");
    assert_eq!(hosts.holders(G), [1, 4, 5]);

    let (dir, proceed) = (temp_dir(), std::ops::ControlFlow::Continue(()));
    let manifest = hosts[4].cluster().backup(&dir, BackupOptions::default(), move |_| proceed).wait().unwrap().manifest;
    assert!(manifest.is_complete(), "{manifest:?}");
    assert_eq!(manifest.cluster.unwrap().hosts, [1, 4, 5].map(HostId));
    assert!(
        hosts[5]
            .cluster()
            .decommission(HostId(2), &RebalanceOptions::default(), move |_| proceed)
            .wait()
            .unwrap()
            .complete
    );

    hosts.wipe(3);
    hosts.open(3);
    hosts[1].cluster().replace_host(HostId(3), None, TIMEOUT).wait().unwrap();
    health(&hosts, 1, &[]);
}

#[test]
fn recovered_group_regains_its_five_voters() {
    let mut hosts = start::<List>(5);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(G, "m", &[1, 2, 3, 4, 5]).unwrap();
    hosts.put::<List>(1, G, 7);
    (3..=5).for_each(|id| hosts.abort(id));
    assert!(recover(&hosts, 1, &[3, 4, 5]).is_complete());
    (6..=8).for_each(|id| hosts.open(id));
    wait_for("five replicas", || hosts.holders(G) == [1, 2, 6, 7, 8]);
    assert_eq!(hosts.read::<List>(8, G), [7]);
}

#[test]
fn child_of_a_recovered_group_regains_its_voters_after_the_parent_is_deleted() {
    let mut hosts = start::<Counters>(3);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.put::<Counters>(1, G, 60);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    assert!(recover(&hosts, 1, &[2, 3]).is_complete());
    let record = |group| hosts[1].cluster().group_record(group, TIMEOUT).wait().unwrap();
    wait_for("the new epoch's record", || record(G).is_some_and(|record| record.epoch == GroupEpoch(2)));
    split(&hosts, G, OTHER, 50);
    wait_for("the child's record", || record(OTHER).is_some_and(|record| record.voters == 3));
    hosts[1].cluster().delete_group(G, TIMEOUT).wait().unwrap();
    (4..=5).for_each(|id| hosts.open(id));
    wait_for("three replicas", || hosts.holders(OTHER) == [1, 4, 5]);
}

#[test]
fn group_that_was_being_created_on_lost_hosts_is_gone() {
    for (members, broken) in [(&[3][..], 3), (&[3, 4], 4)] {
        let mut hosts = start::<List>(broken);
        hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
        // The creation cannot finish, since its last member does not start.
        hosts.abort(broken);
        let failing = Factory::new("m", |_, _| Err::<List, _>(MachineError::user("no")));
        hosts.open_with(broken, |s| s.factories = vec![failing]);
        hosts.connected();
        assert!(hosts.create(G, "m", members).is_err());
        assert_eq!(hosts[1].cluster().group_record(G, TIMEOUT).wait().unwrap().unwrap().state, GroupState::Creating);
        hosts.abort(3);
        assert_eq!(outcomes(&recover(&hosts, 1, &[3])), [(G, Gone)]);
    }
}

fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name())),
            false => drop(std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

#[test]
fn crash_between_the_snapshot_and_its_records_loses_nothing() {
    let mut hosts = start::<List>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, G, 1);
    snapshot(&hosts.group::<List>(1, G));
    hosts.put::<List>(1, G, 2);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.probe(1).fail(Call::Save);
    assert_eq!(outcomes(&recover(&hosts, 1, &[2, 3])), [(G, NotRecovered)]);
    hosts.probe(1).clear();
    hosts.abort(1);
    let before = temp_dir();
    copy(hosts.dir(1), before.path());
    hosts.open(1);
    assert_eq!(hosts.read::<List>(1, G), [1, 2]);
    hosts.abort(1);

    // Combine the old epoch's journal with the new epoch's snapshot files in one data directory.
    copy(&hosts.dir(1).join("snapshots"), &before.path().join("snapshots"));
    copy(before.path(), hosts.dir(1));
    let saves = hosts.probe(1).count(Call::Save);
    hosts.open(1);
    assert_eq!((hosts.read::<List>(1, G), hosts.probe(1).count(Call::Save)), (vec![1, 2], saves));
    assert_eq!(outcomes(&recover(&hosts, 1, &[2, 3])), [(G, MayHaveLostWrites)]);
}

/// Version 1 of the file: the store 5 of host 2 is banned, and replica 1 on host 1 continues group 7 in epoch 2.
#[test]
fn recovery_file_of_version_1_is_read_and_corruption_is_detected() {
    let body = [1, 2, 5, 1, 7, 7, 2, 1, 1, 0, 1, 2, 0, 1, 7, 2, 1, 0];
    let mut bytes = [&b"LBRECOV1"[..], &longboat_raft::crc::crc32c(0, &body).to_le_bytes(), &body].concat();
    let mut hosts = start::<List>(1);
    hosts.abort(1);
    std::fs::write(hosts.dir(1).join("recovery"), &bytes).unwrap();
    hosts.open(1);
    let report = run_recovery(&hosts[1], options(&[])).unwrap();
    assert_eq!(outcomes(&report), [(GroupId(7), Gone)]);
    hosts.abort(1);
    bytes[14] ^= 1;
    std::fs::write(hosts.dir(1).join("recovery"), &bytes).unwrap();
    assert_has(&hosts.try_open_with(1, |_| {}).unwrap_err().to_string(), "recovery is corrupt");
}

fn add_voter(hosts: &Hosts, group: GroupId, on: u64) {
    hosts[1].cluster().add_replica(group, HostId(on), ReplicaKind::Voter, None, TIMEOUT).wait().unwrap();
}

#[test]
fn a_child_regains_its_voters_if_the_catalog_hears_of_it_only_after_its_parent_has() {
    let mut hosts = start::<Counters>(4);
    hosts.create(G, "m", &[1, 4]).unwrap();
    hosts.abort(4);
    let _ = recover(&hosts, 1, &[4]);
    split(&hosts, G, OTHER, 50);
    [2, 3].into_iter().for_each(|id| add_voter(&hosts, G, id));
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    wait_for("three voters", || hosts[1].replica(OTHER).unwrap().membership().voters.len() == 3);
}

#[test]
fn a_child_regains_its_voters_if_only_the_catalog_shows_that_its_parent_has() {
    let mut hosts = start::<Counters>(5);
    hosts.create(G, "m", &[1, 5]).unwrap();
    hosts.abort(5);
    let _ = recover(&hosts, 1, &[5]);
    split(&hosts, G, OTHER, 50);
    let first = hosts[1].replica(G).unwrap().info().replica;
    [2, 3, 4].into_iter().for_each(|id| add_voter(&hosts, G, id));
    hosts[2].cluster().remove_replica(G, first, None, TIMEOUT).wait().unwrap();
    wait_for("the removal", || hosts[1].cluster().node().host().hosted_replica(G).is_none());
    hosts.close(1);
    until("the catalog", || hosts[2].cluster().init(InitOptions::default().rebuild([HostId(1)])).wait().ok());
    hosts.open(1);
    wait_for("three voters", || hosts[1].replica(OTHER).is_ok_and(|child| child.membership().voters.len() == 3));
}

#[test]
fn an_empty_replica_is_deleted_once_its_recovered_group_has_given_its_id_to_another() {
    let mut hosts = Hosts::start(4, |s| s.factory_with::<Counters>("m", |factory| factory.adopts(|_| true)));
    hosts.connected();
    hosts.finalized();
    hosts.create(G, "m", &[1, 2]).unwrap();
    hosts.abort(2);
    let _ = recover(&hosts, 1, &[2]);
    add_voter(&hosts, G, 3);
    let id = hosts[3].replica(G).unwrap().info().replica;
    hosts[4].start_replica(ReplicaStart::Join, group_config(G.0, id.0), Counters::default).unwrap();
    until("the catalog", || hosts[1].cluster().init(InitOptions::default()).wait().ok());
    let own = || hosts[4].cluster().node().host().hosted_replica(G).map(|own| own.replica);
    wait_for("the deletion", || own() != Some(id));
    assert_eq!(hosts[3].replica(G).unwrap().info().replica, id);
}

/// The catalog may hear of the child before it hears of the parent's new epoch.
#[test]
fn a_split_just_after_a_recovery_records_the_voters_that_the_child_must_regain() {
    let mut hosts = start::<Counters>(2);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(G, "m", &[1, 2]).unwrap();
    hosts.abort(2);
    let _ = recover(&hosts, 1, &[2]);
    until("the split", || hosts[1].cluster().split_group(G, OTHER, "m", &[50], TIMEOUT).wait().ok());
    assert_eq!(hosts[1].cluster().catalog(TIMEOUT).wait().unwrap().groups[&OTHER].voters, 2);
}

#[test]
fn a_group_on_a_lost_host_that_is_back_is_not_unknown_to_a_host_that_has_not_met_it() {
    let mut hosts = Hosts::in_memory(3, |setup| setup.factory::<Sum>("m"));
    hosts.connected();
    hosts.finalized();
    hosts.abort(3);
    let _ = recover(&hosts, 1, &[3]);
    let unknown = || hosts[2].cluster().locate_group(G, TIMEOUT).wait().err() == Some(PlacementError::UnknownGroup(G));
    wait_for("the denial", unknown);
    hosts.network().intercept(|from, to, _| [[2, 3], [3, 2]].contains(&[from, to]));
    hosts.wipe(3);
    hosts.open(3);
    let new = NewGroup::new(G, "m", [HostId(3)]).unreachable_hosts_max(1);
    until("the creation", || hosts[3].cluster().create_group(new.clone(), TIMEOUT).wait().ok());
    until("the search", || hosts[1].cluster().locate_group(G, TIMEOUT).wait().ok());
    let error = hosts[2].cluster().locate_group(G, std::time::Duration::from_secs(2)).wait().unwrap_err();
    assert_ne!(error, PlacementError::UnknownGroup(G));
}

#[test]
fn a_new_host_records_its_first_split_in_the_catalog() {
    let mut hosts = start::<Counters>(2);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts.create(G, "m", &[1]).unwrap();
    let new = hosts.add_host();
    until("the split", || hosts[new].cluster().split_group(G, OTHER, "m", &[50], TIMEOUT).wait().ok());
    let groups = hosts[1].cluster().catalog(TIMEOUT).wait().unwrap().groups;
    assert!(groups.contains_key(&OTHER), "{groups:?}");
}

#[test]
fn a_recovered_group_that_is_then_gone_can_be_deleted_without_a_catalog() {
    let mut hosts = start::<Sum>(3);
    hosts.create(G, "m", &[2, 3]).unwrap();
    hosts.abort(3);
    let _ = recover(&hosts, 1, &[3]);
    hosts.abort(2);
    let report = recover(&hosts, 1, &[2]);
    assert_eq!(outcomes(&report), [(G, Gone)]);
    assert!(report.groups[0].reason.as_ref().unwrap().contains("(at host 1)"), "{report:?}");
    hosts[1].cluster().delete_group(G, TIMEOUT).wait().unwrap();
    assert_eq!(outcomes(&recover(&hosts, 1, &[2])), []);
}
