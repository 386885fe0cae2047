//! Regression tests for bugs that other Raft implementations have had. Each test names its bug after "Known bug:". Two
//! more such tests are in `persistence` and `quiesce`.

use crate::cluster::*;
use crate::flow::evicted;
use crate::witnesses::with_witness;
use longboat_raft::*;

fn accepted(from: u64, to: u64, term: u64, matched: u64) -> Message {
    message(from, to, term, Body::AppendAccepted { matched: Index(matched) })
}

fn granted(from: u64, to: u64, term: u64) -> Message {
    message(from, to, term, Body::VoteResponse { pre: false, granted: true })
}

fn snapshot(from: u64, to: u64, term: u64, pos: LogPos, membership: Membership) -> Message {
    message(from, to, term, Body::Snapshot(Box::new(SnapshotMeta { pos, membership })))
}

fn add(n: u64) -> ConfigChange {
    ConfigChange::add_voter(id(n), Member::default())
}

/// Elects `n` with the votes of `by`, and drops the messages that it sends meanwhile.
fn win(c: &mut Cluster, n: u64, by: &[u64]) {
    c.start_campaign(n);
    let term = c.core(n).term().0;
    by.iter().for_each(|voter| c.give(granted(*voter, n, term)));
    assert_eq!(c.core(n).role(), Role::Leader);
    c.net.clear();
}

/// Known bug: import or restore with a config change id taken from the snapshot's index.
#[test]
fn snapshot_keeps_the_change_id_of_its_last_change() {
    let mut c = Cluster::new(&[1, 2, 3]);
    let membership = Membership { change_id: Index(7), ..voters(&[1, 2, 3]) };
    c.give(snapshot(1, 2, 1, pos(1, 20), membership));
    assert_eq!(c.core(2).membership().change_id, Index(7));
    win(&mut c, 2, &[3]);
    c.give(accepted(3, 2, 2, 21));
    let after = |index| ConfigChange { after: Some(Index(index)), ..ConfigChange::remove(id(3)) };
    c.change(2, after(20)).expect_err("the change id must not be the snapshot's index");
    c.change(2, after(7)).unwrap();
}

/// Known bug: an uncommitted config covered by a later snapshot stays effective.
#[test]
fn snapshot_overrides_an_uncommitted_change_that_it_covers() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.give(append(1, 2, 1, LogPos::ZERO, 0, &[change_run(1, 1, &add(9))]));
    assert!(!c.core(2).membership().contains(id(9)), "the change took effect before it was committed");
    // The next leader never had that entry.
    c.give(snapshot(3, 2, 2, pos(2, 5), voters(&[1, 2, 3])));
    assert_eq!(c.core(2).membership(), &voters(&[1, 2, 3]));
    c.restart(2);
    assert_eq!(c.core(2).membership(), &voters(&[1, 2, 3]));
}

/// Known bug: election with a committed but unapplied config.
#[test]
fn no_campaign_before_a_committed_change_takes_effect() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.node(2).slow_disk = true;
    c.give(append(1, 2, 1, LogPos::ZERO, 1, &[change_run(1, 1, &add(4))]));
    assert_eq!((c.core(2).commit(), c.core(2).handed()), (Index(1), Index(0)));
    c.pass(5 * ELECTION);
    assert_eq!(c.core(2).role(), Role::Follower, "campaigned under a superseded configuration");
    c.complete_all(2);
    c.campaign(2);
    assert_eq!(c.core(2).role(), Role::Candidate);
}

/// Known bug: leave-joint proposed twice.
#[test]
fn a_joint_configuration_is_left_by_one_entry() {
    let mut c = Cluster::elected();
    let change = ConfigChange { transition: Transition::JointImplicit, ..ConfigChange::remove(id(3)) };
    c.write_change(1, change);
    c.pass(5 * HEARTBEAT);
    assert!(!c.core(1).membership().is_joint());
    let leaves = |a: &&(u64, u64, EntryKind, Vec<u8>)| a.2 == EntryKind::Config && a.3.is_empty();
    assert_eq!(c.node(1).applied.iter().filter(leaves).count(), 1);
}

