//! Which peers a host trusts, and how a replica is stopped and removed.

use crate::fixtures::{heartbeat, request_change};
use crate::single_host::{GROUP, MILLI, SingleHost, outcome, voters};
use crate::three_hosts::member;
use longboat_engine::{AdminRequest, Changed, Replacement, ReplicaConfig, Start, StartError, Transferred, Worker};
use longboat_io::Clock;
use longboat_raft::{
    Body, ConfigChange, EntryKind, GroupEpoch, HostId, Index, LogPos, Membership, Origin, ReplicaId, RunBuilder,
    StoreId, Term, TransferAnswer, TransferOutcome, TransferRefused,
};
use longboat_rsm::{Pending, RequestError};
use longboat_transport::wire::{HostHeartbeat, HostMessage, QuiescedSum, Starts, StoppedReplica};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The smallest election timeout of the replicas, in milliseconds.
const ELECTION_MS: u64 = 100;

/// The ids of the leader transfer requests sent since the last call.
fn transfer_requests(lone: &SingleHost) -> Vec<u64> {
    let question = |body| if let Body::Transfer { question, .. } = body { Some(question) } else { None };
    lone.said().into_iter().filter_map(|m| question(m.body)).collect()
}

#[test]
fn response_to_an_earlier_request_does_not_end_a_later_transfer() {
    let mut lone = SingleHost::temporary();
    let (three, shared) = (ReplicaId(3), lone.start(1, voters(3)).expect("starts"));
    lone.hear(2, shared.epoch(), 2, 5, heartbeat(0));
    lone.listen(2);
    assert_eq!(shared.leader(), Some((Term(5), ReplicaId(2))));
    let deadline = lone.clock.now().plus_nanos(5000 * MILLI);
    let ask = || -> Pending<Transferred> {
        shared.request(deadline, |reply| AdminRequest::Transfer(three, reply)).expect("taken")
    };
    let answer = |lone: &SingleHost, question, outcome| {
        let answer = TransferAnswer::Ended(outcome);
        lone.hear(2, shared.epoch(), 2, 0, Body::TransferAnswer { to: three, question, answer });
    };
    let first = ask();
    lone.listen(2);
    let asked = transfer_requests(&lone);
    assert_eq!(asked.len(), 1, "{asked:?}");
    answer(&lone, asked[0], TransferOutcome::TimedOut);
    lone.listen(2);
    let error = outcome(first).expect_err("the transfer timed out");
    assert!(matches!(error, RequestError::TransferFailed(_)), "{error}");
    // Request the same target again. A duplicate response and a refusal then arrive for the first request.
    let second = ask();
    lone.listen(2);
    let again = transfer_requests(&lone);
    assert_eq!(again.len(), 1, "{again:?}");
    answer(&lone, asked[0], TransferOutcome::TimedOut);
    let refused = TransferAnswer::Refused(TransferRefused::Busy(three));
    lone.hear(2, shared.epoch(), 2, 0, Body::TransferAnswer { to: three, question: asked[0], answer: refused });
    lone.listen(2);
    let second = second.wait_timeout(Duration::ZERO).expect_err("a stale response must not end the second transfer");
    answer(&lone, again[0], TransferOutcome::TargetGone);
    lone.listen(2);
    outcome(second).expect_err("the target is gone");
}

#[test]
fn host_with_a_late_poller_still_suspects_dead_peers() {
    let mut lone = SingleHost::temporary();
    lone.start(1, voters(3)).expect("starts");
    let suspected = |lone: &SingleHost, host| lone.host.shared.peers.is_suspected(HostId(host));
    lone.listen(5);
    // A long pause of this host must not make it suspect its peers.
    lone.sleep(100 * ELECTION_MS);
    lone.poll();
    assert!(!suspected(&lone, 2) && !suspected(&lone, 3), "a peer was suspected because this host paused");
    for _ in 0..20 {
        lone.sleep(ELECTION_MS * 6 / 10);
        lone.arrive(2, HostMessage::Differing(Vec::new()).encode());
        lone.poll();
    }
    assert!(suspected(&lone, 3), "a peer that never sent anything must be suspected");
    assert!(!suspected(&lone, 2), "suspected a peer that sends in every round");
}

