//! Situations from public bug reports of other Raft implementations. Each test cites its report.

use crate::placement::{change, sole_member};
use crossbeam_channel::{Receiver, Sender, unbounded};
use longboat::*;
use std::net::SocketAddr;
use std::sync::Arc;
use testkit::*;

/// Saves a snapshot and compacts the whole log.
fn compact(group: &Replica) {
    let options = SnapshotOptions::default().with_compaction_overhead(0);
    let saved = group.request_snapshot(options, TIMEOUT).unwrap().wait();
    let Ok(SnapshotOutcome::Saved { index }) = saved else { panic!("{saved:?}") };
    wait_for("the compaction", || group.info().first_index > index);
}

/// Starts a sole voter that has applied 5, and adds a non-voting member on the second host without starting it.
fn voter_with_learner(cluster: &Groups) -> Group<List> {
    let config = GroupConfig { quiesce_after_ms: 400, ..cluster.config(1, 1) };
    let group = cluster.host(1).start_replica(bootstrap([1]), config, List::default).unwrap();
    change(&group, ConfigChange::new().add_non_voting(ReplicaId(2), HostId(2))).unwrap();
    cluster.put(1, 1, 5);
    group
}

fn delete_snapshots(cluster: &Groups) {
    std::fs::remove_dir_all(cluster.dir(1).join("snapshots")).unwrap();
}

/// <https://github.com/hashicorp/raft/issues/522>
#[test]
fn leader_whose_snapshot_directory_is_deleted_still_catches_up_a_follower() {
    let cluster = Groups::start(0, 0);
    compact(&voter_with_learner(&cluster));
    delete_snapshots(&cluster);
    cluster.join(2, 1, 2).unwrap();
    assert_eq!(cluster.read(2, 1), [5]);
}

/// <https://github.com/lni/dragonboat/issues/228>
#[test]
fn snapshot_is_saved_after_its_directory_is_deleted() {
    let mut cluster = Groups::start(0, 0);
    let group = voter_with_learner(&cluster);
    compact(&group);
    delete_snapshots(&cluster);
    cluster.put(1, 1, 6);
    compact(&group);
    cluster.reopen_empty(1);
    cluster.start_replica(1, 1).unwrap();
    assert_eq!(cluster.read(1, 1), [5, 6]);
}

/// <https://github.com/openstack-experimental/keystone/issues/1329> (openraft)
#[test]
fn learner_catches_up_from_an_idle_leader_with_an_empty_log() {
    let mut cluster = Groups::start(0, 0);
    cluster.close(2);
    compact(&voter_with_learner(&cluster));
    wait_for("quiescence", || cluster.host(1).info().quiesced == 1);
    cluster.hosts.open(2);
    let learner = cluster.join(2, 1, 2).unwrap();
    assert_eq!(cluster.read(2, 1), [5]);
    assert_eq!(learner.info().snapshots_installed, 1);
}

/// <https://github.com/scylladb/scylladb/issues/10379>
#[test]
fn learner_that_forgot_its_idle_leader_forwards_its_own_promotion() {
    let mut cluster = Groups::start(0, 0);
    voter_with_learner(&cluster);
    cluster.join(2, 1, 2).unwrap();
    assert_eq!(cluster.read(2, 1), [5]);
    wait_for("quiescence", || cluster.host(1).info().quiesced == 1);
    cluster.reopen_empty(2);
    let learner = cluster.start_replica(2, 1).unwrap();
    let promoted = change(&learner, ConfigChange::new().add_voter(ReplicaId(2), HostId(2))).unwrap();
    assert!(promoted.membership.is_voter(ReplicaId(2)));
}

/// <https://github.com/atomix/atomix/issues/1084>
#[test]
fn stopped_leader_is_reported_as_leader_nowhere() {
    let cluster = Groups::start(1, 0);
    let old = cluster.leader(1);
    let handle = cluster.group(old, 1);
    cluster.host(old).stop_replica(GroupId(1)).unwrap();
    until("the stop", || cluster.host(old).replica(GroupId(1)).err());
    assert_ne!(cluster.leader(1), old);
    assert_eq!((handle.is_leader(), handle.leader()), (false, None));
}

