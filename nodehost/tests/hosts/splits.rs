//! Online splits, for each kind of state machine.

mod fileless;
mod in_place;
mod last_copy;
mod lineage;
mod refusals;
mod restarts;
pub(crate) mod shards;
mod shared_store;
mod survivors;

use lineage::replicas_know_their_children_after_replays_and_snapshots;
use longboat::*;
use shards::{CHILD, Kind, PARENT, Shards, TYPE, config};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use survivors::stale_exports_have_both_halves;
use testkit::*;

for_each_kind!(
    Counters:
    a_split_under_load_loses_no_write_and_sends_no_state,
    replaying_a_split_leaves_an_advanced_child_alone,
    a_split_that_fails_on_every_replica_finishes_after_a_crash,
    a_lagging_replica_catches_up_through_the_log_or_a_snapshot,
    a_refused_split_changes_nothing_also_on_replay,
    a_member_that_needs_a_snapshot_completes_the_quorum_in_mid_split,
    stale_exports_have_both_halves,
    replicas_know_their_children_after_replays_and_snapshots,
);

/// Starts a parent group whose counter is 1 for key 10, and 2 for key 70.
fn with_counts<M: Kind>() -> Shards<M> {
    let shards = Shards::<M>::start();
    assert_eq!([10, 70, 70].map(|key| shards.increment(1, PARENT, key)), [1, 1, 2]);
    shards
}

fn expect_halves<M: Kind>(shards: &Shards<M>, i: u64, count_of_70: u64) {
    shards.expect(i, PARENT, 0..50, &[(10, 1)]);
    shards.expect(i, CHILD, 50..KEYS, &[(70, count_of_70)]);
}

fn a_split_under_load_loses_no_write_and_sends_no_state<M: Kind>() {
    // No election timeout of the child can pass, so only the split gives it a leader.
    let shards = Shards::<M>::without_groups(600_000);
    shards.bootstrap(bootstrap(1..=3), 1..=3);
    let (done, writes) = (AtomicBool::new(false), AtomicU64::new(0));
    let write = |i: u64| {
        let mut counts = BTreeMap::new();
        for key in (i - 1..KEYS).step_by(21).cycle().take_while(|_| !done.load(Ordering::SeqCst)) {
            let at_parent = shards.increment(i, PARENT, key);
            let count = if at_parent == 0 { shards.increment(i, CHILD, key) } else { at_parent };
            assert_eq!(count, counts.insert(key, count).unwrap_or(0) + 1, "key {key}");
            writes.fetch_add(1, Ordering::SeqCst);
        }
        counts
    };
    let more_writes = || {
        let goal = writes.load(Ordering::SeqCst) + 30;
        wait_for("writes", || writes.load(Ordering::SeqCst) >= goal);
    };
    let (split, mut expected) = std::thread::scope(|scope| {
        let writers = [1, 2, 3].map(|i| scope.spawn(move || write(i)));
        let split = scope.spawn(|| {
            more_writes();
            let split = shards.split(nth_after(shards.leader(PARENT), 1), PARENT, CHILD, 50).unwrap();
            more_writes();
            split
        });
        let split = split.join();
        done.store(true, Ordering::SeqCst);
        (split.unwrap(), writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect::<BTreeMap<_, _>>())
    });
    let moved = Vec::from_iter(expected.split_off(&50));
    for i in 1..=3 {
        shards.expect(i, PARENT, 0..50, &Vec::from_iter(expected.clone()));
        shards.expect(i, CHILD, 50..KEYS, &moved);
        let child = shards.group(i, split.child);
        assert_eq!((child.info().first_index, child.info().snapshots_installed), (split.index.next(), 0));
        assert_eq!(shards.probe(i).count(Call::SaveSplit), 1);
        assert!(child.membership().hosts.values().all(|member| !member.store.is_zero()));
    }
}