/// Known bug: restore drops the joint part.
#[test]
fn a_restored_joint_configuration_needs_both_majorities() {
    let mut c = Cluster::new(&[1, 2, 3]);
    let joint = Membership {
        outgoing: [id(1), id(4), id(5)].into(),
        learners_next: [id(5)].into(),
        auto_leave: true,
        ..voters(&[1, 2, 3])
    };
    c.give(snapshot(2, 1, 1, pos(1, 20), joint.clone()));
    assert_eq!(c.core(1).membership(), &joint);
    c.restart(1);
    assert_eq!(c.core(1).membership(), &joint, "the joint part did not survive a restart");
    c.campaign(1);
    for voter in [2, 3] {
        c.give(granted(voter, 1, 2));
    }
    assert_eq!(c.core(1).role(), Role::Candidate, "elected by one half of the configuration");
    c.give(granted(4, 1, 2));
    assert_eq!(c.core(1).role(), Role::Leader);
}

/// Known bug: joint config left before it commits.
#[test]
fn joint_configuration_is_not_left_before_the_leave_entry_commits() {
    let mut c = Cluster::elected();
    let mut swap = add(4);
    swap.changes.extend(add(5).changes);
    swap.changes.extend(ConfigChange::remove(id(2)).changes);
    swap.changes.extend(ConfigChange::remove(id(3)).changes);
    swap.transition = Transition::JointExplicit;
    c.change(1, swap).unwrap();
    c.change(1, ConfigChange::leave_joint()).expect_err("left the joint configuration before entering it");
    c.settle();
    assert!(c.core(1).membership().is_joint());
    c.net.clear();
    c.change(1, ConfigChange::leave_joint()).unwrap();
    c.end_round(1);
    c.net.clear();
    let last = c.core(1).last().index;
    // The entry is on all incoming voters, but the leader is the only outgoing voter that has it.
    for n in [4, 5] {
        c.give(accepted(n, 1, 1, last.0));
    }
    assert!(
        c.core(1).commit() < last && c.core(1).membership().is_joint(),
        "left the joint configuration without the outgoing majority"
    );
    c.give(accepted(2, 1, 1, last.0));
    assert!(c.core(1).commit() == last && !c.core(1).membership().is_joint());
}

/// Known bug: a commit index lost in a power failure lets an old configuration elect a leader.
///
/// {1,2,3} grows by 4 and 5. 1 and 2 lose power: if they forgot what is committed, they would elect each other.
#[test]
fn power_loss_brings_no_old_configuration_back() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.auto_snapshots = true;
    c.elect(3);
    for n in [4, 5] {
        c.add(config(n), Disk::default());
        c.write_change(3, add(n));
        c.pass(2 * HEARTBEAT);
    }
    for n in [1, 2] {
        c.restart(n);
    }
    c.isolate_each(&[3, 4, 5]);
    for n in [1, 2, 1, 2] {
        c.campaign(n);
        assert_eq!(c.leaders(), [3], "a majority of the old configuration elected a leader");
    }
}

/// Known bug: a member is removed and added again in one term, and its delayed acknowledgement sets a wrong match
/// index.
#[test]
fn a_removed_replica_is_never_counted_again() {
    // A removed replica is not counted even if the core's checks are off and the application lets the change through.
    for checks in [ChangeChecks::Full, ChangeChecks::Nothing] {
        let mut c = Cluster::elected_with(|config| config.change_checks = checks);
        c.write(1, &["a"]);
        let late = accepted(3, 1, 1, c.core(1).last().index.0);
        c.write_change(1, ConfigChange::remove(id(3)));
        let back = c.change(1, add(3));
        assert_eq!(back.is_err(), checks == ChangeChecks::Full);
        c.settle();
        c.give(late);
        assert_eq!(c.core(1).progress(id(3)), None, "a late acknowledgement created progress for a removed replica");
        assert!(!c.core(1).membership().contains(id(3)));
    }
}

