//! Races of the shipped rebalancing executor, on five hosts.
//!
//! The oracle does not model managed groups, so they are checked here after every step: a term has one leader, no
//! group has fewer than three voters, and no retired host gets a voter.

use crate::env::network::NetworkFaults;
use crate::machines::in_memory::{Add, Ledger};
use crate::swarm::Swarm;
use crate::{Trace, World};
use longboat::planner::PlanError;
use longboat::{RebalanceError, RebalanceOptions, RebalanceReport};
use longboat_cluster::Node;
use longboat_cluster::placement::NewGroup;
use longboat_cluster::planner::Goal;
use longboat_cluster::rebalance::{Executor, Surveyor};
use longboat_engine::{BuiltReplica, MachineFactory};
use longboat_raft::{GroupId, HostId, Membership, ProposeOptions, ReplicaId, Rng, Term};
use longboat_rsm::Machine;
use parking_lot::Mutex;
use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1000 * MILLI;
const HOSTS: [u64; 5] = [1, 2, 3, 4, 5];
const GROUPS: [GroupId; 5] = [GroupId(11), GroupId(12), GroupId(13), GroupId(14), GroupId(15)];

/// The result of a task, once it has ended.
type Slot<T> = Arc<Mutex<Option<T>>>;
type Run = Slot<Result<RebalanceReport, RebalanceError>>;

/// The second executor starts at each point of the first executor's work. Afterwards neither executor finds anything to
/// do.
pub fn two_executors_converge_and_leave_a_balanced_cluster_alone() {
    for seed in 0..8 {
        let mut scene = Scene::new(seed);
        let first = scene.execute(1, Goal::Rebalance);
        scene.pass(seed * seed * 4 * MILLI);
        let second = scene.execute(5, Goal::Rebalance);
        for run in [first, second] {
            assert_eq!(scene.outcome(&run).map(|report| report.complete), Ok(true), "seed {seed}");
        }
        scene.settle(&[3; 5]);
        let balanced = scene.checks.newest.clone();
        for run in [2, 4].map(|host| scene.execute(host, Goal::Rebalance)) {
            assert_eq!(scene.outcome(&run).map(|report| report.steps), Ok(Vec::new()), "seed {seed}");
        }
        assert_eq!(scene.checks.newest, balanced, "seed {seed}");
        scene.finish();
    }
}

/// On a lossy network, the executor's host loses power and a target loses its disk. Another host resumes.
pub fn a_rebalance_resumes_after_a_power_loss_and_a_wiped_target() {
    for seed in 0..10 {
        let mut scene = Scene::new(seed);
        let calm = scene.world.around.swarm.network;
        scene.world.around.network.set_faults(NetworkFaults { drop_permille: 5, ..calm });
        drop(scene.execute(1, Goal::Rebalance));
        scene.pass(seed * seed * 3 * MILLI);
        scene.world.stop(HostId(1), true, SECOND);
        scene.pass(2 * SECOND);
        drop(scene.execute(2, Goal::Rebalance));
        scene.pass(seed * 20 * MILLI);
        scene.world.stop(HostId(4), false, 50 * MILLI);
        scene.world.hosts[3].wipe(seed, false);
        scene.world.around.oracle.forgot(HostId(4));
        scene.pass(2 * SECOND);
        scene.world.around.network.set_faults(calm);
        let resumed = scene.execute(3, Goal::Rebalance);
        assert_eq!(scene.outcome(&resumed).err(), None, "seed {seed}");
        scene.settle(&[3; 5]);
        scene.finish();
    }
}

/// One host moves replicas to host 4 while another decommissions it.
pub fn a_decommission_overtakes_a_rebalance_that_fills_its_host() {
    for seed in 0..8 {
        let mut scene = Scene::new(seed);
        let rebalance = scene.execute(1, Goal::Rebalance);
        scene.pass(seed * seed * 3 * MILLI);
        let decommission = scene.execute(2, Goal::Decommission(HostId(4)));
        assert_eq!(scene.outcome(&decommission).map(|report| report.retired), Ok(true), "seed {seed}");
        scene.checks.retired.insert(HostId(4));
        assert_eq!(scene.outcome(&rebalance).err(), None, "seed {seed}");
        scene.settle(&[0, 3, 4, 4, 4]);
        scene.finish();
    }
}

