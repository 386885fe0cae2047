//! Cleanup of unneeded snapshots, name collisions with new snapshots, and transfers that must be refused.

use crate::fixtures::{data_disk, request_snapshot};
use crate::single_host::{GROUP, outcome};
use crate::three_hosts::{Frame, ThreeHosts};
use crate::transfers::{answered, decoded, in_mid_transfer, led};
use bytes::Bytes;
use longboat_engine::mailbox::Command;
use longboat_engine::{SnapshotOutcome, Worker};
use longboat_io::Clock;
use longboat_raft::{HostId, Index, LogPos, ReplicaId, SnapshotMeta, Term};
use longboat_rsm::RequestError;
use longboat_transport::Lane;
use longboat_transport::wire::{Chunk, ChunkOutcome};
use std::path::Path;

#[test]
fn a_snapshot_that_is_received_again_outlives_the_removal_of_the_one_before() {
    let (mut three, _) = led(1);
    let index = three.one(1).host.steps[0].replicas().next().unwrap().core.handed();
    three.join(2);
    let now = three.clock.now();
    let two = three.one(2);
    // Load the replica, and queue the deletion of an unneeded snapshot at the same index in the paused pool.
    two.host.steps[0].run_round(now);
    two.pool_paused = true;
    two.host.steps[0].replicas().next().unwrap().discard_snapshot(&two.host.snapshots, index);
    three.pass(200);
    // Run every other job before the deletion.
    let jobs = std::sync::Arc::clone(&three.one(2).jobs);
    for _ in 0..200 {
        jobs.step_all_but_the_oldest();
        three.pass(1);
    }
    three.one(2).pool_paused = false;
    three.until("an install", |three| three.recorded(2) >= index);
    three.pass(20);
    assert!(three.files(2).contains(&three.recorded(2)), "the recorded snapshot was deleted");
    three.until_values(2, 0..300);
    assert_eq!(three.one(2).storage.lock().recovered, 1);
}

/// A snapshot has been received in full, but its message has not been delivered to Raft yet.
fn received_but_not_delivered() -> (ThreeHosts, Index, Vec<Command>) {
    let (mut three, _) = led(1);
    three.join(2);
    three.until("a transfer", |three| !three.one(2).host.shared.transfers.list().is_empty());
    let mut found = Vec::new();
    for _ in 0..2000 {
        three.pass_without_steps_of(2);
        found = three.files(2);
        if !found.is_empty() {
            break;
        }
    }
    (0..20).for_each(|_| three.pass_without_steps_of(2));
    let [index] = found[..] else { panic!("expected one snapshot: {found:?}") };
    let commands = three.one(2).host.shared.mailboxes.step(0).take_commands();
    assert!(commands.iter().any(|c| matches!(c, Command::Deliver { .. })), "the snapshot message must be queued");
    (three, index, commands)
}

#[test]
fn snapshot_received_for_a_stopped_replica_is_deleted() {
    let (mut three, index, commands) = received_but_not_delivered();
    let two = three.one(2);
    assert!(two.host.starter.stop(GROUP));
    commands.into_iter().for_each(|command| two.host.shared.command(0, command));
    three.pass(20);
    assert_eq!(three.files(2), [], "unrecorded snapshot {index} was not deleted");
}

#[test]
fn a_failed_save_leaves_no_trace_in_the_request_after_it() {
    let mut three = ThreeHosts::new(0, |_| {});
    three.put(0..10);
    let saved = three.save(1).unwrap();
    three.put(10..20);
    // With durable storage, a save does not block applies.
    three.one(1).storage.lock().is_durable = true;
    three.one(1).pool_paused = true;
    let shared = std::sync::Arc::clone(&three.one(1).shared);
    let ask = || request_snapshot(&shared);
    let first = ask();
    three.pass(5);
    three.put(20..30);
    let second = ask();
    // The second request is ignored because the first is in progress. The first is then aborted, and the worker gets
    // that result first.
    three.pass_without_steps_after_apply_of(1);
    assert!(shared.abort_snapshots());
    three.one(1).jobs.step_all();
    let mut ended = three.one(1).host.shared.mailboxes.step(0).take_commands();
    assert_eq!(
        ended.iter().filter(|c| matches!(c, Command::SnapshotSaved(..))).count(),
        2,
        "both requests must have ended"
    );
    ended.reverse();
    ended.into_iter().for_each(|command| three.one(1).host.shared.command(0, command));
    three.one(1).pool_paused = false;
    three.pass(5);
    assert_eq!(outcome(first), Err(RequestError::SnapshotAborted));
    assert_eq!(outcome(second), Ok(SnapshotOutcome::Ignored));
    let last: Index = three.one(1).host.steps[0].replicas().next().unwrap().snapshots().last_request();
    assert_eq!(last, saved, "the last request must be the last successful one");
}

