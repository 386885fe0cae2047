//! Scenarios in which an operator gives one group two origins, on a network that loses frames.
//!
//! The oracle models one history per group, so it watches only the other groups. The group with two origins is checked
//! here after every step: no replica ever follows a leader of the other origin.

use crate::machines::in_memory::{Add, Ledger};
use crate::swarm::Swarm;
use crate::{Trace, World};
use longboat_engine::{GroupShared, Start, StartError, StartSpec};
use longboat_raft::{GroupId, HostId, Member, Membership, ProposeOptions, ReplicaId, Rng};
use longboat_rsm::{Machine, RequestError};
use std::any::TypeId;
use std::sync::Arc;

const SECOND: u64 = 1_000_000_000;
const GROUP: GroupId = GroupId(9);

/// A one-member group with data is restarted with three members. That is refused, and the two new replicas stop.
pub fn new_hosts_with_an_extended_bootstrap_list_stop() {
    for seed in 4..=6 {
        let mut world = world(seed);
        let alone = start(&world, 1, bootstrap(1)).expect("starts");
        write(&mut world, &[alone]);
        world.stop(HostId(1), true, 0);
        pass(&mut world, SECOND);
        assert!(matches!(start(&world, 1, bootstrap(3)), Err(StartError::MembersMismatch { .. })));
        let alone = start(&world, 1, Start::Restart).expect("starts");
        let new = [2, 3].map(|host| start(&world, host, bootstrap(3)).expect("starts"));
        expect_stopped(&mut world, &new, &[alone]);
    }
}

fn expect_stopped(world: &mut World, odd: &[Arc<GroupShared>], healthy: &[Arc<GroupShared>]) {
    let follows = |some: &[Arc<GroupShared>], others: &[Arc<GroupShared>]| {
        some.iter().filter_map(|r| r.leader()).any(|(_, leader)| others.iter().any(|other| other.replica == leader))
    };
    let calm = world.around.swarm.network;
    world.around.network.set_faults(crate::env::network::NetworkFaults { drop_permille: 200, ..calm });
    let mixed = world.run_until(world.now().plus_nanos(3 * SECOND), |_| follows(odd, healthy) || follows(healthy, odd));
    assert!(!mixed, "a replica follows a leader of another origin");
    world.around.network.set_faults(calm);
    write(world, healthy);
    odd.iter().for_each(|replica| assert_eq!(replica.refusal(), Some(RequestError::OriginMismatch)));
    pass(world, 2 * SECOND);
    assert_eq!(
        world.hosts.iter().find_map(|host| host.incarnation.as_ref()?.awake()),
        None,
        "a group still sends messages"
    );
}

fn world(seed: u64) -> World {
    let mut rng = Rng::new(seed);
    let swarm = Swarm::quiet(&mut rng, 1);
    let mut world = World::with(rng, swarm, Trace::default());
    world.around.oracle.exempt(GROUP);
    world.busy = false;
    pass(&mut world, SECOND);
    world
}

fn pass(world: &mut World, nanos: u64) {
    world.run_until(world.now().plus_nanos(nanos), |_| false);
    assert_eq!(world.around.oracle.violation(), None);
}

fn bootstrap(hosts: u64) -> Start {
    let member = |id| (ReplicaId(id), Member { host: HostId(id), ..Member::default() });
    Start::Bootstrap(Arc::new(Membership::from_voters((1..=hosts).map(member))))
}

fn start(world: &World, host: u64, start: Start) -> Result<Arc<GroupShared>, StartError> {
    let config = world.around.swarm.replica(GROUP, ReplicaId(host), false);
    let spec = StartSpec { start, config, machine: Ledger::new(0).into_dyn(), machine_type: TypeId::of::<Ledger>() };
    let incarnation = world.hosts[host as usize - 1].incarnation.as_ref().expect("the host runs");
    Ok(incarnation.host.starter.start(vec![spec])?.remove(0))
}

/// Writes five commands, and checks that all of `replicas` apply them.
fn write(world: &mut World, replicas: &[Arc<GroupShared>]) {
    pass(world, SECOND);
    let applied = |replica: &GroupShared| replica.published.applied().0;
    let (before, deadline) = (applied(&replicas[0]), world.now().plus_nanos(SECOND));
    let commands = [1, 2, 3, 4, 5].map(|n| Add { serial: before + n, padding: 0 }).into_iter();
    let _pending = replicas[0].enqueue::<Ledger>(commands, ProposeOptions::default(), deadline).expect("accepted");
    pass(world, SECOND);
    assert!(replicas.iter().all(|replica| applied(replica) >= before + 5), "{}", world.describe(GROUP));
}
