//! The safeguards of snapshot transfers, installs and recoveries. Each test fails if its safeguard is removed.

use crate::disk_list::Storage;
use crate::fixtures::{NEVER, request_change, submit};
use crate::list::List;
use crate::single_host::{GROUP, MILLI, SingleHost, outcome, replica_events};
use crate::three_hosts::{Frame, ThreeHosts, member};
use bytes::Bytes;
use longboat_engine::events::{Direction, SnapshotTransfer};
use longboat_engine::mailbox::{ApplyItem, ApplyTask, Command};
use longboat_engine::{AdminRequest, Compacted, LogHold, LogInfo, LogRequest, ReplicaEvent, SnapshotOptions};
use longboat_io::Clock;
use longboat_raft::{ConfigChange, HostId, Index, LogPos, ReplicaId, SnapshotMeta, Term, Time};
use longboat_rsm::{Pending, RequestError, Stage};
use longboat_transport::Lane;
use longboat_transport::wire::{Chunk, ChunkOutcome, ChunkStatus, SnapshotFrame};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tempfile::TempDir;

/// A leader whose snapshot spans several chunks, and whose log is compacted through that snapshot.
pub fn led(others: u64) -> (ThreeHosts, Index) {
    let mut three = ThreeHosts::new(others, |_| {});
    three.put(0..300);
    let index = three.save(1).unwrap();
    assert_eq!(three.start_index(1), index);
    (three, index)
}

/// Like [`led`], with a follower that has installed a snapshot.
pub fn installed() -> (ThreeHosts, Index) {
    let (mut three, index) = led(1);
    three.join(2);
    three.until_values(2, 0..300);
    (three, index)
}

pub fn decoded(frame: &Frame) -> Option<Chunk> {
    if frame.lane != Lane::Snapshot {
        return None;
    }
    match SnapshotFrame::decode(frame.bytes.clone()) {
        Ok(SnapshotFrame::Chunk(chunk)) => Some(chunk),
        _ => None,
    }
}

fn encoded(like: &Frame, chunk: &Chunk) -> Frame {
    Frame { bytes: chunk.encode().concat().into(), ..like.clone() }
}

/// Lets the first `from` chunks through, and holds back the rest in the returned list.
pub fn hold_chunks(three: &ThreeHosts, from: usize) -> Arc<Mutex<Vec<Frame>>> {
    let count = AtomicUsize::new(0);
    three.wires.hold(move |frame| decoded(frame).is_some() && count.fetch_add(1, Ordering::Relaxed) >= from)
}

/// A transfer to replica 2 in which the network withholds every chunk after the first. Also returns the withheld
/// frames.
pub fn in_mid_transfer() -> (ThreeHosts, Arc<Mutex<Vec<Frame>>>) {
    let (mut three, _) = led(1);
    let held = hold_chunks(&three, 1);
    three.join(2);
    three.until("a chunk", |_| !held.lock().is_empty());
    (three, held)
}

/// Builds the receiver's response to a chunk.
pub fn answered(frame: &Frame, chunk: &Chunk, outcome: ChunkOutcome) -> Frame {
    let Chunk { group, history, from: to, to: from, term, stream_id, .. } = *chunk;
    let (epoch, offset, no_space, window) = (history.epoch(), 0, false, 0);
    let status = ChunkStatus { group, epoch, from, to, term, stream_id, offset, outcome, no_space, window };
    Frame { from: frame.to, to: frame.from, bytes: status.encode().concat().into(), ..frame.clone() }
}

/// Joins replica 2 and sends it a snapshot, with its log writer paused so that the record is not written.
fn installed_and_not_recorded(three: &mut ThreeHosts, index: Index) {
    three.join(2);
    three.pass(5);
    three.one(2).writer_paused = true;
    three.until("files", |three| three.files(2).iter().any(|i| *i >= index));
    three.pass(50);
}