fn replaying_a_split_leaves_an_advanced_child_alone<M: Kind>() {
    let mut shards = with_counts::<M>();
    shards.split(1, PARENT, CHILD, 50).unwrap();
    assert_eq!([PARENT, CHILD].map(|group| shards.increment(1, group, 70)), [0, 3]);
    (1..=3).for_each(|i| expect_halves(&shards, i, 3));
    shards.compact(1, CHILD);
    shards.compact(2, PARENT);
    shards.crash_all();
    (1..=3).for_each(|i| expect_halves(&shards, i, 3));
    assert!((1..=3).all(|i| shards.probe(i).count(Call::SaveSplit) == 1));
    // Both groups split again, at once.
    let pending = [(PARENT, 3, 5), (CHILD, 4, 60)]
        .map(|(parent, child, at)| shards.group(3, parent).split(GroupId(child), TYPE, &[at], TIMEOUT).unwrap());
    assert_eq!(pending.map(|split| split.wait().unwrap().child), [GroupId(3), GroupId(4)]);
    shards.crash_all();
    shards.expect(1, PARENT, 0..5, &[]);
    shards.expect(2, GroupId(3), 5..50, &[(10, 1)]);
    shards.expect(3, CHILD, 50..60, &[]);
    shards.expect(1, GroupId(4), 60..KEYS, &[(70, 3)]);
}

fn a_split_that_fails_on_every_replica_finishes_after_a_crash<M: Kind>() {
    for step in [Call::SaveSplit, Call::ApplySplit] {
        let mut shards = with_counts::<M>();
        (1..=3).for_each(|i| shards.probe(i).fail(step));
        let error = shards.split(shards.leader(PARENT), PARENT, CHILD, 50).unwrap_err();
        assert!(error.may_have_applied(), "{error}");
        shards.crash_all();
        (1..=3).for_each(|i| expect_halves(&shards, i, 2));
        (1..=3).for_each(|i| shards.compact(i, PARENT));
        let again = shards.split(1, PARENT, CHILD, 50).unwrap_err();
        assert!(matches!(again, RequestError::SplitRefused(SplitError::ChildExists { child: CHILD, .. })), "{again}");
    }
}

fn a_lagging_replica_catches_up_through_the_log_or_a_snapshot<M: Kind>() {
    for compacts in [false, true] {
        let mut shards = with_counts::<M>();
        shards.abort(3);
        shards.leader(PARENT);
        shards.split(1, PARENT, CHILD, 50).unwrap();
        assert_eq!(shards.increment(1, CHILD, 70), 3);
        if compacts {
            shards.read(2, PARENT);
            (1..=2).for_each(|i| shards.compact(i, PARENT));
        }
        shards.open(3);
        expect_halves(&shards, 3, 3);
        assert_eq!(shards.group(3, PARENT).info().snapshots_installed > 0, compacts);
        if compacts {
            assert_eq!(shards.probe(3).count(Call::SaveSplit), 0);
        }
        // Host 3 counts towards the child's quorum.
        shards.abort(1);
        shards.leader(CHILD);
        assert_eq!(shards.increment(3, CHILD, 70), 4);
    }
}

fn a_refused_split_changes_nothing_also_on_replay<M: Kind>() {
    let mut shards = with_counts::<M>();
    let refusal = SplitError::Machine(SplitRefusal::rejected("outside the range"));
    assert_eq!(shards.split(2, PARENT, CHILD, 200), Err(RequestError::SplitRefused(refusal)));
    assert_eq!(shards.increment(1, PARENT, 70), 3);
    shards.crash_all();
    for i in 1..=3 {
        shards.expect(i, PARENT, 0..KEYS, &[(10, 1), (70, 3)]);
        assert!(!shards.host(i).has_replica(CHILD));
    }
    shards.split(3, PARENT, CHILD, 50).unwrap();
    expect_halves(&shards, 1, 3);
}

