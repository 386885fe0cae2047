//! Scenarios with gray faults.

use super::cluster::{Cluster, LEADER, SECOND};
use crate::faults::gray::GrayFault;
use longboat_raft::{GroupId, HostId};

/// The other full voter takes over, and the paused host catches up when it resumes.
pub fn a_voter_and_a_witness_outlive_a_paused_leader() {
    let (voter, witness) = (HostId(2), HostId(3));
    let mut cluster = Cluster::start(1, 4, |swarm| {
        swarm.witnesses = swarm.groups.iter().map(|(group, _)| (*group, witness)).collect();
    });
    cluster.world.inject(GrayFault::Paused(LEADER), 10 * SECOND);
    let outage_ms = cluster.write_via(voter, &cluster.groups(), 0);
    assert_eq!(cluster.world.leader_of(GroupId(1)), Some(voter));
    assert!(cluster.shared(voter).peers.is_suspected(LEADER));
    cluster.catch_up();
    cluster.finish(&[("outage in ms", outage_ms, 3_000)]);
}
