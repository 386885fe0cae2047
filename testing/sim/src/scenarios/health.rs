//! Scenarios in which a host's health moves its leaders, or must not.

use super::cluster::{Cluster, LEADER, MIB, MILLI, SECOND};
use crate::World;
use crate::env::host::Role;
use crate::faults::gray::GrayFault;
use crate::swarm::Swarm;
use longboat_engine::{AdminRequest, Balancing, HealthCause, HostHealth};
use longboat_raft::{GroupId, HostId, ReplicaId};
use longboat_rsm::{RequestError, TransferError};

const HOSTS: [HostId; 3] = [HostId(1), HostId(2), HostId(3)];
const SLOW: HostHealth = HostHealth::Degraded(HealthCause::SlowDisk);
/// Three election timeouts.
const FAILOVER_MS: u64 = 3_000;

fn five_voters(swarm: &mut Swarm) {
    swarm.hosts = 5;
    swarm.groups = vec![(GroupId(1), (1..=5).map(HostId).collect())];
}

fn slow_down(cluster: &mut Cluster, host: HostId, sync_ms: u64, nanos: u64) {
    cluster.world.inject(GrayFault::SlowDisk { host, sync_nanos: sync_ms * MILLI }, nanos);
}

/// The number of groups that `host` leads in their latest term.
fn led_by(world: &World, host: HostId) -> usize {
    world.around.swarm.groups.iter().filter(|(group, _)| world.leader_of(*group) == Some(host)).count()
}

fn are_led_elsewhere(world: &World, host: HostId) -> bool {
    world.around.swarm.groups.iter().all(|(group, _)| world.leader_of(*group).is_some_and(|leader| leader != host))
}

/// Writes to `groups` through `host` four times a second, until `is_done` or for `nanos`. Returns the elapsed
/// milliseconds.
fn write_until(
    cluster: &mut Cluster,
    host: HostId,
    groups: &[GroupId],
    nanos: u64,
    is_done: impl Fn(&World) -> bool,
) -> u64 {
    let start = cluster.world.now();
    while !is_done(&cluster.world) && cluster.world.now().nanos_since(start) < nanos {
        groups.iter().for_each(|group| cluster.propose_via(host, *group, 0));
        cluster.world.run_until(cluster.world.now().plus_nanos(250 * MILLI), &is_done);
        assert_eq!(cluster.world.around.oracle.violation(), None);
    }
    cluster.world.now().nanos_since(start) / MILLI
}

/// How each of three hosts sees `host`.
fn views_of(cluster: &Cluster, host: HostId) -> [HostHealth; 3] {
    HOSTS.map(|observer| cluster.shared(observer).health_of(host))
}

/// The backlog of unsynced bytes makes the host stop accepting proposals. Ten of its leaders therefore have no pending
/// write whose timeout could reveal the hung disk.
pub fn a_host_with_a_hung_disk_and_a_backlog_loses_its_leaders() {
    let mut cluster = Cluster::start(1, 12, |swarm| swarm.segment_bytes = 20 * MIB);
    let groups = cluster.groups();
    cluster.world.inject(GrayFault::HungDisk(LEADER), 8 * SECOND);
    (0..18).for_each(|nth| cluster.propose(groups[nth % 2], 4 * MIB - 64));
    let mut failover_ms = cluster.wait("proposals pause", |world| {
        world.hosts[0]
            .incarnation
            .as_ref()
            .is_some_and(|incarnation| !incarnation.host.shared.budgets.takes_proposals())
    });
    failover_ms += write_until(&mut cluster, LEADER, &groups[2..], 7 * SECOND, |w| are_led_elsewhere(w, LEADER));
    let write_ms = cluster.write_via(HostId(2), &groups, 0);
    assert_eq!(views_of(&cluster, LEADER), [HostHealth::Unfit(HealthCause::DiskStalled); 3]);
    cluster.finish(&[("new leaders in ms", failover_ms, FAILOVER_MS), ("next write in ms", write_ms, 500)]);
}