/// Known bug: removing the leader of a two-voter group leaves the other voter unable to lead.
#[test]
fn remaining_voter_of_two_is_not_stranded_when_its_leader_leaves() {
    let mut c = Cluster::elected_among(&[1, 2], |config| config.step_down_on_removal = true);
    c.change(1, ConfigChange::remove(id(1))).unwrap();
    c.end_round(1);
    while let Some(m) = c.net.pop_front() {
        // Replica 2 never learns that the removal is committed.
        if m.to == id(1) || !matches!(m.body, Body::Commit { .. }) {
            c.give(m);
        }
    }
    c.pass(60 * ELECTION);
    assert_eq!(c.leaders(), [2]);
    c.write(2, &["alone"]);
    assert_eq!(c.node(2).payloads(), ["alone"]);
}

/// Known bug: an optimised quorum scan commits entries that only 2 of 5 voters have.
#[test]
fn two_acknowledgements_of_five_commit_nothing() {
    let mut c = Cluster::new(&[1, 2, 3, 4, 5]);
    win(&mut c, 1, &[2, 3]);
    c.give(accepted(2, 1, 1, 1));
    assert_eq!(c.core(1).commit(), Index(0));
    c.give(accepted(5, 1, 1, 1));
    assert_eq!(c.core(1).commit(), Index(1));
}

/// Known bug: a response with a higher term is counted as a granted vote.
#[test]
fn vote_of_another_term_is_not_counted() {
    let mut c = Cluster::new(&[1, 2, 3, 4, 5]);
    let now = c.now;
    c.core(1).campaign(now);
    c.end_round(1);
    c.net.clear();
    c.give(granted(2, 1, 1));
    // A vote granted in a later term does not count for this campaign.
    c.give(granted(3, 1, 5));
    assert_eq!((c.core(1).role(), c.core(1).term()), (Role::Follower, Term(5)));
    c.core(1).campaign(now);
    c.end_round(1);
    let term = c.core(1).term().0;
    c.give(granted(2, 1, term));
    c.give(request_vote(3, 1, term + 1, LogPos::ZERO));
    assert_eq!(c.core(1).role(), Role::Follower, "a vote request of a later term was counted as a vote");
    for n in [2, 3, 4] {
        c.give(granted(n, 1, term));
    }
    assert_eq!(c.core(1).role(), Role::Follower);
}

/// Known bug: a stale acknowledgement is counted after the log's tail was overwritten.
#[test]
fn an_acknowledgement_of_a_reverted_log_counts_for_nothing() {
    let mut c = Cluster::elected();
    c.isolate(1);
    c.propose(1, &["lost", "lost too"]).unwrap();
    c.settle();
    // Replica 3 acknowledged the entries, but its response is delayed. Then replica 2 becomes leader and overwrites
    // them.
    let late = accepted(3, 1, 1, 3);
    c.elect(2);
    c.heal();
    c.pass(2 * HEARTBEAT);
    assert_eq!(c.core(1).last(), pos(2, 2));
    win(&mut c, 1, &[2]);
    c.submit(1, &["new"]);
    c.net.clear();
    let before = c.core(1).progress(id(3)).unwrap().matched();
    c.give(late);
    assert_eq!(c.core(1).progress(id(3)).unwrap().matched(), before);
    assert_eq!(c.core(1).commit(), Index(2));
}

/// Known bug: the leader counts its own entry before that entry is durable.
#[test]
fn leader_counts_only_its_durable_entries() {
    let mut c = Cluster::elected();
    c.node(1).slow_disk = true;
    for entry in ["a", "b"] {
        c.submit(1, &[entry]);
    }
    c.give(accepted(2, 1, 1, 3));
    assert_eq!(c.core(1).commit(), Index(1), "committed an entry that is durable on only one replica");
    c.complete(1);
    assert_eq!(c.core(1).commit(), Index(2), "the first write must commit only its own entry");
    c.complete_all(1);
    assert_eq!(c.core(1).commit(), Index(3));
}