#[test]
fn entries_wait_while_a_state_machine_recovers() {
    let (mut three, index) = led(1);
    installed_and_not_recorded(&mut three, index);
    three.one(2).pool_paused = true;
    three.one(2).writer_paused = false;
    three.until("an install", |three| three.recorded(2) >= index);
    // The recovery is queued in the paused pool, while newly committed entries reach the host.
    three.put(300..310);
    three.pass(100);
    assert_eq!(three.values(2), Vec::<u64>::new());
    three.one(2).pool_paused = false;
    three.until_values(2, 0..310);
    assert_eq!(three.one(2).storage.lock().recovered, 1);
}

#[test]
fn a_state_is_not_replaced_by_an_older_one() {
    let (mut three, index) = installed();
    let installed = three.recorded(2);
    assert!(installed >= index);
    three.put(300..310);
    three.until_values(2, 0..310);
    let one = three.one(2);
    let meta = SnapshotMeta { pos: LogPos::new(Term(1), installed), ..SnapshotMeta::default() };
    let items = vec![ApplyItem::Recover(Box::new(meta))];
    // Queue another recovery from the installed snapshot, which is now older than the state.
    let shared = Arc::clone(&one.shared);
    one.host.shared.mailboxes.apply(0).push(&mut vec![ApplyTask { shared, items: items.into_iter().collect() }]);
    three.pass(20);
    let recovered = three.one(2).storage.lock().recovered;
    three.put(310..320);
    three.until_values(2, 0..320);
    assert_eq!(recovered, 1);
}

#[test]
fn one_view_is_sent_at_a_time() {
    let (mut three, _) = led(2);
    let held = hold_chunks(&three, 0);
    three.one(1).host.shared.events.listen();
    three.join(2);
    three.join(3);
    three.pass(300);
    assert!(!held.lock().is_empty());
    let failed = |(_, what)| matches!(what, ReplicaEvent::SnapshotSent { .. });
    assert!(!replica_events(&three.one(1).host.shared).any(failed), "a queued transfer was reported as failed");
    assert_eq!(three.one(1).storage.lock().live_max, 1);
    three.wires.open();
    three.until_values(2, 0..300);
    three.until_values(3, 0..300);
    assert_eq!(three.one(1).storage.lock().live_max, 1);
}

#[test]
fn machine_that_is_not_ready_is_retried() {
    let (mut three, _) = led(1);
    three.one(1).storage.lock().fails = 2;
    three.join(2);
    three.until_values(2, 0..300);
    assert_eq!(three.one(1).storage.lock().fails, 0);
}

/// The sender polls a busy receiver with empty chunks, and sends the same view once it has capacity.
#[test]
fn receiver_without_capacity_is_retried() {
    let (mut three, _) = led(1);
    let asked = Arc::new(Mutex::new(Vec::new()));
    let keeps = Arc::clone(&asked);
    three.wires.filter(move |frame| match decoded(&frame) {
        Some(chunk) => {
            if chunk.meta.is_some() && chunk.data.is_empty() {
                keeps.lock().push(frame.clone());
            }
            Some(answered(&frame, &chunk, ChunkOutcome::Busy))
        }
        None => Some(frame),
    });
    three.join(2);
    three.until("three polls", |_| asked.lock().len() == 3);
    // The receiver refuses the chunks sent before its Busy response, because it does not know their stream.
    let poll = asked.lock()[0].clone();
    three.wires.inject(answered(&poll, &decoded(&poll).unwrap(), ChunkOutcome::Refused));
    three.pass(5);
    assert_eq!(three.one(1).host.shared.transfers.list().len(), 1);
    three.wires.open();
    three.until_values(2, 0..300);
    assert_eq!(three.one(1).storage.lock().views, 1, "the transfer was restarted instead of resumed");
}

