//! Scenarios for change streams. The consumer checks every item against the oracle.

use super::cluster::{Cluster, LEADER, MIB, MILLI, SECOND};
use crate::env::placement::Placed;
use crate::workload::consumers::{Consumer, FIRST_SEED};
use crate::{Trace, World};
use longboat_engine::{AdminRequest, Replacement, SnapshotOptions};
use longboat_raft::{GroupId, HostId, Member, ReplicaId, StoreId};
use std::sync::atomic::Ordering;

const GROUP: GroupId = GroupId(1);
const MEMBERS: [HostId; 3] = [HostId(1), HostId(2), HostId(3)];
/// The consumer's host, which never has a replica.
const OUTSIDE: HostId = HostId(7);

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Exclusive,
    Concurrent,
    OnDisk,
}

const KINDS: [Kind; 3] = [Kind::Exclusive, Kind::Concurrent, Kind::OnDisk];

struct Scene {
    cluster: Cluster,
    consumer: Consumer,
}

impl Scene {
    fn start(seed: u64, kind: Kind) -> Self {
        let cluster = Cluster::start(seed, 1, |swarm| {
            swarm.hosts = OUTSIDE.0;
            swarm.with_views.extend((kind == Kind::Concurrent).then_some(GROUP));
            // The storage syncs every command, so that it is ahead of the log after a restart.
            swarm.on_disk.extend((kind == Kind::OnDisk).then_some((GROUP, 1)));
        });
        Self { cluster, consumer: Consumer::new(GROUP, 128 * MIB) }
    }

    /// Runs the consumer until it has received every command and, if it `acks`, has acknowledged them.
    fn consume(&mut self, acks: bool) {
        let deadline = self.cluster.deadline();
        loop {
            if !self.consumer.is_running(&self.cluster.world) {
                self.consumer.start(&self.cluster.world, OUTSIDE);
            }
            self.turn(acks);
            if self.consumer.is_current(&self.cluster.world.around.oracle) && (!acks || self.consumer.has_acked()) {
                return;
            }
            assert!(self.cluster.world.now() < deadline, "the consumer does not catch up");
        }
    }

    fn turn(&mut self, acks: bool) {
        self.consumer.turn(&self.cluster.world.around.oracle, acks);
        self.cluster.pass(5 * MILLI);
    }

    /// Commits `count` commands through `host`.
    fn write(&mut self, host: HostId, count: usize) {
        for _ in 0..count {
            let (replica, deadline) = (self.cluster.replica(host, GROUP), self.cluster.deadline());
            self.cluster.world.clients.write(host, &replica, 10, deadline);
        }
        self.cluster.wait("the writes end", |world| world.clients.open() == 0);
    }

    /// Saves a snapshot on each host, and compacts the whole log.
    fn compact(&mut self, hosts: &[HostId]) {
        for &host in hosts {
            let options = SnapshotOptions::default().with_compaction_overhead(0);
            let request = self.cluster.replica(host, GROUP).enqueue_snapshot(options, self.cluster.deadline());
            self.cluster.outcome(request).expect("a snapshot");
        }
    }

    fn finish(mut self, received: u64) {
        self.consumer.crash();
        self.cluster.pass(5 * SECOND);
        assert_eq!(self.consumer.check_replicas(&self.cluster.world), Ok(()));
        assert_eq!(self.consumer.received, received);
        self.cluster.finish(&[]);
    }
}

/// A cursor is being created while snapshots compact the log. The delay between the two varies with the seed.
pub fn a_cursor_created_during_compaction_misses_no_command() {
    for (seed, kind) in (0..9).zip(KINDS.into_iter().cycle()) {
        let mut scene = Scene::start(seed, kind);
        scene.consumer.start(&scene.cluster.world, MEMBERS[seed as usize / 3]);
        scene.cluster.pass(seed * MILLI / 3);
        scene.compact(&MEMBERS);
        scene.consume(false);
        scene.consumer.crash();
        scene.write(LEADER, 20);
        scene.cluster.catch_up();
        scene.compact(&MEMBERS);
        let log = scene.cluster.world.hosts[0]
            .incarnation
            .as_ref()
            .and_then(|incarnation| incarnation.core(GROUP))
            .expect("it runs");
        assert_eq!(log.start(), log.last(), "no log is left");
        scene.consume(true);
        scene.finish(20);
    }
}

