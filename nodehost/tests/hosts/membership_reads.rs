//! Linearizable membership reads.

use crate::cluster::{Cluster, PATIENCE, add_absent_peer};
use crate::placement::change;
use longboat::*;
use std::time::Duration;

#[test]
fn a_stale_replica_reads_the_latest_membership_or_nothing() {
    let cluster = Cluster::start(1, 0);
    (0..3).for_each(|i| add_absent_peer(cluster.host(i), 9));
    let stop = |i: usize| cluster.host(i).close_replica(GroupId(1)).unwrap().wait().unwrap();
    stop(2);
    let changed = change(&cluster.group(0, 1), ConfigChange::new().add_non_voting(ReplicaId(9), HostId(9))).unwrap();
    [0, 1].into_iter().for_each(stop);

    let stale = cluster.start_replica(2, 1).unwrap();
    assert!(!stale.membership().contains(ReplicaId(9)));
    let alone = stale.read_membership(Duration::from_millis(200)).unwrap().wait();
    assert!(matches!(alone, Err(RequestError::Timeout { .. } | RequestError::NoLeader)), "{alone:?}");
    let reads = [(); 3].map(|()| stale.read_membership(PATIENCE).unwrap());
    cluster.start_replica(0, 1).unwrap();
    for read in reads {
        assert_eq!(read.wait().as_ref(), Ok(&changed.membership));
    }

    stop(0);
    let abandoned = stale.read_membership(PATIENCE).unwrap();
    stop(2);
    assert_eq!(abandoned.wait(), Err(RequestError::Stopped));
}

#[test]
fn a_witness_refuses_the_read_at_once() {
    let cluster = Cluster::start(0, 0);
    let start = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]).and_witness(ReplicaId(2), HostId(2));
    let witness = cluster.host(1).start_witness(start, cluster.config(1, 1)).unwrap();
    assert!(matches!(witness.read_membership(PATIENCE), Err(RequestError::LookupFailed(_))));
}
