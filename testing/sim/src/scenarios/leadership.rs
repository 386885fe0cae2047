//! Scenarios for draining and leader balancing.

use super::cluster::{Cluster, LEADER, MILLI, SECOND};
use crate::workload::leadership::FIRST_SEED;
use crate::{Trace, World, run};
use longboat_engine::{AdminRequest, Balancing, DrainProgress, HostShared};
use longboat_raft::{GroupId, HostId, Time};

const HOSTS: [HostId; 3] = [HostId(1), HostId(2), HostId(3)];
const GROUPS: u64 = 30;
/// The number of groups that get a write and a read in each turn. With the pause of `TURN_NANOS` between turns, each
/// group gets requests every 50 ms.
const GROUPS_PER_TURN: u64 = 10;
const TURN_NANOS: u64 = 15 * MILLI;

fn shared(world: &World, host: HostId) -> &HostShared {
    &world.hosts[host.0 as usize - 1].incarnation.as_ref().expect("the host runs").host.shared
}

fn leaders(world: &World) -> [u32; 3] {
    HOSTS.map(|host| shared(world, host).leadership.leaders())
}

fn has_drained(world: &World, host: HostId) -> bool {
    shared(world, host).leadership.drain_progress() == DrainProgress::Done
}

fn has_caught_up(world: &World, host: HostId) -> bool {
    shared(world, host).registry.running().iter().all(|replica| replica.published.has_caught_up())
}

/// Writes and reads the groups in turn through `hosts` until `is_done`. Returns the worst latency, in milliseconds.
fn serve_until(cluster: &mut Cluster, hosts: &[HostId], is_done: impl Fn(&World) -> bool) -> u64 {
    let (mut longest, mut turn, limit) = (0, 0, cluster.world.now().plus_nanos(10 * SECOND));
    while !is_done(&cluster.world) {
        assert!(cluster.world.now() < limit, "the cluster does not reach its next state");
        for nth in turn..turn + GROUPS_PER_TURN {
            let host = hosts[(nth + nth / GROUPS) as usize % hosts.len()];
            let (replica, deadline) = (cluster.replica(host, GroupId(1 + nth % GROUPS)), cluster.deadline());
            cluster.world.clients.write(host, &replica, 0, deadline);
            cluster.world.clients.read(host, &replica, deadline);
        }
        turn += GROUPS_PER_TURN;
        longest = longest.max(cluster.wait("the requests complete", |world| world.clients.open() == 0));
        cluster.pass(TURN_NANOS);
    }
    longest
}

/// Enables balancing on a host, whose replicas then prefer no leader.
fn balance(cluster: &Cluster, host: HostId) {
    for group in cluster.groups() {
        let replica = cluster.replica(host, group);
        drop(replica.request(Time(u64::MAX), |reply| AdminRequest::Prefer(None, reply)).expect("the replica runs"));
    }
    shared(&cluster.world, host).leadership.balance(Balancing { interval_nanos: 200 * MILLI, tolerance_percent: 5 });
}

/// A drain costs one election per leader, and the groups do not return to their preferred leader until it ends.
pub fn a_drain_overrides_preferred_leaders() {
    let mut cluster = Cluster::start(1, GROUPS, |_| {});
    let (errors, terms) = (cluster.world.clients.outcomes.errors, cluster.terms());
    shared(&cluster.world, LEADER).set_draining(true);
    let pause_ms = serve_until(&mut cluster, &HOSTS, |world| has_drained(world, LEADER));
    cluster.pass(4 * SECOND);
    assert_eq!((leaders(&cluster.world), cluster.terms() - terms), ([0, 15, 15], 3 * GROUPS));
    shared(&cluster.world, LEADER).set_draining(false);
    let return_ms = cluster.wait("the leaders return", |world| leaders(world) == [30, 0, 0]);
    let failed = cluster.world.clients.outcomes.errors - errors;
    cluster.finish(&[("pause", pause_ms, 100), ("return", return_ms, 2_000), ("failed", failed, 0)]);
}

/// A rolling restart under load fails no request and pauses none for long. The leaders end even, and then quiesce.
pub fn a_rolling_restart_neither_fails_nor_pauses_requests() {
    let mut cluster = Cluster::start(2, GROUPS, |_| {});
    HOSTS.iter().for_each(|host| balance(&cluster, *host));
    let errors = cluster.world.clients.outcomes.errors;
    let [mut drain_ms, mut down_ms, mut start_ms] = [0; 3];
    // The first host returns before it is suspected, and the second afterwards.
    for (host, downtime) in HOSTS.into_iter().zip([200 * MILLI, 1300 * MILLI, 200 * MILLI]) {
        let (at, others) = (host.0 as usize - 1, Vec::from_iter(HOSTS.into_iter().filter(|other| *other != host)));
        shared(&cluster.world, host).set_draining(true);
        drain_ms = drain_ms.max(serve_until(&mut cluster, &HOSTS, |world| has_drained(world, host)));
        assert_eq!(leaders(&cluster.world)[at], 0);
        cluster.world.close(host);
        cluster.wait("the host has closed", |world| world.hosts[at].incarnation.is_none());
        cluster.world.hosts[at].restart_at = None;
        let restart_at = cluster.world.now().plus_nanos(downtime);
        down_ms = down_ms.max(serve_until(&mut cluster, &others, |world| world.now() >= restart_at));
        cluster.restart(host);
        balance(&cluster, host);
        start_ms = start_ms.max(serve_until(&mut cluster, &others, |world| has_caught_up(world, host)));
    }
    let balance_ms = serve_until(&mut cluster, &HOSTS, |world| leaders(world) == [10; 3]);
    cluster.wait("all groups quiesce", |world| world.awake().is_none());
    let terms = cluster.terms();
    cluster.pass(5 * SECOND);
    assert_eq!((cluster.terms(), cluster.world.awake()), (terms, None));
    let failed = cluster.world.clients.outcomes.errors - errors;
    cluster.finish(&[
        ("pause while draining", drain_ms, 100),
        ("pause while down", down_ms, 100),
        ("pause while starting", start_ms, 100),
        ("pause while balancing", balance_ms, 100),
        ("failed", failed, 0),
    ]);
}

/// Random runs in which the operator drains, undrains and balances during faults.
pub fn random_drains_and_balancing_keep_groups_safe_and_live() {
    let has_plan = |seed: &u64| World::drawn(*seed, true).1.operations.leadership.is_some();
    for seed in (FIRST_SEED..).filter(has_plan).take(20) {
        let violation = run(seed, Trace::default()).violation;
        assert_eq!(violation, None, "replay: cargo run --release -p longboat-sim -- --seed {seed} --trace");
    }
}
