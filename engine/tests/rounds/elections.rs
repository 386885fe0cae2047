//! Elections after hosts fail: each group follows its own timeout, and groups without a quorum delay no others.

use crate::list::List;
use crate::single_host::{MILLI, SingleHost};
use crate::three_hosts::{ThreeHosts, member};
use longboat_engine::{GroupShared, ReplicaConfig, Start, StartSpec};
use longboat_raft::{GroupId, HostId, Membership, ReplicaId, Role, Term};
use longboat_rsm::Machine;
use std::ops::Range;
use std::sync::Arc;

/// Hosts that share one group with an election timeout of 100 ms.
fn cluster(hosts: u64) -> ThreeHosts {
    let mut cluster = ThreeHosts::down(hosts, |_| {});
    cluster.bootstrap();
    cluster
}

/// Starts the replicas on `host` of groups with a voter on each of `voters`.
fn start(
    cluster: &mut ThreeHosts,
    host: u64,
    groups: Range<u64>,
    voters: &[u64],
    change: impl Fn(&mut ReplicaConfig),
) -> Vec<Arc<GroupShared>> {
    let members = Arc::new(Membership::from_voters(voters.iter().map(|&id| (ReplicaId(id), member(id)))));
    let spec = |group| {
        let mut config =
            ReplicaConfig { group: GroupId(group), quiesce_after_nanos: 60_000 * MILLI, ..SingleHost::config(host) };
        change(&mut config);
        let (machine, machine_type) = (List::default().into_dyn(), std::any::TypeId::of::<List>());
        StartSpec { start: Start::Bootstrap(Arc::clone(&members)), config, machine, machine_type }
    };
    cluster.one(host).host.starter.start(groups.map(spec).collect()).expect("starts")
}

fn leaders(replicas: &[Arc<GroupShared>]) -> Vec<Option<(Term, ReplicaId)>> {
    replicas.iter().map(|replica| replica.leader()).collect()
}

fn isolate(cluster: &ThreeHosts, host: u64) {
    cluster.wires.filter(move |frame| (frame.from != HostId(host) && frame.to != HostId(host)).then_some(frame));
}

const SLOW_MS: u64 = 1000;

/// Three hosts with 100 groups whose timeout is ten times the shortest. Returns the replicas, ordered by host.
fn slow_groups(quiesce_after_ms: u64) -> (ThreeHosts, Vec<Arc<GroupShared>>) {
    let mut cluster = cluster(3);
    let slow = |config: &mut ReplicaConfig| {
        (config.election_timeout_nanos, config.quiesce_after_nanos) = (SLOW_MS * MILLI, quiesce_after_ms * MILLI);
    };
    let replicas: Vec<_> = (1..=3).flat_map(|host| start(&mut cluster, host, 2..102, &[1, 2, 3], slow)).collect();
    cluster.pass(SLOW_MS);
    assert!(leaders(&replicas).iter().all(Option::is_some));
    assert!(leaders(&replicas).iter().flatten().any(|(_, leader)| *leader == ReplicaId(1)));
    (cluster, replicas)
}

#[test]
fn an_absence_shorter_than_a_groups_timeout_changes_nothing_in_it() {
    for quiesce_after_ms in [60_000, 100] {
        let (mut cluster, replicas) = slow_groups(quiesce_after_ms);
        let before = leaders(&replicas);
        // The absences must not add up.
        for _ in 0..2 {
            isolate(&cluster, 1);
            cluster.pass(SLOW_MS * 7 / 10);
            assert!(cluster.one(2).host.shared.peers.is_suspected(HostId(1)));
            assert!(leaders(&replicas) == before, "a replica dropped its leader");
            let step = &cluster.one(1).host.steps[0];
            let gave_up = step.replicas().any(|r| r.config.group != GroupId(1) && r.core.is_absent(ReplicaId(2)));
            assert!(!gave_up, "a leader gave up on its follower");
            cluster.wires.open();
            cluster.pass(200);
            assert!(leaders(&replicas) == before, "a replica dropped its leader");
        }
    }
}

#[test]
fn a_slow_group_replaces_its_leader_after_its_own_timeout() {
    for quiesce_after_ms in [60_000, 100] {
        let (mut cluster, replicas) = slow_groups(quiesce_after_ms);
        isolate(&cluster, 1);
        cluster.pass(SLOW_MS * 5 / 2);
        let is_elsewhere = |leader: Option<(Term, ReplicaId)>| leader.is_some_and(|(_, id)| id != ReplicaId(1));
        assert!(leaders(&replicas[100..]).into_iter().all(is_elsewhere));
        assert!(cluster.one(1).host.steps[0].replicas().all(|replica| replica.core.role() != Role::Leader));
    }
}