fn a_member_that_needs_a_snapshot_completes_the_quorum_in_mid_split<M: Kind>() {
    let mut shards = with_counts::<M>();
    shards.abort(3);
    let leader = shards.leader(PARENT);
    assert_eq!(shards.increment(leader, PARENT, 70), 3);
    shards.read(3 - leader, PARENT);
    (1..=2).for_each(|i| shards.compact(i, PARENT));
    shards.probe(3 - leader).fail(Call::SaveSplit);
    let split = shards.group(leader, PARENT).split(CHILD, TYPE, &[50], TIMEOUT).unwrap();
    wait_for("the failure", || shards.host(3 - leader).replica(PARENT).is_err());
    shards.abort(3 - leader);
    shards.open(3);
    split.wait().unwrap();
    expect_halves(&shards, 3, 3);
}

#[test]
fn a_split_ends_if_its_child_was_removed_while_the_parent_was_down() {
    let mut shards = with_counts::<Counters>();
    let parent = shards.group(shards.leader(PARENT), PARENT);
    let before = parent.info().last_index;
    (1..=3).for_each(|i| shards.probe(i).fail(Call::ApplySplit));
    (1..=3).for_each(|i| shards.probe(i).hang(Call::CheckSplit));
    let split = parent.split(CHILD, TYPE, &[50], TIMEOUT).unwrap();
    wait_for("the commit", || (1..=3).all(|i| shards.group(i, PARENT).info().commit > before));
    (1..=3).for_each(|i| shards.probe(i).release());
    split.wait().unwrap_err();
    for i in 1..=3 {
        wait_for("the failure", || shards.host(i).replica(PARENT).is_err());
        shards.host(i).stop_replica(CHILD).unwrap();
        shards.host(i).remove_data(CHILD).unwrap().wait().unwrap();
    }
    shards.crash_all();
    shards.expect(1, PARENT, 0..50, &[(10, 1)]);
    shards.compact(1, PARENT);
}

#[test]
fn snapshots_and_membership_changes_wait_until_the_child_has_a_quorum() {
    let shards = with_counts::<Counters>();
    let leader = shards.leader(PARENT);
    let followers = [1, 2].map(|n| shards.probe(nth_after(leader, n)));
    followers.iter().for_each(|probe| probe.hang(Call::CheckSplit));
    let parent = shards.group(leader, PARENT);
    let split = parent.split(CHILD, TYPE, &[50], TIMEOUT).unwrap();
    // The leader has the child's only copy, and the parent accepts writes again.
    wait_for("the drop", || shards.increment(leader, PARENT, 99) == 0);
    let change = parent.remove(ReplicaId(nth_after(leader, 1)), TIMEOUT).unwrap().wait();
    let second = parent.split(GroupId(3), TYPE, &[5], Duration::from_secs(2)).unwrap().wait();
    let snapshot = parent.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap();
    let snapshot = snapshot.wait_timeout(Duration::from_millis(300));
    followers.iter().for_each(|probe| probe.release());
    assert_eq!(change, Err(RequestError::ConfigRefused(ChangeError::InFlight)));
    assert_eq!(second, Err(RequestError::SplitRefused(SplitError::InProgress)));
    let index = split.wait().unwrap().index;
    let saved = snapshot.expect_err("the snapshot waits").wait().unwrap();
    assert!(matches!(saved, SnapshotOutcome::Saved { index: at } if at > index), "{saved:?}");
}

#[test]
fn a_blank_child_that_has_voted_is_seeded_and_keeps_its_term() {
    let shards = with_counts::<Counters>();
    let leader = shards.leader(PARENT);
    let (blank, slow) = (nth_after(leader, 1), nth_after(leader, 2));
    [blank, slow].into_iter().for_each(|i| shards.probe(i).hang(Call::CheckSplit));
    let split = shards.group(leader, PARENT).split(CHILD, TYPE, &[50], TIMEOUT).unwrap();
    // The child's leader cannot send a snapshot that it does not have, so the joining replica stays blank.
    let first = shards.group(leader, CHILD);
    let files = shards.dir(leader).join("snapshots").join(CHILD.to_string());
    wait_for("the recovery", || first.info().applied > Index(0));
    let hidden = files.with_extension("hidden");
    std::fs::rename(&files, &hidden).unwrap();
    std::fs::write(&files, b"").unwrap();
    let joined = shards.start_replica(blank, CHILD, ReplicaStart::Join);
    let term = until("a vote", || joined.leader()).term;
    shards.probe(blank).release();
    let seeded = until("the seed", || Some(shards.group(blank, CHILD).info()).filter(|info| info.applied > Index(0)));
    shards.probe(slow).release();
    std::fs::remove_file(&files).unwrap();
    std::fs::rename(&hidden, &files).unwrap();
    assert!(seeded.term >= term, "{seeded:?} after term {term}");
    assert_eq!((seeded.snapshots_installed, shards.probe(blank).count(Call::SaveSplit)), (0, 1));
    split.wait().unwrap();
    expect_halves(&shards, blank, 2);
}

