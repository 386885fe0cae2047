//! Elections after hosts fail: each group follows its own timeout, and groups without a quorum delay no others.

use crate::list::List;
use crate::single_host::{MILLI, SingleHost, spec};
use crate::three_hosts::{ThreeHosts, member};
use longboat_engine::{GroupShared, ReplicaConfig, Start};
use longboat_raft::{GroupId, HostId, Membership, ReplicaId, Role, Term, Time};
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
    let replica = |group| {
        let mut config =
            ReplicaConfig { group: GroupId(group), quiesce_after_nanos: 60_000 * MILLI, ..SingleHost::config(host) };
        change(&mut config);
        spec(config, Start::Bootstrap(Arc::clone(&members)), List::default())
    };
    cluster.one(host).host.starter.start(groups.map(replica).collect()).expect("starts")
}

fn leaders(replicas: &[Arc<GroupShared>]) -> Vec<Option<(Term, ReplicaId)>> {
    replicas.iter().map(|replica| replica.leader()).collect()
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
        // Isolate the host twice. Each absence is shorter than the election timeout, and their durations must not be
        // added together.
        for _ in 0..2 {
            cluster.wires.isolate(1);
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
        cluster.wires.isolate(1);
        cluster.pass(SLOW_MS * 5 / 2);
        let is_elsewhere = |leader: Option<(Term, ReplicaId)>| leader.is_some_and(|(_, id)| id != ReplicaId(1));
        assert!(leaders(&replicas[100..]).into_iter().all(is_elsewhere));
        assert!(cluster.one(1).host.steps[0].replicas().all(|replica| replica.core.role() != Role::Leader));
    }
}

/// The default election timeout.
fn one_second(config: &mut ReplicaConfig) {
    config.election_timeout_nanos = 1000 * MILLI;
}

/// Starts 5,000 groups on host 1 whose other replicas do not run, each with a waiting proposal.
fn start_without_quorum(cluster: &mut ThreeHosts, voters: &[u64]) {
    start(cluster, 1, 1000..6000, voters, one_second).iter().for_each(|replica| propose(replica));
}

fn propose(replica: &GroupShared) {
    replica.enqueue::<List>([7].into_iter(), Default::default(), Time(u64::MAX - 1)).unwrap();
}

/// Starts groups on hosts 1 and 2 that only host 1 can lead, and returns the milliseconds until all have a leader, up
/// to 5,000.
fn elect(cluster: &mut ThreeHosts, groups: Range<u64>, voters: &[u64], has_requests: bool) -> u64 {
    let replicas = start(cluster, 1, groups.clone(), voters, one_second);
    replicas.iter().filter(|_| has_requests).for_each(|replica| propose(replica));
    // Keep host 2's replicas from campaigning: without pre-vote they do not campaign early after their start, and their
    // election timeout never passes.
    start(cluster, 2, groups, voters, |config| {
        (config.election_timeout_nanos, config.pre_vote) = (600_000 * MILLI, false);
    });
    let is_elected = |_: &u64| {
        cluster.pass(1);
        leaders(&replicas).iter().all(Option::is_some)
    };
    (1..=5000).find(is_elected).expect("groups with a quorum have no leader after 5 s")
}

#[test]
fn groups_that_lost_their_quorum_with_three_hosts_delay_no_election() {
    let mut cluster = cluster(5);
    (3..=5).for_each(|host| cluster.kill(host));
    start_without_quorum(&mut cluster, &[1, 3, 4]);
    cluster.pass(2500);
    let millis = elect(&mut cluster, 2..22, &[1, 2, 5], false);
    assert!(millis < 1300, "{millis} ms is longer than the first timeout");
}

/// The other members' hosts are up, so failure detection cannot tell that the campaigns of the groups without a quorum
/// will fail.
#[test]
fn groups_whose_members_do_not_answer_starve_no_election() {
    let mut cluster = cluster(3);
    start_without_quorum(&mut cluster, &[1, 2, 3]);
    cluster.pass(1500);
    elect(&mut cluster, 2..22, &[1, 2, 3], false);
    // By then the groups without a quorum have failed often enough to lose their precedence over other groups with a
    // request.
    cluster.pass(6500);
    let millis = elect(&mut cluster, 22..42, &[1, 2, 3], true);
    assert!(millis < 1300, "{millis} ms is longer than the first timeout");
}

#[test]
fn a_group_that_regains_its_quorum_overtakes_those_without_one() {
    let mut cluster = cluster(5);
    (3..=5).for_each(|host| cluster.kill(host));
    cluster.wires.isolate(2);
    start_without_quorum(&mut cluster, &[1, 3, 4]);
    cluster.pass(1500);
    let replicas = start(&mut cluster, 1, 2..22, &[1, 2, 5], one_second);
    start(&mut cluster, 2, 2..22, &[1, 2, 5], |config| {
        (config.election_timeout_nanos, config.pre_vote) = (600_000 * MILLI, false);
    });
    cluster.pass(1300);
    cluster.wires.open();
    cluster.pass(200);
    assert!(leaders(&replicas).iter().all(Option::is_some));
}
