//! Groups that share a store: replicas without state, unfinished splits in place, and recoveries.

use super::shared_store::{Fault, Keys, Store, own};
use crate::recoveries::run_recovery;
use longboat::RecoveryOutcome::{MayHaveLostWrites, Whole};
use longboat::*;
use std::time::Duration;
use testkit::*;

const PARENT: GroupId = GroupId(1);
const CHILD: GroupId = GroupId(2);
const TYPE: &str = "keys";

/// Hosts, and their stores by ID.
fn open(count: u64) -> (Hosts, Vec<Store>) {
    let stores = Vec::from_iter((0..=count).map(|_| Store::default()));
    let of_hosts = stores.clone();
    let hosts = Hosts::in_memory(count, move |setup| setup.factories.push(of_hosts[setup.id as usize].factory(TYPE)));
    hosts.finalized();
    (hosts, stores)
}

fn create(hosts: &Hosts, voters: u64) -> PendingPlacement<GroupLocation> {
    let new = NewGroup::new(PARENT, TYPE, (1..=voters).map(HostId)).first_command::<Keys>(&own(0..100));
    hosts[1].cluster().create_group(new, TIMEOUT)
}

/// Starts hosts. The first `voters` hosts run the parent, which has the keys 10 and 70.
fn start(count: u64, voters: u64) -> (Hosts, Vec<Store>) {
    let (hosts, stores) = open(count);
    create(&hosts, voters).wait().unwrap();
    [10, 70].into_iter().for_each(|key| write(&hosts, 1, PARENT, key));
    (1..=voters).for_each(|id| assert_eq!(hosts.read::<Keys>(id, PARENT), [10, 70]));
    (hosts, stores)
}

/// Writes are idempotent, so any failure is retried.
fn write(hosts: &Hosts, id: u64, group: GroupId, key: u64) {
    let attempt = || hosts.group::<Keys>(id, group).propose(key, Duration::from_secs(2)).ok()?.wait().ok();
    assert_eq!(until("a write", attempt), 1);
}

fn split(hosts: &Hosts) {
    until("the split", || {
        let done = hosts[1].cluster().split_group(PARENT, CHILD, TYPE, &[50], TIMEOUT).wait();
        (done.is_ok() || hosts[1].has_replica(CHILD)).then_some(())
    });
}

/// Compacts the parent's log on the hosts 1 and 2.
fn compact_parent(hosts: &Hosts) {
    for id in [1, 2] {
        hosts.read::<Keys>(id, PARENT);
        snapshot(&hosts[id].replica(PARENT).unwrap());
    }
}

fn recover(hosts: &Hosts, at: u64, lost: u64) -> Vec<(GroupId, RecoveryOutcome)> {
    recover_from_all(hosts, at, &[lost])
}

fn recover_from_all(hosts: &Hosts, at: u64, lost: &[u64]) -> Vec<(GroupId, RecoveryOutcome)> {
    let options = RecoverOptions::new(lost.iter().copied().map(HostId)).timeout(TIMEOUT);
    let report = run_recovery(&hosts[at], options).unwrap();
    report.groups.iter().map(|group| (group.group, group.outcome)).collect()
}

fn lead(hosts: &Hosts, id: u64) {
    wait_for("the leader", || {
        let parent = hosts[id].replica(PARENT).unwrap();
        parent.is_leader() || parent.transfer_leader(ReplicaId(id), TIMEOUT).is_ok_and(|asked| asked.wait().is_ok())
    });
}

fn move_replica(hosts: &Hosts, group: GroupId, from: u64, to: u64) -> PendingPlacement<ReplicaChange> {
    hosts[1].cluster().move_replica(group, ReplicaId(from), HostId(to), None, TIMEOUT)
}

/// Host 3 finds the child's snapshots obsolete, and has acknowledged key 80 in place of host 2. Host 1 is lost.
fn with_a_write_that_only_a_replica_without_state_has(meanwhile: impl FnOnce(&Hosts)) -> (Hosts, Vec<Store>) {
    let (mut hosts, stores) = start(4, 3);
    hosts.abort(3);
    split(&hosts);
    compact_parent(&hosts);
    stores[3].disturb(CHILD, Call::Recover, Fault::Obsolete);
    hosts.open(3);
    stores[3].wait_until_disturbed(CHILD, Call::Recover, 1);
    // No later snapshot replaces the entries that it gets from now on.
    [1, 2].into_iter().for_each(|id| stores[id].disturb(CHILD, Call::Save, Fault::Fails));
    meanwhile(&hosts);
    assert_eq!(hosts.read::<Keys>(2, CHILD), [70]);
    hosts.abort(2);
    write(&hosts, 1, CHILD, 80);
    hosts.abort(1);
    stores[2].heal();
    hosts.open(2);
    (hosts, stores)
}