/// The groups of a stuck step worker elect leaders elsewhere, and the host's other leaders are transferred. All leaders
/// return when the worker resumes.
pub fn a_host_with_a_stuck_worker_loses_its_leaders() {
    let stalls = [
        (Role::Step(0), HealthCause::WorkerStalled),
        (Role::Apply(0), HealthCause::WorkerStalled),
        (Role::Writer, HealthCause::DiskStalled),
    ];
    for (seed, (role, cause)) in (1..).zip(stalls) {
        let mut cluster = Cluster::start(seed, 10, |swarm| swarm.step_workers = 2);
        let groups = cluster.groups();
        cluster.wait("all groups quiesce", |world| world.awake().is_none());
        cluster.world.inject(GrayFault::StuckWorker(LEADER, role), 8 * SECOND);
        // Only half of the groups get writes. The leaders of the other half must move too.
        let failover_ms = write_until(&mut cluster, LEADER, &groups[..5], 7 * SECOND, |w| are_led_elsewhere(w, LEADER));
        let write_ms = cluster.write_via(HostId(2), &groups, 0);
        let measured = [("new leaders in ms", failover_ms, FAILOVER_MS), ("next write in ms", write_ms, 500)];
        assert_eq!(views_of(&cluster, LEADER), [HostHealth::Unfit(cause); 3], "{role:?}: {measured:?}");
        cluster.wait("the leaders return", |world| led_by(world, LEADER) == groups.len());
        assert_eq!(views_of(&cluster, LEADER), [HostHealth::Fit; 3], "{role:?}");
        cluster.wait("all groups quiesce again", |world| world.awake().is_none());
        cluster.finish(&measured);
    }
}

/// The poller is the thread that judges the host's health, so it cannot report that it is stuck. Peers notice instead
/// that the host has gone silent, and no leadership moves back while it is stuck.
pub fn a_host_with_a_stuck_poller_loses_its_leaders() {
    for (seed, is_quiesced) in [(1, false), (2, true)] {
        let mut cluster = Cluster::start(seed, 10, |_| {});
        let groups = cluster.groups();
        if is_quiesced {
            cluster.wait("all groups quiesce", |world| world.awake().is_none());
        }
        cluster.world.inject(GrayFault::StuckWorker(LEADER, Role::Poller), 15 * SECOND);
        // Only half of the groups get writes. The leaders of the other half must move too.
        let failover_ms = write_until(&mut cluster, LEADER, &groups[..5], 9 * SECOND, |w| are_led_elsewhere(w, LEADER));
        let write_ms = cluster.write_via(HostId(2), &groups, 0);
        let terms = cluster.terms();
        write_until(&mut cluster, HostId(2), &groups, 4 * SECOND, |_| false);
        let measured = [
            ("new leaders in ms", failover_ms, FAILOVER_MS),
            ("next write in ms", write_ms, 500),
            ("later terms", cluster.terms() - terms, 0),
        ];
        cluster.wait("the leaders return", |world| led_by(world, LEADER) == groups.len());
        cluster.finish(&measured);
    }
}

/// No other member could win an election without the stalled host's vote, so deposing the leader would only stop it
/// from serving reads.
pub fn a_leader_with_a_hung_disk_stays_if_it_is_needed_for_a_quorum() {
    let mut cluster = Cluster::start(1, 4, |_| {});
    let groups = cluster.groups();
    cluster.stop(HostId(3));
    cluster.pass(2 * SECOND);
    let terms = cluster.terms();
    cluster.world.inject(GrayFault::HungDisk(LEADER), 6 * SECOND);
    write_until(&mut cluster, LEADER, &groups, 5 * SECOND, |_| false);
    assert_eq!(cluster.shared(LEADER).own_health(), HostHealth::Unfit(HealthCause::DiskStalled));
    let new_terms = cluster.terms() - terms;
    cluster.finish(&[("new terms", new_terms, 0)]);
}

