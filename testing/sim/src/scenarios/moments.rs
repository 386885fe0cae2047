//! Races with a backup's *moment*, the single point in time that all its exports must reflect. Clients write and read
//! throughout each scenario. Each finished backup is checked as in a seeded run: it has every key exactly once, with
//! every earlier write, and reflects one point in time.

use super::cluster::{MILLI, SECOND};
use crate::env::host::SimHost;
use crate::machines::shard::{MACHINE, ROOT, ShardSettings};
use crate::swarm::Swarm;
use crate::workload::mixed::Feature;
use crate::workload::splits::{Client, Context, LEDGER, SplitPlan};
use crate::{Trace, World};
use longboat::{BackupError, BackupOptions, BackupPhase, BackupProgress, BackupReport, MomentObstacle, NewGroup};
use longboat::{PolicyChange, SkipCause};
use longboat_cluster::Node;
use longboat_engine::AdminRequest;
use longboat_raft::{GroupId, HostId, Index, Rng};
use longboat_rsm::MachineKind::{self, Concurrent, Exclusive, OnDisk};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

const KINDS: [MachineKind; 3] = [Exclusive, Concurrent, OnDisk];
const HOSTS: [HostId; 3] = [HostId(1), HostId(2), HostId(3)];
/// A host without shards. It has the run's ordinary group.
const BYSTANDER: HostId = HostId(4);
/// A group without keys, which scenarios create or delete.
const OTHER: GroupId = GroupId(500);
/// The first key of the last shard. That shard has the highest ID, so it is exported last.
const LAST_KEY: u8 = 12;
const LONG: Duration = Duration::from_secs(60);
/// The workload's tasks are polled at this interval, so a backup advances by one step per interval.
const STEP_NANOS: u64 = 2 * MILLI;

/// Four shards on three hosts, and a catalog.
struct Scene {
    world: World,
    context: Context,
}

/// A backup under way.
#[derive(Default)]
struct Running {
    /// Set while the backup is paused at the start of its export phase, if the scenario asked for that pause.
    is_waiting: Cell<bool>,
    outcome: RefCell<Option<Result<BackupReport, BackupError>>>,
}

impl Scene {
    fn start(seed: u64, kind: MachineKind) -> Self {
        println!("seed {seed}, {kind:?}");
        let mut rng = Rng::new(seed);
        let mut swarm = Swarm::quiet(&mut rng, 1);
        swarm.hosts = BYSTANDER.0;
        swarm.groups[0].1 = vec![BYSTANDER];
        swarm.ballast = 0;
        swarm.snapshot_entries = 0;
        let machines = ShardSettings { kind, ballast: 0, syncs: true, shares_store: false };
        // The `Restore` feature makes the hosts serve backup requests, without starting a task that takes backups by
        // itself.
        let features = [Feature::Catalog, Feature::Restore].into_iter().collect();
        swarm.splits = Some(SplitPlan { features, ..SplitPlan::new(rng.fork(), machines) });
        let mut world = World::with(rng, swarm, Trace::default());
        world.busy = false;
        let context = world.splits.as_ref().expect("it was planned").context.clone();
        context.oracle.other_group(OTHER);
        let mut scene = Self { world, context };
        scene.run(async |context| {
            context.initialize().await;
            let fixed = PolicyChange::default().repair_after(None).balance(false);
            context.insist("a change of the policy", |host| host.cluster().set_policy(fixed, LONG)).await;
            context.create(NewGroup::new(ROOT, MACHINE, HOSTS)).await;
        });
        [4, 8, LAST_KEY].into_iter().for_each(|key| scene.split(key));
        // Give the catalog time to grow to three voters.
        scene.pass(2 * SECOND);
        scene
    }