/// Known bug: a read error at the leader yields an append without its predecessor.
#[test]
fn no_append_is_sent_without_its_predecessor() {
    let mut c = evicted();
    c.pass(2 * HEARTBEAT);
    let fetch = c.node(1).fetches.pop().expect("evicted entries are fetched");
    // The fetch fails because the entries have been compacted.
    c.core(1).compact(Index(9));
    c.core(1).fetched(fetch.ticket, Err(FetchError::Gone));
    c.core(1).snapshot_finished(id(3), false);
    for _ in 0..5 {
        c.run_timers_after(1, HEARTBEAT);
        while let Some(m) = c.net.pop_front() {
            if let Body::Append { prev, .. } = &m.body {
                assert_eq!(prev.term.is_zero(), prev.index.is_zero(), "{m:?}");
            }
            c.give(m);
        }
    }
    assert_eq!(
        c.node(1).snapshots_wanted,
        [id(3), id(3)],
        "expected one request after the failed fetch and one after the failed snapshot"
    );
    assert_eq!(c.core(3).last().index, Index(1));
}

/// Known bug: a higher-term non-voter unseats the leader.
#[test]
fn non_voter_of_a_later_term_does_not_depose_the_leader() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.auto_snapshots = true;
    c.elect(1);
    c.add(config(4), Disk::default());
    c.write_change(1, ConfigChange::add_learner(id(4), Member::default()));
    c.pass(2 * HEARTBEAT);
    for (pre, transfer) in [(false, false), (true, false), (false, true)] {
        for from in [4, 77] {
            c.give(message(from, 1, 9, Body::RequestVote { pre, transfer, last: pos(1, 80) }));
            assert_eq!(
                (c.core(1).role(), c.core(1).term()),
                (Role::Leader, Term(1)),
                "the leader was deposed by {from}"
            );
        }
    }
}

/// Known bug: pre-vote blocks a transfer.
#[test]
fn pre_vote_does_not_block_a_transfer() {
    for check_quorum in [false, true] {
        let mut c = Cluster::elected_with(|config| (config.pre_vote, config.check_quorum) = (true, check_quorum));
        c.pass(2 * HEARTBEAT);
        let now = c.now;
        _ = c.core(1).transfer_leader(now, id(2));
        c.end_round(1);
        let asks = |m: &Message| matches!(m.body, Body::RequestVote { pre: true, .. });
        while let Some(m) = c.net.pop_front() {
            assert!(!asks(&m), "the transfer target started a pre-vote");
            c.give(m);
        }
        assert_eq!(c.leaders(), [2]);
    }
}

/// Known bug: a leader serves ReadIndex before its first commit in its term.
#[test]
fn a_new_leader_serves_no_read_before_it_has_committed() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    win(&mut c, 2, &[3]);
    c.read(2, 1);
    c.end_round(2);
    // A majority confirms the leader, but its commit index may be stale until it commits in its own term.
    for round in 0..3 {
        c.give(message(3, 2, 2, heartbeat_response(round)));
    }
    assert_eq!(c.node(2).reads, [ReadReady { context: 1, index: None }]);
}

/// Known bug: a retried ReadIndex reuses its context.
#[test]
fn response_to_an_abandoned_read_resolves_no_other() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    c.isolate(1);
    c.read(2, 7);
    c.settle();
    let late = message(1, 2, 0, Body::ReadIndexResponse { context: 7, index: Some(Index(2)) });
    // Another leader commits more, and the read is retried with a new context.
    c.elect(3);
    c.write(3, &["b"]);
    assert_eq!(c.node(2).reads.pop(), Some(ReadReady { context: 7, index: None }));
    c.read(2, 8);
    c.give(late);
    assert!(c.node(2).reads.is_empty(), "the read got an index from before the write: {:?}", c.node(2).reads);
    c.settle();
    assert_eq!(c.node(2).reads, [ReadReady { context: 8, index: Some(Index(4)) }]);
}

/// Known bug: an empty append with term 0 falsely matches.
#[test]
fn an_empty_append_after_term_zero_matches_nothing() {
    let mut c = Cluster::following(1, 0, &["a", "b"]);
    for index in [1, 2, 3, 9] {
        c.give(append(3, 2, 2, pos(0, index), index, &[]));
        assert_eq!(c.count_in_flight(|m| matches!(m.body, Body::AppendAccepted { .. })), 0, "matched at 0/{index}");
        assert_eq!(c.core(2).commit(), Index(0));
    }
}

