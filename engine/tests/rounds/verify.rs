//! Consistency checks: comparing replicas at one index, and reporting the members that were not compared.

use crate::disk_list::{DiskList, hash_of};
use crate::fixtures::submit;
use crate::single_host::{MILLI, SingleHost, outcome, voters};
use crate::three_hosts::ThreeHosts;
use longboat_engine::{ConsistencyReport, NotCompared, ReplicaConfig};
use longboat_io::Clock;
use longboat_raft::{Body, CheckAnswer, ReplicaId};
use longboat_rsm::{OnDisk, Pending};
use longboat_transport::Lane;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const ALL: [ReplicaId; 3] = [ReplicaId(1), ReplicaId(2), ReplicaId(3)];

/// Starts a consistency check on host `id`, with this timeout.
fn compare(three: &mut ThreeHosts, id: u64, millis: u64) -> Pending<ConsistencyReport> {
    let deadline = three.clock.now().plus_nanos(millis * MILLI);
    three.one(id).shared.enqueue_check(deadline).expect("taken")
}

fn hashes(report: &ConsistencyReport) -> Vec<(ReplicaId, u64)> {
    report.hashes.iter().map(|(id, hash)| (*id, *hash)).collect()
}

/// Three voters that have applied 0..100. Also returns the leader and one follower.
fn filled() -> (ThreeHosts, u64, u64) {
    let mut three = ThreeHosts::voters();
    let leader = three.leader();
    three.put_on(leader, 0..100);
    (1..=3).for_each(|id| three.until_values(id, 0..100));
    (three, leader, leader % 3 + 1)
}

#[test]
fn replicas_are_compared_at_the_check_index_despite_later_writes() {
    let (mut three, ..) = filled();
    for (round, asked) in (1..=3).enumerate() {
        let before = three.values(asked);
        let pending = compare(&mut three, asked, 5000);
        // Keep writing while the check runs.
        let first = 100 + 100 * round as u64;
        let shared = Arc::clone(&three.one(asked).shared);
        for value in first..first + 100 {
            let deadline = three.clock.now().plus_nanos(5000 * MILLI);
            drop(submit::<OnDisk<DiskList>>(&shared, [value], deadline));
            three.pass(1);
        }
        let report = three.wait(pending).expect("the check is committed");
        assert_eq!(hashes(&report), ALL.map(|id| (id, hash_of(&before))), "asked on {asked}");
        assert!(report.is_equal() && report.not_compared.is_empty(), "{report:?}");
        (1..=3).for_each(|id| three.until_values(id, 0..first + 100));
    }
}

#[test]
fn a_replica_that_differs_is_named() {
    let (mut three, ..) = filled();
    three.one(2).storage.lock().values[7] += 1;
    let pending = compare(&mut three, 1, 5000);
    let report = three.wait(pending).expect("the check is committed");
    assert!(!report.is_equal() && report.not_compared.is_empty(), "{report:?}");
    assert_eq!(report.hashes[&ReplicaId(1)], report.hashes[&ReplicaId(3)]);
    assert_ne!(report.hashes[&ReplicaId(1)], report.hashes[&ReplicaId(2)]);
}

#[test]
fn storage_that_is_ahead_of_a_check_is_not_compared() {
    let (mut three, leader, third) = filled();
    three.wires.filter(move |frame| {
        let asks = frame.to.0 == third && frame.has(|body| matches!(body, Body::Check { .. }));
        (!asks).then_some(frame)
    });
    let pending = compare(&mut three, leader, 5000);
    three.put_on(leader, 100..200);
    three.until_values(third, 0..200);
    // After the restart, the log is replayed from its start, over storage that is already past the check.
    three.restart(third, |storage| storage);
    three.pass(50);
    three.wires.open();
    let report = three.wait(pending).expect("the check is committed");
    assert_eq!(report.not_compared, BTreeMap::from([(ReplicaId(third), NotCompared::Skipped)]));
    assert!(report.is_equal() && report.hashes.len() == 2, "{report:?}");
}