/// The rate limit admits one full chunk in nearly three seconds.
#[test]
fn a_receiver_that_is_slow_is_sent_nothing_twice() {
    let mut three = ThreeHosts::new(1, |_| {});
    three.engine = |config| config.snapshot_receive_bytes_per_s = 100_000;
    three.put(0..300);
    three.save(1).unwrap();
    let mut sent = 0;
    three.wires.filter(move |frame| {
        if let Some(chunk) = decoded(&frame).filter(|chunk| !chunk.data.is_empty()) {
            assert_eq!(chunk.offset, sent);
            sent += chunk.data.len() as u64;
        }
        Some(frame)
    });
    three.join(2);
    three.until_values(2, 0..300);
}

/// After a long wait the transfer releases its permit, and is retried later.
#[test]
fn transfer_waiting_for_capacity_releases_its_permit() {
    let (mut three, _) = led(1);
    three.wires.filter(move |frame| match decoded(&frame) {
        Some(chunk) => Some(answered(&frame, &chunk, ChunkOutcome::Busy)),
        None => Some(frame),
    });
    three.join(2);
    three.until("another view", |three| three.one(1).storage.lock().views > 1);
    three.wires.open();
    three.until_values(2, 0..300);
}

/// A cluster in which a snapshot stream has completed, and that stream's first chunk.
fn after_a_stream() -> (ThreeHosts, Frame, Index) {
    let (mut three, index) = led(1);
    let first = Arc::new(Mutex::new(None));
    let keeps = Arc::clone(&first);
    three.wires.filter(move |frame| {
        if decoded(&frame).is_some() {
            keeps.lock().get_or_insert_with(|| frame.clone());
        }
        Some(frame)
    });
    three.join(2);
    three.until_values(2, 0..300);
    let frame = first.lock().take().unwrap();
    (three, frame, index)
}

#[test]
fn stream_of_an_existing_snapshot_is_refused() {
    let (mut three, frame, _) = after_a_stream();
    three.pass(100);
    assert!(three.one(2).host.shared.transfers.list().is_empty());
    // Replay the same chunk, and then a chunk from another stream of the same snapshot.
    let other = Chunk { stream_id: 77, ..decoded(&frame).unwrap() };
    for late in [frame.clone(), encoded(&frame, &other)] {
        three.wires.inject(late);
        three.pass(2);
        assert_eq!(three.one(2).host.shared.transfers.list(), [], "a redundant stream took a receive permit");
    }
    three.put(300..305);
    three.until_values(2, 0..305);
}

#[test]
fn a_stream_of_an_older_snapshot_does_not_replace_a_newer_one() {
    let (mut three, held) = in_mid_transfer();
    let running = three.one(2).host.shared.transfers.list();
    assert_eq!(running.len(), 1);
    let frame = held.lock()[0].clone();
    let mut old = decoded(&frame).unwrap();
    let pos = LogPos::new(Term(1), Index(running[0].index.0 - 1));
    old.meta = Some(Box::new(SnapshotMeta { pos, ..SnapshotMeta::default() }));
    (old.offset, old.stream_id) = (0, 77);
    three.wires.inject(encoded(&frame, &old));
    three.pass(5);
    assert_eq!(three.one(2).host.shared.transfers.list(), running);
    three.wires.open();
    three.until_values(2, 0..300);
}

#[test]
fn file_that_differs_from_its_announcement_is_refused() {
    let (mut three, _) = led(1);
    let changed = AtomicUsize::new(0);
    three.wires.filter(move |frame| match decoded(&frame) {
        Some(mut chunk) if chunk.meta.is_some() && changed.fetch_add(1, Ordering::Relaxed) == 0 => {
            let meta = chunk.meta.as_mut().unwrap();
            meta.membership.removed.insert(ReplicaId(99));
            Some(encoded(&frame, &chunk))
        }
        _ => Some(frame),
    });
    three.join(2);
    three.until_values(2, 0..300);
    let membership = three.one(2).shared.membership();
    assert!(!membership.removed.contains(&ReplicaId(99)), "adopted a membership that is not in the snapshot file");
}