#[test]
fn host_with_a_stalled_disk_stops_sending_heartbeats() {
    let mut lone = SingleHost::temporary();
    lone.start(1, voters(3)).expect("starts");
    lone.listen(3 * ELECTION_MS);
    assert!(lone.host_heartbeats() > 8, "expected four heartbeats per election timeout to each of two hosts");
    // Mark a write as started, as the log writer does. The writer does not run, so the write never completes.
    lone.host.shared.peers.writing_since.store(lone.clock.now().0, Ordering::Relaxed);
    let idle = |lone: &mut SingleHost, millis| {
        for _ in 0..millis {
            lone.sleep(1);
            lone.poll();
        }
    };
    idle(&mut lone, ELECTION_MS);
    assert!(lone.host_heartbeats() > 0, "heartbeats stopped for a write that is only slow");
    idle(&mut lone, ELECTION_MS / 2);
    lone.host_heartbeats();
    idle(&mut lone, 5 * ELECTION_MS);
    assert_eq!(lone.host_heartbeats(), 0, "sent heartbeats with a stalled disk");
    lone.host.shared.peers.writing_since.store(0, Ordering::Relaxed);
    idle(&mut lone, ELECTION_MS);
    assert!(lone.host_heartbeats() > 0, "heartbeats must resume with the disk");
}

/// If the failed host answered other messages, its peers would consider it alive, and would never wake the quiesced
/// groups that it led.
#[test]
fn host_with_a_failed_store_answers_only_rollback_checks() {
    let mut lone = SingleHost::temporary();
    lone.start(1, voters(3)).expect("starts");
    lone.listen(ELECTION_MS);
    lone.host.shared.fail("planned");
    lone.listen(5);
    lone.said_to_hosts();
    // The peer reports a different set of quiesced replicas.
    let led = QuiescedSum { count: 7, sum: 77 };
    for _ in 0..10 {
        let heartbeat = HostHeartbeat { incarnation: 1, interval_nanos: 25 * MILLI, led, ..HostHeartbeat::default() };
        lone.arrive(2, HostMessage::Heartbeat(heartbeat).encode());
        lone.listen(25);
    }
    assert_eq!(lone.said_to_hosts(), []);
    lone.arrive(2, HostMessage::RollbackCheck { store: lone.store, incarnation: 1, place: 0 }.encode());
    lone.poll();
    assert_eq!(lone.said_to_hosts().len(), 1, "rollback checks must be answered, or its next incarnation is fenced");
}

#[test]
fn peer_is_not_suspected_for_the_time_before_it_shared_a_group() {
    let mut lone = SingleHost::temporary();
    lone.start(1, voters(3)).expect("starts");
    lone.connect(4, StoreId(44));
    lone.listen(20 * ELECTION_MS);
    let members = Arc::new(Membership::from_voters([1, 4].map(|id| (ReplicaId(id), member(id)))));
    lone.start_with(SingleHost::config_of(2), Start::Bootstrap(members)).expect("starts");
    lone.listen(ELECTION_MS / 2);
    let suspected = |lone: &SingleHost| lone.host.shared.peers.is_suspected(HostId(4));
    assert!(!suspected(&lone), "suspected a host for the time before it shared a group");
    lone.listen(2 * ELECTION_MS);
    assert!(suspected(&lone), "a host that shares a group must send heartbeats");
}

/// The peer's clock used to be ahead, and so were its incarnation numbers.
#[test]
fn wiped_host_is_accepted_regardless_of_its_clock() {
    let mut lone = SingleHost::temporary();
    let shared = lone.start(1, voters(3)).expect("starts");
    lone.connect_as(2, StoreId(20), 1000);
    lone.connect_as(2, StoreId(21), 5);
    lone.connect_as(2, StoreId(21), 6);
    let known = lone.host.shared.stores.standing(HostId(2)).expect("the peer is known");
    let answer =
        HostMessage::RollbackReply { asked: known.incarnation, place: known.place, incarnation: 6, follows: true };
    lone.arrive(2, answer.encode());
    // A new replica on the wiped host requests a vote.
    let last = LogPos::new(Term(5), Index(100));
    lone.hear(2, shared.epoch(), 2000, 6, Body::RequestVote { pre: false, transfer: true, last });
    lone.listen(2);
    assert_eq!(shared.published.term().0, 6);
}

