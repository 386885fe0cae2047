//! Situations from public bug reports of other Raft implementations. Each test cites its report.

use crate::cluster::{Cluster, PATIENCE, until};
use crate::machine::List;
use crate::placement::{change, sole_member};
use crate::stopping::sole;
use crossbeam_channel::{Receiver, Sender, unbounded};
use longboat::*;
use std::net::SocketAddr;
use std::sync::Arc;

/// Saves a snapshot and compacts the whole log.
fn compact(group: &Replica) {
    let options = SnapshotOptions::default().with_compaction_overhead(0);
    let saved = group.request_snapshot(options, PATIENCE).unwrap().wait();
    let Ok(SnapshotOutcome::Saved { index }) = saved else { panic!("{saved:?}") };
    until("the compaction", || (group.info().first_index > index).then_some(()));
}

/// Starts a sole voter that has applied 5, and adds a non-voting member on the second host without starting it.
fn voter_with_learner(cluster: &Cluster) -> Group<List> {
    let config = GroupConfig { quiesce_after_ms: 400, ..cluster.config(0, 1) };
    let group = cluster.host(0).start_replica(sole(), config, List::default).unwrap();
    change(&group, ConfigChange::new().add_non_voting(ReplicaId(2), HostId(2))).unwrap();
    cluster.put(0, 1, 5);
    group
}

fn delete_snapshots(cluster: &Cluster) {
    std::fs::remove_dir_all(cluster.dirs[0].path().join("snapshots")).unwrap();
}

/// <https://github.com/hashicorp/raft/issues/522>
#[test]
fn leader_whose_snapshot_directory_is_deleted_still_catches_up_a_follower() {
    let cluster = Cluster::start(0, 0);
    compact(&voter_with_learner(&cluster));
    delete_snapshots(&cluster);
    cluster.join(1, 1, 2).unwrap();
    assert_eq!(cluster.read(1, 1), [5]);
}

/// <https://github.com/lni/dragonboat/issues/228>
#[test]
fn snapshot_is_saved_after_its_directory_is_deleted() {
    let mut cluster = Cluster::start(0, 0);
    let group = voter_with_learner(&cluster);
    compact(&group);
    delete_snapshots(&cluster);
    cluster.put(0, 1, 6);
    compact(&group);
    cluster.reopen_empty(0);
    cluster.start_replica(0, 1).unwrap();
    assert_eq!(cluster.read(0, 1), [5, 6]);
}

/// <https://github.com/openstack-experimental/keystone/issues/1329> (openraft)
#[test]
fn learner_catches_up_from_an_idle_leader_with_an_empty_log() {
    let mut cluster = Cluster::start(0, 0);
    cluster.close(1);
    compact(&voter_with_learner(&cluster));
    until("quiescence", || (cluster.host(0).info().silent == 1).then_some(()));
    cluster.open_empty(1);
    let learner = cluster.join(1, 1, 2).unwrap();
    assert_eq!(cluster.read(1, 1), [5]);
    assert_eq!(learner.info().snapshots_installed, 1);
}

/// <https://github.com/scylladb/scylladb/issues/10379>
#[test]
fn learner_that_forgot_its_idle_leader_forwards_its_own_promotion() {
    let mut cluster = Cluster::start(0, 0);
    voter_with_learner(&cluster);
    cluster.join(1, 1, 2).unwrap();
    assert_eq!(cluster.read(1, 1), [5]);
    until("quiescence", || (cluster.host(0).info().silent == 1).then_some(()));
    cluster.reopen_empty(1);
    let learner = cluster.start_replica(1, 1).unwrap();
    let promoted = change(&learner, ConfigChange::new().add_voter(ReplicaId(2), HostId(2))).unwrap();
    assert!(promoted.membership.is_voter(ReplicaId(2)));
}