#[test]
fn a_witness_is_invited_and_completes_the_quorum() {
    let mut shards = Shards::<Counters>::without_groups(500);
    let start = bootstrap(1..=2).and_witness(ReplicaId(3), HostId(3));
    shards.host(3).start_witness(start.clone(), config(PARENT, 3)).unwrap();
    shards.bootstrap(start, 1..=2);
    assert_eq!([10, 70].map(|key| shards.increment(1, PARENT, key)), [1, 1]);
    shards.abort(2);
    shards.leader(PARENT);
    shards.split(3, PARENT, CHILD, 50).unwrap();
    assert_eq!(shards.increment(1, CHILD, 70), 2);
    assert!(shards.host(3).replica(CHILD).unwrap().membership().is_witness(ReplicaId(3)));
    shards.open(2);
    expect_halves(&shards, 2, 2);
}

#[test]
fn a_host_without_a_replica_splits_through_another() {
    let mut shards = with_counts::<Counters>();
    let outside = shards.add_host();
    assert_eq!(shards.split(outside, GroupId(9), CHILD, 50), Err(RequestError::GroupNotFound(GroupId(9))));
    let refusal = SplitError::Machine(SplitRefusal::rejected("outside the range"));
    assert_eq!(shards.split(outside, PARENT, CHILD, 0), Err(RequestError::SplitRefused(refusal)));
    assert_eq!(shards.split(outside, PARENT, CHILD, 50).unwrap().child, CHILD);
    (1..=3).for_each(|i| expect_halves(&shards, i, 2));
}

#[test]
fn a_parent_whose_hosts_are_down_is_not_reported_as_absent() {
    let mut shards = with_counts::<Counters>();
    let outside = shards.add_host();
    (1..=3).for_each(|i| shards.abort(i));
    let split = shards.host(outside).cluster().split_group(PARENT, CHILD, TYPE, &[50], Duration::from_secs(2)).wait();
    assert!(matches!(split, Err(RequestError::SplitRefused(SplitError::Unreachable(_)))), "{split:?}");
}

#[test]
fn a_refused_split_frees_its_id_before_every_replica_has_applied_it() {
    let shards = with_counts::<Counters>();
    let leader = shards.leader(PARENT);
    let lagging = nth_after(leader, 1);
    shards.probe(lagging).hang(Call::CheckSplit);
    let refused = shards.split(leader, PARENT, CHILD, 0);
    let commit = shards.group(leader, PARENT).info().commit;
    wait_for("the commit", || shards.group(lagging, PARENT).info().commit >= commit);
    let repeated = shards.split(leader, PARENT, CHILD, 50);
    shards.probe(lagging).release();
    let refusal = SplitError::Machine(SplitRefusal::rejected("outside the range"));
    assert_eq!(refused, Err(RequestError::SplitRefused(refusal)));
    assert_eq!(repeated.unwrap().child, CHILD);
    (1..=3).for_each(|i| expect_halves(&shards, i, 2));
}