/// Known bug: a conflicting entry exactly at a snapshot's index makes the follower install the snapshot endlessly.
#[test]
fn a_snapshot_that_ends_at_a_conflict_is_installed_once() {
    let mut c = Cluster::following(1, 1, &["a", "b", "c"]);
    for _ in 0..3 {
        c.give(snapshot(3, 2, 4, pos(2, 3), voters(&[1, 2, 3])));
        assert_eq!(c.core(2).last(), pos(2, 3));
        assert_eq!(c.net.pop_front(), Some(accepted(2, 3, 4, 3)));
    }
    assert_eq!(c.node(2).installs.len(), 1);
    c.give(append(3, 2, 4, pos(2, 3), 4, &[run(4, 4, &["d"])]));
    assert_eq!(c.node(2).payloads(), ["a", "d"]);
}

/// Known bug: an old snapshot truncates a newer suffix.
#[test]
fn an_old_snapshot_leaves_a_newer_suffix_alone() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.give(append(1, 2, 1, LogPos::ZERO, 2, &[run(1, 1, &["a", "b", "c", "d"])]));
    for (index, commit) in [(1, 2), (2, 2), (3, 3)] {
        c.give(snapshot(1, 2, 1, pos(1, index), voters(&[1, 2, 3])));
        assert_eq!((c.core(2).last(), c.core(2).commit()), (pos(1, 4), Index(commit)), "a snapshot at {index}");
    }
    assert_eq!(c.node(2).payloads(), ["a", "b", "c"]);
}

/// Known bug: a follower's conflicting tail is never offered again.
#[test]
fn a_conflicting_tail_is_replaced_though_messages_were_lost() {
    let members = [1, 2, 3];
    let mut c = Cluster::new(&[]);
    let common = run(1, 1, &["a"]);
    c.add_with_log(1, &members, 3, 1, &[common.clone(), run(3, 2, &["b", "c"])]);
    c.add_with_log(2, &members, 3, 1, std::slice::from_ref(&common));
    c.add_with_log(3, &members, 3, 1, &[common, run(2, 2, &["x", "y", "z", "zz"])]);
    c.cut.extend([(1, 3), (3, 1)]);
    c.elect(1);
    // Alternately drop the messages to replica 3 and that replica's responses.
    for lost in [(1, 3), (3, 1), (1, 3), (3, 1)] {
        c.heal();
        c.cut.insert(lost);
        c.pass(2 * HEARTBEAT);
    }
    c.heal();
    c.pass(4 * HEARTBEAT);
    assert_eq!(c.core(3).last(), c.core(1).last());
    assert_eq!(c.node(3).payloads(), ["a", "b", "c"]);
}

/// Known bug: endless vote loop.
///
/// 1 has the newer log, 2 has the higher term, and 3 is down. Only 1 can win, and only after it learns 2's term.
#[test]
fn only_electable_replica_learns_the_current_term() {
    for check_quorum in [false, true] {
        let members = [1, 2, 3];
        let mut c = Cluster::new(&[]);
        let tuned = |n| CoreConfig { pre_vote: true, check_quorum, ..config(n) };
        for (n, term, runs) in [(1, 2, vec![run(2, 1, &["a", "b"])]), (2, 5, vec![run(2, 1, &["a"])])] {
            let hard_state = HardState { term: Term(term), ..HardState::default() };
            let disk = Disk { hard_state, runs, membership: voters(&members), ..Disk::default() };
            c.add(tuned(n), disk);
        }
        c.pass(20 * ELECTION);
        assert_eq!(c.leaders(), [1]);
        let rounds = c.core(1).term().0;
        assert!(rounds < 12, "it took {rounds} terms");
    }
}