#[test]
fn a_majority_serves_a_write_that_a_replica_without_state_has_acknowledged() {
    let (hosts, stores) = with_a_write_that_only_a_replica_without_state_has(|_| {});
    assert_eq!(hosts.read::<Keys>(2, CHILD), [70, 80]);
    stores[3].heal();
    assert_eq!(hosts.read::<Keys>(3, CHILD), [70, 80]);
}

#[test]
fn a_replica_without_state_supplies_its_log_across_a_membership_change() {
    let (hosts, _) = with_a_write_that_only_a_replica_without_state_has(|hosts| {
        let add = || hosts.group::<Keys>(1, CHILD).add_non_voting(ReplicaId(9), HostId(4), TIMEOUT).ok()?.wait().ok();
        until("the change", add);
    });
    assert_eq!(hosts.read::<Keys>(2, CHILD), [70, 80]);
}

#[test]
fn a_recovery_spares_a_majority_that_includes_a_replica_without_state() {
    let (hosts, _) = with_a_write_that_only_a_replica_without_state_has(|_| {});
    assert_eq!(recover(&hosts, 2, 1), []);
    assert_eq!(hosts.read::<Keys>(2, CHILD), [70, 80]);
}

/// Loses the hosts 3 to 5, once the group's logs on the other two are equal.
fn lose_three_of_five(hosts: &mut Hosts, group: GroupId) {
    let last = |id: u64| hosts[id].replica(group).unwrap().log_info(TIMEOUT).unwrap().wait().unwrap().last;
    wait_for("equal logs", || last(1) == last(2));
    (3..=5).for_each(|id| hosts.abort(id));
}

#[test]
fn choose_the_survivor_that_has_state() {
    // A stopped replica shows only in its replay that its first command is obsolete.
    for (occupied, is_stopped) in [(0..200, false), (50..60, true)] {
        let (mut hosts, stores) = open(5);
        stores[1].occupy(Some(0..200));
        create(&hosts, 5).wait().unwrap();
        write(&hosts, 2, PARENT, 10);
        assert_eq!(hosts.read::<Keys>(2, PARENT), [10]);
        stores[1].wait_until_disturbed(PARENT, Call::Recover, 2);
        lose_three_of_five(&mut hosts, PARENT);
        if is_stopped {
            hosts[1].stop_replica(PARENT).unwrap();
            wait_for("the stop", || hosts[1].replica(PARENT).is_err());
        }
        stores[1].occupy(Some(occupied));
        assert_eq!(recover_from_all(&hosts, 2, &[3, 4, 5]), [(PARENT, MayHaveLostWrites)]);
        assert_eq!(hosts.read::<Keys>(2, PARENT), [10]);
    }
}

#[test]
fn choose_a_sole_survivor_although_its_state_is_deferred() {
    let (mut hosts, stores) = open(3);
    stores[3].occupy(Some(0..200));
    create(&hosts, 3).wait().unwrap();
    stores[3].wait_until_disturbed(PARENT, Call::Recover, 1);
    (1..=2).for_each(|id| hosts.abort(id));
    assert_eq!(recover_from_all(&hosts, 3, &[1, 2]), [(PARENT, RecoveryOutcome::NotRecovered)]);
    stores[3].occupy(None);
    assert_eq!(recover_from_all(&hosts, 3, &[1, 2]), [(PARENT, MayHaveLostWrites)]);
    write(&hosts, 3, PARENT, 10);
}

