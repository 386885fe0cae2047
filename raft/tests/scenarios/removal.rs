//! Promoting and replacing members, and notifying removed replicas.

use crate::cluster::*;
use longboat_raft::*;

pub fn with_removal_notices(config: &mut CoreConfig) {
    (config.see_off_removed, config.step_down_on_removal) = (true, true);
    (config.pre_vote, config.check_quorum) = (true, true);
}

pub fn got_removal_notice(c: &mut Cluster, n: u64) -> bool {
    c.node(n).events.iter().any(|e| matches!(e, Event::Removed { .. }))
}

#[test]
fn a_learner_that_lags_is_not_promoted() {
    let mut c = Cluster::elected();
    c.join(4, |_| {});
    c.isolate(4);
    let mut add = ConfigChange::add_learner(id(4), Member::default());
    add.changes[0].promotion = Promotion::WhenCaughtUp;
    c.change_through(1, add);
    c.pass(5 * ELECTION);
    assert_eq!(c.core(1).membership().kind(id(4)), Some(ReplicaKind::NonVoting), "promoted an unreachable learner");
    c.heal();
    c.pass(2 * ELECTION);
    for n in 1..=4 {
        assert_eq!(c.core(n).membership().kind(id(4)), Some(ReplicaKind::Voter), "at {n}");
        assert!(c.core(n).membership().promotions.is_empty());
    }
}

#[test]
fn a_reluctant_voter_succeeds_the_removed_leader() {
    for willingness in [Willingness::Reluctant, Willingness::Unwilling] {
        let mut c = Cluster::elected_among(&[1, 2], with_removal_notices);
        c.core(2).set_willingness(willingness);
        c.change_through(1, ConfigChange::remove(id(1)));
        c.pass(30 * ELECTION);
        assert_eq!(c.leaders(), [2]);
        assert!(got_removal_notice(&mut c, 1));
    }
}

/// Only replicas 1 and 4 learn that the removal of replica 4 is committed, and then replica 1 fails. Replicas 2 and 3
/// are a majority of the new configuration. Under the old configuration they need replica 4's vote, so replica 4 must
/// not have been deleted.
#[test]
fn removed_replica_is_notified_only_once_a_majority_knows() {
    let mut c = Cluster::elected_among(&[1, 2, 3, 4], with_removal_notices);
    c.change(1, ConfigChange::remove(id(4))).unwrap();
    c.end_round(1);
    let appends: Vec<Message> = c.net.drain(..).collect();
    appends.into_iter().for_each(|m| c.give(m));
    // The followers acknowledge the membership change, but only replica 4 receives the leader's commit index.
    c.cut.extend([(1, 2), (1, 3), (2, 4), (3, 4), (4, 2), (4, 3)]);
    c.settle();
    assert_eq!((c.core(1).membership().voters.len(), c.core(2).membership().voters.len()), (3, 4));
    // Replica 4 gets no more heartbeats, and asks whether it was removed.
    c.pass(5 * ELECTION);
    // The engine deletes a replica once it gets its removal notice.
    let gone = if got_removal_notice(&mut c, 4) { vec![1, 4] } else { vec![1] };
    c.heal();
    gone.into_iter().for_each(|n| c.isolate(n));
    assert!(c.leaders().iter().all(|n| *n != 2 && *n != 3));
    c.pass(20 * ELECTION);
    assert!(c.leaders().iter().any(|n| *n == 2 || *n == 3), "two of the three remaining voters cannot elect a leader");
    // Once all replicas are reachable, replica 4 gets its removal notice.
    c.heal();
    c.pass(20 * ELECTION);
    assert!(got_removal_notice(&mut c, 4), "4 never got its removal notice");
    c.isolate(4);
    let leader = c.leaders()[0];
    c.write(leader, &["on"]);
}

