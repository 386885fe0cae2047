//! Leader transfer, on request and to the preferred replica.

use crate::cluster::*;
use crate::witnesses::with_witness;
use longboat_raft::*;

pub fn transfers(c: &mut Cluster, n: u64) -> Vec<TransferOutcome> {
    let ended = |e: &Event| match e {
        Event::TransferEnded { outcome, .. } => Some(*outcome),
        _ => None,
    };
    c.node(n).events.iter().filter_map(ended).collect()
}

#[test]
fn the_target_of_a_transfer_campaigns_with_the_whole_log() {
    let mut c = Cluster::elected();
    c.isolate(3);
    c.write(1, &["a"]);
    c.start_transfer(1, 3);
    c.end_round(1);
    assert_eq!(
        c.count_in_flight(|m| m.body == Body::TimeoutNow),
        0,
        "sent TimeoutNow before the target had the newest entries"
    );
    c.net.clear();
    c.heal();
    c.pass(2 * HEARTBEAT);
    assert_eq!((c.leaders(), transfers(&mut c, 1)), (vec![3], vec![TransferOutcome::Done]));
}

#[test]
fn a_preferred_replica_that_lags_is_not_handed_leadership() {
    let mut c = Cluster::elected_with(|config| config.preferred = Some(id(3)));
    c.isolate(3);
    c.write(1, &["a"]);
    for _ in 0..30 {
        c.pass(HEARTBEAT);
        assert_eq!(c.core(1).transferee(), None, "started a transfer to an unreachable replica");
    }
    c.heal();
    c.pass(5 * ELECTION);
    assert_eq!(c.leaders(), [3]);
    c.pass(20 * ELECTION);
    assert_eq!(c.leaders(), [3], "the preferred replica lost leadership");
}

#[test]
fn handing_over_to_the_preferred_backs_off() {
    let mut c = Cluster::with(&[1, 2, 3], |config| config.preferred = Some(id(3)));
    c.lost = |m| m.body == Body::TimeoutNow;
    c.elect(1);
    c.pass(130 * ELECTION);
    // Attempts follow backoffs of 2, 4, 8, 16, 32 and 64 election timeouts.
    let failed = transfers(&mut c, 1);
    assert!((5..=7).contains(&failed.len()), "{} attempts", failed.len());
    assert!(failed.iter().all(|o| *o == TransferOutcome::TimedOut));
}

#[test]
fn transfer_to_a_lagging_replica_reports_the_cause() {
    let mut c = Cluster::elected();
    c.isolate(3);
    c.write(1, &["a", "b"]);
    let now = c.now;
    c.core(1).transfer_leader(now, id(3)).unwrap();
    assert_eq!(c.core(1).transfer_leader(now, id(2)), Err(TransferRefused::Busy(id(3))));
    c.core(1).transfer_leader(now, id(3)).unwrap();
    c.pass(2 * ELECTION);
    assert_eq!(transfers(&mut c, 1), [TransferOutcome::TooFarBehind { matched: Index(1), last: Index(3) }]);
    c.write(1, &["c"]);
}

#[test]
fn a_transfer_whose_target_is_removed_ends() {
    let mut c = Cluster::elected();
    c.isolate(3);
    c.change(1, ConfigChange::remove(id(3))).unwrap();
    c.start_transfer(1, 3);
    c.settle();
    assert_eq!(transfers(&mut c, 1), [TransferOutcome::TargetGone]);
}

#[test]
fn transfer_won_by_another_replica_fails() {
    let mut c = Cluster::elected();
    c.lost = |m| m.body == Body::TimeoutNow;
    c.start_transfer(1, 3);
    c.settle();
    c.elect(2);
    assert_eq!(transfers(&mut c, 1), [TransferOutcome::LostLeadership]);
}

/// No other replica can lead in this term, so the caller learns the outcome without waiting for an election.
#[test]
fn transfer_ends_when_the_leader_loses_its_quorum() {
    let mut c = Cluster::elected_with(|config| config.check_quorum = true);
    c.isolate(1);
    // Responses from before the partition still satisfy the first quorum check.
    c.pass(ELECTION);
    c.start_transfer(1, 3);
    c.pass(ELECTION);
    assert_eq!((c.core(1).role(), c.core(1).term()), (Role::Follower, Term(1)));
    assert_eq!(transfers(&mut c, 1), [TransferOutcome::LostLeadership]);
}

#[test]
fn a_preferred_witness_or_learner_is_never_handed_leadership() {
    let mut c = with_witness(|config| config.preferred = Some(id(3)));
    c.elect(1);
    c.pass(10 * ELECTION);
    assert_eq!((c.leaders(), transfers(&mut c, 1)), (vec![1], vec![]));
}