/// Three hosts are decommissioned at once, though only two can be spared. Each decommission starts before the others
/// have had an effect, so its first plan looks feasible.
pub fn concurrent_decommissions_never_shrink_a_group() {
    for seed in 0..4 {
        let mut scene = Scene::new(seed);
        let runs = [(4, 1), (5, 2), (4, 3)].map(|(at, host)| {
            scene.pass(seed * MILLI / 4);
            (HostId(host), scene.execute(at, Goal::Decommission(HostId(host))))
        });
        for (host, run) in runs {
            match scene.outcome(&run) {
                Ok(_) => drop(scene.checks.retired.insert(host)),
                Err(error) => assert!(matches!(error, RebalanceError::Plan(PlanError::Group { .. })), "{error}"),
            }
        }
        scene.pass(5 * SECOND);
        assert!(scene.checks.retired.len() < 3, "seed {seed}");
        scene.finish();
    }
}

/// No host accepts a leader transfer, yet the leaders that move must be replaced.
pub fn a_host_is_decommissioned_while_all_hosts_drain() {
    for seed in 0..3 {
        let mut scene = Scene::new(seed);
        HOSTS.into_iter().for_each(|host| scene.at(host).host().set_draining(true));
        let run = scene.execute(5, Goal::Decommission(HostId(seed + 1)));
        assert_eq!(scene.outcome(&run).map(|report| report.retired), Ok(true), "seed {seed}");
        scene.settle(&[0, 3, 4, 4, 4]);
        scene.finish();
    }
}

/// A paused host keeps its connections and answers nothing. It delays a caller's first creation by one second, whether
/// or not the caller shares a group with that host. The delay is only 200 ms if the caller has already noticed the
/// missing heartbeats.
pub fn a_paused_host_delays_a_creation_no_more_than_a_killed_one() {
    for (caller, absent, after, extra_ms) in
        [(1, 3, 0, 1300), (1, 3, 3 * SECOND, 300), (4, 3, 0, 1300), (1, 5, 0, 1300)]
    {
        let [killed, paused] = [false, true].map(|pauses| {
            let mut scene = Scene::with(1, Swarm::production);
            // This connects the caller to all hosts.
            scene.create(caller, GroupId(20), [1, 2, 4], Duration::from_secs(4));
            scene.pass(SECOND);
            scene.lose(absent, pauses);
            scene.pass(after);
            let millis = [21, 22].map(|group| {
                let begun = scene.world.now();
                scene.create(caller, GroupId(group), [1, 2, 4], Duration::from_secs(4));
                scene.world.now().nanos_since(begun) / MILLI
            });
            scene.finish();
            millis
        });
        println!("creations at host {caller} without host {absent}: {paused:?} ms if paused, {killed:?} if killed");
        assert!(paused[0] <= killed[0] + extra_ms && paused[1] <= killed[1] + 100);
    }
}

/// The paused host is the one that leaves, and leads its groups at first.
pub fn a_paused_host_is_decommissioned_as_fast_as_a_killed_one() {
    for caller in [2, 4] {
        let [killed, paused] = [false, true].map(|pauses| {
            let mut scene = Scene::with(1, Swarm::production);
            scene.lose(1, pauses);
            let (begun, run) = (scene.world.now(), scene.execute(caller, Goal::Decommission(HostId(1))));
            assert_eq!(scene.outcome(&run).map(|report| report.retired), Ok(true));
            let millis = scene.world.now().nanos_since(begun) / MILLI;
            scene.finish();
            millis
        });
        println!("decommission at host {caller}: {paused} ms if paused, {killed} if killed");
        assert!(paused <= killed + 1200);
    }
}

