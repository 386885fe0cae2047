//! A sharded store beside the ordinary groups of a run: clients, and an operator who splits groups and moves replicas.
//!
//! The clients and the operator are async tasks, which the driver polls at a fixed interval of simulated time. The
//! tasks outlive crashes of hosts.
//!
//! Invariant: this draws only from its own generator, and only for seeds from [`FIRST_SEED`] on, so that regression
//! seeds keep their behaviour.

mod application;
mod backup;
mod by_hand;
mod catalog;
mod client;
mod context;
mod convergence;
mod deletion;
mod eager;
mod episodes;
mod exports;
mod extension;
mod health;
mod mistakes;
mod online;
mod operator;
mod reads;
mod remote;
mod restore;
mod rollback;

pub use backup::Backup;
pub(crate) use catalog::LEDGER;
use catalog::Mishap;
pub(crate) use client::Client;
pub use context::{Context, RunningHost, all, both, next_poll, until};
pub use episodes::Episode;

use crate::check::splits::SplitOracle;
use crate::env::host::{SimHost, Surroundings};
use crate::machines::shard::{ShardFactory, ShardSettings};
use crate::swarm::{FaultKind, Swarm};
use crate::workload::mixed::{Feature, Features};
use crate::workload::operator::Operations;
use crate::world::World;
use longboat_raft::{HostId, Rng, Time};
use longboat_rsm::MachineKind;
use std::cell::Cell;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{self, Waker};

/// The first seed that may split groups.
pub const FIRST_SEED: u64 = 2_000_000;
/// One in this many seeds splits groups.
pub const SEED_STRIDE: u64 = 4;
/// From this seed on, seeds that equal `DELETION_REMAINDER` modulo `SEED_STRIDE` also delete groups and use the
/// engine's client.
pub const FIRST_DELETION_SEED: u64 = 3_000_000;
const DELETION_REMAINDER: u64 = 2;
/// From `FIRST_DELETION_SEED` on, seeds with this remainder modulo `SEED_STRIDE` split groups too.
const SPLIT_REMAINDER: u64 = 1;
/// From this seed on, seeds that equal `CATALOG_REMAINDER` modulo `SEED_STRIDE` run the catalog and the controller.
pub const FIRST_CATALOG_SEED: u64 = 4_000_000;
const CATALOG_REMAINDER: u64 = 3;
/// Among these seeds, the runs with a catalog also lose quorums, recover them, and back up the cluster.
pub const RECOVERY_SEEDS: Range<u64> = 5_000_000..6_000_000;

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLI;
/// The time between two polls of the tasks.
const POLL_NANOS: u64 = 2 * MILLI;
/// The time limit for a task that the driver waits for. It exceeds two abandoned snapshot transfers of 30 s each.
const TASK_NANOS_MAX: u64 = 90 * SECOND;
const CLIENTS: usize = 4;
/// The number of operators. There are several, so that their requests race, and so that one lost request does not idle
/// the run.
const OPERATORS: usize = 4;

/// Faults that destroy data or need the ordinary operator. [`SplitPlan::wipe`] takes their place.
pub(crate) const EXCLUDED_FAULTS: [FaultKind; 6] = [
    FaultKind::Wipe,
    FaultKind::PutBack,
    FaultKind::Corruption,
    FaultKind::RotSnapshot,
    FaultKind::LostRead,
    FaultKind::MachineFails,
];

/// The sharded store of one run.
#[derive(Clone, Debug)]
pub struct SplitPlan {
    pub(crate) rng: Rng,
    pub(crate) machines: ShardSettings,
    /// The mean time between the operator's requests; `None` if a scenario makes them.
    pub(crate) operate_every_nanos: Option<u64>,
    /// A host that loses its directory, and the number of committed splits after which that happens. Its replicas are
    /// repaired at the end.
    pub(crate) wipe: Option<(HostId, usize)>,
    /// Whether groups are deleted.
    pub(crate) deletes: bool,
    /// The scripted host failure, in a run that has a catalog.
    pub(crate) mishap: Option<Mishap>,
    pub(crate) features: Features,
    /// Whether the features were drawn freely, and the run consists of episodes.
    pub(crate) is_mixed: bool,
    /// Whether an extension takes the place of the sharded store, with its own tasks.
    pub(crate) is_extension: bool,
}

