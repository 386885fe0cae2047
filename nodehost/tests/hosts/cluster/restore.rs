//! Groups come back into a running cluster, and no key gets two owners.

mod recoveries;

use crate::recoveries::run_recovery;
use longboat::OnlineRestoreError as Refusal;
use longboat::RecoveryOutcome::{Gone, MayHaveLostWrites};
use longboat::RestoreOutcome::{Restored, Resumed};
use longboat::*;
use parking_lot::Mutex;
use std::io::{Read, Write};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

const G: GroupId = GroupId(1);
const CHILD: GroupId = GroupId(2);
const THIRD: GroupId = GroupId(3);

fn proceed(_: BackupProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

/// Starts hosts with the group `G`, whose counter for key 70 is 1.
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

fn back_up(hosts: &Hosts) -> TempDir {
    until("a complete backup", || {
        let (dir, options) = (temp_dir(), BackupOptions::default());
        let report = hosts[1].cluster().backup(&dir, options, proceed).wait();
        report.ok()?.manifest.is_complete().then_some(dir)
    })
}

fn only(groups: &[GroupId]) -> OnlineRestoreOptions {
    OnlineRestoreOptions::default().groups(groups.iter().copied()).timeout(TIMEOUT)
}

/// Restores online, and repeats the restore while an election on a busy machine leaves it undecided.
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

fn delete(hosts: &Hosts, at: u64, group: GroupId) {
    until("the deletion", || hosts[at].cluster().delete_group(group, TIMEOUT).wait().ok());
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
    let report = run_recovery(&hosts[at], options).unwrap();
    report.groups.into_iter().filter(|group| Some(group.group) != report.catalog).collect()
}

fn outcomes(groups: &[GroupRecovery]) -> Vec<(GroupId, RecoveryOutcome)> {
    groups.iter().map(|group| (group.group, group.outcome)).collect()
}

fn record(hosts: &Hosts, at: u64, group: GroupId) -> Option<GroupRecord> {
    until("the catalog", || hosts[at].cluster().group_record(group, TIMEOUT).wait().ok())
}

/// Makes every host report its groups, and every replica of the catalog apply the reports.
fn reconcile(hosts: &Hosts, at: u64) {
    until("the reports", || hosts[at].cluster().stray_replicas(TIMEOUT).wait().ok());
    let catalog = hosts[at].cluster().record().unwrap().group;
    let applied =
        || hosts.iter().filter_map(|host| Some(host.cluster().node().host().hosted_replica(catalog)?.applied));
    let written = applied().max();
    wait_for("the catalog's followers", || applied().min() >= written);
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
    until("the removal", || hosts[1].cluster().remove_replica(group, ReplicaId(3), None, TIMEOUT).wait().ok());
    wait_for("the data to go", || !hosts[3].has_replica(group));
    hosts[3].refuse_new_replicas(false);
}

for_each_kind! { Counters: a_deleted_group_comes_back_with_its_voters, }

fn a_deleted_group_comes_back_with_its_voters<M: TestMachine<Query = (), Answer = Shard>>() {
    let mut hosts = start_with::<M>(4, true, &[1, 2, 3]);
    hosts.create(CHILD, "m", &[2, 3, 4]).unwrap();
    let dir = back_up(&hosts);
    // The second round finds a tombstone from the first round, on a host that has restarted.
    for (at, epoch) in [(4, 2), (4, 3), (2, 4)] {
        hosts.put::<M>(hosts.leader(G), G, 71);
        delete(&hosts, 1, G);
        let planned = restore(&hosts, at, &dir, only(&[G]).dry_run(true)).unwrap();
        assert!(hosts.holders(G).is_empty() && record(&hosts, 1, G).unwrap().is_deleted());
        let report = restore(&hosts, at, &dir, only(&[G])).unwrap();
        for report in [&planned, &report] {
            let [group] = &report.groups[..] else { panic!("{report:?}") };
            assert_eq!((group.group, group.outcome, group.epoch.0, group.voters.len()), (G, Restored, epoch, 3));
            assert!(report.is_complete());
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
    hosts[1].cluster().create_group(new, TIMEOUT).wait().unwrap();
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
    let (dir, foreign) = (back_up(&hosts), back_up(&start(1, &[1])));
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
    assert_has(&refusal(&hosts, 1, &foreign, &[G]), "ClusterMismatch");
    assert_has(&refusal(&hosts, 1, &temp_dir(), &[G]), "Io");
    assert_has(&refusal(&hosts, 1, &dir, &[]), "Invalid");
    assert_has(&refusal(&hosts, 1, &dir, &[G, THIRD]), "NoSuchGroup");
    assert_has(&refusal(&hosts, 1, &dir, &[G, CHILD]), "GroupExists");
    hosts.iter().for_each(|host| host.refuse_new_replicas(true));
    assert_has(&refusal(&hosts, 2, &dir, &[G]), "NoHost");
    hosts.iter().for_each(|host| host.refuse_new_replicas(false));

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
    let moving =
        hosts[1].cluster().move_replica(G, hosts[1].replica(G).unwrap().info().replica, HostId(free), None, TIMEOUT);
    hosts.probe(free).wait_until_held();
    for dry_run in [true, false] {
        let group = &restore(&hosts, 1, &dir, only(&[G]).dry_run(dry_run)).unwrap().groups[0];
        assert_eq!((group.outcome, &group.voters), (Resumed, &voters));
    }
    hosts.probe(free).release();
    assert_eq!(moving.wait().unwrap().membership.voters.len(), 3);
}

#[test]
fn a_stopped_import_whose_group_serves_elsewhere_is_not_taken_for_its_only_voter() {
    let hosts = start_with::<Filed<Counters>>(3, true, &[1, 2, 3]);
    let dir = back_up(&hosts);
    delete(&hosts, 1, G);
    let _ = restore(&hosts, 1, &dir, only(&[G])).unwrap();
    // Like a replica that was just moved away, it has only the membership of its import.
    stop(&hosts, 1, G);
    let group = &restore(&hosts, 1, &dir, only(&[G])).unwrap().groups[0];
    assert_eq!((group.outcome, group.voters.len()), (Resumed, 3));
}

#[test]
fn an_import_whose_state_machine_fails_is_not_reported_as_restored() {
    let mut hosts = start_with::<Filed<Counters>>(2, true, &[1]);
    let dir = back_up(&hosts);
    delete(&hosts, 1, G);
    hosts.probe(1).fail(Call::Open);
    assert!(matches!(restore(&hosts, 1, &dir, only(&[G])), Err(Refusal::Interrupted(_))));
    hosts.probe(1).clear();
    hosts.probe(1).fail(Call::Recover);
    assert!(matches!(restore(&hosts, 2, &dir, only(&[G])), Err(Refusal::Interrupted(_))));
    let repeated = restore(&hosts, 2, &dir, only(&[G]));
    assert!(matches!(repeated, Err(Refusal::Interrupted(_))), "{repeated:?}");
    hosts.probe(1).clear();
    hosts.restart(1);
    assert_eq!(restore(&hosts, 1, &dir, only(&[G])).unwrap().groups[0].epoch, GroupEpoch(2));
    assert_eq!(hosts.put::<Filed<Counters>>(1, G, 70), 2);
}

#[test]
fn more_groups_than_a_batch_are_restored_with_progress() {
    let hosts = start(1, &[1]);
    let groups = Vec::from_iter((1..=70).map(GroupId));
    let create = |group: &GroupId| hosts[1].cluster().create_group(NewGroup::new(*group, "m", [HostId(1)]), TIMEOUT);
    Vec::from_iter(groups[1..].iter().map(create)).into_iter().for_each(|created| drop(created.wait().unwrap()));
    let dir = back_up(&hosts);
    let deletions = Vec::from_iter(groups.iter().map(|group| hosts[1].cluster().delete_group(*group, TIMEOUT)));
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
    let _ = restore(&hosts, 1, &before, only(&[G])).unwrap();
    assert_eq!(span(&hosts, 1, G), (0, 100));
    [CHILD, THIRD].into_iter().for_each(|group| assert_owned(restore(&hosts, 1, &after, only(&[group])), group, G));

    // A later epoch of the parent has given the same keys to another child.
    let sibling = GroupId(4);
    split(&hosts, 1, G, sibling, 40);
    delete(&hosts, 1, G);
    assert_owned(restore(&hosts, 1, &after, only(&[CHILD])), CHILD, sibling);
    assert_owned(restore(&hosts, 1, &after, only(&[G, CHILD])), G, sibling);
    delete(&hosts, 1, sibling);
    assert_eq!(restore(&hosts, 1, &after, only(&[G, CHILD, THIRD])).unwrap().groups.len(), 3);
}

#[test]
fn children_of_two_lives_of_a_parent_are_not_restored_together() {
    let hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 50);
    let early = back_up(&hosts);
    [G, CHILD].into_iter().for_each(|group| delete(&hosts, 1, group));
    let _ = restore(&hosts, 1, &before, only(&[G])).unwrap();
    split(&hosts, 1, G, THIRD, 40);
    let late = back_up(&hosts);
    [G, THIRD].into_iter().for_each(|group| delete(&hosts, 1, group));
    for [(first, its_dir), (second, dir)] in [[(CHILD, &early), (THIRD, &late)], [(THIRD, &late), (CHILD, &early)]] {
        let _ = restore(&hosts, 1, its_dir, only(&[first])).unwrap();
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
    hosts.roll_back_without(1, G, &before, &[2]);
    hosts.open(1);
    hosts.connected();
    split(&hosts, 2, G, THIRD, 40);
    let own = hosts.group::<Counters>(2, THIRD).replica();
    until("the move", || hosts[2].cluster().move_replica(THIRD, own, HostId(3), None, TIMEOUT).wait().ok());
    reconcile(&hosts, 1);
    hosts.abort(2);
    recover(&hosts, 1, &[2]);
    let refused = hosts[1].cluster().restore(&early, only(&[CHILD])).wait();
    assert!(matches!(refused, Err(Refusal::RelativeUnavailable { relative: G, .. })), "{refused:?}");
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

/// A range whose one command sets its span to the keys from `command / 256` to before `command % 256`, as a merge
/// would. Zero stands for no bound.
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
    let hosts = Hosts::in_memory(2, |s| s.factories.push(Factory::new("m", |_, _| Ok(Span::default()))));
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
    let listed = || match restore(&hosts, 1, &dir, all.clone()) {
        Err(OnlineRestoreError::OnlyDeleted(groups)) => groups,
        other => panic!("{other:?}"),
    };
    assert_eq!(listed(), [G, THIRD]);
    assert_owned(restore(&hosts, 1, &dir, only(&[G, THIRD])), G, CHILD);
    own(CHILD, 0, 20);
    assert_eq!(listed(), [THIRD]);
}

#[test]
fn a_group_that_moves_while_the_hosts_answer_is_not_taken_for_gone() {
    let hosts = start(5, &[4]);
    hosts.create(CHILD, "m", &[1]).unwrap();
    let dir = back_up(&hosts);
    until("the deletion", || hosts[1].cluster().delete_group(CHILD, TIMEOUT).wait().ok());
    assert_eq!(hosts.put::<Counters>(4, G, 70), 2);
    // Host 5 answers before the move, and host 4 after it.
    let held = Arc::new(Mutex::new(Some(Vec::new())));
    let queue = Arc::clone(&held);
    hosts.network().intercept(move |from, to, frame| {
        (from, to) == (1, 4) && queue.lock().as_mut().map(|queue| queue.push(frame.clone())).is_some()
    });
    let restoring = hosts[1].cluster().restore(&dir, OnlineRestoreOptions::default().timeout(TIMEOUT));
    std::thread::sleep(Duration::from_millis(200));
    until("the move", || hosts[4].cluster().move_replica(G, ReplicaId(1), HostId(5), None, TIMEOUT).wait().ok());
    wait_for("the old replica's deletion", || !hosts[4].has_replica(G));
    let frames = held.lock().take().unwrap();
    frames.into_iter().for_each(|frame| hosts.network().deliver(1, 4, frame));
    let outcome = restoring.wait();
    assert!(outcome.iter().flat_map(|report| &report.groups).all(|one| one.group != G), "{outcome:?}");
    assert_eq!(hosts.put::<Counters>(5, G, 70), 3);
}

#[test]
fn a_repeat_counts_no_voter_whose_host_was_wiped() {
    let mut hosts = start(5, &[3, 4, 5]);
    let dir = back_up(&hosts);
    until("the deletion", || hosts[1].cluster().delete_group(G, TIMEOUT).wait().ok());
    assert!(restore(&hosts, 3, &dir, only(&[G])).unwrap().is_complete());
    hosts[1].cluster().set_policy(PolicyChange::default().repair_after(None), TIMEOUT).wait().unwrap();
    let mut repeat_without = |id| {
        hosts.wipe(id);
        hosts.open(id);
        hosts.connected();
        restore(&hosts, 1, &dir, only(&[G]))
    };
    let report = repeat_without(5).unwrap();
    assert!(!report.is_complete() && report.groups[0].voters == [3, 4].map(HostId), "{report:?}");
    assert!(matches!(repeat_without(4), Err(Refusal::GroupExists { group: G, host: HostId(3) })));
}