#[test]
fn replica_is_replaced_in_one_change_under_any_leader() {
    let mut c = Cluster::elected_with(with_removal_notices);
    c.join(4, with_removal_notices);
    c.isolate(4);
    c.change_through(1, ConfigChange::replace(id(3), id(4), Member::default()));
    // Leadership moves before the new member has caught up. The next leader completes the replacement.
    c.start_transfer(1, 2);
    c.settle();
    c.heal();
    c.pass(5 * ELECTION);
    for n in [1, 2, 4] {
        let m = c.core(n).membership().clone();
        assert_eq!((m.voters.len(), m.is_joint(), m.removed.contains(&id(3))), (3, false, true), "at {n}");
        assert!(m.voters.contains(&id(4)) && m.promotions.is_empty());
    }
    assert!(got_removal_notice(&mut c, 3));
    let configs = c.node(2).applied.iter().filter(|a| a.2 == EntryKind::Config).count();
    assert_eq!(configs, 3, "expected three config entries: add the learner, enter joint, leave joint");
}

#[test]
fn a_leader_that_is_replaced_hands_over_without_an_election_timeout() {
    let mut c = Cluster::elected_with(with_removal_notices);
    c.join(4, with_removal_notices);
    c.change_through(1, ConfigChange::replace(id(1), id(4), Member::default()));
    let mut leaderless = 0;
    for _ in 0..50 {
        c.pass(HEARTBEAT);
        leaderless += u64::from(c.leaders().is_empty());
    }
    assert!(c.leaders() != [1] && !c.leaders().is_empty());
    assert!(leaderless * HEARTBEAT < ELECTION, "no leader for {leaderless} heartbeats");
    assert!(got_removal_notice(&mut c, 1));
}

#[test]
fn a_removed_learner_ends_its_promotion() {
    let mut c = Cluster::elected();
    c.join(4, |_| {});
    c.isolate(4);
    c.change_through(1, ConfigChange::replace(id(3), id(4), Member::default()));
    c.change_through(1, ConfigChange::remove(id(4)));
    c.heal();
    c.pass(5 * ELECTION);
    assert_eq!((c.core(1).membership().voters.len(), c.core(1).membership().promotions.len()), (3, 0));
}

#[test]
fn lost_removal_notice_is_requested() {
    let mut c = Cluster::elected_with(with_removal_notices);
    c.lost = |m| matches!(m.body, Body::Removed { .. });
    c.change_through(1, ConfigChange::remove(id(3)));
    c.pass(30 * ELECTION);
    assert!(!got_removal_notice(&mut c, 3));
    c.lost = |_| false;
    c.pass(3 * ELECTION);
    assert!(got_removal_notice(&mut c, 3));
    c.pass(10 * ELECTION);
    assert_eq!((c.core(3).deadline(), c.core(3).role()), (Time(u64::MAX), Role::Follower));
}

#[test]
fn member_ignores_a_removal_notice_from_a_stale_sender() {
    let mut c = Cluster::elected_with(with_removal_notices);
    c.change_through(1, ConfigChange::add_learner(id(4), Member::default()));
    let dropped = c.core(2).dropped();
    c.give(message(3, 2, 0, Body::Removed { change: Index(1) }));
    assert!(!got_removal_notice(&mut c, 2) && c.core(2).dropped() == dropped + 1);
}

#[test]
fn removed_candidate_stops_campaigning() {
    let mut c = Cluster::with(&[1, 2, 3], |config| {
        with_removal_notices(config);
        config.pre_vote = false;
    });
    c.elect(1);
    c.isolate(3);
    c.change_through(1, ConfigChange::remove(id(3)));
    c.campaign(3);
    assert_eq!(c.core(3).role(), Role::Candidate);
    c.give(message(1, 3, 0, Body::Removed { change: Index(100) }));
    assert!(got_removal_notice(&mut c, 3));
    assert_eq!(c.core(3).role(), Role::Follower);
}

#[test]
fn a_new_leader_knows_who_is_leaving_by_an_inherited_change() {
    let mut c = Cluster::elected_among(&[1, 2, 3, 4], |_| {});
    c.lost = |message| matches!(message.body, Body::AppendAccepted { .. });
    c.write_change(1, ConfigChange::remove(id(4)));
    c.write(1, &["a"]);
    assert!(c.core(1).is_leaving(id(4)));
    c.start_campaign(2);
    c.settle();
    assert_eq!(c.leaders(), [2]);
    assert!(c.core(2).membership().contains(id(4)));
    assert_eq!([3, 4].map(|n| c.core(2).is_leaving(id(n))), [false, true]);
}