#[test]
fn rejected_snapshot_is_deleted() {
    let (mut three, index, mut commands) = received_but_not_delivered();
    three.wires.filter(|_| None);
    for command in &mut commands {
        if let Command::Deliver { from, .. } = command {
            *from = HostId(9);
        }
    }
    commands.into_iter().for_each(|command| three.one(2).host.shared.command(0, command));
    three.pass(20);
    assert_eq!(three.files(2), [], "unrecorded snapshot {index} was not deleted");
    three.wires.open();
    three.until_values(2, 0..300);
}

#[test]
fn stream_is_accepted_only_from_its_senders_host() {
    let mut three = ThreeHosts::voters();
    let leader = three.leader();
    let (other, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    three.put_on(leader, 0..10);
    three.until_values(other, 0..10);
    // A chunk of a future snapshot that names the leader as its sender. Only the leader's host may send it.
    let pos = LogPos::new(Term(1), Index(1000));
    let chunk = Chunk {
        group: GROUP,
        history: three.one(other).shared.history(),
        from: ReplicaId(leader),
        to: ReplicaId(other),
        term: Term(9),
        meta: Some(Box::new(SnapshotMeta { pos, ..SnapshotMeta::default() })),
        stream_id: 77,
        offset: 0,
        total: 0,
        data: Bytes::from_static(b"no matter what"),
        last: false,
    };
    let bytes = Bytes::from(chunk.encode().concat());
    let from = |host| Frame { from: HostId(host), to: HostId(other), lane: Lane::Snapshot, bytes: bytes.clone() };
    three.one(other).pool_paused = true;
    three.wires.inject(from(third));
    three.pass(2);
    assert_eq!(three.one(other).host.shared.transfers.list(), []);
    three.wires.inject(from(leader));
    three.pass(2);
    assert_eq!(three.one(other).host.shared.transfers.list().len(), 1);
}

#[test]
fn only_the_receiving_host_can_refuse_a_transfer() {
    let (mut three, held) = in_mid_transfer();
    let frame = held.lock()[0].clone();
    let refused = answered(&frame, &decoded(&frame).unwrap(), ChunkOutcome::Refused);
    three.wires.inject(Frame { from: HostId(3), ..refused });
    three.pass(5);
    three.wires.open();
    three.until_values(2, 0..300);
    assert_eq!(three.one(1).storage.lock().views, 1, "a refusal from another host ended the transfer");
}

/// Each host's disk reserve.
const RESERVE: u64 = 4 << 20;

/// Two hosts with simulated disks.
fn simulated() -> ThreeHosts {
    let mut three = ThreeHosts::down(2, |_| {});
    three.disks = vec![data_disk(1), data_disk(2)];
    three.engine = |config| config.disk_reserve_bytes = RESERVE;
    three
}

#[test]
fn received_snapshot_leaves_disk_space_for_the_log() {
    let mut three = simulated();
    // Slow the transfer down, so that free space is checked while it runs.
    three.engine = |config| (config.disk_reserve_bytes, config.snapshot_receive_bytes_per_s) = (RESERVE, 1 << 20);
    three.begin();
    three.put(0..300);
    three.save(1).unwrap();
    three.join(2);
    three.until("a transfer", |three| !three.one(2).host.shared.transfers.list().is_empty());
    // The snapshot would use up almost all the free space.
    let disk = three.disks[1].clone();
    disk.fill_to(5 << 18);
    let free = move || disk.process().free_bytes(Path::new("/data")).unwrap();
    let least = (0..3000).map(|_| {
        three.pass(1);
        free()
    });
    let least = least.min().unwrap();
    assert!(least >= RESERVE / 8, "only {least} bytes were free");
    assert_eq!(three.files(2), []);
    three.disks[1].set_capacity(u64::MAX);
    three.until_values(2, 0..300);
}

/// A snapshot that does not fit must be refused at the start. Otherwise every attempt would write half of it and fail.
#[test]
fn a_snapshot_that_does_not_fit_is_not_begun() {
    let mut three = simulated();
    three.in_memory = true;
    three.begin();
    three.put(0..100);
    three.save(1).unwrap();
    three.wires.filter(|frame| (frame.lane != Lane::Snapshot).then_some(frame));
    three.join(2);
    three.pass(50);
    // The snapshot is 1 MiB, and a quarter of the reserve must stay free.
    three.disks[1].fill_to(RESERVE / 4 + (1 << 19));
    three.wires.open();
    // Lost chunks are resent after a second.
    for _ in 0..2500 {
        three.pass(1);
        let received = three.one(2).host.shared.transfers.list();
        assert!(received.is_empty(), "the transfer uses disk space that the log needs: {received:?}");
    }
    three.disks[1].set_capacity(u64::MAX);
    three.until_values(2, 0..100);
}