/// <https://github.com/atomix/atomix/issues/1084>
#[test]
fn stopped_leader_is_reported_as_leader_nowhere() {
    let cluster = Cluster::start(1, 0);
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
    let mut cluster = Cluster::start(0, 1);
    for round in 0..4 {
        let group = sole_member(&cluster);
        assert_eq!(cluster.put(0, 1, 0), round * 20 + 1);
        let writes: Vec<_> = (1..20).map(|value| group.propose(value, PATIENCE).unwrap()).collect();
        cluster.hosts[0].take().unwrap().close(PATIENCE).unwrap();
        assert!(writes.into_iter().all(|write| write.wait().is_ok()));
        cluster.open_empty(0);
    }
}

/// <https://github.com/sofastack/sofa-jraft/issues/900>
#[test]
fn leader_listener_waits_for_its_own_proposal() {
    struct Proposes(Receiver<Group<List>>, Sender<Result<u64, RequestError>>);
    impl RaftEventListener for Proposes {
        fn leader_changed(&self, _: &LeaderChange) {
            if let Ok(group) = self.0.recv() {
                self.1.send(group.propose(5, PATIENCE).and_then(Pending::wait)).unwrap();
            }
        }
    }
    let mut cluster = Cluster::start(0, 0);
    let ((give, take), (tell, told)) = (unbounded(), unbounded());
    let listeners = Listeners { raft: Some(Arc::new(Proposes(take, tell))), system: None };
    cluster.close(0);
    cluster.hosts[0] = Some(NodeHost::open_with(cluster.host_config(0), listeners).unwrap());
    give.send(sole_member(&cluster)).unwrap();
    assert_eq!(told.recv_timeout(PATIENCE), Ok(Ok(1)));
}

/// <https://github.com/hashicorp/nomad/issues/12926>
#[test]
fn cluster_restarts_with_every_host_at_the_former_address_of_another() {
    // No other test uses this loopback address, so the ports stay free while the hosts are closed.
    let own = |config| NodeHostConfig { listen_address: SocketAddr::from(([127, 0, 23, 1], 0)), ..config };
    let mut cluster = Cluster::start_with(1, own);
    cluster.put(0, 1, 5);
    let before = [0, 1, 2].map(|i| (HostId(i as u64 + 1), cluster.host(i).local_address()));
    (0..3).for_each(|i| cluster.close(i));
    for i in 0..3 {
        let peers = before.into_iter().filter(|peer| *peer != before[i]).collect();
        let config = NodeHostConfig { listen_address: before[(i + 1) % 3].1, peers, ..cluster.host_config(i) };
        cluster.hosts[i] = Some(NodeHost::open(config).unwrap());
        cluster.start_replica(i, 1).unwrap();
    }
    cluster.introduce();
    (0..3).for_each(|i| assert_eq!(cluster.read(i, 1), [5]));
}

/// <https://github.com/seaweedfs/seaweedfs/issues/6067>
#[test]
fn leader_is_elected_after_all_hosts_restart_with_empty_logs() {
    let mut cluster = Cluster::start(1, 0);
    cluster.put(0, 1, 5);
    // All catch up first: a follower that installs the leader's snapshot has nothing to save.
    (0..3).for_each(|i| assert_eq!(cluster.read(i, 1), [5]));
    (0..3).for_each(|i| compact(&cluster.group(i, 1)));
    (0..3).for_each(|i| cluster.close(i));
    (0..3).for_each(|i| cluster.open(i));
    assert_eq!(cluster.put(1, 1, 6), 2);
}

/// <https://github.com/tikv/raft-rs/issues/57>
#[test]
fn learner_that_missed_its_promotion_votes() {
    let mut cluster = Cluster::start(1, 0);
    change(&cluster.group(2, 1), ConfigChange::new().add_non_voting(ReplicaId(3), HostId(3))).unwrap();
    cluster.put(2, 1, 5);
    cluster.close(2);
    change(&cluster.group(1, 1), ConfigChange::new().add_voter(ReplicaId(3), HostId(3))).unwrap();
    (0..2).for_each(|i| cluster.close(i));
    (1..3).for_each(|i| cluster.open(i));
    assert_eq!(cluster.put(1, 1, 6), 2);
}