#[test]
fn log_after_a_snapshot_is_retained_during_its_install() {
    let (mut three, _held) = in_mid_transfer();
    let sent = three.one(1).host.shared.transfers.list()[0].index;
    three.put(300..320);
    three.save(1).unwrap();
    assert_eq!(three.start_index(1), sent, "compacted entries that the snapshot's receiver needs");
    let shared = Arc::clone(&three.one(1).shared);
    let asked: Pending<LogInfo> =
        shared.request(Time(u64::MAX), |reply| AdminRequest::Log(LogRequest::Info(reply))).unwrap();
    three.pass(2);
    let info = outcome(asked).unwrap();
    assert_eq!(info.held_by, LogHold::Install { index: sent });
    assert_eq!(info.slowest.map(|(id, has)| (id, has < sent)), Some((ReplicaId(2), true)));
    three.wires.open();
    three.until_values(2, 0..320);
    assert_eq!(three.one(2).storage.lock().recovered, 1, "the follower needed a second install");
    // The follower has caught up, so the log can be compacted.
    three.put(320..325);
    three.until_values(2, 0..325);
    let index = three.save(1).unwrap();
    assert_eq!(three.start_index(1), index);
}

#[test]
fn a_recovery_begins_when_its_record_is_durable() {
    let (mut three, index) = led(1);
    // The whole file has arrived, and Raft has accepted the snapshot.
    installed_and_not_recorded(&mut three, index);
    assert_eq!(three.one(2).storage.lock().recovered, 0, "recovered before the install record was durable");
    three.one(2).writer_paused = false;
    three.until_values(2, 0..300);
}

#[test]
fn storage_that_was_lost_is_filled_by_the_leader() {
    let (mut three, _) = installed();
    three.put(300..310);
    three.until_values(2, 0..310);
    three.save(2).unwrap();
    three.restart(2, |_| Storage::default());
    assert_eq!(three.values(2), Vec::<u64>::new());
    three.until_values(2, 0..310);
    three.put(310..320);
    three.until_values(2, 0..320);
    // After a restart with intact storage, the follower needs no snapshot.
    three.restart(2, |storage| storage);
    three.put(320..325);
    three.until_values(2, 0..325);
    assert_eq!(three.one(2).storage.lock().recovered, 1);
}

#[test]
fn a_save_that_an_install_has_overtaken_leaves_no_record() {
    let (mut three, _) = installed();
    three.put(300..305);
    three.until_values(2, 0..305);
    // A save waits in the pool of a partitioned follower, while the leader writes and compacts its log.
    three.one(2).pool_paused = true;
    let asked = three.one(2).shared.enqueue_snapshot(Default::default(), Time(u64::MAX)).unwrap();
    three.pass(5);
    three.wires.isolate(2);
    three.put(305..400);
    let newer = three.save(1).unwrap();
    three.wires.open();
    // Run the receive job first, so that the save runs after the install.
    three.until("an install", |three| {
        three.one(2).jobs.step_all_but_the_oldest();
        three.recorded(2) >= newer
    });
    three.one(2).pool_paused = false;
    three.until_values(2, 0..400);
    three.pass(50);
    assert!(asked.wait_timeout(std::time::Duration::ZERO).expect("resolved").is_err(), "the superseded save must fail");
    assert_eq!(three.files(2), [three.recorded(2)]);
    three.restart(2, |storage| storage);
    three.put(400..405);
    three.until_values(2, 0..405);
}

#[test]
fn snapshots_that_no_record_names_go_at_the_start() {
    let dir = TempDir::new().unwrap();
    drop(SingleHost::open(dir.path()));
    let replica_dir = dir.path().join("snapshots").join(GROUP.0.to_string()).join("1");
    for name in ["snapshot-7", "snapshot-9-1.tmp"] {
        std::fs::create_dir_all(replica_dir.join(name)).unwrap();
    }
    drop(SingleHost::open(dir.path()));
    assert!(!replica_dir.exists(), "snapshots left by a crash were not deleted");
}