impl SplitPlan {
    /// A plan with nothing but clients.
    pub(crate) fn new(rng: Rng, machines: ShardSettings) -> Self {
        let features = Features::default();
        Self {
            rng,
            machines,
            operate_every_nanos: None,
            wipe: None,
            deletes: false,
            mishap: None,
            features,
            is_mixed: false,
            is_extension: false,
        }
    }
}

type Task = Pin<Box<dyn Future<Output = ()>>>;

impl Swarm {
    /// Adds a sharded store to some of the high seeds. One ordinary group remains, without an operator.
    pub(crate) fn draw_splits(&mut self, seed: u64) {
        let deletes = seed >= FIRST_DELETION_SEED && seed % SEED_STRIDE == DELETION_REMAINDER;
        let splits = seed >= FIRST_DELETION_SEED && seed % SEED_STRIDE == SPLIT_REMAINDER;
        let has_catalog = seed >= FIRST_CATALOG_SEED && seed % SEED_STRIDE == CATALOG_REMAINDER;
        if !deletes && !splits && !has_catalog && (seed < FIRST_SEED || !seed.is_multiple_of(SEED_STRIDE)) {
            return;
        }
        let mut rng = Rng::new(seed.rotate_left(20) ^ 0x5B11_7ED5);
        self.hosts = self.hosts.max(*rng.pick(&[1, 3, 3, 4, 4, 5]));
        if deletes {
            // With six hosts, a group can move to hosts that none of its old members knows.
            self.hosts = self.hosts.max(*rng.pick(&[3, 6, 6]));
        }
        self.groups.truncate(1);
        let turn = RECOVERY_SEEDS.contains(&seed).then(|| (seed - RECOVERY_SEEDS.start) / SEED_STRIDE);
        let mishap = has_catalog.then(|| turn.map_or_else(|| Mishap::draw(&mut rng), Mishap::in_turn));
        if let Some(mishap) = mishap {
            self.hosts = mishap.hosts().unwrap_or_else(|| rng.between(4, 5));
            self.groups[0].1 = vec![HostId(1), HostId(2)];
        }
        (self.operations, self.is_long) = (Operations::default(), false);
        // A split takes several round trips and an election.
        self.timeout_nanos = self.timeout_nanos.max(6 * self.election_timeout_nanos);
        self.fault_nanos = rng.between(6, 14) * SECOND;
        self.fault_every_nanos = rng.magnitude(200, 1_500) * MILLI;
        self.fault_lasts_nanos = rng.magnitude(200, 2_000) * MILLI;
        if deletes || has_catalog {
            // Runs with deletions or a catalog inject extra faults of their own, and need several steps to succeed in a
            // row. So make random faults rarer and the run longer.
            (self.fault_nanos, self.fault_every_nanos) = (2 * self.fault_nanos, 3 * self.fault_every_nanos);
        }
        if has_catalog && turn.is_some() {
            // Send the ordinary group few requests, since it only has to show that it stays available.
            self.request_every_nanos = self.request_every_nanos.max(100 * MILLI);
        }
        if matches!(mishap, Some(Mishap::LostQuorum | Mishap::Reimport)) {
            self.make_disks_prompt();
        }
        self.faults.retain(|kind| !EXCLUDED_FAULTS.contains(kind));
        self.faults.push(*rng.pick(&[
            FaultKind::Midway,
            FaultKind::PowerLoss,
            FaultKind::LowDiskSpace,
            FaultKind::NoDiskSpace,
        ]));
        let kind = *rng.pick(&[MachineKind::Exclusive, MachineKind::Concurrent, MachineKind::OnDisk]);
        let (ballast, syncs) = (*rng.pick(&[0, 40_000]), rng.chance(500));
        let machines =
            ShardSettings { kind, ballast, syncs, shares_store: kind == MachineKind::OnDisk && rng.chance(700) };
        let operate_every_nanos = Some(rng.magnitude(100, 800) * MILLI);
        let wipe = (self.hosts >= 3 && !has_catalog && rng.chance(300))
            .then(|| (HostId(rng.between(1, 3)), rng.between(1, 4) as usize));
        if let Some((wiped, _)) = wipe {
            self.groups[0].1 = (1..=self.hosts).map(HostId).filter(|host| *host != wiped).collect();
        }
        // Take no backups in runs with a lost quorum, since the recovery may lose writes that the backup check expects.
        let backs_up = turn.is_some() && mishap.is_some_and(|mishap| mishap != Mishap::LostQuorum);
        let features = [
            (Feature::Snapshots, true),
            (Feature::Splits, true),
            (Feature::Moves, true),
            (Feature::Client, deletes),
            (Feature::Backups, backs_up),
            (Feature::Catalog, has_catalog),
            (Feature::Recovery, mishap == Some(Mishap::LostQuorum)),
        ];
        let features = features.into_iter().filter(|(_, is_on)| *is_on).map(|(feature, _)| feature).collect();
        self.splits =
            Some(SplitPlan { operate_every_nanos, wipe, deletes, mishap, features, ..SplitPlan::new(rng, machines) });
    }
}