/// The leader is cut off from host 3, and cannot tell that from a crash of host 3. Its successor still reaches host 3,
/// and so has a quorum without the hung disk.
pub fn a_leader_with_a_hung_disk_leaves_for_a_quorum_that_it_does_not_reach() {
    let mut cluster = Cluster::start(1, 4, |_| {});
    let groups = cluster.groups();
    cluster.world.inject(GrayFault::Cut(LEADER, HostId(3)), 20 * SECOND);
    cluster.pass(2 * SECOND);
    cluster.world.inject(GrayFault::HungDisk(LEADER), 18 * SECOND);
    let outage_ms = cluster.write_via(HostId(2), &groups, 0);
    cluster.finish(&[("outage in ms", outage_ms, FAILOVER_MS)]);
}

/// The preferred leader reaches only the current leader, so each transfer to it would depose that leader and then fail
/// to elect a new one.
pub fn a_transfer_is_declined_by_a_target_that_reaches_no_quorum() {
    let mut cluster = Cluster::start(1, 1, five_voters);
    cluster.shared(LEADER).set_draining(true);
    cluster.wait("the leader moves", |world| are_led_elsewhere(world, LEADER));
    let bridge = cluster.world.leader_of(GroupId(1)).expect("it has a leader");
    for other in (2..=5).map(HostId).filter(|other| *other != bridge) {
        cluster.world.inject(GrayFault::Cut(LEADER, other), 30 * SECOND);
    }
    cluster.pass(2 * SECOND);
    cluster.shared(LEADER).set_draining(false);
    let terms = cluster.terms();
    write_until(&mut cluster, bridge, &[GroupId(1)], 15 * SECOND, |_| false);
    let new_terms = cluster.terms() - terms;
    cluster.finish(&[("new terms", new_terms, 0)]);
}

/// The leader reaches one healthy voter, and a second voter that answers heartbeats but stores nothing. These replicas
/// form no quorum.
pub fn a_voter_with_a_hung_disk_does_not_keep_a_cut_off_leader_in_office() {
    let mut cluster = Cluster::start(1, 1, five_voters);
    let groups = cluster.groups();
    cluster.world.inject(GrayFault::HungDisk(HostId(2)), 30 * SECOND);
    [4, 5].into_iter().for_each(|other| cluster.world.inject(GrayFault::Cut(LEADER, HostId(other)), 30 * SECOND));
    let failover_ms = write_until(&mut cluster, LEADER, &groups, 20 * SECOND, |w| are_led_elsewhere(w, LEADER));
    let write_ms = cluster.write_via(HostId(3), &groups, 0);
    cluster.finish(&[("new leader in ms", failover_ms, 6_000), ("next write in ms", write_ms, 500)]);
}

/// Leaders leave a host with a slow disk. They return only once the disk recovers, even though the host is their
/// preferred leader and the groups have been idle.
pub fn leaders_leave_a_slow_disk_until_it_recovers() {
    let mut cluster = Cluster::start(1, 10, |_| {});
    let (groups, terms) = (cluster.groups(), cluster.terms());
    slow_down(&mut cluster, LEADER, 300, 40 * SECOND);
    let recovers_at = cluster.world.now().plus_nanos(40 * SECOND);
    let move_ms = write_until(&mut cluster, HostId(2), &groups, 15 * SECOND, |w| are_led_elsewhere(w, LEADER));
    let write_ms = cluster.write_via(HostId(2), &groups, 0);
    write_until(&mut cluster, HostId(2), &groups, 5 * SECOND, |_| false);
    let transfer = |reply| AdminRequest::Transfer(ReplicaId(1), reply);
    let transfer = cluster.replica(HostId(2), groups[0]).request(cluster.deadline(), transfer);
    let refusal = RequestError::TransferFailed(TransferError::Unhealthy(ReplicaId(1)));
    assert_eq!(cluster.outcome(transfer).err(), Some(refusal));
    cluster.pass(recovers_at.nanos_since(cluster.world.now()));
    assert_eq!(views_of(&cluster, LEADER), [SLOW; 3]);
    let elections = (cluster.terms() - terms) / 3;
    let return_ms = cluster.wait("the leaders return", |world| led_by(world, LEADER) == groups.len());
    let failed = cluster.world.clients.outcomes.errors;
    cluster.finish(&[
        ("move in ms", move_ms, 10_000),
        ("next write in ms", write_ms, 50),
        ("elections", elections, 10),
        ("return in ms", return_ms, 10_000),
        ("failed", failed, 0),
    ]);
}