#[test]
fn choose_beside_a_lagging_parent() {
    let (mut hosts, stores) = start(5, 5);
    lead(&hosts, 2);
    hosts[1].stop_replica(PARENT).unwrap();
    wait_for("the stop", || hosts[1].replica(PARENT).is_err());
    hosts[2].cluster().split_group(PARENT, CHILD, TYPE, &[50], TIMEOUT).wait().unwrap();
    stores[1].wait_until_disturbed(CHILD, Call::Recover, 2);
    write(&hosts, 2, CHILD, 80);
    lose_three_of_five(&mut hosts, CHILD);
    assert_eq!(recover_from_all(&hosts, 2, &[3, 4, 5]), [(PARENT, MayHaveLostWrites), (CHILD, MayHaveLostWrites)]);
    assert_eq!([PARENT, CHILD].map(|group| hosts.read::<Keys>(2, group)), [vec![10], vec![70, 80]]);
}

#[test]
fn a_recovery_refuses_a_parent_that_lacks_the_split_of_a_child_without_state() {
    let (mut hosts, stores) = start(3, 3);
    lead(&hosts, 1);
    hosts[3].stop_replica(PARENT).unwrap();
    wait_for("the stop", || hosts[3].replica(PARENT).is_err());
    split(&hosts);
    stores[3].wait_until_disturbed(CHILD, Call::Recover, 2);
    (1..=2).for_each(|id| hosts.abort(id));
    assert_eq!(recover_from_all(&hosts, 3, &[1, 2])[0], (PARENT, RecoveryOutcome::NotRecovered));
}

/// Loses one of two voters while a split is only in the other's log. Returns the survivor and the lost host.
fn lose_a_voter_in_mid_split(hosts: &mut Hosts) -> (u64, u64) {
    let (survivor, lost) = append_a_split_on_one_voter(hosts);
    hosts.abort(lost);
    (survivor, lost)
}

/// Returns the host that has the entry, and the other one, whose replica is stopped.
fn append_a_split_on_one_voter(hosts: &Hosts) -> (u64, u64) {
    let survivor = hosts.leader(PARENT);
    let (parent, lost) = (hosts[survivor].replica(PARENT).unwrap(), 3 - survivor);
    hosts[lost].stop_replica(PARENT).unwrap();
    wait_for("the stop", || hosts[lost].replica(PARENT).is_err());
    let last = || parent.log_info(TIMEOUT).unwrap().wait().unwrap().last;
    let (before, _split) = (last(), parent.split(CHILD, TYPE, &[50], TIMEOUT).unwrap());
    wait_for("the entry", || last() > before);
    (survivor, lost)
}

fn expect_both_halves(hosts: &mut Hosts, survivor: u64, lost: u64) {
    assert_eq!(recover(hosts, survivor, lost), [(PARENT, Whole), (CHILD, MayHaveLostWrites)]);
    for _ in 0..2 {
        assert_eq!([PARENT, CHILD].map(|group| hosts.read::<Keys>(survivor, group)), [[10], [70]]);
        hosts.restart(survivor);
    }
}

#[test]
fn a_recovery_splits_in_place() {
    let (mut hosts, _) = start(2, 2);
    let (survivor, lost) = lose_a_voter_in_mid_split(&mut hosts);
    expect_both_halves(&mut hosts, survivor, lost);
}

#[test]
fn a_recovery_finishes_an_interrupted_split_in_place() {
    let (mut hosts, stores) = start(2, 2);
    [1, 2].into_iter().for_each(|id| stores[id].disturb(PARENT, Call::Sync, Fault::Fails));
    let _split = hosts[hosts.leader(PARENT)].cluster().split_group(PARENT, CHILD, TYPE, &[50], TIMEOUT);
    let survivor = until("a split in the storage", || (1..=2).find(|id| stores[*id as usize].groups().len() == 2));
    stores[survivor as usize].wait_until_disturbed(PARENT, Call::Sync, 1);
    hosts.abort(3 - survivor);
    stores[survivor as usize].heal();
    expect_both_halves(&mut hosts, survivor, 3 - survivor);
}

