//! The guarantees of a replacement once it is reported as complete.

use crate::single_host::{MILLI, voters};
use crate::three_hosts::{ThreeHosts, member};
use longboat_engine::{AdminRequest, Changed, Replacement, Start};
use longboat_io::Clock;
use longboat_raft::ReplicaId;
use longboat_rsm::Pending;
use std::sync::Arc;

/// Replica 4 replaces a member whose host is permanently lost. As soon as the replacement completes, the leader's host
/// restarts and the other original host is lost too, leaving two of the three members.
///
/// Simulator seed 7462.
#[test]
fn group_survives_a_host_loss_as_soon_as_a_replacement_completes() {
    let mut three = ThreeHosts::down(4, |_| {});
    (1..=3).for_each(|id| three.start(id, voters(3)));
    let leader = three.leader();
    three.put_on(leader, 0..20);
    let (old, other) = (1 + leader % 3, 1 + (leader + 1) % 3);
    three.kill(old);
    three.start(4, Start::Join);
    let (shared, deadline) = (Arc::clone(&three.one(leader).shared), three.clock.now().plus_nanos(20_000 * MILLI));
    let what = Replacement { old: ReplicaId(old), new: ReplicaId(4), member: member(4) };
    let asked: Pending<Changed> = shared.request(deadline, |reply| AdminRequest::Replace(what, reply)).unwrap();
    let done = three.wait(asked).expect("a majority is up");
    assert!(done.membership.removed.contains(&ReplicaId(old)));
    drop(shared);
    three.kill(other);
    three.restart(leader, |storage| storage);
    three.restart(4, |storage| storage);
    three.leader();
    three.put_on(4, 20..40);
}