#[test]
fn a_retry_that_crosses_a_split_and_a_restart_is_applied_once() {
    let mut shards = with_counts::<Counters>();
    let mut session = until("a session", || shards.group(1, PARENT).register_session(TIMEOUT).ok()?.wait().ok());
    let (before, after) = (session.begin().unwrap(), session.begin().unwrap());
    let send = |shards: &Shards<Counters>, series| {
        until("an answer", || shards.group(1, PARENT).propose_in(&session, series, 70, TIMEOUT).ok()?.wait().ok())
    };
    assert_eq!(send(&shards, before), 3);
    shards.split(1, PARENT, CHILD, 50).unwrap();
    shards.crash_all();
    assert_eq!([before, after].map(|series| send(&shards, series)), [3, 0]);
    expect_halves(&shards, 1, 3);
}

#[test]
fn replaying_a_split_does_not_bring_back_a_removed_child() {
    let mut shards = with_counts::<Counters>();
    shards.split(1, PARENT, CHILD, 50).unwrap();
    expect_halves(&shards, 3, 2);
    shards.host(3).stop_replica(CHILD).unwrap();
    shards.host(3).remove_data(CHILD).unwrap().wait().unwrap();
    shards.crash_all();
    shards.expect(3, PARENT, 0..50, &[(10, 1)]);
    assert!(!shards.host(3).has_replica(CHILD));
}

#[test]
fn an_on_disk_group_keeps_no_copy_of_its_state_after_a_split_or_a_move() {
    type Stored = Filed<Counters>;
    let on_request = |factory: Factory| factory.config(|group| GroupConfig { snapshot_entries: 0, ..config(group, 0) });
    let mut hosts = Hosts::start(4, move |host| host.factory_with::<Stored>(TYPE, on_request));
    hosts.finalized();
    hosts.create(PARENT, TYPE, &[1, 2, 3]).unwrap();
    assert_eq!(hosts.put::<Stored>(1, PARENT, 70), 1);
    until("the split", || hosts[1].cluster().split_group(PARENT, CHILD, TYPE, &[50], TIMEOUT).wait().ok());
    until("the move", || hosts[1].cluster().move_replica(CHILD, ReplicaId(3), HostId(4), None, TIMEOUT).wait().ok());
    for id in [1, 2, 4] {
        let dir = hosts.dir(id).join(format!("snapshots/{CHILD}/{id}"));
        wait_for("a snapshot that replaces the first", || {
            hosts.put::<Stored>(id, CHILD, 60);
            hosts.group::<Stored>(id, CHILD).info().snapshots_saved > 0 && count_files(&dir) == 1
        });
    }
    // The snapshot that replaced the first snapshot does not keep the application from compacting the log.
    let replica = hosts.group::<Stored>(2, CHILD);
    let (first, options) = (replica.info().first_index, SnapshotOptions::default().with_compaction_overhead(0));
    let outcome = replica.request_snapshot(options, TIMEOUT).unwrap().wait().unwrap();
    assert!(matches!(outcome, SnapshotOutcome::Saved { .. }) && replica.info().first_index > first, "{outcome:?}");
    // No further snapshot follows.
    let saved = |hosts: &Hosts| hosts.group::<Stored>(4, CHILD).info().snapshots_saved;
    let before = saved(&hosts);
    (0..20).for_each(|_| assert!(hosts.put::<Stored>(4, CHILD, 60) > 1));
    assert_eq!(saved(&hosts), before);
    hosts.restart(4);
    assert_eq!(hosts.put::<Stored>(4, CHILD, 70), 2);
}

#[test]
fn an_unrelated_group_on_an_absent_host_stops_its_parent_replica_before_the_drop() {
    let mut shards = with_counts::<Filed<Counters>>();
    shards.start_replica(3, CHILD, bootstrap([3]));
    shards.increment(3, CHILD, 1);
    shards.read(3, PARENT);
    let file = shards.storage(3).join(PARENT.to_string());
    let before = std::fs::read(&file).unwrap();
    shards.close(3);
    shards.leader(PARENT);
    shards.split(1, PARENT, CHILD, 50).unwrap();
    shards.open(3);
    wait_for("the stop", || shards.host(3).replica(PARENT).is_err());
    assert_eq!(std::fs::read(&file).unwrap(), before);
    expect_halves(&shards, 1, 2);
}
