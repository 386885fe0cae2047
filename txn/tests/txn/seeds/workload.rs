//! Sets up one run, holds what its tasks share, and checks its end.

use super::history::{History, KEYS, Snapshot, State, Value};
use crate::simulated::{Simulated, db_at};
use crate::support::{SPACE, store};
use longboat::GroupId;
use longboat_range_sim::{Counts, Harness, MILLI, RETRY_NANOS, draw_store, install};
use longboat_sim::World;
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::{all, both, until};
use longboat_txn::steps::{self, Leftovers};
use longboat_txn::{Entry, Error, Span, Tx, Version};
use std::cell::{Cell, RefCell};
use std::ops::Deref;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

/// Long enough to outwait the lock of a killed client.
const TIMEOUT: Duration = Duration::from_secs(3);
const CLIENTS: usize = 4;
/// How long the ranges must stay the same before their merges count as finished.
const MERGE_GAP_NANOS: u64 = 6_000 * MILLI;
/// The largest difference between two dates. It exceeds the age at which the sweeper clears a lock.
const SKEW_NANOS_MAX: u64 = 8_000 * MILLI;

pub(super) type Caller = longboat_range_sim::Caller<Simulated>;

pub(super) struct Workload {
    harness: Harness<Simulated>,
    pub(super) history: RefCell<History>,
    /// The highest fencing token of each key.
    pub(super) tokens: RefCell<[Option<Version>; KEYS]>,
    /// Whether the clients begin no call.
    pub(super) is_paused: Cell<bool>,
    /// The ranges when the key space was new.
    pub(super) first_groups: RefCell<Vec<GroupId>>,
    /// How far a host's date may be ahead of the global time.
    pub(super) skew_nanos: u64,
}

/// The keys ascend with their numbers. Their lengths differ, so that any key of a transaction may be its primary key.
pub(super) fn key(number: usize) -> String {
    format!("k{number:02}{}", "-".repeat(number % 3))
}

pub(super) fn unix_nanos(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_nanos() as u64
}

impl Workload {
    pub(super) fn start(world: &mut World, seed: u64) -> Rc<RefCell<Counts>> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let store = if rng.bool() { store().split_by_load(SPACE) } else { store() };
        let store = draw_store(store, world, &mut rng);
        // The dates order the recoveries.
        let is_skewed = rng.bool() && !world.counts().features.has(Feature::Recovery);
        let skew_nanos = if is_skewed { rng.u64(..SKEW_NANOS_MAX) } else { 0 };
        world.hosts.iter().for_each(|host| host.clock.skew(rng.u64(..=skew_nanos)));
        let sim = install(store, world, rng);
        let harness = Harness::new(sim.clone(), (0..KEYS).map(key).collect(), |home| Simulated {
            db: db_at(home).with_timeout(TIMEOUT),
        });
        let counts = Rc::clone(&harness.counts);
        let this = Self {
            harness,
            history: RefCell::default(),
            tokens: RefCell::default(),
            is_paused: Cell::new(false),
            first_groups: RefCell::default(),
            skew_nanos,
        };
        sim.spawn(async move {
            both(this.sim.for_each_episode(async |episode| this.run_episode(episode).await), this.run()).await;
        });
        counts
    }

    async fn run(&self) {
        self.create().await;
        self.first_groups.replace(self.sim.live_groups());
        self.sim.finish_set_up();
        self.busy_since.set(self.now());
        let operators = both(self.run_operators(), self.run_backups());
        both(all((0..CLIENTS).map(|_| self.run_client())), operators).await;
        self.sim.hosts().iter().for_each(|host| drop(host.node.placement().resume()));
        // The sweepers wait for seconds, which is much of the cost of a short run.
        if self.chance(300) {
            self.leave_leftovers().await;
        }
        self.await_sweepers().await;
        self.read_all_keys().await;
        self.history.borrow().check(self.now()).unwrap();
        self.await_merges().await;
        self.come_to_rest().await;
    }

    /// Returns once no lock, no record and no key with a deadline is left. No client reads meanwhile.
    async fn await_sweepers(&self) {
        loop {
            let count =
                async |host: &longboat_range_sim::Host<Simulated>| steps::leftovers(&host.handle.db, Span::ALL).await;
            let leftovers = self.insist("counting the leftovers", count).await;
            if leftovers == Leftovers::default() {
                return;
            }
            self.sim.awaits(format!("the sweepers leave {leftovers:?}"));
            self.sim.pause(10 * RETRY_NANOS).await;
        }
    }

    /// Ranges that were split by load merge again one after another, which can outlast the wait for quiescence.
    async fn await_merges(&self) {
        loop {
            let groups = self.sim.live_groups();
            let end = self.now() + MERGE_GAP_NANOS;
            until(|| self.now() >= end || self.sim.live_groups() != groups).await;
            if self.sim.live_groups() == groups {
                return;
            }
        }
    }

    /// Repeats a transaction that reads all keys until it succeeds, and records it.
    pub(super) async fn read_all_keys(&self) -> Snapshot {
        loop {
            // Only the last attempt counts. The checker would otherwise have to try each transaction that has committed
            // during the earlier attempts both before and after the snapshot.
            let attempt = async |tx: Tx| Ok::<_, Error>((self.now(), tx.scan(.., KEYS + 1).await?));
            let scan = async |caller: &Caller| caller.handle.db.transact(&attempt).await;
            if let Some((began, entries)) = self.attempt_anywhere("a scan of all keys", scan).await {
                let state = self.state_of(&entries);
                self.record_read(began, (0..KEYS).map(|number| (number, state[number])));
                return Snapshot { began, ended: self.now(), state };
            }
            self.sim.pause(RETRY_NANOS).await;
        }
    }

    /// The keys that `entries` lacks are absent.
    pub(super) fn state_of(&self, entries: &[Entry]) -> State {
        let mut state = State::default();
        for entry in entries {
            let number = (0..KEYS).find(|number| key(*number).as_bytes() == entry.key).unwrap();
            let item = u64::from_le_bytes(entry.value[..].try_into().unwrap());
            let earlier = state[number].replace(self.value(item, entry.expires_at.map(unix_nanos)));
            assert_eq!(earlier, None, "a key is repeated: {entries:?}");
        }
        state
    }

    /// The `deadline` is by the date of any host.
    pub(super) fn value(&self, item: u64, deadline: Option<u64>) -> Value {
        Value { item, deadline: deadline.map(|deadline| deadline.saturating_sub(self.skew_nanos)) }
    }
}

impl Deref for Workload {
    type Target = Harness<Simulated>;

    fn deref(&self) -> &Self::Target {
        &self.harness
    }
}