#[test]
fn a_recovered_parent_keeps_the_keys_of_an_uncommitted_split_whose_child_was_deleted() {
    let config = |group: GroupId| GroupConfig { check_quorum: false, ..group_config(group.0, 0) };
    let mut hosts = Hosts::in_memory(2, move |s| s.factory_with::<Filed<Counters>>(TYPE, |new| new.config(config)));
    hosts.finalized();
    hosts.create(PARENT, TYPE, &[1, 2]).unwrap();
    assert_eq!(hosts.put::<Filed<Counters>>(hosts.leader(PARENT), PARENT, 70), 1);
    let (survivor, lost) = lose_a_voter_in_mid_split(&mut hosts);
    hosts.probe(survivor).fail(Call::ApplySplit);
    assert_eq!(recover(&hosts, survivor, lost)[0], (PARENT, RecoveryOutcome::NotRecovered));
    hosts[survivor].cluster().delete_group(CHILD, TIMEOUT).wait().unwrap();
    hosts.probe(survivor).clear();
    assert_eq!(recover(&hosts, survivor, lost), [(PARENT, Whole)]);
    assert_eq!(hosts.put::<Filed<Counters>>(survivor, PARENT, 70), 2);
}

#[test]
fn a_parent_is_not_whole_if_the_child_of_its_split_in_place_was_recovered_and_deleted() {
    let (mut hosts, stores) = start(2, 2);
    let (survivor, lost) = append_a_split_on_one_voter(&hosts);
    let parent = hosts.group::<Keys>(survivor, PARENT);
    let last = || parent.log_info(TIMEOUT).unwrap().wait().unwrap().last;
    let (before, _write) = (last(), parent.propose(20, TIMEOUT).unwrap());
    wait_for("a later entry", || last() > before);
    hosts.abort(lost);
    stores[survivor as usize].disturb(PARENT, Call::Apply, Fault::Fails);
    assert_eq!(recover(&hosts, survivor, lost), [(PARENT, RecoveryOutcome::NotRecovered), (CHILD, MayHaveLostWrites)]);
    hosts[survivor].cluster().delete_group(CHILD, TIMEOUT).wait().unwrap();
    stores[survivor as usize].heal();
    for _ in 0..2 {
        assert_eq!(recover(&hosts, survivor, lost), [(PARENT, MayHaveLostWrites)]);
        assert_eq!(hosts.read::<Keys>(survivor, PARENT), [10, 20]);
        hosts.restart(survivor);
    }
}

/// Splits while host 3 has this fault between its split in place and its child's first record.
fn with_an_unfinished_split(fault: Fault) -> (Hosts, Vec<Store>) {
    let (hosts, stores) = start(4, 3);
    lead(&hosts, 1);
    stores[3].disturb(PARENT, Call::Sync, fault);
    split(&hosts);
    stores[3].wait_until_disturbed(PARENT, Call::Sync, 1);
    assert_eq!(stores[3].groups(), [PARENT, CHILD]);
    (hosts, stores)
}

#[test]
fn a_parent_that_moves_away_in_mid_split_leaves_no_storage_of_its_child() {
    let (hosts, stores) = with_an_unfinished_split(Fault::Blocks);
    let parent = hosts[3].replica(PARENT).unwrap();
    let is_stalled =
        |status: ReplicaStatus| status.diagnoses.iter().any(|found| found.problem == Problem::MachineStalled);
    wait_for("the stall", || is_stalled(parent.status().unwrap().wait().unwrap()));
    let _moves = [CHILD, PARENT].map(|group| {
        let moving = move_replica(&hosts, group, 3, 4);
        wait_for("the move", || hosts[1].replica(group).unwrap().membership().removed.contains(&ReplicaId(3)));
        moving
    });
    wait_for("the parent to stop", || parent.log_info(TIMEOUT).is_err());
    stores[3].heal();
    wait_for("an empty store", || stores[3].groups().is_empty());
}

#[test]
fn removing_a_parents_data_after_a_restart_deletes_the_storage_of_its_unstarted_child() {
    let (mut hosts, stores) = with_an_unfinished_split(Fault::Fails);
    // Cut host 3 off, so that the child group cannot invite it and thereby create a replica there.
    hosts.partition(&[3]);
    hosts.restart(3);
    stores[3].wait_until_disturbed(PARENT, Call::Sync, 2);
    for group in [CHILD, PARENT].into_iter().filter(|group| hosts[3].has_replica(*group)) {
        drop(hosts[3].stop_replica(group));
        hosts[3].remove_data(group).unwrap().wait().unwrap();
    }
    assert_eq!(stores[3].groups(), []);
}

