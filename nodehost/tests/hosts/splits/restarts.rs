//! A rolling restart after splits that one host has missed.
use super::shards::{PARENT, Shards};
use longboat::*;
use std::time::Duration;
use testkit::*;

const CHILDREN: [GroupId; 4] = [GroupId(2), GroupId(3), GroupId(4), GroupId(5)];

/// Host 3 is down, and the parent's log no longer holds the splits that it has missed.
fn after_missed_splits() -> Shards<Counters> {
    let mut shards = Shards::<Counters>::start();
    shards.read(3, PARENT);
    shards.abort(3);
    shards.leader(PARENT);
    for (child, at) in CHILDREN.into_iter().zip([80, 60, 40, 20]) {
        shards.split(1, PARENT, child, at).unwrap();
    }
    shards.read(2, PARENT);
    (1..=2).for_each(|id| shards.compact(id, PARENT));
    shards
}

#[test]
fn a_host_is_not_caught_up_while_it_lacks_the_children_of_splits() {
    let mut shards = after_missed_splits();
    shards.open(3);
    shards.host(3).wait_caught_up(TIMEOUT).unwrap();
    for (child, from) in CHILDREN.into_iter().zip([80, 60, 40, 20]) {
        let replica = shards.host(3).group::<Counters>(child).expect("the child runs");
        assert_eq!(replica.stale_read(()).unwrap().from, from);
    }
    assert_eq!(shards.host(1).drain(TIMEOUT).unwrap().quorum_at_risk, []);
}

#[test]
fn a_drain_does_not_count_on_a_voter_that_lags() {
    let mut shards = after_missed_splits();
    shards.probe(3).hold(Call::Recover);
    shards.open(3);
    shards.probe(3).wait_until_held();
    let all = [[PARENT].as_slice(), &CHILDREN].concat();
    wait_for("the groups that are behind", || shards.host(3).wait_caught_up(Duration::ZERO) == Err(all.clone()));
    let report = shards.host(1).drain(TIMEOUT).unwrap();
    assert_eq!((report.is_safe(), report.quorum_at_risk), (false, all));
    shards.probe(3).release();
    wait_for("a safe drain", || shards.host(1).drain(TIMEOUT).unwrap().is_safe());
}
