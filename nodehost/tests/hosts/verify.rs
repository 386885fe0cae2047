//! Comparing the replicas of a group over hosts.

use longboat::*;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::*;

const GROUP: u64 = 1;

fn verify(cluster: &Groups, host: u64) -> ConsistencyReport {
    let replica = cluster.host(host).replica(GroupId(GROUP)).unwrap();
    until("a check that is committed", || match replica.verify(TIMEOUT).unwrap().wait() {
        Ok(report) => Some(report),
        Err(error) if !error.may_have_applied() => None,
        Err(error) => panic!("{error}"),
    })
}

#[test]
fn replicas_are_compared_on_all_hosts_while_the_group_is_written_to() {
    let cluster = Groups::start(1, 50);
    cluster.put(1, GROUP, 0);
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for host in 1..=3 {
            let (cluster, over) = (&cluster, &over);
            scope.spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    cluster.put(host, GROUP, host);
                }
            });
        }
        let mut last = Index::ZERO;
        for round in 0..30 {
            let report = verify(&cluster, round % 3 + 1);
            assert!(report.is_equal() && report.index > last, "{report:?} after {last}");
            assert_eq!((report.hashes.len(), report.not_compared.len()), (3, 0), "{report:?}");
            last = report.index;
        }
        over.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_replica_that_differs_is_named_and_one_that_started_anew_compares_again() {
    let mut cluster = Groups::start(1, 0);
    (0..20).for_each(|value| assert!(cluster.put(value % 3 + 1, GROUP, value) > 0));
    cluster.close(3);
    // The check is requested while a replica is down. That replica answers after its restart, because the check is an
    // entry in its log.
    let asked = cluster.group(1, GROUP).verify(TIMEOUT).unwrap();
    cluster.put(2, GROUP, 20);
    cluster.hosts.open(3);
    cluster[3].start_replica(ReplicaStart::Restart, cluster.config(3, GROUP), List::with_wrong_hash).unwrap();
    for report in [asked.wait().expect("committed"), verify(&cluster, 3)] {
        assert!(!report.is_equal() && report.not_compared.is_empty(), "{report:?}");
        let [one, two, three] = [1, 2, 3].map(|id| report.hashes[&ReplicaId(id)]);
        assert!(one == two && one != three, "{report:?}");
    }
}

#[test]
fn a_verdict_comes_at_its_deadline_without_a_host_that_is_down() {
    let mut cluster = Groups::start(1, 0);
    cluster.put(1, GROUP, 1);
    let leader = cluster.leader(GROUP);
    let down = nth_after(leader, 1);
    cluster.abort(down);
    let report = until("a check that is committed in time", || {
        cluster.group(leader, GROUP).verify(Duration::from_secs(1)).unwrap().wait().ok().filter(|v| v.hashes.len() == 2)
    });
    assert!(report.is_equal(), "{report:?}");
    assert_eq!(report.not_compared, BTreeMap::from([(ReplicaId(down), NotCompared::Unreachable)]));
}
