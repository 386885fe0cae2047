//! The whole crate in the deterministic simulator, on the hosts and under the faults of its mixed seeds.
//!
//! Clients append to lists while ranges split, merge and move, and a watch is consumed. A stopped host's store loses some of its unsynced writes.

use crate::history::{History, Watched, lists_of};
use crate::support::{Lists, key, variable};
use longboat::{Cluster, GroupId, HostId, PolicyChange, RangeState, ReplicaId, VerifyOptions, VerifyOutcome};
use longboat_ranges::{ErrorKind, MemoryStore, RangeStore, Ranges, Span};
use longboat_sim::{Trace, World};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const MILLI: u64 = 1_000_000;
/// The time between two polls of the tasks.
const TICK_NANOS: u64 = 2 * MILLI;
/// The time for the tasks to end without faults. It exceeds two abandoned snapshot transfers.
const END_NANOS: u64 = 120_000 * MILLI;
/// Faults are postponed in steps of this length.
const CALM_NANOS: u64 = 100 * MILLI;
const TIMEOUT: Duration = Duration::from_secs(2);
const KEYS: usize = 40;
const CLIENTS: usize = 4;

type Task<'a> = Pin<Box<dyn Future<Output = ()> + 'a>>;

/// One incarnation of a host.
#[derive(Clone)]
struct Host {
    cluster: Cluster,
    lists: Ranges<Lists>,
}

impl Host {
    fn is(&self, cluster: &Cluster) -> bool {
        Arc::ptr_eq(self.cluster.node(), cluster.node())
    }
}

/// What the tasks share.
#[derive(Default)]
struct Load {
    running: RefCell<BTreeMap<HostId, Host>>,
    rng: RefCell<fastrand::Rng>,
    history: RefCell<History>,
    watched: RefCell<Watched>,
    next_item: Cell<u64>,
    is_stopped: Cell<bool>,
    /// The last failure of a call that must succeed.
    awaited: RefCell<String>,
    moves: Cell<usize>,
    merges: Cell<usize>,
    ranges: Cell<usize>,
}

impl Load {
    fn below(&self, bound: usize) -> usize {
        self.rng.borrow_mut().usize(..bound)
    }

