//! Scenarios for quiesced groups: they must wake when a host dies, a replica stops or a notice is lost.
//!
//! Random runs rarely stop a quiesced replica just when the notice of that stop is lost on the network.

use crate::swarm::Swarm;
use crate::{Trace, World};
use longboat_raft::Rng;
use longboat_raft::{Core, GroupId, HostId, Role};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1000 * MILLI;
const GROUPS: u64 = 12;

pub(super) fn pass(world: &mut World, nanos: u64) {
    let until = world.now().plus_nanos(nanos);
    world.run_until(until, |_| false);
    assert_eq!(world.around.oracle.violation(), None);
}

/// Runs until the condition holds.
pub(super) fn until(world: &mut World, what: &str, nanos: u64, holds: impl Fn(&World) -> bool) {
    let by = world.now().plus_nanos(nanos);
    let held = world.run_until(by, |w| holds(w));
    assert_eq!(world.around.oracle.violation(), None);
    assert!(held, "timed out after {} ms waiting until: {what}", nanos / MILLI);
}

pub(super) fn all_silent(world: &World) -> bool {
    world.hosts.iter().filter_map(|h| h.incarnation.as_ref()).all(|incarnation| incarnation.awake().is_none())
}

/// A cluster in which every group has served requests and then quiesced.
fn quiesced_world(seed: u64) -> World {
    let mut rng = Rng::new(seed);
    let mut swarm = Swarm::quiet(&mut rng, GROUPS);
    swarm.step_workers = 1 + (seed % 2) as usize;
    let mut world = World::with(rng, swarm, Trace::default());
    pass(&mut world, 2 * SECOND);
    world.busy = false;
    until(&mut world, "all groups are quiesced", 10 * SECOND, all_silent);
    world
}

fn groups() -> impl Iterator<Item = GroupId> {
    (1..=GROUPS).map(GroupId)
}

pub(super) fn core(world: &World, host: HostId, group: GroupId) -> Option<&Core> {
    world.hosts[host.0 as usize - 1].incarnation.as_ref()?.core(group)
}

fn role(world: &World, host: HostId, group: GroupId) -> Option<Role> {
    core(world, host, group).map(Core::role)
}

pub(super) fn leader_of(world: &World, group: GroupId) -> Option<HostId> {
    (1..=3).map(HostId).find(|host| role(world, *host, group) == Some(Role::Leader))
}

fn is_quiesced_on(world: &World, host: HostId, group: GroupId) -> bool {
    let incarnation = world.hosts[host.0 as usize - 1].incarnation.as_ref();
    incarnation.and_then(|l| l.core(group)).is_some_and(|core| core.is_quiesced())
}

pub(super) fn others(host: HostId) -> impl Iterator<Item = HostId> {
    (1..=3).map(HostId).filter(move |h| *h != host)
}

/// The groups that `host` leads.
fn led_by(world: &World, host: HostId) -> Vec<GroupId> {
    groups().filter(|g| leader_of(world, *g) == Some(host)).collect()
}

/// A host that leads some groups but not all, and those groups.
fn some_leader(world: &World) -> (HostId, Vec<GroupId>) {
    let mut hosts = (1..=3).map(|h| (HostId(h), led_by(world, HostId(h))));
    hosts.find(|(_, led)| !led.is_empty() && led.len() < GROUPS as usize).expect("leaders are spread")
}

/// Checks that every group commits a write, converges and quiesces again.
fn check_recovery(world: &mut World) {
    world.heal();
    world.converge();
    until(world, "all groups are quiesced again", 20 * SECOND, all_silent);
}

pub(super) fn write(world: &mut World, group: GroupId, host: HostId) {
    let deadline = world.now().plus_nanos(2 * SECOND);
    let shared = world.replica(host, group).expect("it runs");
    world.clients.write(host, &shared, 8, deadline);
}

fn applied(world: &World, group: GroupId, host: HostId) -> u64 {
    world.replica(host, group).map_or(0, |r| r.published.applied().0)
}

