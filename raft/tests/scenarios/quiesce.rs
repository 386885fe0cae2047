//! Quiescing and waking: replicas never stay quiesced while they disagree.

use crate::cluster::*;
use longboat_raft::*;

const NEVER: Time = Time(u64::MAX);
pub const IDLE: u64 = 3 * HEARTBEAT;

/// A group with quiescence, pre-vote and check-quorum enabled, and one committed write.
pub fn idle_group(members: &[u64]) -> Cluster {
    let mut c = Cluster::with(members, |config| {
        config.quiesce_after_nanos = IDLE;
        config.pre_vote = true;
        config.check_quorum = true;
    });
    c.elect(members[0]);
    c.write(members[0], &["a"]);
    c
}

/// An idle group whose replicas have all quiesced.
pub fn quiesced_group(members: &[u64]) -> Cluster {
    let mut c = idle_group(members);
    c.pass(3 * IDLE);
    assert_eq!(quiesced(&mut c), members);
    c
}

pub fn quiesced(c: &mut Cluster) -> Vec<u64> {
    c.nodes.iter().filter(|(_, n)| n.core.is_quiesced()).map(|(n, _)| *n).collect()
}

pub fn quiesce_request(c: &Cluster, to: u64) -> Message {
    let request = c.net.iter().find(|m| m.to == id(to) && matches!(m.body, Body::Quiesce { .. }));
    request.expect("a quiesce request").clone()
}

/// Three voters whose leader has sent quiesce requests, which are still in flight.
pub fn about_to_quiesce() -> Cluster {
    let mut c = idle_group(&[1, 2, 3]);
    run_until_quiesce_requested(&mut c);
    c
}

pub fn run_until_quiesce_requested(c: &mut Cluster) {
    for _ in 0..1000 {
        c.run_timers_after(1, HEARTBEAT);
        if c.count_in_flight(|m| matches!(m.body, Body::Quiesce { .. })) > 0 {
            return;
        }
        c.settle();
    }
    panic!("leader 1 never sent a quiesce request");
}

#[test]
fn idle_group_quiesces_and_sets_no_deadline() {
    let mut c = quiesced_group(&[1, 2, 3]);
    for n in 1..=3 {
        assert_eq!(c.core(n).deadline(), NEVER);
        assert_eq!(c.core(n).leader(), Some(id(1)));
    }
    let terms: Vec<Term> = (1..=3).map(|n| c.core(n).term()).collect();
    c.now = c.now.plus_nanos(1000 * ELECTION);
    let now = c.now;
    (1..=3).for_each(|n| c.core(n).advance(now));
    (1..=3).for_each(|n| c.end_round(n));
    assert!(c.net.is_empty(), "a quiesced group sent messages: {:?}", c.net);
    assert_eq!(terms, (1..=3).map(|n| c.core(n).term()).collect::<Vec<_>>());
}

#[test]
fn group_with_quiescence_disabled_stays_awake() {
    let mut c = Cluster::elected();
    c.pass(100 * ELECTION);
    assert_eq!(quiesced(&mut c), []);
}

#[test]
fn follower_with_quiescence_disabled_keeps_its_group_awake() {
    let mut c =
        Cluster::elected_with(|config| config.quiesce_after_nanos = if config.replica.0 < 3 { IDLE } else { 0 });
    c.pass(10 * ELECTION);
    assert_eq!(quiesced(&mut c), []);
    assert_eq!(c.leaders(), [1]);
}

#[test]
fn a_group_that_is_used_is_not_idle() {
    let mut c = idle_group(&[1, 2, 3]);
    for _ in 0..30 {
        c.write(1, &["b"]);
        c.pass(IDLE - HEARTBEAT);
        assert_eq!(quiesced(&mut c), []);
    }
    for context in 1..30 {
        c.read(2, context);
        c.settle();
        c.pass(IDLE - HEARTBEAT);
        assert_eq!(quiesced(&mut c), [], "reads must keep the group awake");
    }
}

#[test]
fn single_replica_quiesces() {
    let mut c = quiesced_group(&[1]);
    c.write(1, &["b"]);
    assert_eq!(c.node(1).payloads(), ["a", "b"]);
    assert_eq!(quiesced(&mut c), []);
}

#[test]
fn a_proposal_wakes_the_group_and_is_committed() {
    for at in 1..=3 {
        let mut c = quiesced_group(&[1, 2, 3]);
        c.write(at, &["b"]);
        assert_eq!(quiesced(&mut c), [], "the proposal must wake every replica");
        for n in 1..=3 {
            assert_eq!(c.node(n).payloads(), ["a", "b"]);
            assert!(c.core(n).deadline() < NEVER);
        }
        c.pass(3 * IDLE);
        assert_eq!(quiesced(&mut c), [1, 2, 3], "the group must quiesce again");
        assert_eq!(c.core(2).term(), Term(1));
    }
}