#[test]
fn a_replica_without_state_replaces_no_voter() {
    let (hosts, stores) = start(4, 3);
    stores[4].occupy(Some(0..200));
    let moving = move_replica(&hosts, PARENT, 3, 4);
    // The pauses between these attempts add up to many heartbeats.
    stores[4].wait_until_disturbed(PARENT, Call::Recover, 7);
    write(&hosts, 1, PARENT, 20);
    assert!(hosts[1].replica(PARENT).unwrap().membership().voters.contains(&ReplicaId(3)));
    stores[4].occupy(None);
    moving.wait().unwrap();
    assert_eq!(hosts.read::<Keys>(4, PARENT), [10, 20, 70]);
}

fn causes(hosts: &Hosts) -> String {
    let health = hosts[1].cluster().health(TIMEOUT).wait().unwrap();
    if health.healthy { String::new() } else { format!("{:?}", health.findings) }
}

#[test]
fn health_reports_a_replica_whose_recovery_is_deferred() {
    let (hosts, stores) = start(3, 2);
    stores[3].occupy(Some(0..200));
    let _adding = hosts[1].cluster().add_replica(PARENT, HostId(3), ReplicaKind::NonVoting, None, TIMEOUT);
    stores[3].wait_until_disturbed(PARENT, Call::Recover, 2);
    assert_has(&causes(&hosts), "host 3 reports");
    let status = hosts[3].replica(PARENT).unwrap().status().unwrap().wait().unwrap();
    assert_has(&status.diagnoses[0].cause, "group 999 has the keys");
    stores[3].occupy(None);
    wait_for("clean health", || causes(&hosts).is_empty());
}

#[test]
fn health_reports_a_voter_that_loads_its_snapshot() {
    let (mut hosts, stores) = start(3, 3);
    hosts.abort(3);
    write(&hosts, 1, PARENT, 20);
    compact_parent(&hosts);
    stores[3].disturb(PARENT, Call::Recover, Fault::Blocks);
    hosts.open(3);
    stores[3].wait_until_disturbed(PARENT, Call::Recover, 1);
    write(&hosts, 1, PARENT, 30);
    wait_for("its log", || {
        hosts[3].replica(PARENT).unwrap().info().commit >= hosts[1].replica(PARENT).unwrap().info().commit
    });
    let found = causes(&hosts);
    stores[3].heal();
    assert!(found.contains("catching up") || found.contains("stalled"), "{found}");
    wait_for("clean health", || causes(&hosts).is_empty());
}

#[test]
fn a_deferred_first_command_is_retried() {
    let (mut hosts, stores) = open(3);
    stores[3].occupy(Some(0..200));
    create(&hosts, 3).wait().unwrap();
    write(&hosts, 1, PARENT, 10);
    stores[3].wait_until_disturbed(PARENT, Call::Recover, 2);
    assert_has(&causes(&hosts), "host 3 reports");
    hosts.close(3);
    hosts.open(3);
    stores[3].occupy(None);
    assert_eq!(hosts.read::<Keys>(3, PARENT), [10]);
}

#[test]
fn a_deferred_claim_answers_its_proposer() {
    let (hosts, stores) = open(1);
    stores[1].occupy(Some(0..200));
    hosts.create(PARENT, TYPE, &[1]).unwrap();
    let claim = hosts.group::<Keys>(hosts.leader(PARENT), PARENT).propose(own(0..100), TIMEOUT).unwrap();
    stores[1].wait_until_disturbed(PARENT, Call::Recover, 2);
    stores[1].occupy(None);
    assert_eq!(claim.wait(), Ok(1));
}

#[test]
fn the_only_voter_with_state_is_not_removed() {
    let (hosts, stores) = open(3);
    [2, 3].into_iter().for_each(|id| stores[id].occupy(Some(50..60)));
    create(&hosts, 3).wait().unwrap();
    write(&hosts, 1, PARENT, 10);
    hosts[1].cluster().remove_replica(PARENT, ReplicaId(1), None, Duration::from_secs(2)).wait().unwrap_err();
    assert_eq!(hosts.read::<Keys>(1, PARENT), [10]);
    assert_eq!(hosts[1].replica(PARENT).unwrap().membership().voters.len(), 3);

    [2, 3].into_iter().for_each(|id| stores[id].occupy(None));
    hosts[1].cluster().remove_replica(PARENT, ReplicaId(1), None, TIMEOUT).wait().unwrap();
    assert_eq!(hosts.read::<Keys>(3, PARENT), [10]);
}