/// Hosts 4 and 5 could take the replicas of host 3, and host 5 needs 1.2 s for a sync. Under writes, host 5 never
/// catches up.
pub fn moves_to_a_host_with_a_slow_disk_go_to_another_and_say_why() {
    for caller in [1, 4] {
        let mut scene = Scene::with(1, Swarm::production);
        scene.world.hosts[4].disk.set_delays(1200 * MILLI, 0);
        scene.options.plan.balance = false;
        let stop_writing = scene.keep_writing(1);
        let (begun, run) = (scene.world.now(), scene.execute(caller, Goal::Decommission(HostId(3))));
        let report = scene.outcome(&run).expect("decommissioned");
        let millis = scene.world.now().nanos_since(begun) / MILLI;
        println!("decommission at host {caller}: {millis} ms, {:?}", scene.problems.lock());
        assert!(report.retired && millis <= 30_000);
        assert_eq!(Vec::from_iter(report.hosts.iter().map(|host| host.after)), [5, 5, 0, 5, 0]);
        assert!(scene.problems.lock().iter().any(|text| text.contains("host 5") && text.contains("disk")));
        assert!(!report.hosts[4].health.is_fit());
        stop_writing.store(true, Ordering::Relaxed);
        scene.world.hosts[4].disk.set_delays(MILLI, 0);
        scene.settle(&[0, 0, 5, 5, 5]);
        scene.finish();
    }
}

struct Ledgers(Arc<Swarm>);

impl MachineFactory for Ledgers {
    fn name(&self) -> &str {
        "ledger"
    }

    fn build(&self, group: GroupId, replica: ReplicaId, witness: bool) -> Result<BuiltReplica, String> {
        let config = self.0.replica(group, replica, witness);
        Ok(BuiltReplica { config, machine: Ledger::new(0).into_dyn(), machine_type: TypeId::of::<Ledger>() })
    }
}

#[derive(Default)]
struct Checks {
    leaders: BTreeMap<(GroupId, Term), ReplicaId>,
    newest: BTreeMap<GroupId, Arc<Membership>>,
    retired: BTreeSet<HostId>,
}

impl Checks {
    fn check(&mut self, world: &World) {
        for incarnation in world.hosts.iter().filter_map(|host| host.incarnation.as_ref()) {
            for shared in GROUPS.into_iter().filter_map(|group| incarnation.host.shared.group(group)) {
                if let Some((term, leader)) = shared.leader() {
                    assert_eq!(*self.leaders.entry((shared.group, term)).or_insert(leader), leader, "two leaders");
                }
                let members = shared.membership();
                let is_newer = self.newest.get(&shared.group).is_none_or(|known| members.change_id > known.change_id);
                if is_newer && !members.hosts.is_empty() {
                    assert!(members.voters.len() >= 3, "a voter was removed before its successor was added");
                    self.newest.insert(shared.group, members);
                }
            }
        }
        for members in self.newest.values() {
            let mut hosts = members.all_voters().filter_map(|voter| members.host_of(voter));
            assert!(hosts.all(|host| !self.retired.contains(&host)), "a retired host has a voter");
        }
    }
}

struct Scene {
    world: World,
    seed: u64,
    checks: Checks,
    options: RebalanceOptions,
    /// The problems that executors have reported.
    problems: Arc<Mutex<BTreeSet<String>>>,
}

impl Scene {
    fn new(seed: u64) -> Self {
        Self::with(seed, Swarm::quiet)
    }

    /// Creates the groups on the first three hosts.
    fn with(seed: u64, settings: fn(&mut Rng, u64) -> Swarm) -> Self {
        let mut rng = Rng::new(seed);
        let mut swarm = settings(&mut rng, 0);
        swarm.hosts = 5;
        let mut world = World::with(rng, swarm, Trace::default());
        world.busy = false;
        let factory: Arc<dyn MachineFactory> = Arc::new(Ledgers(Arc::clone(&world.around.swarm)));
        world
            .hosts
            .iter_mut()
            .for_each(|host| (host.factories, host.serves_planner) = (vec![Arc::clone(&factory)], true));
        let mut options = RebalanceOptions::default();
        (options.concurrent_moves_per_host, options.stall_timeout) = (2, Duration::from_secs(60));
        let mut scene = Self { world, seed, checks: Checks::default(), options, problems: Arc::default() };
        scene.pass(SECOND);
        for group in GROUPS {
            scene.create(1, group, [1, 2, 3], Duration::from_secs(60));
        }
        scene
    }

