//! Followers that fall behind under sustained writes: beside a witness, while they install a snapshot, and after a
//! surge.

use super::cluster::{Cluster, LEADER, MIB, MILLI, SECOND};
use crate::World;
use crate::env::host::Role;
use crate::faults::gray::GrayFault;
use longboat_engine::{HealthCause, HostHealth, Problem};
use longboat_raft::{Core, GroupId, HostId, ReplicaId};
use std::sync::atomic::Ordering;

const KIB: u64 = 1 << 10;
const VOTER: HostId = HostId(2);
/// The host of the witness, or of the follower that falls behind.
const THIRD: HostId = HostId(3);
/// The interval at which clients propose.
const TICK_NANOS: u64 = 10 * MILLI;

/// Clients that write to all groups in turn.
struct Load {
    host: HostId,
    command_bytes: u64,
    proposed: usize,
}

impl Load {
    fn new(host: HostId, command_bytes: u64) -> Self {
        Self { host, command_bytes, proposed: 0 }
    }

    fn propose(&mut self, cluster: &mut Cluster) {
        let groups = cluster.groups();
        cluster.propose_via(self.host, groups[self.proposed % groups.len()], self.command_bytes);
        self.proposed += 1;
    }

    /// Proposes at a fixed rate, regardless of the outcomes.
    fn offer(&mut self, cluster: &mut Cluster, bytes_per_s: u64, nanos: u64) {
        let mut due_bytes = 0;
        for _ in 0..nanos / TICK_NANOS {
            due_bytes += bytes_per_s * TICK_NANOS / SECOND;
            (0..due_bytes / self.command_bytes).for_each(|_| self.propose(cluster));
            due_bytes %= self.command_bytes;
            cluster.pass(TICK_NANOS);
        }
    }

    /// Keeps a command of each of the `clients` in flight. Returns how many completed per second.
    fn saturate(&mut self, cluster: &mut Cluster, clients: usize, nanos: u64) -> u64 {
        let before = cluster.world.clients.outcomes.writes;
        for _ in 0..nanos / TICK_NANOS {
            (cluster.world.clients.open()..clients).for_each(|_| self.propose(cluster));
            cluster.pass(TICK_NANOS);
        }
        (cluster.world.clients.outcomes.writes - before) * SECOND / nanos
    }
}

fn limit(cluster: &Cluster, host: HostId, bytes_per_s: u64) {
    cluster.world.around.network.set_bandwidth(LEADER, host, bytes_per_s);
}

fn core(world: &World, host: HostId, group: GroupId) -> &Core {
    world.hosts[host.0 as usize - 1]
        .incarnation
        .as_ref()
        .and_then(|incarnation| incarnation.core(group))
        .expect("the replica runs")
}

/// The entries of all groups that were applied somewhere, and that the host lacks.
fn lag(cluster: &Cluster, host: HostId) -> u64 {
    let world = &cluster.world;
    let lag = |group| world.around.oracle.last_applied(group).0.saturating_sub(core(world, host, group).last().index.0);
    cluster.groups().into_iter().map(lag).sum()
}

/// The problem that each group's leader reports.
fn problems(cluster: &mut Cluster) -> Vec<Option<Problem>> {
    let groups = cluster.groups();
    let problem = |group| {
        let request = cluster.shared(LEADER).group_status(group);
        cluster.outcome(request).expect("the replica runs").problem
    };
    groups.into_iter().map(problem).collect()
}

/// Two voters, and a witness on [`THIRD`].
fn with_witness(seed: u64, groups: u64) -> Cluster {
    Cluster::start(seed, groups, |swarm| swarm.witnesses = swarm.groups.iter().map(|g| (g.0, THIRD)).collect())
}