#[test]
fn a_read_wakes_the_group_and_is_answered() {
    for at in 1..=3 {
        let mut c = quiesced_group(&[1, 2, 3]);
        c.read(at, 9);
        c.settle();
        assert_eq!(c.node(at).reads, [ReadReady { context: 9, index: Some(Index(2)) }]);
        assert_eq!(quiesced(&mut c), []);
    }
}

/// Known bug: one replica wakes from quiescence, but its peer stays quiesced.
#[test]
fn one_of_two_sides_wakes_from_quiesce_and_the_other_does_not() {
    // The leader wakes, and its first heartbeats are lost.
    let mut c = quiesced_group(&[1, 2, 3]);
    let now = c.now;
    c.core(1).wake(now);
    c.end_round(1);
    c.net.clear();
    assert_eq!(quiesced(&mut c), [2, 3]);
    c.pass(2 * HEARTBEAT);
    assert_eq!(quiesced(&mut c), []);
    c.pass(10 * IDLE);
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
    // A follower wakes, and its messages to the leader are lost.
    for lost in 0..3 {
        let mut c = quiesced_group(&[1, 2, 3]);
        c.submit(2, &["b"]);
        c.net.clear();
        assert_eq!(quiesced(&mut c), [1, 3]);
        for _ in 0..lost {
            c.run_timers_after(2, 2 * ELECTION);
            c.net.clear();
        }
        c.pass(2 * ELECTION);
        assert_eq!(
            (c.leaders(), c.core(1).term()),
            (vec![1], Term(1)),
            "the follower's pre-votes disrupted the leader"
        );
        c.write(2, &["c"]);
        c.pass(5 * IDLE);
        assert_eq!(quiesced(&mut c), [1, 2, 3]);
    }
}

#[test]
fn lost_quiesce_request_is_retried() {
    let mut c = about_to_quiesce();
    c.net.retain(|m| m.to != id(3));
    c.settle();
    assert_eq!(quiesced(&mut c), [2]);
    c.pass(ELECTION);
    c.pass(4 * IDLE);
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
    assert_eq!(c.core(3).term(), Term(1));
}

#[test]
fn lost_quiesce_response_strands_no_replica() {
    let mut c = about_to_quiesce();
    let requests: Vec<Message> = c.net.drain(..).collect();
    requests.into_iter().for_each(|m| c.give(m));
    c.net.retain(|m| m.from != id(3));
    c.settle();
    assert_eq!(quiesced(&mut c), [2, 3], "the leader must wait for 3's response");
    c.now = c.now.plus_nanos(ELECTION / 2);
    c.advance(1);
    c.settle();
    assert_eq!(quiesced(&mut c), [], "the leader must abandon the round and wake its followers");
    c.pass(4 * IDLE);
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
}

#[test]
fn late_quiesce_request_has_no_lasting_effect() {
    let mut c = about_to_quiesce();
    let late = quiesce_request(&c, 3);
    c.settle();
    c.write(1, &["b"]);
    c.give(late);
    assert_eq!(quiesced(&mut c), [], "quiesced on a request for an outdated log");
    c.pass(5 * IDLE);
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
}

#[test]
fn late_quiesce_request_with_the_same_log_is_undone_by_the_next_heartbeat() {
    let mut c = about_to_quiesce();
    let late = quiesce_request(&c, 3);
    c.settle();
    let now = c.now;
    c.core(1).wake(now);
    c.settle();
    c.give(late);
    assert_eq!(quiesced(&mut c), [3]);
    c.pass(HEARTBEAT);
    assert_eq!(quiesced(&mut c), []);
}

#[test]
fn response_to_an_earlier_quiesce_round_does_not_count() {
    let mut c = about_to_quiesce();
    let early =
        Message { from: id(3), to: id(1), term: Term(1), body: Body::QuiesceResponse { round: 1, agreed: true } };
    c.net.clear();
    c.pass(ELECTION / 2);
    assert!(!c.core(1).is_quiescing(), "the round must have timed out");
    run_until_quiesce_requested(&mut c);
    assert!(matches!(quiesce_request(&c, 2).body, Body::Quiesce { round: 2.., .. }));
    c.net.retain(|m| m.to != id(3));
    c.settle();
    c.give(early);
    assert!(!c.core(1).is_quiesced(), "3 has not agreed to this round");
}

