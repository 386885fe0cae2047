//! Cleanup of unneeded snapshots, name collisions with new ones, and transfers that must be refused.

use crate::alone::GROUP;
use crate::transfers::{answered, decoded, hold_chunks, led};
use crate::trio::{Frame, Trio};
use bytes::Bytes;
use longboat_engine::mailbox::Command;
use longboat_engine::{SnapshotOptions, SnapshotOutcome, Worker};
use longboat_io::Clock;
use longboat_io::sim::{SimDisk, SimDiskConfig};
use longboat_raft::{HostId, Index, LogPos, ReplicaId, SnapshotMeta, Term, Time};
use longboat_rsm::RequestError;
use longboat_transport::Lane;
use longboat_transport::wire::{Chunk, ChunkOutcome};
use std::path::Path;

#[test]
fn a_snapshot_that_is_received_again_outlives_the_removal_of_the_one_before() {
    let (mut trio, _) = led(1);
    let index = trio.one(1).host.steps[0].replicas().next().unwrap().core.handed();
    trio.join(2);
    let now = trio.clock.now();
    let two = trio.one(2);
    // Load the replica, and queue the deletion of an unneeded snapshot at the same index in the paused pool.
    two.host.steps[0].run_round(now);
    two.pool_stands = true;
    two.host.steps[0].replicas().next().unwrap().discard_snapshot(&two.host.snapshots, index);
    trio.pass(200);
    // Run every other job before the deletion.
    let jobs = std::sync::Arc::clone(&trio.one(2).jobs);
    for _ in 0..200 {
        jobs.step_all_but_the_oldest();
        trio.pass(1);
    }
    trio.one(2).pool_stands = false;
    trio.until("an install", |trio| trio.recorded(2) >= index);
    trio.pass(20);
    assert!(trio.files(2).contains(&trio.recorded(2)), "the recorded snapshot was deleted");
    trio.until_values(2, 0..300);
    assert_eq!(trio.one(2).storage.lock().recovered, 1);
}

/// A snapshot has been received in full, but its message has not been delivered to Raft yet.
fn received_but_not_delivered() -> (Trio, Index, Vec<Command>) {
    let (mut trio, _) = led(1);
    trio.join(2);
    trio.until("a transfer", |trio| !trio.one(2).host.shared.transfers.list().is_empty());
    let mut found = Vec::new();
    for _ in 0..2000 {
        trio.pass_without_steps_of(2);
        found = trio.files(2);
        if !found.is_empty() {
            break;
        }
    }
    (0..20).for_each(|_| trio.pass_without_steps_of(2));
    let [index] = found[..] else { panic!("expected one snapshot: {found:?}") };
    let commands = trio.one(2).host.shared.workers[0].take_commands();
    assert!(commands.iter().any(|c| matches!(c, Command::Deliver { .. })), "the snapshot message must be queued");
    (trio, index, commands)
}

#[test]
fn snapshot_received_for_a_stopped_replica_is_deleted() {
    let (mut trio, index, commands) = received_but_not_delivered();
    let two = trio.one(2);
    assert!(two.host.starter.stop(GROUP));
    commands.into_iter().for_each(|command| two.host.shared.command(0, command));
    trio.pass(20);
    assert_eq!(trio.files(2), [], "unrecorded snapshot {index} was not deleted");
}

#[test]
fn a_failed_save_leaves_no_trace_in_the_request_after_it() {
    let mut trio = Trio::new(0, |_| {});
    trio.put(0..10);
    let saved = trio.save(1).unwrap();
    trio.put(10..20);
    // With durable storage, a save does not block applies.
    trio.one(1).storage.lock().is_durable = true;
    trio.one(1).pool_stands = true;
    let shared = std::sync::Arc::clone(&trio.one(1).shared);
    let ask = || shared.enqueue_snapshot(SnapshotOptions::default(), Time(u64::MAX)).unwrap();
    let first = ask();
    trio.pass(5);
    trio.put(20..30);
    let second = ask();
    // The second request is ignored because the first is in progress. The first is then aborted, and the worker gets
    // that result first.
    trio.pass_without_steps_after_apply_of(1);
    assert!(shared.abort_snapshots());
    trio.one(1).jobs.step_all();
    let mut ended = trio.one(1).host.shared.workers[0].take_commands();
    assert_eq!(
        ended.iter().filter(|c| matches!(c, Command::SnapshotSaved(..))).count(),
        2,
        "both requests must have ended"
    );
    ended.reverse();
    ended.into_iter().for_each(|command| trio.one(1).host.shared.command(0, command));
    trio.one(1).pool_stands = false;
    trio.pass(5);
    let outcome = |pending: longboat_rsm::Pending<SnapshotOutcome>| crate::alone::outcome(pending);
    assert_eq!(outcome(first), Err(RequestError::SnapshotAborted));
    assert_eq!(outcome(second), Ok(SnapshotOutcome::Ignored));
    let last: Index = trio.one(1).host.steps[0].replicas().next().unwrap().snapshots().last_request();
    assert_eq!(last, saved, "the last request must be the last successful one");
}