    #[track_caller]
    fn run<T: 'static>(&mut self, task: impl AsyncFnOnce(Context) -> T + 'static) -> T {
        let context = self.context.clone();
        let output = self.world.run_task(async move { task(context).await });
        assert_eq!(self.world.around.oracle.violation(), None);
        output.expect("a task has timed out")
    }

    #[track_caller]
    fn wait(&mut self, what: &str, mut holds: impl FnMut(&World) -> bool) {
        let held = holds(&self.world) || self.world.run_until(self.world.now().plus_nanos(60 * SECOND), holds);
        assert_eq!(self.world.around.oracle.violation(), None);
        assert!(held, "timed out waiting until {what}");
    }

    fn pass(&mut self, nanos: u64) {
        let until = self.world.now().plus_nanos(nanos);
        self.wait("time has passed", |world| world.now() >= until);
    }

    fn host(&mut self, host: HostId) -> &mut SimHost {
        &mut self.world.hosts[host.0 as usize - 1]
    }

    fn kill(&mut self, host: HostId) {
        self.world.stop(host, false, 0);
        self.host(host).restart_at = None;
    }

    fn last_shard(&self) -> GroupId {
        self.context.oracle.owner(LAST_KEY)
    }

    fn split(&mut self, key: u8) {
        self.run(async move |context| {
            let parent = context.oracle.owner(key);
            while context.oracle.owner(key) == parent {
                context.split_at(key).await;
            }
        });
        self.write(key);
    }

    #[track_caller]
    fn write(&mut self, key: u8) {
        self.run(async move |context| {
            let mut client = Client::new(context.clone());
            while client.write(key).await.is_none() {
                context.pause(20 * MILLI).await;
            }
        });
    }

    /// Begins a backup. If `waits` is set, the backup pauses once it has pinned the groups' states, before it exports
    /// the last shard.
    fn begin_backup(&mut self, host: HostId, waits: bool) -> Rc<Running> {
        let running = Rc::new(Running::default());
        let own = Rc::clone(&running);
        let context = self.context.clone();
        self.context.spawn(async move {
            let mut must_wait = waits;
            let mut progress = |at: BackupProgress| {
                if at.phase == BackupPhase::Export && std::mem::take(&mut must_wait) {
                    own.is_waiting.set(true);
                }
                ControlFlow::Continue(())
            };
            let mut options = BackupOptions::default();
            options.barrier_timeout = Duration::from_secs(3);
            let mut backup = pin!(context.checked_backup(host, &options, &mut progress));
            let outcome =
                poll_fn(|cx| if own.is_waiting.get() { Poll::Pending } else { backup.as_mut().poll(cx) }).await;
            own.outcome.replace(outcome);
        });
        if waits {
            self.wait("the moment is taken", |_| running.is_waiting.get());
        }
        running
    }

    #[track_caller]
    fn outcome(&mut self, running: &Rc<Running>) -> Result<BackupReport, BackupError> {
        running.is_waiting.set(false);
        self.wait("the backup ends", |_| Rc::strong_count(running) == 1);
        running.outcome.take().expect("the backup's host runs")
    }

    /// Waits for a complete and consistent backup, and returns the log index at which it exported `group`.
    #[track_caller]
    fn finish_backup(&mut self, running: &Rc<Running>, group: GroupId) -> Option<Index> {
        let manifest = self.outcome(running).expect("the backup succeeds").manifest;
        assert!(manifest.consistent && manifest.is_complete(), "{manifest:?}");
        manifest.groups.iter().find(|export| export.group == group).map(|export| export.index)
    }

    fn applied(&self, host: HostId, group: GroupId) -> Index {
        node(&self.world, host).and_then(|node| node.host().group(group)).expect("it runs").published.applied()
    }

    fn wait_for_hold(&mut self) {
        self.wait("all hosts hold", |world| HOSTS.iter().all(|host| holds(world, *host)));
    }

    fn wait_for_no_pins(&mut self) {
        self.wait("the pins are released", |world| {
            HOSTS.iter().filter_map(|host| node(world, *host)).all(|node| node.pin_stats().moments == 0)
        });
    }

    fn isolate(&self, host: HostId) {
        for other in (1..=BYSTANDER.0).map(HostId).filter(|other| *other != host) {
            self.world.around.network.set_cut(host, other, true);
            self.world.around.network.set_cut(other, host, true);
        }
    }

    fn compact(&mut self, host: HostId, group: GroupId) {
        let replica = node(&self.world, host).and_then(|node| node.host().group(group)).expect("it runs");
        self.run(async move |context| context.snapshot(&replica).await).expect("the replica saves a snapshot");
    }
}

fn node(world: &World, host: HostId) -> Option<&Arc<Node>> {
    world.hosts[host.0 as usize - 1].incarnation.as_ref().map(|incarnation| &incarnation.node)
}

fn holds(world: &World, host: HostId) -> bool {
    node(world, host).is_some_and(|node| node.host().holds_commands(ROOT, node.rpc().now()))
}

fn leader(world: &World, group: GroupId) -> HostId {
    let leads = |host: &HostId| {
        let replica = node(world, *host).and_then(|node| node.host().group(group));
        replica.is_some_and(|replica| replica.leader().is_some_and(|(_, leader)| leader == replica.replica))
    };
    HOSTS.into_iter().find(leads).expect("the group has a leader")
}