#[test]
fn transfer_waiting_for_a_leader_does_not_spin_the_worker() {
    let mut lone = SingleHost::temporary();
    let shared = lone.start(1, voters(3)).expect("starts");
    lone.hear(2, shared.epoch(), 2, 5, heartbeat(0));
    lone.listen(2);
    let deadline = lone.clock.now().plus_nanos(60_000 * MILLI);
    let ask = |reply| AdminRequest::Transfer(ReplicaId(3), reply);
    let asked: Pending<Transferred> = shared.request(deadline, ask).expect("taken");
    // The leader stops sending heartbeats.
    lone.listen(5 * ELECTION_MS);
    assert_eq!(shared.leader(), None);
    let busy_rounds = (0..100).filter(|_| {
        lone.sleep(1);
        let now = lone.clock.now();
        lone.host.steps[0].run_round(now).did
    });
    let busy_rounds = busy_rounds.count();
    assert!(busy_rounds < 20, "the worker was busy in {busy_rounds} of 100 rounds");
    drop(asked.wait_timeout(Duration::ZERO).expect_err("the transfer must keep waiting for a leader"));
}

#[test]
fn message_is_accepted_only_from_its_senders_host() {
    let mut lone = SingleHost::temporary();
    let shared = lone.start(1, voters(3)).expect("starts");
    lone.hear(3, shared.epoch(), 2, 5, heartbeat(0));
    lone.listen(2);
    assert_eq!(shared.leader(), None, "accepted a message from replica 2 that came from host 3");
    lone.hear(2, shared.epoch(), 2, 5, heartbeat(0));
    lone.listen(2);
    assert_eq!(shared.leader(), Some((Term(5), ReplicaId(2))));
}

#[test]
fn a_message_of_another_history_is_dropped() {
    let mut lone = SingleHost::temporary();
    let shared = lone.start(1, voters(3)).expect("starts");
    lone.hear(2, GroupEpoch(shared.epoch().0 + 1), 2, 5, heartbeat(0));
    lone.listen(2);
    assert_eq!(shared.leader(), None, "accepted a message from another history");
    lone.hear(2, shared.epoch(), 2, 5, heartbeat(0));
    lone.listen(2);
    assert!(shared.leader().is_some());
}

#[test]
fn joining_replica_adopts_the_epoch_of_its_first_message() {
    let mut lone = SingleHost::temporary();
    let shared = lone.start(1, Start::Join).expect("starts");
    let hear = |lone: &mut SingleHost, epoch: u64, term| {
        let from = epoch.min(4) + 1;
        lone.hear(from, GroupEpoch(epoch), from, term, heartbeat(0));
        lone.listen(2);
        (shared.epoch(), shared.leader())
    };
    assert_eq!(shared.registration(), Err(RequestError::NoLeader), "a session id issued now could predate an import");
    let led = |epoch, term| (GroupEpoch(epoch), Some((Term(term), ReplicaId(epoch + 1))));
    assert_eq!(hear(&mut lone, 1, 5), led(1, 5), "must adopt the first epoch, from before the quorum loss");
    assert_eq!(hear(&mut lone, 3, 5), led(3, 5));
    assert_eq!(hear(&mut lone, 2, 7), led(3, 5), "went back to a superseded epoch");
    assert_eq!(hear(&mut lone, u64::MAX, 8).0, longboat_engine::EPOCH_MAX, "the epoch must be capped at EPOCH_MAX");
}

/// Simulator seed 2161: while stopping, a replica appended a config change after its last sealed batch.
#[test]
fn replica_stopped_while_proposing_a_change_can_restart() {
    let mut lone = SingleHost::temporary();
    let shared = lone.start(1, voters(1)).expect("starts");
    lone.listen(300);
    let deadline = lone.clock.now().plus_nanos(5000 * MILLI);
    let what = Replacement { old: ReplicaId(1), new: ReplicaId(2), member: member(2) };
    // Both requests arrive in one round, so the change is ready to be proposed just as the replica stops.
    let _asked: Pending<Changed> = shared.request(deadline, |reply| AdminRequest::Replace(what, reply)).expect("taken");
    assert!(lone.host.starter.stop(GROUP));
    lone.listen(5);
    lone.start(1, Start::Restart).expect("the stopped replica's state is fully stored");
    lone.listen(300);
}

/// A notice that a replica is not running, from a host that has started `count` replicas.
fn gone(epoch: GroupEpoch, replica: u64, count: u64) -> bytes::Bytes {
    let as_of = Starts { incarnation: 1, count };
    HostMessage::Gone(vec![StoppedReplica { group: GROUP, epoch, replica: ReplicaId(replica), as_of }]).encode()
}

