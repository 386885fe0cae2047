//! Linearizable membership reads.

use crate::placement::change;
use longboat::*;
use std::time::Duration;
use testkit::*;

#[test]
fn a_stale_replica_reads_the_latest_membership_or_nothing() {
    let cluster = Groups::start(1, 0);
    (1..=3).for_each(|i| add_absent_peer(cluster.host(i), 9));
    let stop = |i: u64| cluster.host(i).close_replica(GroupId(1)).unwrap().wait().unwrap();
    stop(3);
    let changed = change(&cluster.group(1, 1), ConfigChange::new().add_non_voting(ReplicaId(9), HostId(9))).unwrap();
    (1..=2).for_each(stop);

    let stale = cluster.start_replica(3, 1).unwrap();
    assert!(!stale.membership().contains(ReplicaId(9)));
    let alone = stale.read_membership(Duration::from_millis(200)).unwrap().wait();
    assert!(matches!(alone, Err(RequestError::Timeout { .. } | RequestError::NoLeader)), "{alone:?}");
    let reads = [(); 3].map(|()| stale.read_membership(TIMEOUT).unwrap());
    cluster.start_replica(1, 1).unwrap();
    for read in reads {
        assert_eq!(read.wait().as_ref(), Ok(&changed.membership));
    }

    stop(1);
    let abandoned = stale.read_membership(TIMEOUT).unwrap();
    stop(3);
    assert_eq!(abandoned.wait(), Err(RequestError::Stopped));
}

#[test]
fn a_witness_refuses_the_read_at_once() {
    let cluster = Groups::start(0, 0);
    let start = bootstrap([1]).and_witness(ReplicaId(2), HostId(2));
    let witness = cluster.host(2).start_witness(start, cluster.config(2, 1)).unwrap();
    assert!(matches!(witness.read_membership(TIMEOUT), Err(RequestError::LookupFailed(_))));
}