/// A slow host gets leaders neither from balancing, nor from a drain, nor from the elections after a crash. It takes
/// them only when no other host can.
pub fn balancing_drains_and_elections_pass_over_a_slow_disk() {
    let mut cluster = Cluster::start(2, 12, |swarm| swarm.preferred = None);
    let (groups, [slow, second, third]) = (cluster.groups(), HOSTS);
    let balancing = Balancing { interval_nanos: 200 * MILLI, tolerance_percent: 5 };
    HOSTS.into_iter().for_each(|host| cluster.shared(host).leadership.balance(balancing));
    cluster.wait("the leaders are even", |world| HOSTS.map(|host| led_by(world, host)) == [4; 3]);
    slow_down(&mut cluster, slow, 300, 100 * SECOND);
    let move_ms = write_until(&mut cluster, third, &groups, 15 * SECOND, |w| are_led_elsewhere(w, slow));
    let stays_away = |cluster: &mut Cluster, expected: [usize; 3]| {
        write_until(cluster, third, &groups, 4 * SECOND, |world| led_by(world, slow) > 0);
        assert_eq!(HOSTS.map(|host| led_by(&cluster.world, host)), expected);
    };
    stays_away(&mut cluster, [0, 6, 6]);
    cluster.shared(second).set_draining(true);
    stays_away(&mut cluster, [0, 0, 12]);
    cluster.shared(third).set_draining(true);
    cluster.wait("the slow host is the last resort", |world| led_by(world, slow) == 12);
    [second, third].into_iter().for_each(|host| cluster.shared(host).set_draining(false));
    cluster.wait("the leaders leave again", |world| HOSTS.map(|host| led_by(world, host)) == [0, 6, 6]);
    cluster.catch_up();
    cluster.stop(second);
    stays_away(&mut cluster, [0, 0, 12]);
    cluster.finish(&[("move in ms", move_ms, 10_000)]);
}

/// Hosts 3 to 5 write nothing, so their last syncs were fast. Hosts 1 and 2 must not be judged slow by comparison with
/// those outdated measurements.
pub fn equally_slow_hosts_are_all_fit() {
    let mut cluster = Cluster::start(1, 2, |swarm| {
        swarm.hosts = 5;
        swarm.groups = vec![(GroupId(1), HOSTS[..2].into()), (GroupId(2), (1..=5).map(HostId).collect())];
    });
    for _ in 0..5 {
        cluster.write(&cluster.groups(), 0);
        cluster.catch_up();
    }
    (1..=5).for_each(|host| slow_down(&mut cluster, HostId(host), 300, 60 * SECOND));
    let terms = cluster.terms();
    let is_any_unwell = |world: &World| {
        world
            .hosts
            .iter()
            .flat_map(|host| &host.incarnation)
            .any(|incarnation| !incarnation.host.shared.own_health().is_fit())
    };
    assert_eq!(write_until(&mut cluster, LEADER, &[GroupId(1)], 20 * SECOND, is_any_unwell), 20_000);
    let new_terms = cluster.terms() - terms;
    cluster.finish(&[("new terms", new_terms, 0)]);
}

/// A pause of shared storage stalls every host, so none is a better leader.
pub fn leaders_stay_when_all_disks_stall_together() {
    let mut cluster = Cluster::start(1, 4, |_| {});
    let (groups, terms) = (cluster.groups(), cluster.terms());
    HOSTS.into_iter().for_each(|host| cluster.world.inject(GrayFault::HungDisk(host), 1_950 * MILLI));
    write_until(&mut cluster, LEADER, &groups, 1_900 * MILLI, |world| {
        world.hosts[0].incarnation.as_ref().is_some_and(|incarnation| incarnation.host.shared.own_health().is_unfit())
    });
    assert_eq!(cluster.shared(LEADER).own_health(), HostHealth::Unfit(HealthCause::DiskStalled));
    write_until(&mut cluster, LEADER, &groups, 10 * SECOND, |_| false);
    let new_terms = cluster.terms() - terms;
    cluster.finish(&[("new terms", new_terms, 0)]);
}