/// Starts a follower of replica 2 and quiesces it.
fn quiesced_follower(lone: &mut SingleHost) -> GroupEpoch {
    let config = ReplicaConfig { quiesce_after_nanos: 50 * MILLI, ..SingleHost::config(1) };
    let epoch = lone.start_with(config, voters(3)).expect("starts").epoch();
    let mut empty = RunBuilder::new();
    empty.push(EntryKind::Empty, 0, b"");
    let run = empty.seal(Term(5), Index(1), Origin { replica: ReplicaId(2), start: 0 });
    let runs = std::iter::once(run).collect();
    lone.hear(2, epoch, 2, 5, Body::Append { prev: LogPos::ZERO, commit: Index(1), runs });
    lone.listen(3);
    let last = LogPos::new(Term(5), Index(1));
    lone.hear(2, epoch, 2, 5, Body::Quiesce { round: 1, last, commit: Index(1) });
    lone.listen(5);
    assert_eq!(lone.host.shared.peers.quiesced.load(Ordering::Relaxed), 1, "the follower did not quiesce");
    epoch
}

#[test]
fn stop_notice_is_accepted_only_from_the_replicas_host() {
    let mut lone = SingleHost::temporary();
    let epoch = quiesced_follower(&mut lone);
    lone.arrive(3, gone(epoch, 2, 0));
    lone.arrive(2, gone(GroupEpoch(epoch.0 + 1), 2, 0));
    lone.listen(5);
    assert!(is_quiesced(&lone), "woken by a notice from another host or epoch");
    lone.arrive(2, gone(epoch, 2, 0));
    lone.listen(5);
    assert!(!is_quiesced(&lone), "the follower must wake when its leader has stopped");
}

/// A heartbeat from host 2, which has started `count` replicas and has none quiesced.
fn host_heartbeat(count: u64) -> bytes::Bytes {
    let heartbeat =
        HostHeartbeat { incarnation: 1, interval_nanos: 25 * MILLI, starts: count, ..HostHeartbeat::default() };
    HostMessage::Heartbeat(heartbeat).encode()
}

/// Advances time while host 2 sends heartbeats. Returns the host messages sent meanwhile.
fn run_with_heartbeats(lone: &mut SingleHost, count: u64, millis: u64) -> Vec<HostMessage> {
    let mut said = Vec::new();
    for _ in 0..millis.div_ceil(25) {
        lone.arrive(2, host_heartbeat(count));
        lone.listen(25);
        said.extend(lone.said_to_hosts());
    }
    said
}

/// Starts a single voter with a learner on host 2. That host reports the learner as stopped, so the group quiesces.
fn leader_without_its_learner(lone: &mut SingleHost) -> GroupEpoch {
    let config = ReplicaConfig { quiesce_after_nanos: 50 * MILLI, ..SingleHost::config(1) };
    let shared = lone.start_with(config, voters(1)).expect("starts");
    run_with_heartbeats(lone, 5, 300);
    let change = ConfigChange::add_learner(ReplicaId(7), member(2));
    let changed = request_change(&shared, change, lone.after(5000));
    run_with_heartbeats(lone, 5, 100);
    outcome(changed).expect("changed");
    assert!(!is_quiesced(lone), "quiesced without waiting for the learner");
    lone.arrive(2, gone(shared.epoch(), 7, 5));
    run_with_heartbeats(lone, 5, 200);
    assert!(is_quiesced(lone), "the group must quiesce without its stopped learner");
    shared.epoch()
}

fn is_quiesced(lone: &SingleHost) -> bool {
    lone.host.shared.peers.quiesced.load(Ordering::Relaxed) == 1
}