#[test]
fn duplicate_quiesce_messages_wake_no_replica() {
    let mut c = about_to_quiesce();
    let request = quiesce_request(&c, 3);
    c.settle();
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
    c.give(request);
    c.settle();
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
}

#[test]
fn follower_that_campaigns_without_pre_vote_does_not_quiesce() {
    let mut c = Cluster::elected_with(|config| config.quiesce_after_nanos = IDLE);
    run_until_quiesce_requested(&mut c);
    c.node(2).slow_disk = true;
    let request = quiesce_request(&c, 2);
    c.give(request);
    c.campaign(2);
    c.complete_all(2);
    assert_eq!((c.core(2).role(), c.core(2).is_quiesced()), (Role::Candidate, false));
}

#[test]
fn leader_deposed_during_a_quiesce_round_waits_for_its_successor() {
    let mut c = about_to_quiesce();
    c.net.clear();
    c.give(message(2, 1, 7, heartbeat_response(0)));
    assert_eq!((c.core(1).role(), c.core(1).is_quiescing()), (Role::Follower, false));
    assert!(c.core(1).deadline() >= c.now.plus_nanos(ELECTION));
}

#[test]
fn quiesce_rounds_restart_in_a_new_term() {
    let mut c = idle_group(&[1, 2, 3]);
    let (last, commit) = (c.core(2).last(), c.core(2).commit());
    let asks = |from, term, round| message(from, 2, term, Body::Quiesce { round, last, commit });
    c.give(asks(1, 1, 5));
    c.give(asks(1, 1, 4));
    c.give(asks(3, 2, 1));
    let answers: Vec<Body> = c.net.drain(..).map(|m| m.body).collect();
    assert_eq!(answers, [5, 1].map(|round| Body::QuiesceResponse { round, agreed: true }));
}

#[test]
fn follower_with_a_different_commit_index_refuses_to_quiesce() {
    let mut c = about_to_quiesce();
    let mut wrong = quiesce_request(&c, 3);
    c.net.clear();
    let Body::Quiesce { commit, .. } = &mut wrong.body else { panic!("expected a quiesce request") };
    *commit = Index(1);
    c.give(wrong);
    assert_eq!(c.net.pop_back().map(|m| m.body), Some(Body::QuiesceResponse { round: 1, agreed: false }));
    assert_eq!(quiesced(&mut c), []);
}

#[test]
fn a_refusal_ends_the_round() {
    let mut c = about_to_quiesce();
    c.net.clear();
    c.give(message(3, 1, 1, Body::QuiesceResponse { round: 1, agreed: false }));
    assert_eq!(c.count_in_flight(|m| matches!(m.body, Body::Heartbeat { .. })), 2);
    assert!(!c.core(1).is_quiescing());
}

#[test]
fn any_activity_aborts_a_quiesce_round() {
    let mut c = about_to_quiesce();
    let to_two = quiesce_request(&c, 2);
    c.give(to_two);
    c.propose(1, &["b"]).unwrap();
    c.settle();
    assert_eq!(quiesced(&mut c), []);
    assert_eq!(c.node(2).payloads(), ["a", "b"]);
}

#[test]
fn leader_with_a_lagging_follower_starts_no_quiesce_round() {
    let mut c = idle_group(&[1, 2, 3]);
    c.isolate(3);
    c.write(1, &["b"]);
    c.pass(20 * IDLE);
    assert_eq!(quiesced(&mut c), []);
    c.heal();
    c.pass(20 * IDLE);
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
}

#[test]
fn members_on_suspected_hosts_are_left_out_and_listed() {
    let mut c = idle_group(&[1, 2, 3]);
    c.isolate(3);
    c.write(1, &["b"]);
    let now = c.now;
    c.core(1).set_suspected(now, id(3), true);
    c.pass(5 * IDLE);
    assert!(c.core(1).is_quiesced() && c.core(2).is_quiesced());
    assert_eq!(c.core(1).lagging(), [id(3)]);
    // When replica 3 is reachable again, the leader wakes and brings replica 3 up to date.
    c.heal();
    let now = c.now;
    c.core(1).set_suspected(now, id(3), false);
    assert!(!c.core(1).is_quiesced());
    // The entries that replica 3 lacks have been evicted.
    c.pass(3 * HEARTBEAT);
    c.serve_fetches(1);
    c.pass(10 * IDLE);
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
    assert_eq!(c.node(3).payloads(), ["a", "b"]);
    assert!(c.core(1).lagging().is_empty());
}