/// Kills the leaders' host. Returns the milliseconds until every group has committed a write again.
fn fail_over(cluster: &mut Cluster) -> u64 {
    cluster.stop(LEADER);
    cluster.world.clients.expect_progress();
    let (groups, start, mut load) = (cluster.groups(), cluster.world.now(), Load::new(VOTER, 0));
    let elapsed_ms = |cluster: &Cluster| cluster.world.now().nanos_since(start) / MILLI;
    while elapsed_ms(cluster) < 10_000 && !groups.iter().all(|group| cluster.world.clients.has_progressed(*group)) {
        groups.iter().for_each(|_| load.propose(cluster));
        cluster.pass(100 * MILLI);
    }
    elapsed_ms(cluster)
}

/// The host that leads all groups crashes during a write burst that exceeds the bandwidth of its links.
pub fn groups_with_a_witness_fail_over_like_those_with_three_voters() {
    let [(voters, voters_ms, _), (witnessed, witnessed_ms, lost)] =
        [Cluster::start(1, 16, |_| {}), with_witness(1, 16)].map(|mut cluster| {
            [VOTER, THIRD].into_iter().for_each(|host| limit(&cluster, host, 3 * MIB));
            Load::new(LEADER, 32 * KIB).offer(&mut cluster, 6 * MIB, 3 * SECOND);
            let lost = lag(&cluster, VOTER);
            let millis = fail_over(&mut cluster);
            (cluster, millis, lost)
        });
    voters.finish(&[("failover with three voters in ms", voters_ms, 3000)]);
    // Election timeouts are random.
    witnessed.finish(&[("writes on no live host", lost, 0), ("failover in ms", witnessed_ms, voters_ms + 500)]);
}

/// The second voter's disk hangs. Writes continue with one copy. They have two copies again once the voter has caught
/// up under load.
pub fn a_witness_stands_in_for_a_stalled_voter_until_it_has_caught_up() {
    let (mut cluster, mut load) = (with_witness(1, 4), Load::new(LEADER, 8 * KIB));
    let groups = cluster.groups();
    limit(&cluster, VOTER, 2 * MIB);
    cluster.world.inject(GrayFault::HungDisk(VOTER), 4 * SECOND);
    let pause_ms = cluster.write(&groups, 0);
    load.offer(&mut cluster, MIB, 2 * SECOND);
    assert_eq!(problems(&mut cluster), [Some(Problem::SingleCopy); 4]);
    load.offer(&mut cluster, MIB, 5 * SECOND);
    load.offer(&mut cluster, 4 * MIB, SECOND);
    assert_eq!(problems(&mut cluster), [None; 4]);
    let (lost, failover_ms) = (lag(&cluster, VOTER), fail_over(&mut cluster));
    cluster.finish(&[
        ("pause in ms", pause_ms, 1600),
        ("writes on no live host", lost, 0),
        ("failover in ms", failover_ms, 3000),
    ]);
}

/// Restarts [`THIRD`] after the leader has compacted the entries that it lacks.
fn restart_behind_the_log(cluster: &mut Cluster) {
    cluster.stop(THIRD);
    cluster.pass(2 * SECOND);
    cluster.write(&cluster.groups(), 0);
    cluster.snapshot(LEADER);
    cluster.restart(THIRD);
}

/// Writes at a fixed rate, while the leader compacts its whole log every second.
fn measure_install(mut cluster: Cluster, bytes_per_s: u64, seconds: u64) {
    let mut load = Load::new(LEADER, bytes_per_s / 20);
    for _ in 0..seconds {
        load.offer(&mut cluster, bytes_per_s, SECOND);
        cluster.snapshot(LEADER);
    }
    let (installed, applied) = {
        let published = &cluster.replica(THIRD, GroupId(1)).published;
        (published.counters.installed.load(Ordering::Relaxed), published.applied())
    };
    let unapplied = cluster.world.around.oracle.last_applied(GroupId(1)).0 - applied.0;
    let errors = cluster.world.clients.outcomes.errors;
    cluster.catch_up();
    cluster.finish(&[("snapshots", installed, 1), ("unapplied entries", unapplied, 4), ("failed writes", errors, 0)]);
}

