//! Scenarios for draining and leader balancing.

use super::cluster::{Cluster, LEADER, MILLI, SECOND};
use crate::workload::leadership::FIRST_SEED;
use crate::{Trace, World, run};
use longboat_engine::{AdminRequest, Balancing, DrainProgress, HostShared};
use longboat_raft::{HostId, Time};
use std::sync::Arc;

const HOSTS: [HostId; 3] = [HostId(1), HostId(2), HostId(3)];
const GROUPS: u64 = 60;

fn shared(world: &World, host: HostId) -> Arc<HostShared> {
    Arc::clone(&world.hosts[host.0 as usize - 1].life.as_ref().expect("the host runs").host.shared)
}

fn leaders(world: &World) -> [u32; 3] {
    HOSTS.map(|host| shared(world, host).leadership.leaders())
}

/// Writes and reads every group through every host until `is_done`. Returns the worst latency, in milliseconds.
fn serve_until(cluster: &mut Cluster, is_done: impl Fn(&World) -> bool) -> u64 {
    let (mut longest, limit) = (0, cluster.deadline());
    while !is_done(&cluster.world) {
        assert!(cluster.world.now() < limit, "the leaders are still {:?}", leaders(&cluster.world));
        for (group, host) in cluster.groups().into_iter().flat_map(|group| HOSTS.map(|host| (group, host))) {
            let (replica, deadline) = (cluster.replica(host, group), cluster.deadline());
            cluster.world.clients.write(host, &replica, 0, deadline);
            cluster.world.clients.read(host, &replica, deadline);
        }
        longest = longest.max(cluster.wait("the requests complete", |world| world.clients.open() == 0));
    }
    longest
}

/// Draining and balancing under load fail no request, pause none for long, and cost one election per leader. The
/// balanced cluster then quiesces.
pub fn leaders_move_without_failing_or_pausing_requests() {
    for seed in 1..=3 {
        let mut cluster = Cluster::start(seed, GROUPS, |_| {});
        let (errors, terms) = (cluster.world.clients.outcomes.errors, cluster.terms());
        let drained = shared(&cluster.world, LEADER);
        drained.set_draining(true);
        let drain_ms = serve_until(&mut cluster, |_| drained.leadership.drain_progress() == DrainProgress::Done);
        cluster.pass(5 * SECOND);
        assert_eq!(leaders(&cluster.world), [0, 30, 30], "seed {seed}: the drain overrides the preferred leader");
        assert_eq!(cluster.terms() - terms, 3 * GROUPS, "seed {seed}");

        for (group, host) in cluster.groups().into_iter().flat_map(|group| HOSTS.map(|host| (group, host))) {
            let request = cluster.replica(host, group).request(Time(u64::MAX), |r| AdminRequest::Prefer(None, r));
            assert_eq!(cluster.outcome(request), Ok(()));
        }
        drained.set_draining(false);
        drop(drained);
        let balancing = Balancing { interval_nanos: 100 * MILLI, tolerance_percent: 5 };
        HOSTS.iter().for_each(|host| shared(&cluster.world, *host).leadership.balance(balancing));
        let balance_ms = serve_until(&mut cluster, |world| leaders(world) == [20; 3]);
        cluster.wait("all groups quiesce", |world| world.awake().is_none());
        let terms = cluster.terms();
        cluster.pass(10 * SECOND);
        assert_eq!((cluster.terms(), cluster.world.awake()), (terms, None), "seed {seed}");
        let failed = cluster.world.clients.outcomes.errors - errors;
        cluster.finish(&[("drain pause", drain_ms, 100), ("balance pause", balance_ms, 100), ("failed", failed, 0)]);
    }
}

/// Random worlds whose operator drains, undrains and balances amid faults.
pub fn random_drains_and_balancing_keep_groups_safe_and_live() {
    let has_plan = |seed: &u64| World::drawn(*seed, true).1.operations.leadership.is_some();
    for seed in (FIRST_SEED..).filter(has_plan).take(20) {
        let violation = run(seed, Trace::default()).violation;
        assert_eq!(violation, None, "replay: cargo run --release -p longboat-sim -- --seed {seed} --trace");
    }
}