#[test]
fn a_replica_that_lags_is_compared_once_it_has_caught_up() {
    let (mut three, leader, third) = filled();
    three.wires.filter(move |frame| (frame.to.0 != third || frame.lane != Lane::Bulk).then_some(frame));
    let pending = compare(&mut three, leader, 5000);
    three.pass(100);
    let pending = pending.wait_timeout(Duration::ZERO).expect_err("the lagging replica has not been compared yet");
    three.wires.open();
    let report = three.wait(pending).expect("the check is committed");
    assert_eq!(hashes(&report).len(), 3, "{report:?}");
    assert!(report.is_equal());
}

#[test]
fn partial_report_is_returned_at_the_deadline() {
    let (mut three, leader, _) = filled();
    let (lags, down) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let applied = three.one(lags).shared.published.applied();
    let pending = compare(&mut three, leader, 500);
    // One follower helps commit the check and then crashes. The other follower never receives the check.
    three.wires.filter(move |frame| (frame.to.0 != lags || frame.lane != Lane::Bulk).then_some(frame));
    let before = three.clock.now();
    three.until("the check to be committed", |three| three.one(leader).shared.published.commit() > applied);
    three.kill(down);
    let report = three.wait(pending).expect("the check is committed");
    assert!(
        three.clock.now().nanos_since(before) >= 490 * MILLI,
        "the check must wait for the missing replicas until its deadline"
    );
    let why =
        BTreeMap::from([(ReplicaId(lags), NotCompared::Behind(applied)), (ReplicaId(down), NotCompared::Unreachable)]);
    assert_eq!(report.not_compared, why);
    assert_eq!(hashes(&report), [(ReplicaId(leader), hash_of(&(0..100).collect::<Vec<_>>()))]);
}

#[test]
fn replica_that_skipped_the_check_by_snapshot_reports_it() {
    let (mut three, leader, third) = filled();
    three.wires.isolate(third);
    let pending = compare(&mut three, leader, 60_000);
    three.put_on(leader, 100..200);
    for id in (1..=3).filter(|id| *id != third) {
        three.until_values(id, 0..200);
        three.save(id).expect("saved");
    }
    three.wires.open();
    let report = three.wait(pending).expect("the check is committed");
    assert_eq!(report.not_compared, BTreeMap::from([(ReplicaId(third), NotCompared::Skipped)]));
    assert!(report.is_equal() && report.hashes.len() == 2, "{report:?}");
    three.until_values(third, 0..200);
}

#[test]
fn lost_queries_and_responses_are_retried() {
    let (mut three, leader, _) = filled();
    let mut seen = 0;
    three.wires.filter(move |frame| {
        let lost = frame.has(|body| matches!(body, Body::Check { .. } | Body::CheckAnswer { .. }));
        seen += u32::from(lost);
        (!lost || seen > 6).then_some(frame)
    });
    let pending = compare(&mut three, leader, 5000);
    let report = three.wait(pending).expect("the check is committed");
    assert!(report.is_equal() && report.hashes.len() == 3, "{report:?}");
}

#[test]
fn quiesced_replica_keeps_no_hashes() {
    let mut lone = SingleHost::temporary();
    let config = ReplicaConfig { quiesce_after_nanos: 200 * MILLI, ..SingleHost::config(1) };
    let storage = crate::disk_list::Storage::default();
    let shared = lone.start_machine(config, voters(1), OnDisk(DiskList::on(&storage)));
    let answer = |lone: &mut SingleHost, index| {
        lone.hear(2, shared.epoch(), 2, 0, Body::Check { index });
        lone.listen(1);
        let answer = |body| if let Body::CheckAnswer { answer, .. } = body { Some(answer) } else { None };
        lone.said().into_iter().find_map(|m| answer(m.body)).expect("an answer")
    };
    lone.listen(150);
    let pending = shared.enqueue_check(lone.clock.now().plus_nanos(1000 * MILLI)).expect("taken");
    lone.listen(20);
    let index = outcome(pending).expect("committed").index;
    assert_eq!(answer(&mut lone, index), CheckAnswer::Hash(hash_of(&[])));
    assert_eq!(answer(&mut lone, index.next()), CheckAnswer::Behind(index));
    lone.listen(1000);
    assert_eq!(answer(&mut lone, index), CheckAnswer::Skipped);
}