/// <https://github.com/hashicorp/raft/issues/268>
#[test]
fn host_closes_while_it_saves_a_snapshot_after_every_entry() {
    let mut cluster = Groups::start(0, 1);
    for round in 0..4 {
        let group = sole_member(&cluster);
        assert_eq!(cluster.put(1, 1, 0), round * 20 + 1);
        let writes: Vec<_> = (1..20).map(|value| group.propose(value, TIMEOUT).unwrap()).collect();
        cluster.take(1).close(TIMEOUT).unwrap();
        assert!(writes.into_iter().all(|write| write.wait().is_ok()));
        cluster.hosts.open(1);
    }
}

/// <https://github.com/sofastack/sofa-jraft/issues/900>
#[test]
fn leader_listener_waits_for_its_own_proposal() {
    struct Proposes(Receiver<Group<List>>, Sender<Result<u64, RequestError>>);
    impl RaftEventListener for Proposes {
        fn leader_changed(&self, _: &LeaderChange) {
            if let Ok(group) = self.0.recv() {
                self.1.send(group.propose(5, TIMEOUT).and_then(Pending::wait)).unwrap();
            }
        }
    }
    let mut cluster = Groups::start(0, 0);
    let ((give, take), (tell, told)) = (unbounded(), unbounded());
    let listeners = Listeners { raft: Some(Arc::new(Proposes(take, tell))), system: None };
    cluster.close(1);
    cluster.open_with(1, |host| host.listeners = listeners);
    give.send(sole_member(&cluster)).unwrap();
    assert_eq!(told.recv_timeout(TIMEOUT), Ok(Ok(1)));
}

/// <https://github.com/hashicorp/nomad/issues/12926>
#[test]
fn cluster_restarts_with_every_host_at_the_former_address_of_another() {
    // No other test uses this loopback address, so the ports stay free while the hosts are closed.
    let mut cluster = Groups::start_with(1, |host| host.config.listen_address = SocketAddr::from(([127, 0, 23, 1], 0)));
    cluster.put(1, 1, 5);
    let before = [1, 2, 3].map(|id| (HostId(id), cluster[id].local_address()));
    cluster.close_all();
    for id in 1..=3 {
        cluster.open_with(id, |host| {
            host.config.peers = before.into_iter().filter(|peer| peer.0 != HostId(id)).collect();
            (host.config.listen_address, host.is_introduced) = (before[id as usize % 3].1, false);
        });
        cluster.start_replica(id, 1).unwrap();
    }
    connect(cluster.iter());
    (1..=3).for_each(|i| assert_eq!(cluster.read(i, 1), [5]));
}

/// <https://github.com/seaweedfs/seaweedfs/issues/6067>
#[test]
fn leader_is_elected_after_all_hosts_restart_with_empty_logs() {
    let mut cluster = Groups::start(1, 0);
    cluster.put(1, 1, 5);
    // All catch up first: a follower that installs the leader's snapshot has nothing to save.
    (1..=3).for_each(|i| assert_eq!(cluster.read(i, 1), [5]));
    (1..=3).for_each(|i| compact(&cluster.group(i, 1)));
    cluster.reopen_all();
    assert_eq!(cluster.put(2, 1, 6), 2);
}

/// <https://github.com/tikv/raft-rs/issues/57>
#[test]
fn learner_that_missed_its_promotion_votes() {
    let mut cluster = Groups::start(1, 0);
    change(&cluster.group(3, 1), ConfigChange::new().add_non_voting(ReplicaId(3), HostId(3))).unwrap();
    cluster.put(3, 1, 5);
    cluster.close(3);
    change(&cluster.group(2, 1), ConfigChange::new().add_voter(ReplicaId(3), HostId(3))).unwrap();
    (1..=2).for_each(|i| cluster.close(i));
    (2..=3).for_each(|i| cluster.open(i));
    assert_eq!(cluster.put(2, 1, 6), 2);
}