    /// Waits for up to `ticks`, and returns a running host.
    async fn host_after(&self, ticks: usize) -> Host {
        let mut left = 1 + self.below(ticks);
        poll_fn(|_| {
            let (is_due, running) = (left == 0, self.running.borrow());
            left = left.saturating_sub(1);
            let host = is_due.then(|| self.rng.borrow_mut().choice(running.values()));
            host.flatten().cloned().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Returns `None` if the host stops first.
    async fn on<T>(&self, host: &Host, call: impl Future<Output = T>) -> Option<T> {
        let mut call = pin!(call);
        poll_fn(|cx| match call.as_mut().poll(cx) {
            Poll::Pending if self.running.borrow().values().all(|it| !it.is(&host.cluster)) => Poll::Ready(None),
            polled => polled.map(Some),
        })
        .await
    }

    /// Makes a call at random hosts until it succeeds.
    async fn insist<T, E: Debug>(&self, what: &str, call: impl AsyncFn(&Host) -> Result<T, E>) -> T {
        loop {
            let host = self.host_after(50).await;
            match self.on(&host, call(&host)).await {
                Some(Ok(result)) => return result,
                failure => self.awaited.replace(format!("{what} gave {:?}", failure.map(Result::err))),
            };
        }
    }

    async fn create(&self) {
        self.insist("the creation", async |host| host.lists.create((1..=3).map(HostId)).await).await;
        let policy = PolicyChange::default().repair_after(Some(TIMEOUT)).balance(self.below(2) == 0);
        self.insist("the policy", async |host| host.cluster.set_policy(policy, TIMEOUT).await).await;
        self.insist("the watch", async |host| host.lists.watch("checker", ..).await).await;
    }

    /// The host for the next request, until the load stops.
    async fn next_host(&self, ticks: usize) -> Option<Host> {
        Some(self.host_after(ticks).await).filter(|_| !self.is_stopped.get())
    }

    async fn run_client(&self) {
        while let Some(host) = self.next_host(10).await {
            let key = key(self.below(KEYS));
            let length = self.history.borrow().length(&key);
            if self.below(4) > 0 {
                let item = self.next_item.replace(self.next_item.get() + 1);
                let result = self.on(&host, host.lists.write((key.clone(), item))).await;
                self.history.borrow_mut().wrote(&key, length, item, result);
            } else if let Some(Ok(list)) = self.on(&host, host.lists.read(key.clone())).await {
                self.history.borrow_mut().read(&key, length, &list);
            }
        }
    }

    /// Consumes the watch at random hosts. It acknowledges whenever it has caught up, so that ranges can merge.
    async fn consume_while(&self, is_wanted: impl Fn() -> bool) {
        while is_wanted() {
            let host = self.host_after(10).await;
            let Some(Ok(mut watch)) = self.on(&host, host.lists.watch("checker", ..)).await else { continue };
            self.watched.borrow_mut().reopened();
            while is_wanted() && self.running.borrow().values().any(|it| it.is(&host.cluster)) {
                match watch.next_timeout(Duration::ZERO) {
                    Some(Ok(change)) => self.watched.borrow_mut().saw(change),
                    Some(Err(error)) if error.kind == ErrorKind::Timeout => {}
                    // Such as after a late acknowledgement of an earlier consumer. A lost change fails the final check.
                    Some(Err(_)) => break,
                    None if self.below(500) == 0 => break,
                    None => {
                        if self.on(&host, watch.ack()).await == Some(Ok(())) {
                            self.watched.borrow_mut().acknowledged();
                        }
                        self.host_after(2).await;
                    }
                }
            }
        }
    }

    async fn run_merges(&self) {
        while let Some(host) = self.next_host(200).await {
            let merge = async {
                let start = host.lists.list(Span::key(key(self.below(KEYS)))).await?.remove(0).span.start().to_vec();
                host.lists.release_boundary(start.clone()).await?;
                host.lists.merge_at(start).await
            };
            let is_merged = self.on(&host, merge).await == Some(Ok(()));
            self.merges.set(self.merges.get() + usize::from(is_merged));
        }
    }

    async fn run_operator(&self, hosts: u64) {
        while let Some(host) = self.next_host(400).await {
            let key = key(self.below(KEYS));
            if self.below(2) == 0 {
                self.on(&host, host.lists.split_at(key.clone())).await;
                self.on(&host, host.lists.release_boundary(key)).await;
            } else if let Some(Some(())) = self.on(&host, self.move_replica(&host, &key, hosts)).await {
                self.moves.set(self.moves.get() + 1);
            }
        }
    }

    async fn move_replica(&self, via: &Host, key: &str, hosts: u64) -> Option<()> {
        let group = via.lists.list(Span::key(key)).await.ok()?[0].group;
        let members = via.cluster.locate_group(group, TIMEOUT).await.ok()?.membership.hosts;
        let to = (1..=hosts).map(HostId).find(|host| members.values().all(|member| member.host != *host))?;
        let old = *members.keys().nth(self.below(members.len()))?;
        via.cluster.move_replica(group, old, to, None, TIMEOUT).await.ok().map(drop)
    }

    /// Checks the rows against the history and the watch, the owners of all keys, and that replicas are equal.
    async fn check(&self) {
        let scan = async |host: &Host| {
            let (mut scan, mut rows) = (host.lists.scan(..), Vec::new());
            while let Some(page) = scan.next_page().await? {
                rows.extend(page);
            }
            Ok::<_, longboat_ranges::Error>(lists_of(rows))
        };
        // A write with an unknown outcome may still be applied, and is then missing only from the rows that were read before.
        let stored = self.insist("the scan", scan).await;
        self.history.borrow().check(&stored).unwrap();

        self.consume_while(|| self.watched.borrow().lacks(&stored).map(|lack| self.awaited.replace(lack)).is_some())
            .await;

        // No range stays frozen, and every merged one is deleted.
        let verify = async |host: &Host| {
            let map = host.cluster.ranges(TIMEOUT).await.unwrap();
            assert!(map.faults.is_empty(), "{map:?}");
            if map.ranges.iter().any(|range| range.descriptor.state != RangeState::Serving) {
                return Err(format!("{map:?}"));
            }
            self.ranges.set(map.ranges.len());
            let options = VerifyOptions::default().groups(map.ranges.iter().map(|range| range.group)).timeout(TIMEOUT);
            let report = host.cluster.verify(options).await.map_err(|error| error.to_string())?;
            assert!(report.groups.iter().all(|group| group.outcome == VerifyOutcome::Incomplete), "{report:?}");
            if report.verified { Ok(()) } else { Err(format!("{report:?}")) }
        };
        self.insist("the comparison", verify).await;
    }
}

struct Driver<'a> {
    world: World,
    stores: Vec<MemoryStore>,
    load: &'a Load,
    tasks: Vec<Task<'a>>,
}

impl Driver<'_> {
    /// Runs until all tasks have ended, or for `nanos`.
    fn run(&mut self, nanos: u64) {
        let until = self.world.now().plus_nanos(nanos);
        while self.world.now() < until && !self.tasks.is_empty() {
            self.world.run_until(self.world.now().plus_nanos(TICK_NANOS), |_| false);
            assert_eq!(self.world.around.oracle.violation(), None);
            self.follow_hosts();
            self.tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
    }

    /// Runs without new faults, and returns whether all tasks have ended.
    fn run_calmly(&mut self) -> bool {
        for _ in 0..END_NANOS / CALM_NANOS {
            self.world.postpone_faults(2 * CALM_NANOS);
            self.run(CALM_NANOS);
        }
        self.tasks.is_empty()
    }

    fn finish(&mut self) {
        assert!(self.run_calmly(), "no progress without faults: {}", self.load.awaited.borrow());
    }

    fn follow_hosts(&mut self) {
        let mut running = self.load.running.borrow_mut();
        for (host, store) in self.world.hosts.iter().zip(&self.stores) {
            match host.cluster() {
                Some(cluster) if running.get(&host.id).is_some_and(|known| known.is(&cluster)) => {}
                Some(cluster) => {
                    let lists = Ranges::on(cluster.node(), "lists").unwrap().with_timeout(TIMEOUT);
                    running.insert(host.id, Host { cluster, lists });
                }
                None => {
                    running.remove(&host.id);
                    store.lose_power(|unsynced| self.load.below(unsynced + 1));
                }
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    writes: usize,
    ranges: usize,
    moves: usize,
    merges: usize,
    faults: u64,
    hash: u64,
}

fn run(seed: u64) -> Outcome {
    println!("to repeat this run, set LONGBOAT_SEED={seed}");
    let mut world = World::for_extension(seed, Trace { on: variable("LONGBOAT_TRACE").is_some(), group: None });
    let swarm = Arc::clone(&world.around.swarm);
    let timing = swarm.replica(GroupId(1), ReplicaId(1), false);
    let store = RangeStore::new().space::<Lists>("lists").split_bytes(1 << 10).log_bytes(1 << 10).cache_bytes(1 << 10);
    let store = store.merge_delay(if seed.is_multiple_of(2) { TIMEOUT / 10 } else { TIMEOUT });
    let store = store.group_config(|config| {
        config.election_timeout_ms = timing.election_timeout_nanos / MILLI;
        config.heartbeat_interval_ms = timing.heartbeat_interval_nanos / MILLI;
    });
    let stores = Vec::from_iter((1..=swarm.hosts).map(|host| {
        let memory = MemoryStore::default();
        world.extend(HostId(host), store.clone().in_memory(&memory));
        memory
    }));

    let load = Load { rng: RefCell::new(fastrand::Rng::with_seed(seed)), ..Load::default() };
    let mut driver = Driver { world, stores, load: &load, tasks: vec![Box::pin(load.create())] };
    // The creation needs all hosts at once, which dense faults never allow.
    driver.run(swarm.fault_nanos / 4);
    // Nor do some faults that last until the end.
    if !driver.run_calmly() {
        driver.world.heal();
        driver.finish();
    }
    driver.tasks.push(Box::pin(load.run_operator(swarm.hosts)));
    driver.tasks.push(Box::pin(load.run_merges()));
    driver.tasks.push(Box::pin(load.consume_while(|| !load.is_stopped.get())));
    driver.tasks.extend((0..CLIENTS).map(|_| Box::pin(load.run_client()) as Task));
    driver.run(swarm.fault_nanos);
    driver.world.heal();
    load.is_stopped.set(true);
    driver.finish();
    driver.tasks.push(Box::pin(load.check()));
    driver.finish();

    let mut world = driver.world;
    world.converge();
    assert_eq!(world.around.oracle.violation(), None);
    let (faults, hash) = (world.counts().faults, world.around.oracle.hash());
    load.running.take();
    assert_eq!(world.end().1, None, "a leak");
    let writes = load.history.borrow().acknowledged.len();
    let outcome =
        Outcome { writes, ranges: load.ranges.get(), moves: load.moves.get(), merges: load.merges.get(), faults, hash };
    println!("{outcome:?}");
    assert!(writes > 0, "the run has tested nothing");
    outcome
}

#[test]
fn every_write_is_applied_and_watched_once_under_the_faults_of_mixed_seeds() {
    let first = variable("LONGBOAT_SEED");
    let count = variable("LONGBOAT_SEEDS").unwrap_or(if first.is_some() { 1 } else { 2 });
    let outcomes = Vec::from_iter((first.unwrap_or(0)..).take(count as usize).map(run));
    let is_eventful =
        |run: &Outcome| run.writes > 100 && run.ranges > 2 && run.moves > 0 && run.merges > 0 && run.faults > 0;
    assert!(first.is_some() || outcomes.iter().any(is_eventful), "{outcomes:?}");
}

#[test]
fn a_seed_determines_its_run() {
    assert_eq!(run(3), run(3));
}
