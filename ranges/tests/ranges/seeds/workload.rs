//! Sets up one run, and holds what its tasks share.
//!
//! The simulator polls the tasks, injects the faults and draws most features. A task reports a violation by a panic.

use super::backups::Saved;
use super::checker::{Checker, KEYS};
use super::consumer::Subscription;
use super::owners::Owners;
use crate::support::Lists;
use longboat::{Extension, GroupId, HostId, ReplicaId};
use longboat_ranges::{MemoryStore, RangeStore, Ranges};
use longboat_sim::World;
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::{Context, RunningHost, all, both, next_poll, until};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub(super) const MILLI: u64 = 1_000_000;
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// The mean time between two attempts.
pub(super) const RETRY_NANOS: u64 = 50 * MILLI;
pub(super) const VOTERS: u64 = 3;
/// The load falls by half in this time.
const SLOWDOWN_NANOS: u64 = 2_000 * MILLI;
const SPACE: &str = "lists";
const ABANDONED: &str = "abandoned";
const CLIENTS: usize = 3;
/// The lowest limit of a range's size and of its log.
const LIMIT_BYTES: u64 = 1 << 10;

/// How often each kind of event took place.
pub(super) type Counts = BTreeMap<&'static str, u64>;

/// One incarnation of a host.
#[derive(Clone)]
pub(super) struct Host {
    pub(super) running: RunningHost,
    pub(super) lists: Ranges<Lists>,
}

/// A handle on one incarnation of a host, or in a front end.
pub(super) struct Caller {
    host: Option<RunningHost>,
    pub(super) lists: Ranges<Lists>,
}

impl Caller {
    pub(super) fn name(&self) -> String {
        self.host.as_ref().map_or("a front end".to_owned(), |host| format!("host {}", host.shared.config.host))
    }
}

pub(super) struct Workload {
    pub(super) sim: Context,
    pub(super) checker: RefCell<Checker>,
    pub(super) owners: RefCell<Owners>,
    /// The watch, while its changes are checked.
    pub(super) subscription: RefCell<Option<Subscription>>,
    /// The complete backups of the living timeline, oldest first.
    pub(super) backups: RefCell<Vec<Rc<Saved>>>,
    /// When the last restore or recovery has ended. `None` during one.
    pub(super) undisturbed_since: Cell<Option<u64>>,
    /// When the last episode or disturbance has begun.
    pub(super) busy_since: Cell<u64>,
    pub(super) is_finished: Cell<bool>,
    /// Instead of the consumer's watch there is one without a consumer, which the hosts' limit expires.
    has_abandoned_watch: bool,
    handles: RefCell<BTreeMap<HostId, Host>>,
    counts: Rc<RefCell<Counts>>,
}

