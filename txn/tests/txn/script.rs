//! `Script`: five hosts and a front end on simulated time, without random faults.

use crate::gate::Gate;
use crate::simulated::db_at;
use crate::support::store;
use longboat::{Cluster, GroupId, HostId};
use longboat_range_sim::{Home, MILLI, install};
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::{Context, RunningHost, until};
use longboat_sim::{Trace, World};
use longboat_txn::steps::{self, Leftovers};
use longboat_txn::{Db, Error, Span, Tx};
use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::pin::pin;
use std::rc::Rc;
use std::task::{self, Poll, Waker};
use std::time::Duration;

pub(crate) const SECOND: u64 = 1_000 * MILLI;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// A script fails if it waits this long for anything.
const WAIT_NANOS_MAX: u64 = 120 * SECOND;

pub(crate) struct Script {
    pub(crate) world: RefCell<World>,
    pub(crate) sim: Context,
    /// A handle in the front end, which outlives the faults of hosts.
    pub(crate) db: Db,
}

/// A call that runs beside the script.
pub(crate) struct Task<T>(Rc<RefCell<Option<T>>>);

/// The first attempt of a transaction, whose reads and writes the script makes one by one.
pub(crate) struct Session {
    pub(crate) tx: Tx,
    /// Whether the closure is to return `Ok`, once it is to return.
    commits: Rc<Cell<Option<bool>>>,
    /// Whether the attempt has committed.
    task: Task<Result<bool, Error>>,
}

impl Script {
    /// Creates the key space on hosts 1 to 3, with a range at each of `boundaries`. Only the script changes ranges.
    pub(crate) fn start(boundaries: &[&str]) -> Self {
        // A run with recoveries has five hosts, whose disks have no latency. A run without moves does not balance.
        let is_plain = |world: &World| {
            let swarm = &world.around.swarm;
            let features = world.counts().features;
            features.has(Feature::Recovery)
                && !features.has(Feature::Moves)
                && swarm.drift_ppm.is_empty()
                && swarm.job_step_nanos == 0
        };
        let mut world = (0..).map(|seed| World::for_extension(seed, Trace::default())).find(is_plain).unwrap();
        let sim = install(store().merge_bytes(0).balance_leaders(false), &mut world, fastrand::Rng::with_seed(0));
        // Front ends run for as long as any task does.
        sim.spawn(std::future::pending());
        world.heal();
        assert!(world.run_until(world.now().plus_nanos(WAIT_NANOS_MAX), |_| sim.front_end(0).is_some()));
        let db = db_at(&Home::FrontEnd(sim.front_end(0).unwrap())).with_timeout(TIMEOUT);
        let script = Self { world: RefCell::new(world), sim, db };
        script.sim.finish_set_up();
        script.run(script.sim.await_catalog_voters());
        script.run(script.db.create((1..=3).map(HostId))).unwrap();
        for key in boundaries {
            script.run(script.db.split_at(*key)).unwrap();
            script.run(script.db.release_boundary(*key)).unwrap();
        }
        // The count also brings the routes up to date.
        assert_eq!(script.leftovers(), Leftovers::default());
        script
    }

    pub(crate) fn now(&self) -> u64 {
        self.sim.now().0
    }

    #[track_caller]
    pub(crate) fn pass(&self, nanos: u64) {
        let mut world = self.world.borrow_mut();
        let end = world.now().plus_nanos(nanos);
        world.run_until(end, |_| false);
        assert_eq!(world.around.oracle.violation(), None);
    }