/// Repeats a backup, and calls `disturb` one step later in each repetition. Stops once a backup has ended before the
/// disturbance.
fn at_each_step(mut prepare: impl FnMut(&mut Scene), mut disturb: impl FnMut(&mut Scene)) {
    for steps in 0.. {
        let mut scene = Scene::start(steps, KINDS[steps as usize % KINDS.len()]);
        prepare(&mut scene);
        let backup = scene.begin_backup(HOSTS[0], false);
        scene.pass(steps * STEP_NANOS);
        let is_exporting = node(&scene.world, HOSTS[0]).is_some_and(|node| node.pin_stats().moments > 0);
        let is_last = Rc::strong_count(&backup) == 1 || (is_exporting && !holds(&scene.world, HOSTS[0]));
        disturb(&mut scene);
        scene.finish_backup(&backup, ROOT);
        scene.wait_for_no_pins();
        if is_last {
            return assert!(steps > 4, "the moment took only {steps} steps");
        }
    }
}

/// A split races with each step of a backup. Every key must still be in exactly one export.
pub fn a_split_at_any_step_leaves_one_moment() {
    at_each_step(|_| {}, |scene| scene.split(LAST_KEY + 2));
}

/// The backup ends complete and consistent, no matter at which of its steps it first sees the new group.
pub fn a_creation_at_any_step_leaves_one_moment() {
    at_each_step(|_| {}, |scene| scene.run(async |context| context.create(NewGroup::new(OTHER, LEDGER, HOSTS)).await));
}

/// Deleting a group after the backup has pinned its state revokes those pins, and the backup then pins a new point in
/// time.
pub fn a_deletion_at_any_step_leaves_one_moment() {
    let create =
        |scene: &mut Scene| scene.run(async |context| context.create(NewGroup::new(OTHER, LEDGER, HOSTS)).await);
    let delete = async |context: Context| {
        context.insist("the deletion", |host| host.cluster().delete_group(OTHER, LONG)).await;
    };
    at_each_step(create, |scene| scene.run(delete));
}

/// While a backup pauses writes, a group's leadership is transferred or its leader's host is killed.
pub fn an_election_during_the_hold_leaves_one_moment() {
    for (seed, kind) in (0..).zip(KINDS.into_iter().cycle().take(6)) {
        let mut scene = Scene::start(seed, kind);
        let group = scene.last_shard();
        let old = leader(&scene.world, group);
        let next = HOSTS[old.0 as usize % HOSTS.len()];
        let backup = scene.begin_backup(next, false);
        scene.wait_for_hold();
        let [from, to] =
            [old, next].map(|host| node(&scene.world, host).and_then(|it| it.host().group(group)).expect("runs"));
        let term = to.published.term();
        if seed % 2 == 0 {
            scene.kill(old);
        } else {
            drop(from.request(from.deadline_after(LONG), |reply| AdminRequest::Transfer(to.replica, reply)));
        }
        scene.finish_backup(&backup, group);
        scene.wait("the group has a new term", |_| to.published.term() > term);
    }
}

/// The coordinator is killed or cut off, which is what a paused process looks like to its peers.
pub fn writes_resume_and_pins_expire_without_the_coordinator() {
    for (seed, kind) in (0..).zip(KINDS.into_iter().cycle().take(6)) {
        let mut scene = Scene::start(seed, kind);
        scene.begin_backup(BYSTANDER, false);
        scene.wait("a host holds and keeps its pins", |world| {
            holds(world, HOSTS[0]) && node(world, HOSTS[0]).is_some_and(|node| node.pin_stats().moments > 0)
        });
        if seed % 2 == 0 {
            scene.kill(BYSTANDER)
        } else {
            scene.isolate(BYSTANDER)
        }
        let began = scene.world.now();
        scene.write(LAST_KEY);
        let waited_ms = scene.world.now().nanos_since(began) / MILLI;
        assert!((500..2_000).contains(&waited_ms), "writes resumed after {waited_ms} ms");
        scene.wait_for_no_pins();
    }
}

/// The parent is exported as it was before the split, with the child's keys, so the backup has no export of the child.
pub fn a_split_after_the_pin_changes_no_export() {
    for kind in KINDS {
        let mut scene = Scene::start(1, kind);
        let parent = scene.last_shard();
        let backup = scene.begin_backup(HOSTS[0], true);
        let pinned = HOSTS.map(|host| scene.applied(host, parent)).into_iter().max();
        scene.split(LAST_KEY + 2);
        assert!(scene.finish_backup(&backup, parent) <= pinned);
    }
}