/// After a host dies, its groups have new leaders within the time for suspicion and one campaign.
pub fn groups_of_a_dead_host_elect_within_two_election_timeouts() {
    for seed in 1..4 {
        let mut world = quiesced_world(seed);
        let (dead, led) = some_leader(&world);
        world.stop(dead, false, 30 * SECOND);
        let timeout = world.around.swarm.election_timeout_nanos;
        // The host is suspected one timeout and one host heartbeat after it dies; an uncontested campaign follows
        // within another timeout.
        let found = |w: &World| led.iter().all(|g| leader_of(w, *g).is_some());
        until(&mut world, "the dead host's groups have leaders", timeout * 5 / 2 + 50 * MILLI, found);
    }
}

/// A leader dies while its followers have agreed to quiesce but are waiting for their disks. They must still elect a
/// new one.
pub fn followers_whose_disks_hang_while_their_leader_dies_elect_another() {
    for seed in 1..4 {
        let mut world = quiesced_world(seed);
        let (dead, led) = some_leader(&world);
        led.iter().for_each(|g| write(&mut world, *g, dead));
        until(&mut world, "written", 5 * SECOND, |w| w.clients.open() == 0);
        let asking = |w: &World| led.iter().any(|g| core(w, dead, *g).is_some_and(Core::is_quiescing));
        until(&mut world, "it asks", 5 * SECOND, asking);
        // The followers agree to quiesce, and their disks stall until after the leader is suspected.
        let timeout = world.around.swarm.election_timeout_nanos;
        let stalled_until = world.now().plus_nanos(timeout * 4 / 3);
        others(dead).for_each(|h| world.hosts[h.0 as usize - 1].disk.stall_until(stalled_until));
        pass(&mut world, 2 * MILLI);
        world.stop(dead, false, 30 * SECOND);
        let found = |w: &World| led.iter().all(|g| leader_of(w, *g).is_some());
        until(&mut world, "its groups have leaders", 10 * SECOND, found);
    }
}

/// A host is suspected briefly, and returns before most of its groups have campaigned. It keeps leading those groups.
pub fn a_host_that_is_back_before_its_groups_turn_came_goes_on_leading() {
    let mut rng = Rng::new(7);
    let mut swarm = Swarm::quiet(&mut rng, 900);
    swarm.step_workers = 1;
    let mut world = World::with(rng, swarm, Trace::default());
    pass(&mut world, 2 * SECOND);
    world.busy = false;
    until(&mut world, "all groups are quiesced", 20 * SECOND, all_silent);
    let led = |w: &World, host| (1..=900).map(GroupId).filter(|g| leader_of(w, *g) == Some(host)).collect::<Vec<_>>();
    let paused = HostId(1);
    let groups = led(&world, paused);
    assert!(groups.len() > 200, "{} groups", groups.len());
    others(paused).for_each(|other| world.around.network.set_cut(paused, other, true));
    let by = |w: &World, h: HostId| w.hosts[h.0 as usize - 1].incarnation.as_ref().is_some_and(|l| l.suspects(paused));
    let suspects = |w: &World| others(paused).all(|h| by(w, h));
    until(&mut world, "it is suspected", 2 * SECOND, suspects);
    world.around.network.mend();
    // A message for any group shows that the host is alive.
    write(&mut world, groups[0], paused);
    pass(&mut world, 2 * SECOND);
    until(&mut world, "all groups are quiesced again", 20 * SECOND, all_silent);
    let kept = led(&world, paused).iter().filter(|g| groups.contains(g)).count();
    assert!(kept * 2 > groups.len(), "it leads {kept} of {} groups", groups.len());
}

/// A dead host wakes only the groups that it led. The other groups stay quiesced. All groups bring the host up to date
/// when it returns.
pub fn a_dead_host_wakes_the_groups_that_it_led_and_no_others() {
    for seed in 1..4 {
        let mut world = quiesced_world(seed);
        let (dead, led) = some_leader(&world);
        let quiesced: Vec<GroupId> = groups().filter(|g| !led.contains(g)).collect();
        world.stop(dead, false, 30 * SECOND);
        let by = world.now().plus_nanos(10 * SECOND);
        let woken =
            world.run_until(by, |w| quiesced.iter().any(|g| others(dead).any(|host| !is_quiesced_on(w, host, *g))));
        assert!(!woken, "a follower's death is no reason to wake");
        for group in &led {
            assert!(leader_of(&world, *group).is_some());
        }
        assert!(all_silent(&world), "one dead host does not keep groups awake");
        // Writes made during the outage reach the host after its restart, without a further request.
        let other = others(dead).next().expect("two others");
        groups().for_each(|g| write(&mut world, g, other));
        until(&mut world, "the group is written and quiesced again", 10 * SECOND, |w| {
            w.clients.open() == 0 && all_silent(w)
        });
        until(&mut world, "the host is back", 30 * SECOND, |w| w.hosts.iter().all(|h| h.incarnation.is_some()));
        let equal = |w: &World| groups().all(|g| applied(w, g, dead) == applied(w, g, other));
        until(&mut world, "the host has everything", 10 * SECOND, equal);
        until(&mut world, "all groups are quiesced again", 10 * SECOND, all_silent);
        check_recovery(&mut world);
    }
}