/// The tasks of a run, and the factories of its hosts.
pub(crate) struct Splits {
    pub(crate) context: Context,
    factories: Vec<Arc<ShardFactory>>,
    tasks: Vec<Task>,
    next: Time,
    /// The wipe that is still to come.
    wipe: Option<(HostId, usize)>,
}

impl Splits {
    /// Registers a factory on each host, before any has started.
    pub(crate) fn new(plan: &SplitPlan, around: &Surroundings, hosts: &mut [SimHost]) -> Self {
        let oracle = Arc::new(SplitOracle::new(Arc::clone(&around.oracle)));
        let has = |feature| plan.features.has(feature);
        let register = |host: &mut SimHost| {
            let factory = ShardFactory::new(host.id, Arc::clone(&around.swarm), Arc::clone(&oracle), plan.machines);
            let factory = Arc::new(factory);
            host.factories.push(Arc::clone(&factory) as Arc<_>);
            if has(Feature::Catalog) {
                host.factories.insert(0, longboat_cluster::catalog::factory());
                host.factories.push(Arc::new(catalog::Ledgers(Arc::clone(&around.swarm))));
                (host.serves_planner, host.runs_controller) = (true, true);
                // Half of the mixed runs have zones. The choice uses no random draw, which would change the other
                // draws.
                let has_zones = plan.is_mixed
                    && longboat_raft::stable_hash([around.swarm.election_timeout_nanos, around.swarm.fault_nanos])
                        .is_multiple_of(2);
                host.zone_of = has_zones.then_some(health::zone_of);
                host.serves_backups = [Feature::Backups, Feature::Restore, Feature::OnlineRestores, Feature::Rollbacks]
                    .into_iter()
                    .any(has);
            }
            factory
        };
        let factories = hosts.iter_mut().map(register).collect();
        let context = Context::new(plan, around, oracle);
        let mut splits =
            Self { context: context.clone(), factories, tasks: Vec::new(), next: Time::ZERO, wipe: plan.wipe };
        if plan.is_extension {
            context.facts.has_episodes.set(true);
            splits.spawn(context.suffer(None));
            return splits;
        }
        // A mixed run has more kinds of tasks, and fewer of each.
        let share = |count: usize| if plan.is_mixed { count / 2 } else { count };
        for _ in 0..share(CLIENTS) {
            splits.spawn(Client::new(context.clone()).run());
        }
        if let Some(every_nanos) = plan.operate_every_nanos {
            if has(Feature::Catalog) {
                splits.tasks.extend(context.catalog_tasks(plan.mishap, every_nanos));
            }
            if plan.mishap.is_none() {
                (0..share(OPERATORS)).for_each(|_| splits.spawn(context.clone().operate(every_nanos)));
            }
        }
        if has(Feature::Backups) && has(Feature::Catalog) {
            splits.spawn(context.clone().take_backups());
        }
        if has(Feature::Client) || has(Feature::FrontEnds) {
            splits.tasks.extend(remote::tasks(&context, if has(Feature::Client) { share(CLIENTS) } else { 0 }));
        }
        if plan.is_mixed {
            context.facts.has_episodes.set(true);
            splits.spawn(context.clone().read_in_bursts());
            splits.spawn(context.clone().read_own_writes());
            splits.spawn(context.clone().run_episodes());
        }
        if plan.deletes {
            let (network, healing) = (Arc::clone(&around.network), context.now().plus_nanos(around.swarm.fault_nanos));
            splits.spawn(deletion::Deleter { context, network, healing }.run());
        }
        splits
    }

