//! Sets up one run, and holds what its tasks share.

use super::backups::Saved;
use super::caches::{CACHES, Cache};
use super::checker::{Checker, KEYS};
use super::consumer::Subscription;
use super::owners::Owners;
use crate::support::{Lists, key};
use longboat_range_sim::{Counts, Harness, Home, LIMIT_BYTES, TIMEOUT, draw_store, install};
use longboat_ranges::{RangeStore, Ranges};
use longboat_sim::World;
use longboat_sim::workload::splits::{all, both};
use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;

const SPACE: &str = "lists";
const ABANDONED: &str = "abandoned";
const CLIENTS: usize = 3;

pub(super) type Host = longboat_range_sim::Host<Ranges<Lists>>;
pub(super) type Caller = longboat_range_sim::Caller<Ranges<Lists>>;

pub(super) struct Workload {
    harness: Harness<Ranges<Lists>>,
    pub(super) checker: RefCell<Checker>,
    pub(super) caches: RefCell<[Cache; CACHES]>,
    pub(super) owners: RefCell<Owners>,
    /// The watch, while its changes are checked.
    pub(super) subscription: RefCell<Option<Subscription>>,
    /// The complete backups of the living timeline, oldest first.
    pub(super) backups: RefCell<Vec<Rc<Saved>>>,
    /// When the last restore or recovery has ended. `None` during a restore or a recovery.
    pub(super) undisturbed_since: Cell<Option<u64>>,
    pub(super) is_finished: Cell<bool>,
    /// Whether the run has a watch without a consumer, instead of the consumer's watch. The hosts' limit makes that
    /// watch expire.
    has_abandoned_watch: bool,
}

impl Workload {
    /// Gives the hosts of `world` the range store, and starts the tasks.
    pub(super) fn start(world: &mut World, seed: u64) -> Rc<RefCell<Counts>> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let store = draw_store(RangeStore::new().space::<Lists>(SPACE), world, &mut rng);
        let has_watch = rng.bool();
        let has_abandoned_watch = !has_watch && seed.is_multiple_of(3);
        let sim = install(store, world, rng);
        let harness = Harness::new(sim.clone(), (0..KEYS).map(key).collect(), move |home| {
            let lists = home.ranges(SPACE).unwrap().with_timeout(TIMEOUT);
            if has_abandoned_watch && let Home::Host(node) = home {
                longboat_cluster::stream::limit_backlogs(node, LIMIT_BYTES);
            }
            lists
        });
        let counts = Rc::clone(&harness.counts);
        let this = Self {
            harness,
            checker: RefCell::default(),
            caches: RefCell::default(),
            owners: RefCell::default(),
            subscription: RefCell::default(),
            backups: RefCell::default(),
            undisturbed_since: Cell::new(Some(0)),
            is_finished: Cell::new(false),
            has_abandoned_watch,
        };
        sim.spawn(async move {
            let episodes = this.sim.for_each_episode(async |episode| this.run_episode(episode).await);
            both(both(this.follow_owners(), episodes), this.run(has_watch)).await;
        });
        counts
    }

    async fn run(&self, has_watch: bool) {
        self.create().await;
        if self.has_abandoned_watch {
            self.insist("the abandoned watch", async |host| host.handle.watch(ABANDONED, ..).await.map(drop)).await;
        }
        self.sim.finish_set_up();
        self.busy_since.set(self.now());
        let load = async {
            let operators = both(self.run_operators(), self.run_backups());
            both(all((0..CLIENTS).map(|_| self.run_client())), operators).await;
            if self.has_abandoned_watch {
                let watches = self.insist("the list of watches", async |host| host.handle.watches().await).await;
                self.count("expired watches", watches.iter().filter(|watch| watch.is_expired).count() as u64);
                self.insist("the abandoned watch's removal", async |host| host.handle.unwatch(ABANDONED, ..).await)
                    .await;
            }
            self.check_convergence(has_watch).await;
            self.is_finished.set(true);
        };
        let subscribers = all((0..CACHES).map(|at| self.run_subscriber(at)));
        both(load, both(subscribers, all(has_watch.then(|| self.run_consumer())))).await;
    }
}

impl Deref for Workload {
    type Target = Harness<Ranges<Lists>>;

    fn deref(&self) -> &Self::Target {
        &self.harness
    }
}