/// Each new member starts from a snapshot. The consumer is down throughout in one run, and streams in the other.
pub fn a_cursor_outlives_the_replacement_of_every_replica() {
    for (kind, streams) in KINDS.into_iter().flat_map(|kind| [(kind, false), (kind, true)]) {
        let mut scene = Scene::start(1, kind);
        scene.consume(false);
        if !streams {
            scene.consumer.crash();
        }
        let mut members = MEMBERS.to_vec();
        for step in 0..3 {
            let (old, host) = (members.remove(0), HostId(4 + step));
            scene.write(members[0], 10);
            scene.cluster.pass(SECOND);
            scene.compact(&[old, members[0], members[1]]);
            let (world, new) = (&mut scene.cluster.world, ReplicaId(host.0));
            world.around.oracle.placed(host, GROUP, false);
            world.hosts[host.0 as usize - 1].replicas.insert(GROUP, Placed::joining(new, false));
            world.hosts[host.0 as usize - 1].start_replica(GROUP);
            let what = Replacement { old: ReplicaId(old.0), new, member: Member { host, store: StoreId::ZERO } };
            let (asked, deadline) = (scene.cluster.replica(members[0], GROUP), scene.cluster.deadline());
            scene
                .cluster
                .outcome(asked.request(deadline, |reply| AdminRequest::Replace(what, reply)))
                .expect("replaced");
            scene.cluster.stop(old);
            scene.cluster.pass(3 * SECOND);
            let installed = scene.cluster.replica(host, GROUP).published.counters.installed.load(Ordering::Relaxed);
            assert!(installed > 0, "the new member starts from a snapshot");
            members.push(host);
            if streams {
                scene.consume(false);
            }
        }
        scene.consume(true);
        scene.finish(30);
    }
}

/// After a restart, the on-disk state machine skips the replayed commands that it already has. A cursor that was
/// created and advanced between those commands must still get them.
pub fn cursor_entries_are_replayed_behind_on_disk_state() {
    for snapshots in [false, true] {
        let mut scene = Scene::start(2, Kind::OnDisk);
        scene.write(LEADER, 5);
        scene.consume(false);
        scene.write(LEADER, 5);
        if snapshots {
            scene.cluster.catch_up();
            scene.compact(&MEMBERS);
        }
        scene.consume(true);
        scene.consumer.crash();
        scene.write(LEADER, 7);
        scene.cluster.catch_up();
        MEMBERS.into_iter().for_each(|host| scene.cluster.world.stop(host, true, 100 * MILLI));
        scene.cluster.pass(5 * SECOND);
        assert_eq!(scene.consumer.check_replicas(&scene.cluster.world), Ok(()));
        scene.consume(true);
        scene.finish(12);
    }
}

/// The on-disk state is at least as new as the corrupt snapshot, but the cursors were stored only in that snapshot's
/// file. The replica must not continue without them.
pub fn an_on_disk_replica_with_a_corrupt_snapshot_gets_its_cursors_from_the_leader() {
    for seed in 0..6 {
        let mut scene = Scene::start(seed, Kind::OnDisk);
        scene.consume(false);
        scene.consumer.crash();
        scene.write(LEADER, 5);
        scene.cluster.catch_up();
        scene.compact(&MEMBERS);
        assert!(scene.cluster.world.rot_snapshot_of(MEMBERS[1], "/snapshots/"));
        scene.cluster.pass(20 * SECOND);
        scene.finish(0);
    }
}

/// The consumer's own replica is cut off from its peers, and has nothing new to report.
pub fn a_partitioned_replica_causes_a_timeout_instead_of_silence() {
    let mut scene = Scene::start(3, Kind::Exclusive);
    let isolated = MEMBERS[2];
    scene.consumer.start(&scene.cluster.world, isolated);
    scene.consume(false);
    for other in (1..=OUTSIDE.0).map(HostId).filter(|&other| other != isolated) {
        scene.cluster.world.around.network.set_cut(isolated, other, true);
        scene.cluster.world.around.network.set_cut(other, isolated, true);
    }
    scene.write(LEADER, 3);
    (0..2000).for_each(|_| scene.turn(false));
    assert!(scene.consumer.timeouts > 0 && scene.consumer.received == 0);
    scene.cluster.world.around.network.mend();
    scene.consume(true);
    scene.finish(3);
}

/// A consumer's acknowledgements produce no further changes to acknowledge, and a consumer that waits for changes does
/// not wake the group.
pub fn a_group_with_a_waiting_consumer_quiesces() {
    let mut scene = Scene::start(4, Kind::Exclusive);
    scene.consume(false);
    scene.write(LEADER, 3);
    scene.consume(true);
    let last = scene.cluster.world.around.oracle.last_applied(GROUP);
    (0..2000).for_each(|_| scene.turn(true));
    for _ in 0..1000 {
        scene.turn(true);
        assert_eq!(scene.cluster.world.awake(), None);
    }
    assert_eq!((scene.cluster.world.around.oracle.last_applied(GROUP), scene.consumer.timeouts), (last, 0));
    scene.finish(3);
}

/// Random runs with consumers, faults and membership changes.
pub fn random_faults_lose_and_invent_no_change() {
    let has_consumers = |seed: &u64| World::drawn(*seed, true).1.consumers.is_some();
    let mut received = 0;
    for seed in (FIRST_SEED..).filter(has_consumers).take(20) {
        let mut world = World::new(seed, Trace::default());
        world.live();
        let violation = world.around.oracle.violation();
        assert_eq!(violation, None, "replay: cargo run --release -p longboat-sim -- --seed {seed} --trace");
        received += world.consumers.received();
        assert_eq!(world.end().1, None, "seed {seed}: leaked after the run");
    }
    assert!(received > 1000, "the consumers received only {received} commands");
}