#[test]
fn group_without_a_majority_does_not_quiesce() {
    let mut c = idle_group(&[1, 2, 3]);
    let now = c.now;
    c.core(1).set_suspected(now, id(2), true);
    c.core(1).set_suspected(now, id(3), true);
    c.pass(10 * IDLE);
    assert_eq!(quiesced(&mut c), []);
}

#[test]
fn group_skips_a_stopped_replica_until_it_returns() {
    let mut c = quiesced_group(&[1, 2, 3]);
    c.isolate(3);
    let now = c.now;
    c.core(1).replica_gone(now, id(3));
    assert!(!c.core(1).is_quiesced() && c.core(1).is_gone(id(3)));
    c.pass(5 * IDLE);
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
    assert_eq!(c.core(1).lagging(), [id(3)]);
    c.heal();
    c.restart(3);
    c.pass(3 * ELECTION);
    assert!(!c.core(1).is_gone(id(3)));
    c.pass(5 * IDLE);
    assert!(c.core(1).is_quiesced() && c.core(1).lagging().is_empty());
}

#[test]
fn followers_of_a_leader_that_has_stopped_elect_another() {
    let mut c = quiesced_group(&[1, 2, 3]);
    c.isolate(1);
    let now = c.now;
    for n in [2, 3] {
        c.core(n).replica_gone(now, id(1));
        assert_eq!(c.core(n).leader(), None);
    }
    c.pass(3 * ELECTION);
    assert!(c.leaders().iter().any(|n| *n != 1));
}

#[test]
fn a_restarted_replica_is_awake_and_wakes_the_others() {
    for n in 1..=3 {
        let mut c = quiesced_group(&[1, 2, 3]);
        c.restart(n);
        assert!(!c.core(n).is_quiesced() && c.core(n).deadline() < NEVER);
        c.pass(3 * ELECTION);
        assert_eq!(c.leaders().len(), 1);
        c.write(2, &["b"]);
        c.pass(5 * IDLE);
        assert_eq!(quiesced(&mut c), [1, 2, 3]);
        assert_eq!(c.node(3).payloads().last().map(String::as_str), Some("b"));
    }
}

#[test]
fn quiesced_group_keeps_its_commit_index_after_a_power_loss() {
    let mut c = quiesced_group(&[1, 2, 3]);
    (1..=3).for_each(|n| c.restart(n));
    for n in 1..=3 {
        assert_eq!(c.core(n).commit(), Index(2));
    }
}

#[test]
fn learners_quiesce_with_their_group() {
    let mut c = idle_group(&[1, 2, 3]);
    let tuned = CoreConfig { replica: id(4), seed: 4, ..c.configs[&1].clone() };
    c.add(tuned, Disk::default());
    c.auto_snapshots = true;
    c.write_change(1, ConfigChange::add_learner(id(4), Member { host: HostId(4), ..Member::default() }));
    c.pass(20 * IDLE);
    assert_eq!(quiesced(&mut c), [1, 2, 3, 4]);
    c.write(4, &["b"]);
    assert_eq!(c.node(4).payloads().last().map(String::as_str), Some("b"));
}

#[test]
fn quiesce_request_of_an_earlier_term_gets_the_current_term() {
    let mut c = about_to_quiesce();
    let late = quiesce_request(&c, 3);
    c.net.clear();
    c.isolate(1);
    c.pass(6 * ELECTION);
    let term = c.core(3).term();
    assert!(term > Term(1));
    c.give(late);
    assert!(!c.core(3).is_quiesced());
    assert!(c.net.iter().any(|m| m.to == id(1) && m.term == term));
}

#[test]
fn leader_of_a_joint_configuration_starts_no_quiesce_round() {
    let mut c = idle_group(&[1, 2, 3]);
    let mut change = ConfigChange::remove(id(3));
    change.transition = Transition::JointExplicit;
    c.write_change(1, change);
    c.pass(10 * IDLE);
    assert_eq!(quiesced(&mut c), []);
    c.write_change(1, ConfigChange::leave_joint());
    c.pass(10 * IDLE);
    assert!(c.core(1).is_quiesced() && c.core(2).is_quiesced());
}

#[test]
fn quiesced_replica_frees_its_buffers() {
    let mut c = quiesced_group(&[1, 2, 3]);
    assert!((1..=3).all(|n| c.core(n).cached_bytes() == 0));
}