/// Simulator seed 1510: the leader was awake when it learned that its learner had started, so there was nothing to
/// wake. It then quiesced without the learner, which knew no member to contact.
#[test]
fn leader_wakes_for_a_member_that_started_while_it_quiesced() {
    let mut lone = SingleHost::temporary();
    let epoch = leader_without_its_learner(&mut lone);
    let asks = |said: &[HostMessage]| said.iter().any(|m| matches!(m, HostMessage::Digest(_)));
    let tell = |lone: &mut SingleHost, notice| {
        lone.arrive(2, notice);
        lone.listen(5);
        assert!(!is_quiesced(lone), "a stop notice must wake the leader");
    };
    assert!(!asks(&run_with_heartbeats(&mut lone, 5, 200)), "a stopped replica must not trigger a digest exchange");
    // A repeated notice wakes the leader. Then host 2 starts a replica, which may be the learner.
    tell(&mut lone, gone(epoch, 7, 5));
    let said = run_with_heartbeats(&mut lone, 6, 300);
    assert!(!is_quiesced(&lone) || asks(&said), "the leader would never contact the learner");
    // Repeat in reverse order: the host heartbeat that reports a replica start arrives before the older stop notice.
    tell(&mut lone, gone(epoch, 7, 6));
    assert!(
        !asks(&run_with_heartbeats(&mut lone, 6, 300)) && is_quiesced(&lone),
        "the group must quiesce if another replica started"
    );
    lone.arrive(2, host_heartbeat(7));
    tell(&mut lone, gone(epoch, 7, 6));
    let said = run_with_heartbeats(&mut lone, 7, 300);
    assert!(!is_quiesced(&lone) || asks(&said), "the leader trusted a stale stop notice");
    // A restarted host may report a lower start count.
    let as_of = Starts { incarnation: 2, count: 0 };
    let notice = StoppedReplica { group: GROUP, epoch, replica: ReplicaId(7), as_of };
    tell(&mut lone, HostMessage::Gone(vec![notice]).encode());
    assert!(
        !asks(&run_with_heartbeats(&mut lone, 7, 300)) && is_quiesced(&lone),
        "a notice from a later incarnation must count as newer"
    );
}

/// An import was interrupted, or abandoned when the other hosts came back. Its replica is empty but has the next epoch.
#[test]
fn replica_without_a_membership_supersedes_no_epoch() {
    let mut lone = SingleHost::temporary();
    let shared = lone.start(1, Start::Join).expect("starts");
    lone.hear(2, GroupEpoch(2), 2, 5, heartbeat(0));
    lone.listen(2);
    assert_eq!(shared.epoch(), GroupEpoch(2));
    lone.said_to_hosts();
    lone.hear(3, GroupEpoch(1), 3, 5, heartbeat(0));
    lone.listen(50);
    let ended = |m: &HostMessage| matches!(m, HostMessage::Gone(_));
    assert!(!lone.said_to_hosts().iter().any(ended), "this notice would stop the group's only live members");
}

#[test]
fn end_of_an_epoch_is_accepted_only_from_a_members_host() {
    let mut lone = SingleHost::temporary();
    let shared = lone.start(1, voters(3)).expect("starts");
    let gone = |epoch: u64| gone(GroupEpoch(epoch), 1, 0);
    lone.arrive(9, gone(shared.epoch().0 + 1));
    lone.arrive(2, gone(shared.epoch().0));
    lone.arrive(2, gone(shared.epoch().0 - 1));
    lone.listen(5);
    assert_eq!(shared.refusal(), None, "stopped by a non-member's notice, or one without a later epoch");
    lone.arrive(2, gone(shared.epoch().0 + 1));
    lone.listen(5);
    assert_eq!(shared.refusal(), Some(RequestError::Superseded));
}

#[test]
fn group_cannot_restart_until_its_removal_completes() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut lone = SingleHost::open(dir.path());
    lone.start(1, voters(1)).expect("starts");
    lone.listen(300);
    assert!(lone.host.starter.stop(GROUP));
    lone.listen(2);
    let removed = lone.host.starter.remove_data(GROUP).expect("stopped");
    // The tombstone is not written yet.
    lone.step();
    let error = lone.start(2, Start::Join).expect_err("the tombstone is not durable");
    assert!(matches!(error, StartError::BeingRemoved(GROUP)), "{error}");
    lone.listen(2);
    let error = lone.start(2, Start::Join).expect_err("the files are not deleted");
    assert!(matches!(error, StartError::BeingRemoved(GROUP)), "{error}");
    lone.run_jobs();
    outcome(removed).expect("removed");
    assert!(matches!(lone.start(1, voters(1)), Err(StartError::Removed { .. })));
    lone.start(2, Start::Join).expect("starts with another replica id");
    lone.listen(10);
    drop(lone);
    let found = SingleHost::open(dir.path()).found.clone();
    assert_eq!((found[0].removed, found[0].bootstrap.replica), (false, ReplicaId(2)));
}