#[test]
fn snapshot_restored_by_a_power_loss_is_deleted_at_startup() {
    let mut three = ThreeHosts::new(0, |config| config.compaction_overhead = 1000);
    three.put(0..10);
    let older = three.save(1).unwrap();
    let restore = three.copy_snapshot(1, older);
    three.put(10..20);
    let newer = three.save(1).unwrap();
    assert_eq!(three.files(1), [newer]);
    restore();
    three.restart(1, |storage| storage);
    three.pass(20);
    assert_eq!(three.files(1), [newer]);
}

#[test]
fn result_of_an_earlier_transfer_does_not_end_a_later_one() {
    let (mut three, _) = led(1);
    hold_chunks(&three, 2);
    three.join(2);
    three.until("a view", |three| three.one(1).storage.lock().views == 1);
    three.pass(50);
    // Deliver the result of a transfer that started in an earlier term and was delayed.
    let shared = Arc::clone(&three.one(1).shared);
    let former = Command::SnapshotSent { shared, to: ReplicaId(2), number: 0, ok: false };
    three.one(1).host.shared.mailboxes.step(0).command(former);
    three.pass(200);
    assert_eq!(three.one(1).storage.lock().views, 1, "a second transfer started while the first is running");
    three.put(300..320);
    let index = three.save(1).unwrap();
    assert!(three.start_index(1) < index, "compacted entries that the running transfer needs");
    three.wires.open();
    three.until_values(2, 0..320);
}

#[test]
fn discarding_a_received_snapshot_keeps_the_recorded_one() {
    let (mut three, index) = led(0);
    three.put(300..320);
    // A newer snapshot's record is submitted, but never becomes durable.
    three.one(1).writer_paused = true;
    let asked = three.one(1).shared.enqueue_snapshot(Default::default(), Time(u64::MAX)).unwrap();
    three.pass(50);
    // Discard a received snapshot that has the same index as the recorded snapshot.
    let one = three.one(1);
    let replica = one.host.steps[0].replicas().next().unwrap();
    replica.discard_snapshot(&one.host.snapshots, index);
    three.pass(50);
    assert!(three.files(1).contains(&index), "the recorded snapshot was deleted");
    drop(asked);
    three.restart(1, |storage| storage);
    three.pass(300);
    assert_eq!(three.recorded(1), index);
    three.check();
}

#[test]
fn requests_time_out_while_the_disk_is_stalled() {
    let (mut three, index) = led(1);
    installed_and_not_recorded(&mut three, index);
    three.one(1).writer_paused = true;
    let deadline = three.clock.now().plus_nanos(100 * MILLI);
    // The snapshot request waits for the install's record, and the compaction waits for its own record.
    let saved = three.one(2).shared.enqueue_snapshot(SnapshotOptions::default(), deadline).unwrap();
    let shared = Arc::clone(&three.one(1).shared);
    let compacted: Pending<Compacted> =
        shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Compact(None, reply))).unwrap();
    three.pass(110);
    let late = |stage| RequestError::Timeout { stage, may_have_applied: false };
    assert_eq!(outcome(saved), Err(late(Stage::Apply)));
    assert_eq!(outcome(compacted), Err(late(Stage::Disk)));
    (three.one(1).writer_paused, three.one(2).writer_paused) = (false, false);
    three.until_values(2, 0..300);
}

/// No entry is applied after the snapshot is corrupted, so only the corruption can trigger a new snapshot.
#[test]
fn corrupt_snapshot_is_replaced_before_it_is_sent() {
    let mut three = ThreeHosts::down(2, |_| {});
    three.in_memory = true;
    three.begin();
    drop(submit::<List>(&three.one(1).shared, 0..10, NEVER));
    three.pass(50);
    let index = three.save(1).unwrap();
    three.damage_snapshot(1, index);
    three.join(2);
    three.until("the follower's state", |three| three.one(2).shared.published.applied() >= index);
    three.check();
    assert_eq!(three.files(1), [index], "the replacement must have the same index");
}

