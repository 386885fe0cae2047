//! Membership changes (paper section 6, thesis chapter 4), and when they take effect.

use crate::cluster::*;
use longboat_raft::*;
use std::collections::BTreeSet;

fn add(n: u64) -> ConfigChange {
    ConfigChange::add_voter(id(n), Member { host: HostId(n), ..Member::default() })
}

fn refusal(refused: Result<Proposed, Refused>) -> RefusedWhy {
    refused.expect_err("refused").reason
}

fn set(ids: &[u64]) -> BTreeSet<ReplicaId> {
    ids.iter().map(|n| id(*n)).collect()
}

#[test]
fn a_voter_is_added_and_catches_up() {
    let mut c = Cluster::elected_among(&[1, 2], |_| {});
    c.write(1, &["a"]);
    c.join(3, |_| {});
    c.write_change(1, add(3));
    c.pass(2 * HEARTBEAT);
    c.write(1, &["b"]);
    // The new voter starts from a snapshot, because the log does not record the initial members.
    assert_eq!((c.node(3).installs.len(), c.node(3).payloads()), (1, vec!["b".to_owned()]));
    for n in [1, 2, 3] {
        assert_eq!(c.core(n).membership().voters, set(&[1, 2, 3]), "node {n}");
        assert_eq!(c.core(n).membership().change_id, Index(3));
    }
    assert!(c.core(3).is_voter());
}

#[test]
fn joining_replica_accepts_no_entries_before_a_snapshot() {
    let mut c = Cluster::elected_among(&[1, 2], |_| {});
    c.add(config(3), Disk::default());
    c.write_change(1, add(3));
    c.pass(5 * HEARTBEAT);
    assert_eq!(c.node(1).snapshots_wanted, [id(3)]);
    assert_eq!((c.core(3).last(), c.core(3).membership()), (LogPos::ZERO, &Membership::default()));
    c.pass(5 * ELECTION);
    assert_eq!(c.leaders(), [1]);
}

#[test]
fn a_change_takes_effect_when_it_is_handed_out_and_not_before() {
    let mut c = Cluster::elected_among(&[1, 2], |_| {});
    c.isolate(2);
    c.write_change(1, add(3));
    assert_eq!(c.core(1).membership().voters, set(&[1, 2]), "the change took effect before it was committed");
    c.node(1).slow_disk = true;
    c.heal();
    c.pass(HEARTBEAT);
    assert_eq!(c.core(1).membership().voters, set(&[1, 2, 3]));
    // A committed change does not take effect at a follower until it is durable there.
    let mut c = Cluster::new(&[1, 2, 3]);
    let change = change_run(1, 1, &add(4));
    c.node(2).slow_disk = true;
    c.give(append(1, 2, 1, LogPos::ZERO, 1, &[change]));
    assert_eq!((c.core(2).commit(), c.core(2).membership().voters.len()), (Index(1), 3));
    c.complete_all(2);
    assert_eq!(c.core(2).membership().voters.len(), 4);
    assert!(c.node(2).events.contains(&Event::MembershipChanged(Index(1))));
}

#[test]
fn one_change_at_a_time() {
    let mut c = Cluster::elected();
    c.isolate(1);
    c.change(1, add(4)).unwrap();
    assert_eq!(refusal(c.change(1, add(5))), RefusedWhy::ConfigChange(ChangeError::InFlight));
    c.heal();
    c.pass(2 * HEARTBEAT);
    c.change(1, add(5)).unwrap();
}

#[test]
fn a_new_leader_counts_its_whole_tail_as_pending_changes() {
    let mut c = Cluster::new(&[]);
    c.add_with_log(1, &[1, 2, 3], 1, 0, &[run(1, 1, &["a", "b"])]);
    c.campaign(1);
    c.net.clear();
    c.give(message(2, 1, 2, Body::VoteResponse { pre: false, granted: true }));
    assert_eq!(c.core(1).role(), Role::Leader);
    assert_eq!(refusal(c.change(1, add(4))), RefusedWhy::ConfigChange(ChangeError::InFlight));
    c.give(message(2, 1, 2, Body::AppendAccepted { matched: Index(3) }));
    c.change(1, add(4)).unwrap();
}

#[test]
fn an_append_with_a_change_carries_the_commit_of_the_one_before() {
    let mut c = Cluster::elected();
    c.write_change(1, add(4));
    c.change(1, add(5)).unwrap();
    c.end_round(1);
    let carries = |m: &Message| match &m.body {
        Body::Append { commit, runs, .. } if runs.iter().any(Run::has_config) => *commit >= Index(2),
        _ => true,
    };
    assert!(c.net.iter().all(carries));
}