#[test]
fn rejected_snapshot_is_deleted() {
    let (mut trio, index, mut commands) = received_but_not_delivered();
    trio.wires.filter(|_| None);
    for command in &mut commands {
        if let Command::Deliver { from, .. } = command {
            *from = HostId(9);
        }
    }
    commands.into_iter().for_each(|command| trio.one(2).host.shared.command(0, command));
    trio.pass(20);
    assert_eq!(trio.files(2), [], "unrecorded snapshot {index} was not deleted");
    trio.wires.open();
    trio.until_values(2, 0..300);
}

#[test]
fn stream_is_accepted_only_from_its_senders_host() {
    let mut trio = Trio::voters();
    let leader = trio.leader();
    let (other, third) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    trio.put_on(leader, 0..10);
    trio.until_values(other, 0..10);
    // A chunk of a future snapshot that names the leader as its sender. Only the leader's host may send it.
    let pos = LogPos::new(Term(1), Index(1000));
    let chunk = Chunk {
        group: GROUP,
        history: trio.one(other).shared.history(),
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
    let from = |host| {
        let bytes: Vec<u8> = chunk.encode().iter().flat_map(|part| part.to_vec()).collect();
        Frame { from: HostId(host), to: HostId(other), lane: Lane::Snapshot, bytes: bytes.into() }
    };
    trio.one(other).pool_stands = true;
    trio.wires.inject(from(third));
    trio.pass(2);
    assert_eq!(trio.one(other).host.shared.transfers.list(), []);
    trio.wires.inject(from(leader));
    trio.pass(2);
    assert_eq!(trio.one(other).host.shared.transfers.list().len(), 1);
}

#[test]
fn only_the_receiving_host_can_refuse_a_transfer() {
    let (mut trio, _) = led(1);
    let held = hold_chunks(&trio, 1);
    trio.join(2);
    trio.until("a chunk", |_| !held.lock().is_empty());
    let frame = held.lock()[0].clone();
    let refused = answered(&frame, &decoded(&frame).unwrap(), ChunkOutcome::Refused);
    trio.wires.inject(Frame { from: HostId(3), ..refused });
    trio.pass(5);
    trio.wires.open();
    trio.until_values(2, 0..300);
    assert_eq!(trio.one(1).storage.lock().views, 1, "a refusal from another host ended the transfer");
}

/// Each host's disk reserve.
const RESERVE: u64 = 4 << 20;

/// Two hosts with simulated disks.
fn simulated() -> Trio {
    let mut trio = Trio::down(2, |_| {});
    for seed in 1..=2 {
        let disk = SimDisk::new(seed, SimDiskConfig::default());
        disk.process().create_dir_all(Path::new("/data")).unwrap();
        disk.process().sync_dir(Path::new("/")).unwrap();
        trio.disks.push(disk);
    }
    trio.engine = |config| config.disk_reserve_bytes = RESERVE;
    trio
}

#[test]
fn received_snapshot_leaves_disk_space_for_the_log() {
    let mut trio = simulated();
    // Slow the transfer down, so that free space is checked while it runs.
    trio.engine = |config| (config.disk_reserve_bytes, config.snapshot_receive_bytes_per_s) = (RESERVE, 1 << 20);
    trio.begin();
    trio.put(0..300);
    trio.save(1).unwrap();
    trio.join(2);
    trio.until("a transfer", |trio| !trio.one(2).host.shared.transfers.list().is_empty());
    // The snapshot would use up almost all the free space.
    let disk = trio.disks[1].clone();
    disk.fill_to(5 << 18);
    let free = move || disk.process().free_bytes(Path::new("/data")).unwrap();
    let least = (0..3000).map(|_| {
        trio.pass(1);
        free()
    });
    let least = least.min().unwrap();
    assert!(least >= RESERVE / 8, "only {least} bytes were free");
    assert_eq!(trio.files(2), []);
    trio.disks[1].set_capacity(u64::MAX);
    trio.until_values(2, 0..300);
}

/// Otherwise every attempt would write half of the snapshot and fail.
#[test]
fn a_snapshot_that_does_not_fit_is_not_begun() {
    let mut trio = simulated();
    trio.in_memory = true;
    trio.begin();
    trio.put(0..100);
    trio.save(1).unwrap();
    trio.wires.filter(|frame| (frame.lane != Lane::Snapshot).then_some(frame));
    trio.join(2);
    trio.pass(50);
    // The snapshot is 1 MiB, and a quarter of the reserve must stay free.
    trio.disks[1].fill_to(RESERVE / 4 + (1 << 19));
    trio.wires.open();
    // Lost chunks are resent after a second.
    for _ in 0..2500 {
        trio.pass(1);
        let received = trio.one(2).host.shared.transfers.list();
        assert!(received.is_empty(), "the transfer uses disk space that the log needs: {received:?}");
    }
    trio.disks[1].set_capacity(u64::MAX);
    trio.until_values(2, 0..100);
}