#[test]
fn chunk_from_another_host_is_ignored() {
    let (mut three, held) = in_mid_transfer();
    let frame = held.lock()[0].clone();
    let mut chunk = decoded(&frame).unwrap();
    chunk.data = Bytes::from(vec![0; chunk.data.len()]);
    three.wires.inject(Frame { from: HostId(3), ..encoded(&frame, &chunk) });
    three.pass(5);
    three.wires.open();
    three.until_values(2, 0..300);
    assert_eq!(three.one(1).storage.lock().views, 1, "a chunk from another host broke the transfer");
}

#[test]
fn a_replica_that_stops_while_it_recovers_has_not_failed() {
    let (mut three, index) = led(1);
    installed_and_not_recorded(&mut three, index);
    // Leave the recovery queued in the paused pool.
    (three.one(2).pool_paused, three.one(2).writer_paused) = (true, false);
    three.until("a record", |three| three.recorded(2) >= index);
    three.pass(5);
    assert_eq!(three.one(2).storage.lock().recovered, 0);
    assert!(three.one(2).host.starter.stop(GROUP));
    three.pass(5);
    three.one(2).pool_paused = false;
    three.pass(20);
    assert!(three.one(2).host.shared.group(GROUP).is_none(), "the replica did not stop");
    three.check();
}

#[test]
fn transfer_reports_its_progress() {
    let mut three = ThreeHosts::new(1, |_| {});
    // At 4 KiB per value, this exceeds the interval between two progress events.
    three.put(0..4500);
    three.save(1).unwrap();
    three.one(1).host.shared.events.listen();
    three.join(2);
    three.one(2).host.shared.events.listen();
    three.until("a transfer in progress", |three| {
        let [sent, received] = [1, 2].map(|id| three.one(id).host.shared.transfers.list());
        let in_progress = |list: &[SnapshotTransfer]| list.iter().any(|t| t.bytes > 0 && t.total.is_none());
        in_progress(&sent) && in_progress(&received)
    });
    three.until_values(2, 0..4500);
    for (id, way) in [(1, Direction::Sending), (2, Direction::Receiving)] {
        let reported = replica_events(&three.one(id).host.shared).find_map(|(_, what)| match what {
            ReplicaEvent::SnapshotProgress(info) => Some(info),
            _ => None,
        });
        assert!(reported.is_some_and(|t| t.direction == way && t.bytes >= 16 << 20), "{reported:?}");
    }
}

#[test]
fn transfer_resumes_after_lost_chunks_and_responses() {
    let (mut three, _) = led(1);
    let count = AtomicUsize::new(0);
    let answers = AtomicUsize::new(0);
    // Drop chunks 2 and 3, and every second response.
    three.wires.filter(move |frame| {
        let lost = match decoded(&frame) {
            Some(_) => (1..3).contains(&count.fetch_add(1, Ordering::Relaxed)),
            None => frame.lane == Lane::Snapshot && answers.fetch_add(1, Ordering::Relaxed).is_multiple_of(2),
        };
        (!lost).then_some(frame)
    });
    three.join(2);
    three.until_values(2, 0..300);
    assert_eq!(three.one(1).storage.lock().views, 1, "the transfer must resume from the same view");
}

