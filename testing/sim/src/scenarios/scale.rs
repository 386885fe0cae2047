//! Scenarios with many groups: their cost is proportional to their requests, and a failure does not cascade.

use super::quiesce::{all_silent, core, leader_of, others, pass, until, write};
use crate::swarm::Swarm;
use crate::{Trace, World};
use longboat_raft::{Core, GroupId, HostId, Rng, Role};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1000 * MILLI;

/// A cluster with the default timeouts and no clients, whose groups have elected their leaders and not quiesced yet.
fn elected(groups: u64) -> World {
    let mut rng = Rng::new(11);
    let swarm = Swarm::production(&mut rng, groups);
    let mut world = World::with(rng, swarm, Trace::default());
    world.busy = false;
    pass(&mut world, 3 * SECOND);
    world
}

fn leaders(world: &World) -> Vec<(GroupId, HostId)> {
    let groups = world.around.swarm.groups.iter().map(|group| group.0);
    groups.map(|group| (group, leader_of(world, group).expect("every group has a leader"))).collect()
}

fn count(world: &World, host: HostId, is: impl Fn(&Core) -> bool) -> usize {
    world.hosts[host.0 as usize - 1]
        .incarnation
        .as_ref()
        .map_or(0, |incarnation| incarnation.cores().filter(|core| is(core)).count())
}

/// Each write costs two appends, two acknowledgements and two commit indexes. A host that is down gets one append.
pub fn a_write_costs_the_same_messages_however_long_its_group_then_idles() {
    let mut world = elected(50);
    for (followers, messages) in [(2, 6), (1, 4)] {
        let before = world.around.oracle.traffic.lock().total();
        leaders(&world).into_iter().for_each(|(group, host)| write(&mut world, group, host));
        pass(&mut world, 3 * SECOND);
        assert_eq!(world.clients.open(), 0);
        assert_eq!(world.around.oracle.traffic.lock().total() - before, 50 * messages);
        if followers == 2 {
            world.stop(HostId(3), false, 600 * SECOND);
            pass(&mut world, 4 * SECOND);
        }
    }
}

/// The hosts confirm the reads, so no group sends a message.
pub fn reads_of_quiesced_groups_wake_none() {
    let mut world = elected(50);
    until(&mut world, "all groups are quiesced", 10 * SECOND, all_silent);
    let before = world.around.oracle.traffic.lock().total();
    let reads: Vec<_> = leaders(&world).into_iter().map(|(group, host)| read(&world, group, host)).collect();
    pass(&mut world, 50 * MILLI);
    assert!(reads.into_iter().all(|read| matches!(read.wait_timeout(Default::default()), Ok(Ok(_)))));
    assert!(all_silent(&world));
    assert_eq!(world.around.oracle.traffic.lock().total(), before);
}

/// A leader was replaced without noticing. Its peers' hosts answer its read check, but must not confirm the read.
pub fn a_replaced_leader_gets_no_read_confirmed_by_hosts() {
    let mut world = elected(6);
    let (group, old) = leaders(&world)[0];
    // The old host hears the others' heartbeats until the election, so it suspects nobody.
    others(old).for_each(|other| world.around.network.set_cut(old, other, true));
    let is_campaigning = |w: &World| others(old).any(|host| core(w, host, group).is_some_and(|c| c.leader().is_none()));
    until(&mut world, "the old leader is suspected", 3 * SECOND, is_campaigning);
    others(old).for_each(|other| world.around.network.set_cut(other, old, true));
    let has_new = |w: &World| others(old).any(|host| core(w, host, group).is_some_and(|c| c.commit().0 >= 2));
    until(&mut world, "the new leader has committed", 2 * SECOND, has_new);
    assert_eq!(core(&world, old, group).map(Core::role), Some(Role::Leader));

    world.around.network.mend();
    let read = read(&world, group, old);
    pass(&mut world, 5 * SECOND);
    let index = read.wait_timeout(Default::default()).expect("the read is answered").expect("the read succeeds");
    assert!(index.0 >= 2, "the read was served at index {index}");
}

/// A host's concurrent elections are limited. An election for which a client waits does not queue behind the other
/// elections.
pub fn after_a_host_is_lost_a_group_with_a_request_elects_first() {
    let mut world = elected(3000);
    let lost: Vec<GroupId> = leaders(&world).into_iter().filter(|l| l.1 == HostId(1)).map(|l| l.0).collect();
    // With both peers unreachable, every campaign keeps its permit until the permit expires.
    world.stop(HostId(1), false, 600 * SECOND);
    world.around.network.set_cut(HostId(3), HostId(2), true);
    let pre_candidates = |w: &World| count(w, HostId(2), |core| core.role() == Role::PreCandidate);
    let (mut most, mut last) = (0, 0);
    for _ in 0..12 {
        pass(&mut world, 200 * MILLI);
        let now = pre_candidates(&world);
        most = most.max(now.saturating_sub(std::mem::replace(&mut last, now)));
    }
    assert!((1..=512).contains(&most), "{most} campaigns began within 200 ms");

    world.around.network.mend();
    let group = lost[lost.len() - 1];
    let read = read(&world, group, HostId(2));
    pass(&mut world, 3 * SECOND);
    assert!(matches!(read.wait_timeout(Default::default()), Ok(Ok(_))));
    pass(&mut world, 3 * SECOND);
    assert_eq!(leaders(&world).len(), 3000);
}

fn read(world: &World, group: GroupId, host: HostId) -> longboat_rsm::Pending<longboat_raft::Index> {
    let replica = world.replica(host, group).expect("the replica runs");
    replica.enqueue_read_index(world.now().plus_nanos(10 * SECOND)).expect("the read is accepted")
}
