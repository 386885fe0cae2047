//! Removing the only voter that has the state, while the others have acknowledged snapshots that they cannot use.

use super::shared_store::{Keys, Store, own};
use longboat::*;
use std::time::Duration;
use testkit::*;

const GROUP: GroupId = GroupId(1);
const SHORT: Duration = Duration::from_secs(4);

fn write(hosts: &Hosts, id: u64, key: u64) {
    let attempt = || hosts.group::<Keys>(id, GROUP).propose(key, Duration::from_secs(2)).ok()?.wait().ok();
    assert_eq!(until("a write", attempt), 1);
}

/// Both followers have applied a write, fall behind in turn, and get a snapshot that is obsolete.
fn with_two_followers_behind() -> (Hosts, Vec<Store>, u64) {
    let stores = Vec::from_iter((0..=3).map(|_| Store::default()));
    let of_hosts = stores.clone();
    let hosts = Hosts::in_memory(3, move |setup| {
        let config = |group: GroupId| GroupConfig {
            compaction_overhead: 0,
            election_timeout_ms: 1500,
            ..group_config(group.0, 0)
        };
        setup.factories.push(of_hosts[setup.id as usize].factory("keys").config(config));
    });
    hosts.finalized();
    let new = NewGroup::new(GROUP, "keys", (1..=3).map(HostId)).first_command::<Keys>(&own(0..100));
    hosts[1].create_group(new, TIMEOUT).wait().unwrap();
    write(&hosts, 1, 10);
    (1..=3).for_each(|id| assert_eq!(hosts.read::<Keys>(id, GROUP), [10]));
    let leader = hosts.leader(GROUP);
    for (n, key) in [(1, 20), (2, 30)] {
        let follower = nth_after(leader, n);
        hosts.partition(&[follower]);
        stores[follower as usize].occupy(Some(50..60));
        (0..3).for_each(|_| write(&hosts, leader, key));
        // Until the leader keeps no log for the follower.
        std::thread::sleep(Duration::from_millis(3500));
        write(&hosts, leader, key);
        let replica = hosts[leader].replica(GROUP).unwrap();
        let compact = SnapshotOptions::default().with_compaction_overhead(0);
        replica.request_snapshot(compact, TIMEOUT).unwrap().wait().unwrap();
        std::thread::sleep(Duration::from_millis(300));
        hosts.partition(&[]);
        std::thread::sleep(Duration::from_millis(1500));
        // Leaves the follower time to acknowledge the snapshot.
        write(&hosts, leader, key);
    }
    assert_eq!(hosts.read::<Keys>(leader, GROUP), [10, 20, 30]);
    (hosts, stores, leader)
}

#[test]
fn remove_replica_waits_for_another_voter_to_have_the_state() {
    let (hosts, stores, leader) = with_two_followers_behind();
    // It succeeds if a follower has caught up from the log after all.
    let _removed = hosts[leader].remove_replica(GROUP, ReplicaId(leader), None, SHORT).wait();
    stores.iter().for_each(|store| store.occupy(None));
    assert_eq!(hosts.read::<Keys>(nth_after(leader, 1), GROUP), [10, 20, 30]);
}

#[test]
fn a_removed_leader_supplies_the_only_copy_of_the_state() {
    let (hosts, stores, leader) = with_two_followers_behind();
    // It is refused if the leader knows that the others lack the state.
    let removed = hosts[leader].replica(GROUP).unwrap().remove(ReplicaId(leader), SHORT).unwrap().wait();
    // Time for the removed leader to help out, and to be told to go.
    std::thread::sleep(2 * SHORT);
    stores.iter().for_each(|store| store.occupy(None));
    for follower in [1, 2].map(|n| nth_after(leader, n)) {
        assert_eq!(hosts.read::<Keys>(follower, GROUP), [10, 20, 30]);
    }
    if removed.is_ok() {
        wait_for("the removed leader to go", || !hosts[leader].has_replica(GROUP));
    }
}