/// When a leader's replica stops on a live host, its followers are notified before the next host heartbeat.
pub fn followers_of_a_replica_that_stops_are_told_before_the_next_beat() {
    for seed in 1..4 {
        let mut world = quiesced_world(seed);
        let (host, led) = some_leader(&world);
        world.hosts[host.0 as usize - 1].stop_replica(led[0]);
        let heartbeat_nanos = world.around.swarm.election_timeout_nanos / 4;
        let notified = |w: &World| others(host).all(|h| !is_quiesced_on(w, h, led[0]));
        until(&mut world, "the followers are awake", heartbeat_nanos / 2, notified);
        until(&mut world, "another replica leads", 2 * SECOND, |w| leader_of(w, led[0]).is_some_and(|l| l != host));
    }
}

/// Stops a replica while its host's outgoing messages are dropped.
fn stop_without_notice(world: &mut World, host: HostId, group: GroupId) {
    others(host).for_each(|other| world.around.network.set_cut(host, other, true));
    world.hosts[host.0 as usize - 1].stop_replica(group);
    pass(world, 10 * MILLI);
    world.around.network.mend();
}

/// A leader's replica stops on a live host and the notice is lost. The hashes in host heartbeats reveal the stop, and
/// no other group wakes.
pub fn a_lost_word_of_a_stopped_leader_is_found_by_the_beats() {
    for seed in 1..4 {
        let mut world = quiesced_world(seed);
        let (host, led) = some_leader(&world);
        let quiesced: Vec<GroupId> = groups().filter(|g| *g != led[0]).collect();
        stop_without_notice(&mut world, host, led[0]);
        assert!(others(host).all(|h| is_quiesced_on(&world, h, led[0])), "the notice was lost");
        let found = |w: &World| leader_of(w, led[0]).is_some_and(|l| l != host);
        until(&mut world, "another replica leads", 2 * SECOND, found);
        let stayed_quiesced = |w: &World| quiesced.iter().all(|g| (1..=3).all(|h| is_quiesced_on(w, HostId(h), *g)));
        assert!(stayed_quiesced(&world), "only the groups that differ wake");
    }
}

/// A follower's replica stops; its group quiesces without it, and brings it up to date when it starts.
pub fn a_stopped_follower_does_not_keep_its_group_awake_and_is_missed_until_it_is_back() {
    for seed in 1..4 {
        let mut world = quiesced_world(seed);
        let (host, led) = some_leader(&world);
        let stopped = others(host).next().expect("two others");
        let group = led[0];
        stop_without_notice(&mut world, stopped, group);
        until(&mut world, "the leader wakes", 2 * SECOND, |w| !is_quiesced_on(w, host, group));
        let rest = others(stopped).collect::<Vec<_>>();
        until(&mut world, "the other replicas quiesce without it", 10 * SECOND, |w| {
            rest.iter().all(|h| is_quiesced_on(w, *h, group))
        });
        write(&mut world, group, host);
        until(&mut world, "written", 5 * SECOND, |w| w.clients.open() == 0);
        until(&mut world, "the group is quiesced again", 10 * SECOND, |w| {
            rest.iter().all(|h| is_quiesced_on(w, *h, group))
        });
        world.hosts[stopped.0 as usize - 1].start_replica(group);
        let equal = |w: &World| applied(w, group, stopped) == applied(w, group, host);
        until(&mut world, "the replica has caught up", 5 * SECOND, equal);
        until(&mut world, "all replicas are quiesced", 10 * SECOND, all_silent);
        check_recovery(&mut world);
    }
}

