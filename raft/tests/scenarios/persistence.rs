//! Ordering between disk writes and messages, and recovery after a restart.

use crate::cluster::*;
use longboat_raft::*;

#[test]
fn a_leader_counts_its_own_log_when_it_is_durable() {
    let mut c = Cluster::elected();
    c.node(1).slow_disk = true;
    c.isolate(3);
    c.write(1, &["a"]);
    // Replica 2 has the entry, but the entry is not on a majority until the leader's own write completes.
    assert_eq!((c.core(1).commit(), c.core(1).progress(id(2)).unwrap().matched()), (Index(1), Index(2)));
    c.complete_all(1);
    assert_eq!(c.core(1).commit(), Index(2));
}

#[test]
fn followers_may_commit_before_the_leader_has_written() {
    let mut c = Cluster::elected();
    c.node(1).slow_disk = true;
    c.write(1, &["a"]);
    assert_eq!(c.node(2).payloads(), ["a"]);
    assert_eq!((c.core(1).commit(), c.node(1).payloads().len()), (Index(2), 0));
    c.complete_all(1);
    assert_eq!(c.node(1).payloads(), ["a"]);
}

#[test]
fn a_candidate_keeps_its_term_until_its_vote_is_durable() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.node(1).slow_disk = true;
    c.campaign(1);
    for _ in 0..3 {
        c.run_timers_after(1, 2 * ELECTION);
    }
    assert_eq!((c.core(1).role(), c.core(1).term()), (Role::Candidate, Term(1)));
    c.complete_all(1);
    c.settle();
    assert_eq!(c.leaders(), [1]);
}

#[test]
fn stepping_continues_during_a_write() {
    let mut c = Cluster::elected();
    c.node(2).slow_disk = true;
    c.write_each(1, 50);
    assert_eq!((c.core(1).commit(), c.core(2).commit()), (Index(51), Index(51)));
    assert_eq!((c.core(2).durable(), c.node(2).payloads().len()), (Index(1), 0));
    c.complete_all(2);
    c.settle();
    assert_eq!((c.core(2).durable(), c.node(2).payloads().len()), (Index(51), 50));
    assert_eq!(c.core(1).progress(id(2)).unwrap().matched(), Index(51));
}

#[test]
fn commit_only_update_writes_nothing() {
    let mut c = Cluster::elected();
    c.submit(1, &["a"]);
    let appends: Vec<Message> = c.net.drain(..).collect();
    for m in appends {
        c.give(m);
    }
    for n in [1, 2, 3] {
        c.node(n).slow_disk = true;
    }
    c.settle();
    assert_eq!(c.core(3).commit(), Index(2));
    assert!(c.nodes.values().all(|n| n.batches.is_empty()), "a commit-only update caused a write");
}

#[test]
fn a_batch_carries_the_newest_term_vote_and_commit() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    c.write(1, &["b"]);
    assert_eq!(c.node(2).disk.hard_state, HardState { term: Term(1), vote: id(1), commit: Index(2) });
}

#[test]
fn after_a_restart_entries_through_the_saved_commit_are_applied_again() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    c.write(1, &["b"]);
    c.restart(2);
    assert_eq!((c.core(2).commit(), c.node(2).payloads()), (Index(2), vec!["a".to_owned()]));
    c.pass(2 * HEARTBEAT);
    assert_eq!(c.node(2).payloads(), ["a", "b"]);
}

#[test]
fn entries_that_were_not_durable_are_lost_and_resent() {
    let mut c = Cluster::elected();
    c.node(2).slow_disk = true;
    c.write(1, &["a"]);
    c.write(1, &["b"]);
    c.restart(2);
    assert_eq!(c.core(2).last(), pos(1, 1));
    c.pass(5 * HEARTBEAT);
    assert_eq!(c.node(2).payloads(), ["a", "b"]);
}

#[test]
fn truncation_is_persisted_with_the_replacing_entries() {
    let mut c = Cluster::new(&[]);
    c.add_with_log(2, &[1, 2, 3], 1, 0, &[run(1, 1, &["a", "b", "c"])]);
    c.give(append(3, 2, 2, pos(1, 1), 0, &[run(2, 2, &["x"])]));
    assert_eq!(c.node(2).disk.last(), pos(2, 2));
    assert_eq!(c.core(2).last(), pos(2, 2));
    c.restart(2);
    assert_eq!((c.core(2).last(), c.core(2).term_at(Index(1))), (pos(2, 2), Some(Term(1))));
}

#[test]
fn overwriting_unwritten_entries_needs_no_truncation() {
    let mut c = Cluster::new(&[1, 2, 3]);
    let now = c.now;
    c.core(2).step(now, append(1, 2, 1, LogPos::ZERO, 0, &[run(1, 1, &["a", "b"])])).unwrap();
    c.core(2).step(now, append(3, 2, 2, pos(1, 1), 0, &[run(2, 2, &["x"])])).unwrap();
    let mut out = Output::default();
    c.core(2).take_output(now, &mut out);
    let persist = out.persist.unwrap();
    assert_eq!(persist.cut_tail, None);
    let spans: Vec<_> = persist.runs.iter().map(|r| (r.term().0, r.first().0, r.last().0)).collect();
    assert_eq!(spans, [(1, 1, 1), (2, 2, 2)]);
}

#[test]
fn responses_to_several_appends_are_coalesced() {
    let mut c = Cluster::new(&[1, 2, 3]);
    let now = c.now;
    c.core(2).step(now, append(1, 2, 1, LogPos::ZERO, 0, &[run(1, 1, &["a"])])).unwrap();
    c.core(2).step(now, append(1, 2, 1, pos(1, 1), 0, &[run(1, 2, &["b"])])).unwrap();
    c.end_round(2);
    assert_eq!(c.net, [message(2, 1, 1, Body::AppendAccepted { matched: Index(2) })]);
}