    fn create(&mut self, caller: u64, group: GroupId, hosts: [u64; 3], timeout: Duration) {
        self.world.around.oracle.exempt(group);
        let new = NewGroup::new(group, "ledger", hosts.map(HostId));
        let created = self.spawn(caller, self.at(caller).placement().create_group(new, timeout));
        self.outcome(&created).expect("created");
    }

    /// Proposes to each group every 100 ms through `host`, until the returned flag is set.
    fn keep_writing(&self, host: u64) -> Arc<AtomicBool> {
        let (node, stop) = (self.at(host), Arc::new(AtomicBool::new(false)));
        let is_stopped = Arc::clone(&stop);
        self.spawn(host, async move {
            while node.sleep(Duration::from_millis(100)).await.is_ok() && !is_stopped.load(Ordering::Relaxed) {
                for replica in GROUPS.into_iter().filter_map(|group| node.host().group(group)) {
                    let (now, options) = (node.rpc().now(), ProposeOptions::default());
                    let command = std::iter::once(Add { serial: now.0, padding: 0 });
                    drop(replica.enqueue::<Ledger>(command, options, now.plus_nanos(SECOND)));
                }
            }
        });
        stop
    }

    /// Pauses or kills a host for the rest of the run.
    fn lose(&mut self, host: u64, pauses: bool) {
        let until = self.world.now().plus_nanos(1000 * SECOND);
        match pauses {
            true => self.world.hosts[host as usize - 1].incarnation.as_mut().expect("the host runs").suspend(until),
            false => self.world.stop(HostId(host), false, 1000 * SECOND),
        }
    }

    fn at(&self, host: u64) -> Arc<Node> {
        self.world.node(HostId(host)).expect("the host runs")
    }

    fn spawn<T: Send + 'static>(&self, host: u64, task: impl Future<Output = T> + Send + 'static) -> Slot<T> {
        let slot = Slot::default();
        let filled = Arc::clone(&slot);
        self.at(host).spawn(async move {
            let outcome = task.await;
            *filled.lock() = Some(outcome);
        });
        slot
    }

    fn execute(&self, host: u64, goal: Goal) -> Run {
        let surveyor = Surveyor::new(&self.at(host));
        let problems = Arc::clone(&self.problems);
        let run = Executor::new(surveyor, goal, self.options.clone()).run(move |progress| {
            problems.lock().extend(progress.problem.clone());
            ControlFlow::Continue(())
        });
        self.spawn(host, run)
    }

    fn run(&mut self, nanos: u64, mut stop: impl FnMut(&World) -> bool) -> bool {
        let checks = &mut self.checks;
        let stopped = self.world.run_until(self.world.now().plus_nanos(nanos), |world| {
            checks.check(world);
            stop(world)
        });
        assert_eq!(self.world.around.oracle.violation(), None, "seed {}", self.seed);
        stopped
    }

    fn pass(&mut self, nanos: u64) {
        self.run(nanos, |_| false);
    }

    fn outcome<T>(&mut self, slot: &Slot<T>) -> T {
        assert!(self.run(120 * SECOND, |_| slot.lock().is_some()), "seed {}: a task did not end", self.seed);
        slot.lock().take().expect("it has ended")
    }

    /// Waits until the hosts store these numbers of replicas, in ascending order, and no change is under way.
    fn settle(&mut self, expected: &[usize]) {
        let counts = |scene: &Self| {
            let stored =
                |host| GROUPS.iter().filter(|group| scene.at(host).host().hosted_replica(**group).is_some()).count();
            let mut counts = HOSTS.map(stored);
            counts.sort_unstable();
            counts
        };
        let is_settled = (0..60).any(|_| {
            self.pass(SECOND);
            counts(self) == expected && self.checks.newest.values().all(|members| members.hosts.len() == 3)
        });
        assert!(is_settled, "seed {}: {:?} replicas, and {:?}", self.seed, counts(self), self.checks.newest);
    }

    fn finish(self) {
        assert_eq!(self.world.end().1, None, "seed {}: leaked after the run", self.seed);
    }
}