/// Simulator seed 8076. Replica 2 cannot campaign because it lost its state machine, and it has adopted term 5 from a
/// failed candidate.
#[test]
fn replica_that_cannot_campaign_reports_a_later_term_to_its_leader() {
    let mut c = Cluster::elected_with(|c| (c.pre_vote, c.check_quorum) = (false, false));
    c.write(1, &["a"]);
    let now = c.now;
    c.core(2).lose_machine(now);
    c.give(message(3, 2, 5, Body::RequestVote { pre: false, transfer: false, last: pos(1, 1) }));
    c.net.clear();
    assert_eq!((c.core(1).term(), c.core(2).term()), (Term(1), Term(5)));
    c.pass(10 * ELECTION);
    let leader = c.leaders()[0];
    assert_eq!(c.core(2).leader(), Some(id(leader)), "2 never learned of a leader");
}

/// Known bug: a removed node returns with a higher term.
#[test]
fn removed_replica_with_a_later_term_does_not_disrupt_the_group() {
    let mut c = Cluster::elected_among(&[1, 2, 3, 4], |_| {});
    c.isolate(4);
    c.write_change(1, ConfigChange::remove(id(4)));
    c.pass(20 * ELECTION);
    assert!(c.core(4).term() > Term(5));
    c.heal();
    c.pass(10 * ELECTION);
    for n in [1, 2, 3] {
        assert_eq!((c.core(n).term(), c.core(n).leader()), (Term(1), Some(id(1))), "{n} was disrupted");
    }
}

/// Known bug: a lagging voter is elected with the vote of an up-to-date witness.
#[test]
fn lagging_voter_and_up_to_date_witness_elect_no_leader() {
    let mut c = with_witness(|_| {});
    c.elect(1);
    c.write(1, &["both have it"]);
    c.isolate(2);
    c.write(1, &["2 lacks it"]);
    assert_eq!(c.node(1).payloads().len(), 2, "a leader and a witness are a majority");
    assert!(c.core(3).is_witness() && !c.core(2).is_witness());
    c.heal();
    c.isolate(1);
    c.pass(30 * ELECTION);
    assert_eq!(c.leaders(), [1], "a lagging voter or a witness was elected: {:?}", c.leaders());
    assert!(c.core(2).term() > Term(1), "2 must have campaigned");
    assert_ne!(c.core(3).role(), Role::Candidate);
    c.heal();
    c.pass(10 * ELECTION);
    assert_eq!(c.leaders(), [1]);
    c.write(1, &["all are back"]);
    assert_eq!(c.node(2).payloads(), ["both have it", "2 lacks it", "all are back"]);
}

/// Known bug: the single-server change bug of 2015.
///
/// Two leaders that each change the same configuration by one voter can end up with disjoint majorities. This happens
/// if a change takes effect before it commits, or if a leader proposes a change while an earlier change may be pending.
#[test]
fn new_leader_refuses_a_change_while_its_tail_may_hold_one() {
    let mut c = Cluster::elected_among(&[1, 2, 3, 4], |_| {});
    // Replica 1 proposes to add replica 5, and the entry reaches only replica 2.
    c.change(1, add(5)).unwrap();
    c.end_round(1);
    c.net.retain(|m| m.to == id(2));
    let known = c.net.pop_front().expect("an append");
    c.net.clear();
    c.give(known);
    c.net.clear();
    // Replica 2 becomes leader and is asked to remove replica 1.
    win(&mut c, 2, &[3, 4]);
    let refused = c.change(2, ConfigChange::remove(id(1))).expect_err("the uncommitted tail may hold a change");
    assert_eq!(refused.reason, RefusedWhy::ConfigChange(ChangeError::InFlight));
    c.give(accepted(3, 2, 2, 3));
    c.give(accepted(4, 2, 2, 3));
    assert_eq!((c.core(2).commit(), c.core(2).membership().voters.len()), (Index(3), 5));
    // Now the change is accepted. It needs a majority of the five current voters, so two are not enough.
    c.change(2, ConfigChange::remove(id(1))).unwrap();
    c.end_round(2);
    c.give(accepted(3, 2, 2, 4));
    assert_eq!(c.core(2).commit(), Index(3));
    c.give(accepted(4, 2, 2, 4));
    assert_eq!((c.core(2).commit(), c.core(2).membership().voters.len()), (Index(4), 4));
}
