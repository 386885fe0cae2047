//! Edge cases: exact deadlines, repeated inputs, and messages about the wrong member.

use crate::cluster::*;
use crate::quiesce::quiesced_group;
use crate::removal::{got_removal_notice, with_removal_notices};
use crate::transfers::transfers;
use crate::witnesses::kind;
use longboat_raft::*;

#[test]
fn catch_up_round_of_a_whole_election_timeout_does_not_promote() {
    let mut c = Cluster::elected();
    c.join(4, |_| {});
    c.isolate(4);
    let mut add = ConfigChange::add_learner(id(4), Member::default());
    add.changes[0].promotion = Promotion::WhenCaughtUp;
    c.write_change(1, add);
    // The catch-up round starts at the first heartbeat, and the learner gets its entries just as the timeout elapses.
    c.pass(ELECTION - HEARTBEAT);
    c.heal();
    c.pass(HEARTBEAT);
    assert_eq!(c.core(4).last(), c.core(1).last(), "the learner must have caught up");
    c.pass(HEARTBEAT);
    assert_eq!(
        kind(&mut c, 1, 4),
        Some(ReplicaKind::NonVoting),
        "promoted although the round took a whole election timeout"
    );
    c.pass(HEARTBEAT);
    assert_eq!(kind(&mut c, 1, 4), Some(ReplicaKind::Voter), "not promoted although the next round was short");
}

#[test]
fn expedited_heartbeats_promote_a_learner_only_once_it_has_caught_up_and_without_time_passing() {
    let mut c = Cluster::elected();
    c.pass(HEARTBEAT);
    c.join(4, |_| {});
    c.isolate(4);
    let mut add = ConfigChange::add_learner(id(4), Member::default());
    add.changes[0].promotion = Promotion::WhenCaughtUp;
    c.write_change(1, add);
    let (now, follower_deadline) = (c.now, c.core(2).deadline());
    c.core(2).expedite_heartbeat(now);
    assert_eq!(c.core(2).deadline(), follower_deadline);
    let expedite = |c: &mut Cluster| {
        assert!(c.core(1).deadline() > now);
        c.core(1).expedite_heartbeat(now);
        assert!(c.core(1).deadline() <= now);
        c.core(1).advance(now);
        c.settle();
        kind(c, 1, 4)
    };
    assert_eq!([expedite(&mut c), expedite(&mut c)], [Some(ReplicaKind::NonVoting); 2]);
    c.heal();
    assert_eq!([expedite(&mut c), expedite(&mut c)], [Some(ReplicaKind::NonVoting), Some(ReplicaKind::Voter)]);
}

#[test]
fn transfer_attempts_reset_only_after_the_longest_backoff() {
    for (late, timeouts) in [(0, 4), (1, 2)] {
        let mut c = Cluster::with(&[1, 2, 3], |config| config.preferred = Some(id(3)));
        c.lost = |m| m.body == Body::TimeoutNow;
        c.elect(1);
        while c.core(1).transferee().is_none() {
            c.pass(HEARTBEAT);
        }
        // Leadership is not transferred to an overloaded host. The last heartbeat response reports that the host has
        // recovered.
        let now = c.now;
        c.core(3).set_overloaded(now, true);
        c.pass(256 * ELECTION + late * HEARTBEAT - 2 * HEARTBEAT);
        let now = c.now;
        c.core(3).set_overloaded(now, false);
        c.pass(HEARTBEAT);
        assert_eq!((c.core(1).transferee(), transfers(&mut c, 1).len()), (None, 1));
        c.pass(HEARTBEAT);
        assert_eq!(c.core(1).transferee(), Some(id(3)), "the second attempt");
        c.pass(timeouts * ELECTION - HEARTBEAT);
        assert_eq!((c.core(1).transferee(), transfers(&mut c, 1).len()), (None, 2));
        c.pass(2 * HEARTBEAT);
        assert_eq!(c.core(1).transferee(), Some(id(3)), "the third attempt, {timeouts} timeouts later");
    }
}