    pub(crate) fn spawn(&mut self, task: impl Future<Output = ()> + 'static) {
        self.tasks.push(Box::pin(task));
    }

    /// When the tasks are polled next.
    pub(crate) fn next(&self) -> Option<Time> {
        (!self.tasks.is_empty()).then_some(self.next)
    }

    fn poll(&mut self, now: Time, hosts: &[SimHost]) {
        self.next = now.plus_nanos(POLL_NANOS);
        self.context.update(hosts);
        if let Some(front_ends) = &self.context.front_ends {
            let fault = front_ends.borrow_mut().run(now, hosts, self.context.facts.is_calm.get());
            fault.into_iter().for_each(|line| self.context.say(line));
        }
        let mut waker = task::Context::from_waker(Waker::noop());
        let mut is_pending = |task: &mut Task| task.as_mut().poll(&mut waker).is_pending();
        self.tasks.retain_mut(&mut is_pending);
        // Poll newly spawned tasks now, so that they start at the simulated time at which they were spawned.
        while let Some(mut task) = self.context.take_spawned() {
            if is_pending(&mut task) {
                self.tasks.push(task);
            }
        }
    }

    /// Whether this is a mixed run whose episodes are over.
    pub(crate) fn has_ended(&self) -> bool {
        self.context.is_mixed && !self.context.facts.has_episodes.get()
    }

    /// Whether a client has acted from a waker since the last call.
    pub(crate) fn take_has_acted(&self) -> bool {
        self.context.has_acted.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn lose_power(&self, host: HostId) {
        self.factories[host.0 as usize - 1].lose_power();
        self.context.front_ends.iter().for_each(|it| it.borrow_mut().lose_power(host, self.context.now()));
    }

    pub(crate) fn heal(&self) {
        self.context.front_ends.iter().for_each(|front_ends| front_ends.borrow_mut().heal());
    }
}

impl World {
    /// Polls the sharded store's tasks if a poll is due. Returns whether the tasks were polled.
    pub(crate) fn poll_splits(&mut self, now: Time) -> bool {
        let is_due = |splits: &&mut Splits| splits.next().is_some_and(|next| next <= now);
        let Some(splits) = self.splits.as_mut().filter(is_due) else { return false };
        splits.poll(now, &self.hosts);
        let context = splits.context.clone();
        let wipe = splits.wipe.take_if(|(_, count)| context.oracle.children() >= *count && !context.is_stopped());
        context.lines.take().into_iter().for_each(|line| self.say(|_| line));
        for host in wipe.map(|(host, _)| host).into_iter().chain(context.facts.to_wipe.take()) {
            self.plan.strike();
            self.wipe_shards(host);
        }
        for (at, id) in context.all_hosts().enumerate() {
            if self.hosts[at].is_mounted() == context.facts.unmounted.borrow().contains(&id) {
                self.stop(id, false, 0);
                self.hosts[at].toggle_mount();
            }
        }
        for host in &mut self.hosts {
            host.may_rejoin = context.facts.rejoining.borrow().contains(&host.id);
            let permille =
                context.facts.busy_pool.get().filter(|(id, _)| *id == host.id).map_or(0, |(_, permille)| permille);
            host.incarnation.iter_mut().for_each(|incarnation| incarnation.queued_permille = permille);
        }
        if context.facts.is_calm.get() {
            self.plan.postpone(now.plus_nanos(SECOND));
        }
        if context.has(Feature::Catalog) || context.is_mixed {
            for host in (1..=context.host_count).map(HostId) {
                self.hold(host, context.facts.held.borrow().contains(&host));
            }
            context
                .facts
                .refused
                .replace(self.hosts.iter().filter(|host| host.is_refused).map(|host| host.id).collect());
        }
        true
    }