/// With the chunk's original checksum, the frame is rejected. With a recomputed checksum, as if the sender had read
/// corrupt data, only the file's own checksums detect the damage.
#[test]
fn snapshot_corrupted_in_transit_is_sent_again() {
    for is_summed in [false, true] {
        let (mut three, _) = led(1);
        let count = AtomicUsize::new(0);
        three.wires.filter(move |frame| {
            let third = decoded(&frame).filter(|_| count.fetch_add(1, Ordering::Relaxed) == 2);
            let Some(mut chunk) = third else { return Some(frame) };
            let mut data = chunk.data.to_vec();
            let middle = data.len() / 2;
            data[middle] ^= 1;
            if is_summed {
                chunk.data = Bytes::from(data);
                return Some(encoded(&frame, &chunk));
            }
            // A chunk's frame ends with its data.
            let fields = &frame.bytes[..frame.bytes.len() - data.len()];
            let bytes = Bytes::from([fields, &data[..]].concat());
            Some(Frame { bytes, ..frame })
        });
        three.join(2);
        three.until_values(2, 0..300);
        let bad_frames = three.one(2).host.shared.counters.bad_frames.load(Ordering::Relaxed);
        let was_restarted = three.one(1).storage.lock().views > 1;
        assert_eq!(
            (bad_frames, was_restarted),
            if is_summed { (0, true) } else { (1, false) },
            "the corruption was not detected as expected"
        );
    }
}

#[test]
fn stalled_stream_releases_its_permits_after_a_timeout() {
    let (mut three, _held) = in_mid_transfer();
    three.wires.filter(|frame| (frame.lane != Lane::Snapshot).then_some(frame));
    let begun = three.one(2).host.shared.transfers.list();
    three.pass(15_000);
    assert_eq!(three.one(2).host.shared.transfers.list(), begun);
    three.until("the receive permit to be released", |three| three.one(2).host.shared.transfers.list().is_empty());
    three.wires.open();
    three.until_values(2, 0..300);
    assert!(three.one(1).storage.lock().views >= 2);
}

#[test]
fn a_stream_survives_a_broken_transfer_and_compaction() {
    let (mut three, _held) = in_mid_transfer();
    for round in 0..5 {
        three.put(300 + round * 10..310 + round * 10);
        three.save(1).unwrap();
    }
    three.wires.open();
    three.until_values(2, 0..350);
    assert_eq!(three.one(1).storage.lock().views, 1);
}

#[test]
fn a_learner_is_promoted_while_it_receives() {
    let (mut three, _held) = in_mid_transfer();
    let pending = request_change(&three.one(1).shared, ConfigChange::add_voter(ReplicaId(2), member(2)), NEVER);
    three.pass(20);
    three.wires.open();
    three.until("a voter", |three| three.one(2).shared.membership().is_voter(ReplicaId(2)));
    three.put(300..310);
    three.until_values(2, 0..310);
    pending.wait_timeout(std::time::Duration::ZERO).expect("resolved").expect("promoted");
}

#[test]
fn a_sender_dies_and_another_leader_streams() {
    let mut three = ThreeHosts::voters();
    let old = three.leader();
    three.put_on(old, 0..10);
    let (next, behind) = (old % 3 + 1, (old + 1) % 3 + 1);
    three.until_values(behind, 0..10);
    three.until_values(next, 0..10);
    three.wires.isolate(behind);
    three.put_on(old, 10..300);
    three.until_values(next, 0..300);
    for id in [old, next] {
        three.save(id).unwrap();
    }
    let held = hold_chunks(&three, 1);
    three.until("a chunk", |_| !held.lock().is_empty());
    let begun = three.one(behind).host.shared.transfers.list();
    assert_eq!((begun.len(), begun[0].host), (1, HostId(old)));
    three.kill(old);
    // The new leader's stream replaces the dead leader's stream, which would otherwise be kept for half a minute.
    three.wires.open();
    assert_eq!(three.leader(), next);
    let from = three.clock.0.load(Ordering::Relaxed);
    three.until_values(behind, 0..300);
    assert!(three.clock.0.load(Ordering::Relaxed) - from < 10_000 * MILLI);
    three.put_on(next, 300..310);
    three.until_values(behind, 0..310);
}
