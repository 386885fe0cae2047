//! Comparing the replicas of a group over hosts.

use crate::cluster::{Cluster, PATIENCE, until};
use crate::machine::List;
use longboat::*;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const GROUP: u64 = 1;

fn verify(cluster: &Cluster, host: usize) -> Verdict {
    let replica = cluster.host(host).replica(GroupId(GROUP)).unwrap();
    until("a check that is committed", || match replica.verify(PATIENCE).unwrap().wait() {
        Ok(verdict) => Some(verdict),
        Err(error) if !error.may_have_applied() => None,
        Err(error) => panic!("{error}"),
    })
}

#[test]
fn replicas_are_compared_on_all_hosts_while_the_group_is_written_to() {
    let cluster = Cluster::start(1, 50);
    cluster.put(0, GROUP, 0);
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for host in 0..3 {
            let (cluster, over) = (&cluster, &over);
            scope.spawn(move || {
                while !over.load(Ordering::Relaxed) {
                    cluster.put(host, GROUP, host as u64);
                }
            });
        }
        let mut last = Index::ZERO;
        for round in 0..30 {
            let verdict = verify(&cluster, round % 3);
            assert!(verdict.is_equal() && verdict.index > last, "{verdict:?} after {last}");
            assert_eq!((verdict.hashes.len(), verdict.not_compared.len()), (3, 0), "{verdict:?}");
            last = verdict.index;
        }
        over.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_replica_that_differs_is_named_and_one_that_started_anew_compares_again() {
    let mut cluster = Cluster::start(1, 0);
    (0..20).for_each(|value| assert!(cluster.put(value as usize % 3, GROUP, value) > 0));
    cluster.close(2);
    // Asked while it is down, answered when it is back: its log has the check.
    let asked = cluster.group(0, GROUP).verify(PATIENCE).unwrap();
    cluster.put(1, GROUP, 20);
    cluster.open_empty(2);
    let flawed = || List { flaw: 1, ..List::default() };
    cluster.host(2).start_replica(ReplicaStart::Restart, cluster.config(2, GROUP), flawed).unwrap();
    for verdict in [asked.wait().expect("committed"), verify(&cluster, 2)] {
        assert!(!verdict.is_equal() && verdict.not_compared.is_empty(), "{verdict:?}");
        let [one, two, three] = [1, 2, 3].map(|id| verdict.hashes[&ReplicaId(id)]);
        assert!(one == two && one != three, "{verdict:?}");
    }
}

#[test]
fn a_verdict_comes_at_its_deadline_without_a_host_that_is_down() {
    let mut cluster = Cluster::start(1, 0);
    cluster.put(0, GROUP, 1);
    let leader = cluster.leader(GROUP);
    let down = (leader + 1) % 3;
    cluster.abort(down);
    let verdict = until("a check that is committed in time", || {
        cluster.group(leader, GROUP).verify(Duration::from_secs(1)).unwrap().wait().ok().filter(|v| v.hashes.len() == 2)
    });
    assert!(verdict.is_equal(), "{verdict:?}");
    assert_eq!(verdict.not_compared, BTreeMap::from([(ReplicaId(down as u64 + 1), NotCompared::Silent)]));
}