/// A host is partitioned while a quiesced group commits a write, and catches up afterwards.
pub fn a_host_that_was_cut_off_while_its_groups_slept_is_brought_up_to_date() {
    for seed in 1..4 {
        let mut world = quiesced_world(seed);
        let (host, led) = some_leader(&world);
        let cut = others(host).next().expect("two others");
        let group = led[0];
        // Only its outgoing links are cut, so it has no reason to wake.
        others(cut).for_each(|other| world.around.network.set_cut(cut, other, true));
        let timeout = world.around.swarm.election_timeout_nanos;
        pass(&mut world, 2 * timeout);
        // The leader wakes for a write, which the partitioned host does not receive.
        world.around.network.set_cut(host, cut, true);
        write(&mut world, group, host);
        let rest: Vec<HostId> = others(cut).collect();
        until(&mut world, "written", 5 * SECOND, |w| w.clients.open() == 0);
        until(&mut world, "the group quiesces without it", 10 * SECOND, |w| {
            rest.iter().all(|h| is_quiesced_on(w, *h, group))
        });
        world.around.network.mend();
        let equal = |w: &World| applied(w, group, cut) == applied(w, group, host);
        until(&mut world, "the replica has caught up", 5 * SECOND, equal);
        until(&mut world, "all replicas are quiesced", 10 * SECOND, all_silent);
    }
}

/// A replica wakes while its outgoing messages are dropped.
pub fn one_of_two_sides_wakes_from_quiesce_and_the_other_does_not() {
    for seed in 1..6 {
        let mut world = quiesced_world(seed);
        let (host, led) = some_leader(&world);
        let group = led[0];
        let follower = others(host).next().expect("two others");
        // The leader or a follower wakes for a write, and its messages are lost for a while.
        let wakes = if seed % 2 == 0 { host } else { follower };
        others(wakes).for_each(|other| world.around.network.set_cut(wakes, other, true));
        write(&mut world, group, wakes);
        pass(&mut world, 60 * MILLI);
        world.around.network.mend();
        until(&mut world, "the write has ended", 5 * SECOND, |w| w.clients.open() == 0);
        until(&mut world, "all replicas are quiesced", 10 * SECOND, all_silent);
        check_recovery(&mut world);
    }
}

/// All hosts lose power while all groups are quiesced.
pub fn silent_groups_survive_that_all_hosts_lose_power() {
    for seed in 1..4 {
        let mut world = quiesced_world(seed);
        (1..=3).for_each(|h| world.stop(HostId(h), true, (h + 1) * 100 * MILLI));
        pass(&mut world, SECOND);
        until(&mut world, "all replicas are quiesced", 20 * SECOND, all_silent);
        assert!(groups().all(|g| leader_of(&world, g).is_some()));
        check_recovery(&mut world);
    }
}

/// A host restarts before its peers suspect it.
pub fn a_host_that_starts_anew_before_it_is_suspected_leaves_no_group_behind() {
    for seed in 1..4 {
        let mut world = quiesced_world(seed);
        let (host, led) = some_leader(&world);
        world.stop(host, false, 20 * MILLI);
        pass(&mut world, 100 * MILLI);
        let found = |w: &World| led.iter().all(|g| leader_of(w, *g).is_some());
        until(&mut world, "its groups have leaders", 2 * SECOND, found);
        until(&mut world, "all replicas are quiesced", 20 * SECOND, all_silent);
        check_recovery(&mut world);
    }
}

/// Quiesced groups send no frames besides the host heartbeats.
pub fn silent_groups_send_nothing_but_their_hosts_beats() {
    let mut world = quiesced_world(5);
    let timeout = world.around.swarm.election_timeout_nanos;
    let before = world.around.network.sent();
    pass(&mut world, 10 * SECOND);
    let frames = world.around.network.sent() - before;
    // Three hosts have six directed links, each with four host heartbeats per election timeout.
    let heartbeats = 6 * (10 * SECOND / (timeout / 4));
    assert!(frames <= heartbeats + 6, "{frames} frames, {heartbeats} host heartbeats");
    assert!(all_silent(&world));
}