#[test]
fn preferred_leader_can_change_while_the_group_runs() {
    let mut c = Cluster::elected();
    c.pass(5 * ELECTION);
    (1..=3).for_each(|n| c.core(n).set_preferred(Some(id(2))));
    c.pass(5 * ELECTION);
    assert_eq!(c.leaders(), [2]);
    (1..=3).for_each(|n| c.core(n).set_preferred(None));
    c.elect(1);
    c.pass(5 * ELECTION);
    assert_eq!(c.leaders(), [1]);
}

#[test]
fn stopped_follower_does_not_cause_an_election() {
    let mut c = quiesced_group(&[1, 2, 3]);
    let now = c.now;
    c.core(2).replica_gone(now, id(3));
    assert_eq!((c.core(2).leader(), c.core(2).is_quiesced()), (Some(id(1)), true));
    assert!(c.core(2).is_gone(id(3)));
}

#[test]
fn removed_learner_that_missed_its_notice_requests_it() {
    let mut c = Cluster::elected_with(with_removal_notices);
    c.join(4, with_removal_notices);
    c.change_through(1, ConfigChange::add_learner(id(4), Member::default()));
    assert!(c.core(4).membership().contains(id(4)) && !c.core(4).is_voter());
    c.isolate(4);
    c.change_through(1, ConfigChange::remove(id(4)));
    c.pass(100 * HEARTBEAT);
    c.heal();
    // The leader has stopped sending removal notices, so the learner has to ask.
    assert!(!got_removal_notice(&mut c, 4));
    c.pass(4 * ELECTION);
    assert!(got_removal_notice(&mut c, 4), "the learner never requested its removal notice");
}

#[test]
fn needed_snapshot_is_requested_once_until_it_is_sent() {
    let mut c = Cluster::elected();
    c.isolate(3);
    c.write(1, &["a", "b", "c"]);
    c.core(1).compact(Index(3));
    c.heal();
    c.pass(10 * HEARTBEAT);
    assert_eq!(c.node(1).snapshots_wanted, [id(3)]);
}

#[test]
fn refused_change_returns_no_entries() {
    let mut c = Cluster::new(&[1, 2, 3]);
    let refused = c.change(2, ConfigChange::remove(id(3))).expect_err("there is no leader");
    assert_eq!((refused.reason, refused.chunk.count()), (RefusedWhy::NoLeader, 0));
}

#[test]
fn role_and_leader_changes_are_reported() {
    let mut c = Cluster::elected();
    let leads = Event::LeaderChanged { leader: Some(id(1)), term: Term(1) };
    for n in 1..=3 {
        assert_eq!(c.node(n).events.iter().filter(|e| **e == leads).count(), 1, "at {n}");
    }
    assert!(c.node(1).events.contains(&Event::RoleChanged { role: Role::Leader, term: Term(1) }));
    c.elect(2);
    assert!(c.node(1).events.contains(&Event::RoleChanged { role: Role::Follower, term: Term(2) }));
    assert!(c.node(3).events.contains(&Event::LeaderChanged { leader: Some(id(2)), term: Term(2) }));
}

#[test]
fn an_output_that_was_cleared_is_empty() {
    let mut c = Cluster::elected();
    c.propose(1, &["a"]).unwrap();
    let (mut out, now) = (Output::default(), c.now);
    c.core(1).take_output(now, &mut out);
    assert!(!out.early.is_empty() && out.persist.is_some() && out.token.is_some());
    out.clear();
    assert!(out.is_empty());
}

#[test]
fn one_oversized_number_is_enough_to_drop_a_message() {
    let huge = |term| LogPos::new(Term(term), Index(u64::MAX));
    let mut c = Cluster::elected();
    let last = c.core(1).last();
    for (from, to, body) in [
        (1, 2, Body::Quiesce { round: 1, last, commit: Index(u64::MAX) }),
        (1, 2, Body::Quiesce { round: 1, last: huge(1), commit: Index(1) }),
        (2, 1, Body::AppendRejected { rejected: Index(u64::MAX), hint: last }),
        (2, 1, Body::AppendRejected { rejected: Index(1), hint: huge(1) }),
    ] {
        let dropped = c.core(to).dropped();
        c.give(message(from, to, 1, body.clone()));
        assert_eq!((c.core(to).dropped(), c.net.len()), (dropped + 1, 0), "{body:?}");
    }
}

#[test]
fn only_time_zero_is_zero() {
    assert!(Time::ZERO.is_zero() && !Time(1).is_zero());
}
