//! Operator mistakes that must leave the cluster intact.

use super::cluster::{Cluster, LEADER, SECOND};
use crate::env::host::SimHost;
use longboat_engine::AdminRequest;
use longboat_raft::{ConfigChange, GroupId, HostId, Member, ReplicaId, StoreId};

/// While a host is down, an empty one runs with its ID at another address. The real host must count towards quorums
/// again afterwards.
pub fn an_empty_host_at_another_address_does_not_fence_the_real_one() {
    let (other, host) = (HostId(2), HostId(3));
    for seed in 1..=4 {
        let mut cluster = Cluster::start(seed, 3, |_| {});
        let around = cluster.world.around.clone();
        // On even seeds the real host loses power, so that connections to its registered address time out instead of
        // being refused.
        cluster.world.stop(host, seed % 2 == 0, 0);
        around.oracle.copy(host);
        around.oracle.forgot(host);
        let mut duplicate = SimHost::new(host, seed, around.clone());
        duplicate.address = HostId(9);
        std::mem::swap(&mut cluster.world.hosts[2], &mut duplicate);
        cluster.pass(seed * 3 * SECOND);
        if seed > 2 {
            // Restart a peer, so that it knows the real host's store ID only from its own disk.
            cluster.world.stop(other, false, 0);
            cluster.pass(5 * SECOND);
        }
        cluster.write(&cluster.groups(), 0);
        cluster.stop(host);
        std::mem::swap(&mut cluster.world.hosts[2], &mut duplicate);
        around.oracle.put_back(host);
        duplicate.end();
        drop((duplicate, around));

        cluster.restart(host);
        let millis = cluster.catch_up();
        cluster.stop(other);
        cluster.write(&cluster.groups(), 0);
        cluster.finish(&[("catch-up in ms", millis, 5000)]);
    }
}

/// Adds a voter on `host` to groups of one and of three members, through the leader and through a follower.
fn voter_is_refused(host: HostId) {
    for members in [1, 3] {
        let mut cluster = Cluster::start(members, 1, |swarm| swarm.groups[0].1.truncate(members as usize));
        let change = ConfigChange::add_voter(ReplicaId(9), Member { host, store: StoreId::ZERO });
        let replica = cluster.replica(HostId(members), GroupId(1));
        let request = replica.request(cluster.deadline(), |reply| AdminRequest::Change(change, reply));
        drop(replica);
        let error = cluster.outcome(request).expect_err("the voter must be refused");
        assert!(!error.may_have_applied(), "{error}");
        let millis = cluster.write(&[GroupId(1)], 0);
        cluster.finish(&[("next write in ms", millis, 100)]);
    }
}

/// A voter on a host without an address would cost a one-member group its quorum.
pub fn a_voter_on_an_unknown_host_is_refused() {
    voter_is_refused(HostId(9));
}

/// A host runs one replica per group, so a second voter there could never vote.
pub fn a_second_voter_on_one_host_is_refused() {
    voter_is_refused(LEADER);
}