#[test]
fn leadership_moves_to_the_preferred_replica_before_quiescing() {
    let mut c = Cluster::with(&[1, 2, 3], |config| {
        config.quiesce_after_nanos = IDLE;
        config.preferred = Some(id(2));
    });
    c.elect(1);
    c.write(1, &["a"]);
    c.pass(20 * ELECTION);
    assert_eq!((c.leaders(), quiesced(&mut c)), (vec![2], vec![1, 2, 3]));
}

#[test]
fn learner_is_promoted_before_quiescing() {
    let mut c = idle_group(&[1, 2, 3]);
    let tuned = CoreConfig { replica: id(4), seed: 4, ..c.configs[&1].clone() };
    c.add(tuned, Disk::default());
    c.auto_snapshots = true;
    let mut add = ConfigChange::add_learner(id(4), Member { host: HostId(4), ..Member::default() });
    add.changes[0].promotion = Promotion::WhenCaughtUp;
    c.write_change(1, add);
    c.pass(20 * ELECTION);
    assert_eq!(quiesced(&mut c), [1, 2, 3, 4]);
    assert!(c.core(1).membership().voters.contains(&id(4)));
}

#[test]
fn followers_of_a_suspected_leader_elect_another_at_once() {
    let mut c = quiesced_group(&[1, 2, 3]);
    c.isolate(1);
    let now = c.now;
    c.core(2).suspect_leader(now);
    c.core(3).suspect_leader(now);
    assert!(c.core(2).deadline() < now.plus_nanos(ELECTION), "the follower must not wait for a full election timeout");
    // The first follower to time out wins, because the other follower knows no live leader that would block its vote.
    let (first, other) = if c.core(2).deadline() < c.core(3).deadline() { (2, 3) } else { (3, 2) };
    c.now = c.core(first).deadline();
    c.advance(first);
    c.settle();
    assert_eq!(c.core(first).role(), Role::Leader);
    assert_eq!(c.core(other).leader(), Some(id(first)));
}

#[test]
fn no_replica_quiesces_before_its_commit_index_is_durable() {
    let mut c = idle_group(&[1, 2, 3]);
    (1..=3).for_each(|n| c.node(n).slow_disk = true);
    for _ in 0..20 {
        c.now = c.now.plus_nanos(HEARTBEAT);
        for n in 1..=3 {
            c.advance(n);
        }
        c.settle();
        for n in 1..=3 {
            let (quiet, saved) = (c.core(n).is_quiesced(), c.node(n).disk.hard_state.commit);
            assert!(!quiet || saved == c.core(n).commit(), "{n} quiesced with a durable commit index of only {saved}");
        }
        (1..=3).for_each(|n| c.complete_all(n));
        c.settle();
    }
    assert_eq!(quiesced(&mut c), [1, 2, 3]);
}

#[test]
fn campaigning_follower_withdraws_its_agreement_to_quiesce() {
    let mut c = about_to_quiesce();
    // Replica 2 agrees to quiesce, but its disk stalls until its election timeout has elapsed.
    c.node(2).slow_disk = true;
    let request = quiesce_request(&c, 2);
    c.give(request);
    c.net.clear();
    c.isolate(2);
    c.now = c.core(2).deadline();
    c.advance(2);
    assert_eq!(c.core(2).role(), Role::PreCandidate);
    c.complete_all(2);
    assert!(!c.core(2).is_quiesced(), "quiesced without a leader");
    assert_ne!(c.core(2).deadline(), Time(u64::MAX), "the pre-candidate must schedule another campaign");
}

#[test]
fn no_replica_quiesces_with_a_log_that_differs_from_the_leaders() {
    let mut c = idle_group(&[1, 2, 3]);
    c.isolate(3);
    c.write(1, &["b"]);
    c.heal();
    // Drop every message to replica 3 except quiesce requests.
    for _ in 0..50 {
        c.run_timers_after(1, HEARTBEAT);
        c.net.retain(|m| m.to != id(3) || matches!(m.body, Body::Quiesce { .. }));
        c.settle();
        assert!(!c.core(3).is_quiesced(), "3 quiesced without the committed entries");
        assert!(!c.core(1).is_quiesced(), "the leader quiesced although 3 lacks committed entries");
    }
}

/// The leader may not know that the replica needs a snapshot, and a quiesced replica would never request one.
#[test]
fn replica_waiting_for_its_state_does_not_quiesce() {
    let mut c = about_to_quiesce();
    let quiesce_request = quiesce_request(&c, 2);
    let now = c.now;
    c.core(2).lose_machine(now);
    c.give(quiesce_request);
    c.settle();
    c.pass(3 * IDLE);
    assert!(!quiesced(&mut c).contains(&2), "quiesced without a state machine");
}