#[test]
fn no_campaign_with_an_unapplied_committed_change() {
    let mut c = Cluster::new(&[1, 2, 3]);
    let change = change_run(1, 1, &add(4));
    c.node(2).slow_disk = true;
    c.give(append(1, 2, 1, LogPos::ZERO, 1, &[change]));
    c.campaign(2);
    assert_eq!(c.core(2).role(), Role::Follower);
    c.complete_all(2);
    c.campaign(2);
    assert_eq!(c.core(2).role(), Role::Candidate);
}

/// The group {1,2,3} adds replicas 4 and 5, and then replicas 1 and 2 lose power. Replicas 1 and 2 must not elect a
/// leader under the old configuration, so the second change is persisted with the commit index that it carried.
#[test]
fn persisted_commit_index_prevents_an_election_by_an_old_majority() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.elect(3);
    for n in [4, 5] {
        c.join(n, |_| {});
        c.write_change(3, add(n));
        c.pass(2 * HEARTBEAT);
    }
    for n in [1, 2] {
        c.restart(n);
        assert!(c.core(n).membership().voters.len() >= 4, "{n} forgot that the group grew");
    }
    c.isolate_each(&[3, 4, 5]);
    c.campaign(1);
    c.campaign(2);
    assert!(c.leaders().iter().all(|n| *n == 3), "an old majority elected {:?}", c.leaders());
}

#[test]
fn removed_leader_leads_until_its_followers_know_and_steps_down_if_configured() {
    for step_down in [false, true] {
        let mut c = Cluster::elected_with(|config| config.step_down_on_removal = step_down);
        c.write_change(1, ConfigChange::remove(id(1)));
        assert_eq!(c.core(1).role() == Role::Leader, !step_down);
        assert!(matches!(refusal(c.propose(1, &["x"])), RefusedWhy::NoLeader));
        for n in [2, 3] {
            assert_eq!(c.core(n).membership().voters, set(&[2, 3]), "{n} never learned of the removal");
        }
        c.elect(2);
        c.write(2, &["y"]);
        assert_eq!(c.node(3).payloads(), ["y"]);
    }
}

/// The demoted leader stays as a learner, and its longer log makes it reject the other replica's vote requests.
#[test]
fn making_the_leader_of_two_non_voting_does_not_strand_the_other() {
    let mut c = Cluster::elected_among(&[1, 2], |config| config.step_down_on_removal = true);
    c.change(1, ConfigChange::add_learner(id(1), Member::default())).unwrap();
    c.end_round(1);
    let append = c.net.pop_front().unwrap();
    // Replica 2 receives the change, but neither later entries nor its commit index.
    c.submit(1, &["later"]);
    c.net.clear();
    c.give(append);
    let accepted = c.net.pop_front().unwrap();
    c.give(accepted);
    c.net.clear();
    assert_eq!(c.leaders(), [0; 0], "1 must step down once it is a learner");
    assert!(c.core(1).last() > c.core(2).last());
    c.pass(60 * ELECTION);
    assert_eq!(c.leaders(), [2]);
    c.write(2, &["alone"]);
    assert_eq!(c.node(2).payloads(), ["later", "alone"]);
}

#[test]
fn removing_the_leader_of_two_does_not_strand_the_other() {
    let mut c = Cluster::elected_among(&[1, 2], |config| config.step_down_on_removal = true);
    c.change(1, ConfigChange::remove(id(1))).unwrap();
    c.end_round(1);
    // Replica 2 receives the change, but never learns that it is committed.
    while let Some(m) = c.net.pop_front() {
        if m.to == id(1) || matches!(m.body, Body::Append { .. }) {
            c.give(m);
        }
    }
    assert_eq!((c.core(1).role(), c.core(2).membership().voters.len()), (Role::Follower, 2));
    c.elect(2);
    assert_eq!(c.core(2).membership().voters, set(&[2]));
}