    /// Lets time pass until `future` ends.
    #[track_caller]
    pub(crate) fn run<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        let end = self.now() + WAIT_NANOS_MAX;
        loop {
            if let Poll::Ready(output) = future.as_mut().poll(&mut task::Context::from_waker(Waker::noop())) {
                return output;
            }
            assert!(self.now() < end, "the script waits forever");
            self.pass(MILLI);
        }
    }

    /// Repeats a call until the call succeeds.
    #[track_caller]
    pub(crate) fn insist<T, E: Debug, F: Future<Output = Result<T, E>>>(&self, call: impl Fn() -> F) -> T {
        let end = self.now() + WAIT_NANOS_MAX;
        loop {
            match self.run(call()) {
                Ok(output) => return output,
                Err(error) => assert!(self.now() < end, "{error:?}"),
            }
            self.pass(100 * MILLI);
        }
    }

    pub(crate) fn spawn<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Task<T> {
        let task = Task(Rc::default());
        let output = Rc::clone(&task.0);
        self.sim.spawn(async move { _ = output.replace(Some(future.await)) });
        task
    }

    #[track_caller]
    pub(crate) fn join<T>(&self, task: Task<T>) -> T {
        self.run(until(|| task.has_ended()));
        task.0.take().unwrap()
    }

    /// Lets time pass until a step has reached `gate`.
    #[track_caller]
    pub(crate) fn reach(&self, gate: &Gate) {
        self.run(until(|| gate.reached().is_some()));
    }

    pub(crate) fn host(&self, id: u64) -> RunningHost {
        self.sim.hosts().into_iter().find(|host| host.shared.config.host == HostId(id)).unwrap()
    }

    pub(crate) fn cluster(&self, id: u64) -> Cluster {
        self.host(id).cluster()
    }

    pub(crate) fn db_on(&self, id: u64) -> Db {
        db_at(&Home::Host(self.host(id).node)).with_timeout(TIMEOUT)
    }

    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.run(self.db.list(..)).unwrap().iter().map(|range| range.group).collect()
    }

    pub(crate) fn leader_of(&self, group: GroupId) -> HostId {
        let leader = || {
            let replicas = self.sim.hosts().into_iter().filter_map(|host| host.shared.group(group));
            let mut leaders = replicas.filter(|it| it.leader().is_some_and(|(_, leader)| leader == it.replica));
            leaders.next().map(|replica| replica.host.config.host)
        };
        self.run(until(|| leader().is_some()));
        leader().unwrap()
    }

    pub(crate) fn leftovers(&self) -> Leftovers {
        self.run(steps::leftovers(&self.db, Span::ALL)).unwrap()
    }

    /// Lets time pass until no lock, no record and no key with a deadline is left.
    #[track_caller]
    pub(crate) fn await_sweepers(&self) {
        let end = self.now() + 30 * SECOND;
        while self.leftovers() != Leftovers::default() {
            assert!(self.now() < end, "the sweepers leave {:?}", self.leftovers());
            self.pass(100 * MILLI);
        }
    }

    /// Sets keys in one transaction, and lets the transaction finish its locks.
    pub(crate) fn set(&self, rows: &[(&str, u8)]) {
        let session = self.begin();
        rows.iter().for_each(|(key, value)| session.put(key, *value));
        assert!(self.commit(session));
        self.pass(100 * MILLI);
    }

    /// Reads keys in one transaction. An absent key has the value 0.
    pub(crate) fn values<const N: usize>(&self, keys: [&str; N]) -> [u8; N] {
        let values = self.run(self.db.get_many(keys)).unwrap();
        std::array::from_fn(|at| number(&values[at]))
    }

    pub(crate) fn begin(&self) -> Session {
        self.begin_at(&self.db)
    }

    pub(crate) fn begin_at(&self, db: &Db) -> Session {
        let commits = Rc::new(Cell::new(None));
        let first = Rc::new(RefCell::new(None));
        let mut shared = Some((Rc::clone(&first), Rc::clone(&commits)));
        let transaction = db.transact(move |tx| {
            let shared = shared.take();
            async move {
                let Some((first, commits)) = shared else { return Ok(false) };
                first.replace(Some(tx));
                until(|| commits.get().is_some()).await;
                if commits.get() == Some(true) { Ok(true) } else { Err(None) }
            }
        });
        let task = self.spawn(async { transaction.await.or_else(|error: Option<Error>| error.map_or(Ok(false), Err)) });
        self.run(until(|| first.borrow().is_some()));
        Session { tx: first.take().unwrap(), commits, task }
    }

    /// Returns `None` after a conflict. An absent key has the value 0.
    #[track_caller]
    pub(crate) fn get(&self, session: &Session, key: &str) -> Option<u8> {
        unless_conflict(self.run(session.tx.get(key))).map(|value| number(&value))
    }

    /// Counts all keys. Returns `None` after a conflict.
    #[track_caller]
    pub(crate) fn count(&self, session: &Session) -> Option<usize> {
        unless_conflict(self.run(session.tx.scan(.., usize::MAX))).map(|entries| entries.len())
    }

    /// Returns whether the session has committed. Otherwise it has had a conflict.
    #[track_caller]
    pub(crate) fn commit(&self, session: Session) -> bool {
        self.join(session.end(true)).unwrap()
    }
}

impl<T> Task<T> {
    pub(crate) fn has_ended(&self) -> bool {
        self.0.borrow().is_some()
    }
}

impl Session {
    pub(crate) fn put(&self, key: &str, value: u8) {
        self.tx.put(key, [value]);
    }

    /// Lets the closure return `Ok` or an error. The task tells whether the session has committed.
    pub(crate) fn end(self, commits: bool) -> Task<Result<bool, Error>> {
        self.commits.set(Some(commits));
        self.task
    }
}

pub(crate) fn number(value: &Option<Vec<u8>>) -> u8 {
    value.as_ref().map_or(0, |value| value[0])
}

#[track_caller]
fn unless_conflict<T>(result: Result<T, Error>) -> Option<T> {
    match result {
        Err(error) if error.kind == longboat_txn::ErrorKind::Conflict => None,
        result => Some(result.unwrap()),
    }
}
