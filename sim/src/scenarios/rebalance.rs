//! Races of the shipped rebalancing executor, on five hosts.
//!
//! The oracle does not model managed groups, so they are checked here after every step: a term has one leader, no
//! group has fewer than three voters, and no retired host gets a voter.

use crate::env::network::NetworkFaults;
use crate::machines::in_memory::Ledger;
use crate::swarm::Swarm;
use crate::{Trace, World};
use longboat::planner::PlanError;
use longboat::{RebalanceError, RebalanceOptions, RebalanceReport};
use longboat_cluster::Node;
use longboat_cluster::placement::NewGroup;
use longboat_cluster::planner::Goal;
use longboat_cluster::rebalance::{Executor, Surveyor};
use longboat_engine::{BuiltReplica, MachineFactory};
use longboat_raft::{GroupId, HostId, Membership, ReplicaId, Rng, Term};
use longboat_rsm::Machine;
use parking_lot::Mutex;
use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1000 * MILLI;
const HOSTS: [u64; 5] = [1, 2, 3, 4, 5];
const GROUPS: [GroupId; 5] = [GroupId(11), GroupId(12), GroupId(13), GroupId(14), GroupId(15)];

/// The result of a task, once it has ended.
type Slot<T> = Arc<Mutex<Option<T>>>;
type Run = Slot<Result<RebalanceReport, RebalanceError>>;

/// The second executor starts at each point of the first one's work. Afterwards neither finds anything to do.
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

/// Three hosts are decommissioned at once, though only two can be spared. Each first plan succeeds.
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
        for life in world.hosts.iter().filter_map(|host| host.life.as_ref()) {
            for shared in GROUPS.into_iter().filter_map(|group| life.host.shared.group(group)) {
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
}

impl Scene {
    /// Creates the groups on the first three hosts.
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let mut swarm = Swarm::quiet(&mut rng, 0);
        swarm.hosts = 5;
        let mut world = World::with(rng, swarm, Trace::default());
        GROUPS.into_iter().for_each(|group| world.around.oracle.exempt(group));
        world.busy = false;
        let factory: Arc<dyn MachineFactory> = Arc::new(Ledgers(Arc::clone(&world.around.swarm)));
        world
            .hosts
            .iter_mut()
            .for_each(|host| (host.factories, host.serves_planner) = (vec![Arc::clone(&factory)], true));
        let mut scene = Self { world, seed, checks: Checks::default() };
        scene.pass(SECOND);
        for group in GROUPS {
            let new = NewGroup::new(group, "ledger", [1, 2, 3].map(HostId));
            let created = scene.spawn(1, scene.at(1).placement().create_group(new, Duration::from_secs(60)));
            scene.outcome(&created).expect("created");
        }
        scene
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
        let mut options = RebalanceOptions::default();
        (options.concurrent_moves_per_host, options.stall_timeout) = (2, Duration::from_secs(60));
        self.spawn(host, Executor::new(surveyor, goal, options).run(|_| ControlFlow::Continue(())))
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