/// The removed leader has the longest log. The other replica does not know of the removal, so it needs that leader's
/// vote.
#[test]
fn removed_replica_campaigns_when_its_log_is_still_needed() {
    let mut c = Cluster::elected_among(&[1, 2], |config| (config.step_down_on_removal, config.pre_vote) = (true, true));
    c.change(1, ConfigChange::remove(id(1))).unwrap();
    c.end_round(1);
    let append = c.net.pop_front().unwrap();
    c.give(append);
    let accepted = c.net.pop_front().unwrap();
    // The leader appends more entries before it learns that the change is committed. Then all its messages are lost,
    // including that commit index.
    c.propose(1, &["only", "here"]).unwrap();
    c.give(accepted);
    c.net.clear();
    assert_eq!((c.core(1).role(), c.core(1).is_voter(), c.core(2).is_voter()), (Role::Follower, false, true));
    assert_eq!((c.core(1).deadline(), c.core(2).membership().voters.len()), (Time(u64::MAX), 2));
    c.pass(30 * ELECTION);
    assert_eq!((c.leaders(), c.core(1).role()), (vec![2], Role::Follower));
    assert_eq!(c.core(2).membership().voters, set(&[2]));
    c.write(2, &["on"]);
    assert_eq!(c.node(2).payloads(), ["only", "here", "on"]);
}

#[test]
fn removed_replica_does_not_campaign_and_is_ignored() {
    let mut c = Cluster::elected();
    c.write_change(1, ConfigChange::remove(id(3)));
    assert!(!c.core(3).is_voter());
    assert_eq!(c.core(3).deadline(), Time(u64::MAX));
    let term = c.core(1).term();
    c.give(message(3, 2, 50, Body::RequestVote { pre: false, transfer: true, last: pos(40, 99) }));
    assert_eq!(c.core(2).term(), term);
}

#[test]
fn non_member_does_not_depose_a_leader() {
    let mut c = Cluster::elected();
    c.give(message(9, 1, 50, Body::RequestVote { pre: false, transfer: true, last: pos(1, 99) }));
    assert_eq!((c.core(1).role(), c.core(1).term()), (Role::Leader, Term(1)));
}

#[test]
fn a_non_voting_member_is_replicated_to_and_not_counted() {
    let mut c = Cluster::elected();
    c.join(4, |_| {});
    c.write_change(1, ConfigChange::add_learner(id(4), Member::default()));
    c.pass(2 * HEARTBEAT);
    c.isolate_each(&[2, 3]);
    c.write(1, &["a"]);
    assert_eq!(c.core(4).last().index, c.core(1).last().index);
    assert!(c.node(1).payloads().is_empty(), "a non-voting member was counted");
    c.pass(20 * ELECTION);
    assert_eq!(c.core(4).role(), Role::Follower);
}

#[test]
fn a_non_voting_member_is_promoted() {
    let mut c = Cluster::elected();
    c.join(4, |_| {});
    c.write_change(1, ConfigChange::add_learner(id(4), Member::default()));
    c.pass(2 * HEARTBEAT);
    c.write_change(1, add(4));
    assert!(c.core(4).is_voter());
    c.isolate_each(&[3, 2]);
    c.write(1, &["a"]);
    assert!(c.node(1).payloads().is_empty(), "two of four voters committed an entry");
}

fn swap(out: u64, joins: u64, transition: Transition) -> ConfigChange {
    let mut change = add(joins);
    change.changes.extend(ConfigChange::remove(id(out)).changes);
    change.transition = transition;
    change
}

#[test]
fn several_changes_at_once_go_through_a_joint_configuration_and_out_of_it() {
    let mut c = Cluster::elected();
    c.join(4, |_| {});
    c.change_through(1, swap(3, 4, Transition::Auto));
    for n in [1, 2, 4] {
        let m = c.core(n).membership().clone();
        assert_eq!((&m.voters, m.is_joint()), (&set(&[1, 2, 4]), false), "node {n}");
        assert!(m.removed.contains(&id(3)));
    }
    let leaves = c.node(1).applied.iter().filter(|a| a.2 == EntryKind::Config && a.3.is_empty()).count();
    assert_eq!(leaves, 1, "leaving was proposed more than once");
}

#[test]
fn in_a_joint_configuration_both_majorities_decide() {
    let mut c = Cluster::elected();
    for n in [4, 5] {
        c.join(n, |_| {});
    }
    let mut change = swap(2, 4, Transition::JointExplicit);
    change.changes.extend(swap(3, 5, Transition::Auto).changes);
    c.change_through(1, change);
    assert!(c.core(1).membership().is_joint());
    // Only the outgoing majority is reachable.
    c.isolate_each(&[4, 5]);
    c.write(1, &["a"]);
    assert!(c.node(1).payloads().is_empty(), "committed without the incoming majority");
    c.heal();
    c.pass(2 * HEARTBEAT);
    assert_eq!(c.node(1).payloads(), ["a"]);
    // Only the incoming majority is reachable.
    c.isolate_each(&[2, 3]);
    c.write(1, &["b"]);
    assert_eq!(c.node(1).payloads(), ["a"], "committed without the outgoing majority");
}