#[test]
fn a_rejection_waits_for_the_disk_too() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.node(2).slow_disk = true;
    c.give(append(1, 2, 3, pos(1, 7), 0, &[]));
    assert!(c.net.is_empty());
    c.complete(2);
    assert_eq!(c.count_in_flight(|m| matches!(m.body, Body::AppendRejected { .. })), 1);
}

#[test]
fn appends_and_heartbeat_responses_do_not_wait_for_the_disk() {
    let mut c = Cluster::elected();
    c.node(1).slow_disk = true;
    c.submit(1, &["a"]);
    assert_eq!(c.count_in_flight(|m| matches!(m.body, Body::Append { .. })), 2);
    c.node(2).slow_disk = true;
    c.net.clear();
    c.give(message(1, 2, 1, Body::Heartbeat { commit: Index(0), read_round: 3, delegate: false }));
    assert_eq!(c.net, [message(2, 1, 1, heartbeat_response(3))]);
}

#[test]
fn idle_group_produces_no_output() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    for n in [1, 2, 3] {
        let (now, mut out) = (c.now, Output::default());
        c.core(n).take_output(now, &mut out);
        assert!(out.is_empty(), "{n}: {out:?}");
    }
}

#[test]
fn inconsistent_restored_state_is_refused() {
    let membership = voters(&[1]);
    let good = Restored { membership: membership.into(), ..Restored::default() };
    let past = HardState { commit: Index(3), ..HardState::default() };
    let new = |restored: Restored| Core::new(config(1), restored, Time::ZERO);
    assert!(new(good.clone()).is_ok());
    assert!(matches!(new(Restored { hard_state: past, ..good.clone() }), Err(Violation::Restored(_))));
    assert!(matches!(new(Restored { applied: Index(1), ..good.clone() }), Err(Violation::Restored(_))));
    assert!(matches!(new(Restored { last: pos(1, 4), ..good }), Err(Violation::Restored(_))));
}

fn accepted(m: &Message) -> bool {
    matches!(m.body, Body::AppendAccepted { .. })
}

/// A follower of leader 1 in term 1, with a slow disk.
fn follower() -> Cluster {
    let mut c = Cluster::following(1, 0, &["a"]);
    c.node(2).slow_disk = true;
    c
}

#[test]
fn an_append_is_acknowledged_when_it_is_durable() {
    let mut c = follower();
    c.give(append(1, 2, 1, pos(1, 1), 0, &[run(1, 2, &["b"])]));
    assert_eq!(c.count_in_flight(accepted), 0, "acknowledged before the entry is durable");
    c.complete_all(2);
    let answer = message(2, 1, 1, Body::AppendAccepted { matched: Index(2) });
    assert_eq!(c.net.pop_front(), Some(answer));
}

#[test]
fn vote_is_sent_once_it_is_durable() {
    let mut c = follower();
    let ask = Body::RequestVote { pre: false, transfer: false, last: pos(1, 9) };
    c.give(message(3, 2, 2, ask));
    assert!(c.net.is_empty(), "responded before the vote is durable");
    c.complete_all(2);
    assert_eq!(c.net.pop_front(), Some(message(2, 3, 2, Body::VoteResponse { pre: false, granted: true })));
}

#[test]
fn a_repeated_append_waits_for_the_first() {
    let mut c = follower();
    let again = append(1, 2, 1, pos(1, 1), 0, &[run(1, 2, &["b"])]);
    c.give(again.clone());
    c.give(again);
    assert_eq!(c.count_in_flight(accepted), 0, "the repeated append is acknowledged while the first is in flight");
    // The duplicate persists nothing itself. Its response is queued behind the first append's batch.
    assert_eq!(c.node(2).batches.len(), 2);
    assert!(c.node(2).batches[1].persist.is_none());
    c.complete(2);
    assert_eq!(c.count_in_flight(accepted), 1);
}

#[test]
fn votes_are_requested_once_the_own_vote_is_durable() {
    let mut c = follower();
    c.campaign(2);
    assert!(c.net.is_empty(), "requested votes before the candidate's term is durable");
    c.complete(2);
    assert_eq!(c.count_in_flight(|m| matches!(m.body, Body::RequestVote { pre: false, .. })), 2);
}

/// Known bug (ABA): the completed write of overwritten entries marks their replacements durable.
#[test]
fn a_write_of_overwritten_entries_makes_nothing_durable() {
    let mut c = follower();
    c.give(append(1, 2, 1, pos(1, 1), 0, &[run(1, 2, &["old"])]));
    // Another leader overwrites the entry while its write is in flight, and commits the replacement.
    c.give(append(3, 2, 2, pos(1, 1), 2, &[run(2, 2, &["new"])]));
    assert_eq!(c.node(2).batches.len(), 2);
    c.complete(2);
    c.end_round(2);
    assert_eq!(c.core(2).durable(), Index(1), "an old write made a newer entry durable");
    assert_eq!(c.node(2).payloads(), ["a"]);
    c.complete_all(2);
    assert_eq!(c.core(2).durable(), Index(2));
    assert_eq!(c.node(2).payloads(), ["a", "new"]);
    assert_eq!(c.node(2).disk.last(), pos(2, 2));
}

#[test]
fn entries_are_applied_only_once_locally_durable() {
    let mut c = follower();
    c.give(append(1, 2, 1, pos(1, 1), 2, &[run(1, 2, &["b"])]));
    assert_eq!(c.core(2).commit(), Index(2));
    assert_eq!(c.node(2).payloads(), ["a"], "applied an entry that is not durable");
    c.complete_all(2);
    assert_eq!(c.node(2).payloads(), ["a", "b"]);
}