/// If a replica loses its pinned state, another replica exports the same point in time. A state machine without views
/// is pinned on only one replica, so the backup must then pin a new point in time.
pub fn an_install_or_a_restart_after_the_pin_leaves_one_moment() {
    for (seed, kind) in (0..).zip(KINDS.into_iter().cycle().take(6)) {
        let mut scene = Scene::start(seed, kind);
        let group = scene.last_shard();
        let backup = scene.begin_backup(BYSTANDER, true);
        let pinned = HOSTS.map(|host| scene.applied(host, group)).into_iter().max();
        // Keep only the leader's pin, which the backup tries last.
        let survivor = leader(&scene.world, group);
        for victim in HOSTS.into_iter().filter(|host| *host != survivor) {
            if seed % 2 == 0 {
                scene.world.stop(victim, false, 10 * MILLI);
                scene.pass(SECOND);
            } else {
                install(&mut scene, victim, group);
            }
        }
        scene.write(LAST_KEY);
        let exported = scene.finish_backup(&backup, group);
        assert!(kind == Exclusive || exported <= pinned, "{exported:?} is not the moment at {pinned:?}");
    }
}

fn install(scene: &mut Scene, victim: HostId, group: GroupId) {
    let replica = node(&scene.world, victim).and_then(|node| node.host().group(group)).expect("it runs");
    scene.isolate(victim);
    scene.pass(2 * SECOND);
    scene.write(LAST_KEY);
    HOSTS.into_iter().filter(|host| *host != victim).for_each(|host| scene.compact(host, group));
    scene.world.around.network.mend();
    let installed = &replica.published.counters.installed;
    scene.wait("the replica installs a snapshot", |_| installed.load(std::sync::atomic::Ordering::Relaxed) > 0);
}

/// The pinned states stay available for longer than one lease period, because the coordinator's host renews the lease.
pub fn logs_are_compacted_during_slow_exports() {
    for kind in KINDS {
        let mut scene = Scene::start(2, kind);
        let group = scene.last_shard();
        let backup = scene.begin_backup(HOSTS[0], true);
        let pinned = HOSTS.map(|host| scene.applied(host, group)).into_iter().max();
        scene.pass(17 * SECOND);
        for host in HOSTS {
            scene.compact(host, group);
            let replica = node(&scene.world, host).and_then(|node| node.host().group(group)).expect("it runs");
            assert!(Some(replica.published.start()) > pinned, "host {host} keeps its log");
        }
        let kept: u64 =
            HOSTS.iter().filter_map(|host| node(&scene.world, *host)).map(|it| it.pin_stats().replicas).sum();
        assert!(kept > 0, "no host reports a pin");
        assert!(scene.finish_backup(&backup, group) <= pinned);
        scene.wait_for_no_pins();
    }
}

/// A host that runs short of disk space drops its pins, and reports how much space they kept in use. Another replica
/// then exports the same point in time.
pub fn a_disk_that_runs_short_ends_its_pins() {
    let mut scene = Scene::start(3, OnDisk);
    let group = scene.last_shard();
    let backup = scene.begin_backup(BYSTANDER, true);
    let pinned = HOSTS.map(|host| scene.applied(host, group)).into_iter().max();
    let stats = |world: &World| node(world, HOSTS[1]).expect("it runs").pin_stats();
    scene.pass(SECOND);
    assert!(stats(&scene.world).replicas > 0);
    let left_bytes = scene.world.around.swarm.disk_reserve_bytes() / 4 * 5;
    scene.host(HOSTS[1]).fill_disk(left_bytes);
    scene.wait("the views are dropped", |world| stats(world).replicas == 0);
    assert!(stats(&scene.world).kept_bytes > 0);
    assert!(scene.finish_backup(&backup, group) <= pinned);
}

/// Each backup pauses writes and pins the groups' states independently of the other.
pub fn two_backups_at_once_are_each_one_moment() {
    for steps in 0..9 {
        let mut scene = Scene::start(steps, KINDS[steps as usize % KINDS.len()]);
        let first = scene.begin_backup(HOSTS[0], false);
        scene.pass(steps * STEP_NANOS);
        let second = scene.begin_backup(HOSTS[1], false);
        scene.finish_backup(&first, ROOT);
        scene.finish_backup(&second, ROOT);
        scene.wait_for_no_pins();
    }
}

/// The backup fails without pausing writes, and its error names the group without a quorum.
pub fn a_group_without_a_quorum_is_refused_before_any_write_waits() {
    let mut scene = Scene::start(4, Concurrent);
    let group = scene.last_shard();
    HOSTS[1..].iter().for_each(|host| scene.host(*host).stop_replica(group));
    let backup = scene.begin_backup(HOSTS[0], false);
    scene.wait("the backup ends", |world| {
        assert!(HOSTS.iter().all(|host| !holds(world, *host)), "writes are paused");
        Rc::strong_count(&backup) == 1
    });
    let outcome = scene.outcome(&backup);
    let Err(BackupError::NotOneMoment(MomentObstacle::Unavailable(groups))) = &outcome else { panic!("{outcome:?}") };
    assert_eq!(Vec::from_iter(groups.iter().map(|it| (it.group, it.cause))), [(group, SkipCause::NoQuorum)]);
}