impl Workload {
    /// Gives the hosts of `world` the range store, and starts the tasks.
    pub(super) fn start(world: &mut World, seed: u64) -> Rc<RefCell<Counts>> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (store, has_watch) = (draw_store(world, &mut rng), rng.bool());
        let (rng, disks) = (RefCell::new(rng), RefCell::new(BTreeMap::<u64, MemoryStore>::new()));
        let sim = world.extend(move |directory| {
            let disk = disks.borrow_mut().entry(directory).or_default().clone();
            disk.lose_power(|unsynced| rng.borrow_mut().usize(..=unsynced));
            Box::new(store.clone().in_memory(&disk)) as Box<dyn Extension>
        });
        let counts = Rc::default();
        let this = Self {
            sim: sim.clone(),
            checker: RefCell::default(),
            owners: RefCell::default(),
            subscription: RefCell::default(),
            backups: RefCell::default(),
            undisturbed_since: Cell::new(Some(0)),
            busy_since: Cell::new(0),
            is_finished: Cell::new(false),
            has_abandoned_watch: !has_watch && seed.is_multiple_of(3),
            handles: RefCell::default(),
            counts: Rc::clone(&counts),
        };
        sim.spawn(async move {
            let episodes = this.sim.for_each_episode(async |episode| this.run_episode(episode).await);
            both(both(this.follow_owners(), episodes), this.run(has_watch)).await;
        });
        counts
    }

    async fn run(&self, has_watch: bool) {
        // A recovery loses hosts from the third on.
        let first = 1 + u64::from(self.sim.has(Feature::Recovery));
        self.insist("the creation", async |host| host.lists.create((first..first + VOTERS).map(HostId)).await).await;
        for _ in 0..2 {
            self.split().await;
        }
        if self.has_abandoned_watch {
            self.insist("the abandoned watch", async |host| host.lists.watch(ABANDONED, ..).await.map(drop)).await;
        }
        self.sim.finish_set_up();
        self.busy_since.set(self.now());
        let load = async {
            let operators = both(self.run_operators(), self.run_backups());
            both(all((0..CLIENTS).map(|_| self.run_client())), operators).await;
            if self.has_abandoned_watch {
                let watches = self.insist("the list of watches", async |host| host.lists.watches().await).await;
                self.count("expired watches", watches.iter().filter(|watch| watch.is_expired).count() as u64);
                self.insist("the abandoned watch's removal", async |host| host.lists.unwatch(ABANDONED, ..).await)
                    .await;
            }
            self.check_convergence(has_watch).await;
            self.is_finished.set(true);
        };
        both(load, all(has_watch.then(|| self.run_consumer()))).await;
    }

    pub(super) fn now(&self) -> u64 {
        self.sim.now().0
    }

    /// The pause between two requests. It grows while an episode lasts, since a long one mostly waits for a timeout.
    pub(super) async fn rest(&self, mean_nanos: u64) {
        let (since, elapsed) = (self.busy_since.get(), self.now().saturating_sub(self.busy_since.get()));
        let end = self.now() + self.sim.rng().below(2 * mean_nanos * (1 + elapsed / SLOWDOWN_NANOS));
        next_poll().await;
        until(|| self.now() >= end || self.busy_since.get() != since || self.sim.is_stopped()).await;
    }

    pub(super) fn chance(&self, permille: u32) -> bool {
        self.sim.rng().chance(permille)
    }

    pub(super) fn any_key(&self) -> usize {
        self.sim.rng().below(KEYS as u64) as usize
    }

    pub(super) fn count(&self, event: &'static str, times: u64) {
        *self.counts.borrow_mut().entry(event).or_default() += times;
    }

    /// Draws a running host. Its handle keeps its routes for as long as it runs.
    pub(super) fn any_host(&self) -> Option<Host> {
        let (running, mut handles) = (self.sim.any_host()?, self.handles.borrow_mut());
        let id = running.shared.config.host;
        if handles.get(&id).is_none_or(|known| !Arc::ptr_eq(&known.running.node, &running.node)) {
            let lists = Ranges::on(&running.node, SPACE).unwrap().with_timeout(TIMEOUT);
            if self.has_abandoned_watch {
                longboat_cluster::stream::limit_backlogs(&running.node, LIMIT_BYTES);
            }
            handles.insert(id, Host { running, lists });
        }
        handles.get(&id).cloned()
    }

    /// Draws a front end for a third of the calls, and otherwise a running host.
    pub(super) fn any_caller(&self) -> Option<Caller> {
        if let Some(client) = self.sim.any_front_end().filter(|_| self.chance(333)) {
            self.count("calls at front ends", 1);
            let lists = Ranges::of_client(&client, SPACE).unwrap().with_timeout(TIMEOUT);
            return Some(Caller { host: None, lists });
        }
        self.any_host().map(|Host { running, lists }| Caller { host: Some(running), lists })
    }

    /// Returns `None` if the caller's host stops first.
    pub(super) async fn at<T>(&self, caller: &Caller, call: impl Future<Output = T>) -> Option<T> {
        match &caller.host {
            Some(host) => self.sim.on(&host.shared, call).await,
            None => Some(call.await),
        }
    }

    /// Makes a call at any host or front end. Returns `None` unless it succeeds.
    pub(super) async fn attempt_anywhere<T, E: Debug>(
        &self,
        what: &str,
        call: impl AsyncFn(&Caller) -> Result<T, E>,
    ) -> Option<T> {
        let caller = self.any_caller()?;
        let outcome = self.at(&caller, call(&caller)).await?;
        outcome.inspect_err(|error| self.sim.awaits(format!("{what} at {} gave {error:?}", caller.name()))).ok()
    }

    /// Returns `None` if the host stops first.
    pub(super) async fn on<T>(&self, host: &Host, call: impl Future<Output = T>) -> Option<T> {
        self.sim.on(&host.running.shared, call).await
    }

    /// Makes a call at any host. Returns `None` unless it succeeds.
    pub(super) async fn attempt<T, E: Debug>(
        &self,
        what: &str,
        call: impl AsyncFn(&Host) -> Result<T, E>,
    ) -> Option<T> {
        let host = self.any_host()?;
        let outcome = self.on(&host, call(&host)).await?;
        let id = host.running.shared.config.host;
        outcome.inspect_err(|error| self.sim.awaits(format!("{what} at host {id} gave {error:?}"))).ok()
    }

    /// Makes a call at random hosts until it succeeds.
    pub(super) async fn insist<T, E: Debug>(&self, what: &str, call: impl AsyncFn(&Host) -> Result<T, E>) -> T {
        loop {
            if let Some(result) = self.attempt(what, &call).await {
                return result;
            }
            self.sim.pause(RETRY_NANOS).await;
        }
    }
}

fn draw_store(world: &World, rng: &mut fastrand::Rng) -> RangeStore {
    let timing = world.around.swarm.replica(GroupId(1), ReplicaId(1), false);
    let store = RangeStore::new().space::<Lists>(SPACE).split_bytes(LIMIT_BYTES).cache_bytes(1 << 10);
    let store = store.merge_delay(if rng.bool() { TIMEOUT / 10 } else { TIMEOUT });
    let store = if world.counts().features.has(Feature::Snapshots) { store.log_bytes(LIMIT_BYTES) } else { store };
    let store = if rng.bool() { store.split_requests_per_second(1).load_tick(TIMEOUT / 20) } else { store };
    store.group_config(|config| {
        config.election_timeout_ms = timing.election_timeout_nanos / MILLI;
        config.heartbeat_interval_ms = timing.heartbeat_interval_nanos / MILLI;
    })
}