/// While the follower loads a snapshot, entries arrive that total twice its share of log memory. It must not need a
/// second snapshot.
pub fn a_follower_that_loads_a_snapshot_for_long_needs_no_other() {
    for (seed, is_on_disk) in [(1, false), (2, true)] {
        let mut cluster = Cluster::start(seed, 1, |swarm| {
            swarm.log_memory_bytes_max = 12 * MIB;
            swarm.on_disk.extend(is_on_disk.then_some((GroupId(1), 0)));
        });
        restart_behind_the_log(&mut cluster);
        // The snapshot's load cannot end before the apply worker resumes, because that worker starts the load.
        cluster.world.inject(GrayFault::StuckWorker(THIRD, Role::Apply(0)), 15 * SECOND);
        measure_install(cluster, 400 * KIB, 18);
    }
}

/// The other voter lacks the last writes, so only the voter that loads the snapshot can be elected. That voter then
/// transfers its leadership.
pub fn a_voter_that_loads_a_snapshot_does_not_hold_up_an_election() {
    let mut cluster = Cluster::start(1, 1, |swarm| swarm.log_memory_bytes_max = 12 * MIB);
    let mut load = Load::new(LEADER, 20 * KIB);
    restart_behind_the_log(&mut cluster);
    cluster.world.inject(GrayFault::StuckWorker(THIRD, Role::Apply(0)), 30 * SECOND);
    load.offer(&mut cluster, 800 * KIB, 5 * SECOND);
    cluster.world.inject(GrayFault::Cut(LEADER, VOTER), SECOND);
    load.offer(&mut cluster, 800 * KIB, SECOND / 2);
    assert!(lag(&cluster, VOTER) > lag(&cluster, THIRD));
    let failover_ms = fail_over(&mut cluster);
    cluster.pass(2 * SECOND);
    assert_eq!(cluster.world.leader_of(GroupId(1)), Some(VOTER), "after a failover of {failover_ms} ms");
    cluster.finish(&[("failover in ms", failover_ms, 3000)]);
}

/// The leader compacts several times while the follower fetches what was written during the transfer.
pub fn a_follower_that_receives_a_snapshot_for_long_needs_no_other() {
    let mut cluster = Cluster::start(1, 1, |swarm| swarm.ballast = 8 * MIB as usize);
    limit(&cluster, THIRD, 2 * MIB);
    restart_behind_the_log(&mut cluster);
    measure_install(cluster, 3 * MIB / 2, 22);
}

/// The rate of the leader's links, and the clients that saturate them.
const LINK_BYTES_PER_S: u64 = 4 * MIB;
const CLIENTS: usize = 64;
/// The most committed entries that may be unsent to a follower that has caught up. On a saturated link, each client's
/// current command may still be queued.
const UNSENT_MAX: u64 = CLIENTS as u64;
/// The most unsent entries allowed under sustained load. Followers on equally saturated links drift apart, and the
/// leader slows writes only once a follower is 1 MiB behind.
const UNSENT_DRIFT_MAX: u64 = MIB / (4 * KIB);
const SAMPLES: u64 = 20;

/// Saturates equal links with 4 KiB commands through `host`. Returns the commands per second too.
fn saturated(seed: u64, groups: u64, host: HostId) -> (Cluster, Load, u64) {
    let (mut cluster, mut load) = (Cluster::start(seed, groups, |_| {}), Load::new(host, 4 * KIB));
    [VOTER, THIRD].into_iter().for_each(|host| limit(&cluster, host, LINK_BYTES_PER_S));
    load.saturate(&mut cluster, CLIENTS, SECOND / 2);
    let rate = load.saturate(&mut cluster, CLIENTS, SECOND);
    (cluster, load, rate)
}

/// The committed entries of all groups that the leader has not sent to [`THIRD`].
fn unsent(cluster: &Cluster) -> u64 {
    let unsent = |group| {
        let leader = core(&cluster.world, LEADER, group);
        leader.commit().0.saturating_sub(leader.progress(ReplicaId(3)).expect("host 1 leads").next().prev().0)
    };
    cluster.groups().into_iter().map(unsent).sum()
}