    /// Keeps a host down, or lets it restart.
    fn hold(&mut self, id: HostId, holds: bool) {
        let (now, at) = (self.now(), id.0 as usize - 1);
        if holds && self.hosts[at].incarnation.is_some() {
            self.plan.strike();
            self.stop(id, true, 0);
        }
        let victim = &mut self.hosts[at];
        if victim.incarnation.is_none() {
            victim.restart_at = if holds || victim.is_refused { None } else { victim.restart_at.or(Some(now)) };
        }
    }

    /// Restarts a host with a new store. It must have no replica of an ordinary group.
    pub(crate) fn wipe_shards(&mut self, id: HostId) {
        self.say(|_| format!("host {id}: its directory is lost"));
        self.stop(id, false, 100 * MILLI);
        let at = id.0 as usize - 1;
        // A mixed run may wipe a host several times, so rotate the seed too: inverting it twice would repeat an earlier
        // store ID.
        let is_mixed = self.splits.as_ref().is_some_and(|splits| splits.context.is_mixed);
        let seed = !self.hosts[at].store_seed().rotate_left(is_mixed.into());
        self.hosts[at].wipe(seed, false);
        if let Some(splits) = &self.splits {
            splits.factories[at].wipe();
            splits.context.oracle.wiped(id);
        }
        self.around.oracle.forgot(id);
    }

    /// Runs until `task` ends. Returns `None` after a violation, or if it takes too long.
    pub(crate) fn run_task<T: 'static>(&mut self, task: impl Future<Output = T> + 'static) -> Option<T> {
        let output = Rc::new(Cell::new(None));
        let sender = Rc::clone(&output);
        self.splits.as_mut()?.spawn(async move { sender.set(Some(task.await)) });
        self.run_until(self.now().plus_nanos(TASK_NANOS_MAX), |_| Rc::strong_count(&output) == 1);
        output.take()
    }

    /// Stops the sharded store's workload, if there is one, and checks that it converges. The faults must have healed.
    pub(crate) fn converge_splits(&mut self) {
        let Some(context) = self.splits.as_ref().map(|splits| splits.context.clone()) else { return };
        let stuck = |world: &Self, what: String| {
            let describe = |group| format!("group {group}: {}", world.describe(group));
            let groups: Vec<String> = context.groups().into_iter().map(describe).collect();
            context.oracle.violate(format!("no convergence after all faults healed: {what}; {}", groups.join("; ")));
        };
        let has_episodes = || context.facts.has_episodes.get();
        while has_episodes() {
            let finished = context.facts.finished_episodes.get();
            let has_gone_on = |_: &Self| !has_episodes() || context.facts.finished_episodes.get() > finished;
            if !self.run_until(self.now().plus_nanos(TASK_NANOS_MAX), has_gone_on) {
                return stuck(self, context.facts.awaited.take());
            }
        }
        context.stop();
        let waiting_for = Rc::new(Cell::new(String::new()));
        if !context.is_extension && self.run_task(context.clone().converge(Rc::clone(&waiting_for))).is_none() {
            return stuck(self, waiting_for.take());
        }
        let is_idle = |world: &Self| world.splits.as_ref().is_some_and(|splits| splits.tasks.is_empty());
        if !is_idle(self) && !self.run_until(self.now().plus_nanos(TASK_NANOS_MAX), is_idle) {
            return stuck(self, format!("a request never completes; last awaited: {}", context.facts.awaited.take()));
        }
        context.update(&[]);
        context.count_into(&mut self.clients.outcomes);
    }
}