#[test]
fn an_explicit_joint_configuration_stays_until_it_is_left() {
    let mut c = Cluster::elected();
    c.join(4, |_| {});
    c.change_through(1, swap(3, 4, Transition::JointExplicit));
    assert!(c.core(1).membership().is_joint());
    assert_eq!(refusal(c.change(1, add(5))), RefusedWhy::ConfigChange(ChangeError::AlreadyJoint));
    c.write_change(1, ConfigChange::leave_joint());
    assert!(!c.core(1).membership().is_joint());
    assert_eq!(refusal(c.change(1, ConfigChange::leave_joint())), RefusedWhy::ConfigChange(ChangeError::NotJoint));
}

#[test]
fn a_new_leader_leaves_the_joint_configuration_that_its_predecessor_entered() {
    let mut c = Cluster::elected();
    c.join(4, |_| {});
    c.change(1, swap(3, 4, Transition::JointImplicit)).unwrap();
    c.end_round(1);
    // The change reaches replicas 2 and 3, but the leader is cut off before it can propose to leave the joint
    // configuration.
    let appends: Vec<Message> = c.net.drain(..).collect();
    appends.into_iter().for_each(|m| c.give(m));
    c.isolate(1);
    c.settle();
    c.cut.clear();
    c.isolate(1);
    c.elect(2);
    c.pass(3 * HEARTBEAT);
    c.heal();
    c.pass(3 * HEARTBEAT);
    assert_eq!((c.core(2).membership().is_joint(), &c.core(2).membership().voters), (false, &set(&[1, 2, 4])));
}

#[test]
fn changes_that_cannot_be_made_are_refused_with_their_reason() {
    let mut c = Cluster::elected();
    c.write_change(1, ConfigChange::remove(id(3)));
    let mut refuses = |change, error| assert_eq!(refusal(c.change(1, change)), RefusedWhy::ConfigChange(error));
    refuses(add(3), ChangeError::Removed(id(3)));
    refuses(add(2), ChangeError::Exists(id(2)));
    refuses(add(0), ChangeError::ZeroReplica);
    refuses(ConfigChange::remove(id(7)), ChangeError::Unknown(id(7)));
    let late = ConfigChange { after: Some(Index(0)), ..add(4) };
    refuses(late, ChangeError::ChangeId { asked: Index(0), current: Index(2) });
}

#[test]
fn change_at_a_follower_is_forwarded_to_the_leader() {
    let mut c = Cluster::elected();
    assert_eq!(c.change(2, ConfigChange::remove(id(3))).unwrap(), Proposed::Forwarded { to: id(1) });
    c.settle();
    assert_eq!(c.core(1).membership().voters, set(&[1, 2]));
    c.write_change(2, add(3));
    let reason = RefusedReason::ConfigChange(ChangeError::Removed(id(3)));
    let refused = RefusedForward { first_sequence: 1, count: 1, reason };
    assert_eq!(c.node(2).refused, [refused]);
}

#[test]
fn a_change_waits_for_the_one_before() {
    let mut c = Cluster::elected();
    c.isolate(1);
    c.change(1, ConfigChange::add_voter(id(4), Member::default())).unwrap();
    let refused = c.change(1, ConfigChange::add_voter(id(5), Member::default())).expect_err("refused").reason;
    assert_eq!(refused, RefusedWhy::ConfigChange(ChangeError::InFlight));
}

#[test]
fn a_follower_learns_why_its_change_was_refused() {
    let mut c = Cluster::elected();
    c.change_through(1, ConfigChange::remove(id(3)));
    let add = |n| ConfigChange::add_voter(id(n), Member::default());
    let late = ConfigChange { after: Some(Index(0)), ..add(4) };
    let change_id = ChangeError::ChangeId { asked: Index(0), current: Index(2) };
    for (change, error) in [
        (add(3), ChangeError::Removed(id(3))),
        (add(1), ChangeError::Exists(id(1))),
        (ConfigChange::remove(id(9)), ChangeError::Unknown(id(9))),
        (ConfigChange::leave_joint(), ChangeError::NotJoint),
        (ConfigChange::replace(id(9), id(5), Member::default()), ChangeError::NotAVoter(id(9))),
        (late, change_id),
    ] {
        c.write_change(2, change.clone());
        let reported = c.node(2).refused.pop().expect("a response").reason;
        assert_eq!(reported, RefusedReason::ConfigChange(error));
        let here = c.change(1, change).expect_err("refused at the leader too").reason;
        assert_eq!(here, RefusedWhy::ConfigChange(error));
    }
}