fn loss_percent(before: u64, after: u64) -> u64 {
    100 * before.saturating_sub(after) / before
}

/// A follower falls behind in a surge. The ordinary load that follows would leave it no capacity to catch up.
pub fn followers_catch_up_after_a_surge() {
    for (seed, groups, host) in [(1, 8, LEADER), (2, 1, VOTER)] {
        let (mut cluster, mut load, before) = saturated(seed, groups, host);
        limit(&cluster, THIRD, LINK_BYTES_PER_S / 8);
        load.saturate(&mut cluster, 5 * CLIENTS, 3 * SECOND / 2);
        limit(&cluster, THIRD, LINK_BYTES_PER_S);
        assert!(lag(&cluster, THIRD) > 1000, "seed {seed}: the follower must fall behind");
        let (mut seconds, mut slowest) = (0, before);
        while seconds < 12 && unsent(&cluster) > UNSENT_MAX {
            slowest = slowest.min(load.saturate(&mut cluster, CLIENTS, SECOND));
            seconds += 1;
        }
        let (mut after, mut unsent_peak) = (0, 0);
        for _ in 0..SAMPLES {
            after += load.saturate(&mut cluster, CLIENTS, 2 * SECOND / SAMPLES);
            unsent_peak = unsent_peak.max(unsent(&cluster));
        }
        let measurements = [
            ("seconds to catch up", seconds, 10),
            ("rate lost meanwhile in %", loss_percent(before, slowest), 55),
            ("rate lost afterwards in %", loss_percent(before, after / SAMPLES), 10),
            ("most committed entries not sent afterwards", unsent_peak, UNSENT_DRIFT_MAX),
            ("entries behind, with those in flight", lag(&cluster, THIRD), 400),
            ("failed writes", cluster.world.clients.outcomes.errors, 0),
        ];
        cluster.finish(&measurements);
    }
}

/// The leader slows writes to the rate of a follower that is a little slower than the quorum, so that follower stays
/// close.
pub fn a_slightly_slower_follower_does_not_fall_behind() {
    let (mut cluster, mut load, before) = saturated(1, 4, LEADER);
    limit(&cluster, THIRD, LINK_BYTES_PER_S * 3 / 4);
    let after = load.saturate(&mut cluster, CLIENTS, 8 * SECOND);
    let behind = lag(&cluster, THIRD);
    cluster.finish(&[("entries behind", behind, 700), ("rate lost in %", loss_percent(before, after), 30)]);
}

/// If waiting for a follower would halve the write rate or worse, the leader does not wait. It reports the follower's
/// host as lagging until the follower has caught up.
pub fn a_follower_on_a_slow_link_does_not_slow_the_rest() {
    // With the faster of the two links, the leader first tries slowing writes for a while, so skip that trial period.
    for (seed, bytes_per_s, trial_nanos) in [(1, 256 * KIB, 0), (2, LINK_BYTES_PER_S * 3 / 8, 4 * SECOND)] {
        let (mut cluster, mut load, before) = saturated(seed, 4, LEADER);
        let health = |cluster: &Cluster| cluster.shared(LEADER).health_of(THIRD);
        limit(&cluster, THIRD, bytes_per_s);
        if trial_nanos > 0 {
            load.saturate(&mut cluster, CLIENTS, trial_nanos);
        }
        let after = load.saturate(&mut cluster, CLIENTS, 4 * SECOND);
        assert_eq!(health(&cluster), HostHealth::Degraded(HealthCause::Lagging), "seed {seed}");
        limit(&cluster, THIRD, 0);
        cluster.catch_up();
        cluster.pass(10 * SECOND);
        assert_eq!(health(&cluster), HostHealth::Fit, "seed {seed}");
        cluster.finish(&[("rate lost in %", loss_percent(before, after), 3)]);
    }
}
