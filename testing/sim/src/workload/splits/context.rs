//! What the tasks of the sharded store share: the running hosts, the clock, a generator and the checker.

use super::{SplitPlan, Task};
use crate::check::splits::SplitOracle;
use crate::env::clock::SimClock;
use crate::env::front_ends::{self, FrontEnds};
use crate::env::host::{SimHost, Surroundings};
use crate::env::network::Network;
use crate::machines::shard::KEYS;
use crate::swarm::Swarm;
use crate::workload::client::Outcomes;
use crate::workload::mixed::{Feature, Features};
use longboat_cluster::Node;
use longboat_cluster::external::ExternalClient;
use longboat_engine::state::HostShared;
use longboat_engine::{GroupShared, Starter};
use longboat_io::Clock;
use longboat_io::sim::SimDisk;
use longboat_raft::{GroupId, HostId, Rng, Time};
use longboat_rsm::{MachineKind, Pending, RequestError};
use std::cell::{Cell, RefCell, RefMut};
use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::ops::Deref;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

/// A handle that every task owns.
#[derive(Clone)]
pub struct Context(Rc<Shared>);

/// The state behind a [`Context`].
pub struct Shared {
    pub(crate) oracle: Arc<SplitOracle>,
    pub(super) swarm: Arc<Swarm>,
    pub(super) kind: MachineKind,
    pub(super) shares_store: bool,
    pub(super) host_count: u64,
    /// The host that may lose its directory.
    pub(super) wiped: Option<HostId>,
    pub(super) is_mixed: bool,
    pub(super) is_extension: bool,
    pub(super) network: Arc<Network>,
    /// Set when a client has run inside a waker, where it may have notified any worker.
    pub(super) has_acted: Arc<AtomicBool>,
    pub(super) facts: super::catalog::Facts,
    pub(super) outcomes: RefCell<Outcomes>,
    /// Lines for the timeline.
    pub(super) lines: RefCell<Vec<String>>,
    pub(super) features: Features,
    pub(crate) front_ends: Option<RefCell<FrontEnds>>,
    spawned: RefCell<VecDeque<Task>>,
    clock: Arc<SimClock>,
    timeout_nanos: u64,
    rng: RefCell<Rng>,
    /// The running hosts of the current timeline. `outsiders` has the other running hosts.
    hosts: RefCell<Vec<RunningHost>>,
    outsiders: RefCell<Vec<RunningHost>>,
    /// The hosts that are shutting down. They are in neither list, but may still run replicas.
    closing: RefCell<BTreeSet<HostId>>,
    /// Each host's disk and the seed of its store, whether it runs or not.
    disks: RefCell<Vec<(SimDisk, u64)>>,
    is_stopped: Cell<bool>,
    is_paused: Cell<bool>,
    /// The number of operator requests in progress, which `pause_requests` waits for.
    requests: Cell<usize>,
}

/// One incarnation of a host.
#[derive(Clone)]
pub struct RunningHost {
    /// The host's engine.
    pub shared: Arc<HostShared>,
    /// The host's cluster layer.
    pub node: Arc<Node>,
    /// This reference is dead once the host's process has ended.
    pub(super) life: Weak<()>,
    pub(super) starter: Arc<Starter>,
}

impl RunningHost {
    /// Like [`Context::on`], also for an outsider. Returns `None` once the process has ended.
    pub(super) async fn while_running<T>(&self, request: impl Future<Output = T>) -> Option<T> {
        let mut request = pin!(request);
        poll_fn(
            |cx| if self.life.strong_count() == 0 { Poll::Ready(None) } else { request.as_mut().poll(cx).map(Some) },
        )
        .await
    }
}

/// Returns at the first poll at which `holds` is true.
pub async fn until(holds: impl Fn() -> bool) {
    poll_fn(|_| if holds() { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// Returns when the tasks are polled again.
pub async fn next_poll() {
    let is_next = Cell::new(false);
    until(|| is_next.replace(true)).await;
}

/// Runs two tasks at once.
pub async fn both(one: impl Future, other: impl Future) {
    let (mut one, mut other) = (Some(Box::pin(one)), Some(Box::pin(other)));
    poll_fn(|cx| {
        one.take_if(|task| task.as_mut().poll(cx).is_ready());
        other.take_if(|task| task.as_mut().poll(cx).is_ready());
        if one.is_none() && other.is_none() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

/// Runs tasks of one type at once.
pub async fn all(tasks: impl IntoIterator<Item: Future>) {
    let mut tasks = Vec::from_iter(tasks.into_iter().map(Box::pin));
    poll_fn(|cx| {
        tasks.retain_mut(|task| task.as_mut().poll(cx).is_pending());
        if tasks.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

impl Deref for Context {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl Context {
    pub(super) fn new(plan: &SplitPlan, around: &Surroundings, oracle: Arc<SplitOracle>) -> Self {
        let front_ends = || RefCell::new(FrontEnds::new(&around.clock, plan.rng.clone().fork()));
        Self(Rc::new(Shared {
            oracle,
            swarm: Arc::clone(&around.swarm),
            kind: plan.machines.kind,
            shares_store: plan.machines.shares_store,
            host_count: around.swarm.hosts,
            wiped: plan.wipe.map(|(host, _)| host),
            is_mixed: plan.is_mixed,
            is_extension: plan.is_extension,
            network: Arc::clone(&around.network),
            has_acted: Arc::default(),
            features: plan.features,
            front_ends: plan.features.has(Feature::FrontEnds).then(front_ends),
            spawned: RefCell::default(),
            facts: Default::default(),
            outcomes: RefCell::default(),
            lines: RefCell::default(),
            clock: Arc::clone(&around.clock),
            timeout_nanos: around.swarm.timeout_nanos,
            rng: RefCell::new(plan.rng.clone()),
            hosts: RefCell::default(),
            outsiders: RefCell::default(),
            closing: RefCell::default(),
            disks: RefCell::default(),
            is_stopped: Cell::new(false),
            is_paused: Cell::new(false),
            requests: Cell::new(0),
        }))
    }

    /// Notes which hosts run.
    pub(super) fn update(&self, hosts: &[SimHost]) {
        let incarnations = || hosts.iter().filter_map(|host| host.incarnation.as_ref());
        let closing = incarnations().filter(|incarnation| incarnation.closing.is_some());
        self.closing.replace(closing.map(|incarnation| incarnation.host.shared.config.host).collect());
        let running = incarnations().filter(|incarnation| incarnation.closing.is_none());
        let handles = running.map(|incarnation| RunningHost {
            shared: Arc::clone(&incarnation.host.shared),
            node: Arc::clone(&incarnation.node),
            life: Arc::downgrade(&incarnation.life),
            starter: Arc::clone(&incarnation.host.starter),
        });
        let (outsiders, living) =
            handles.partition(|host| self.oracle.timelines().is_outsider(host.shared.config.host));
        self.hosts.replace(living);
        self.outsiders.replace(outsiders);
        self.disks.replace(hosts.iter().map(|host| (host.disk.clone(), host.store_seed())).collect());
    }

    /// Whether the seed has drawn this feature.
    pub fn has(&self, feature: Feature) -> bool {
        self.features.has(feature)
    }

    /// Starts a task. The run ends only after the task has ended.
    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawned.borrow_mut().push_back(Box::pin(task));
    }

    pub(super) fn take_spawned(&self) -> Option<Task> {
        self.spawned.borrow_mut().pop_front()
    }

    /// Makes the clients and the operator stop after their current requests.
    pub(crate) fn stop(&self) {
        self.is_stopped.set(true);
    }

    /// Whether the episodes are over, and the faults have healed.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }

    /// Makes an operator's request, once operators are not paused. Clients never pause.
    pub async fn request<T>(&self, request: impl Future<Output = T>) -> T {
        until(|| !self.is_paused.get()).await;
        self.requests.set(self.requests.get() + 1);
        let outcome = request.await;
        self.requests.set(self.requests.get() - 1);
        outcome
    }

    /// Holds back new requests, and waits for those under way.
    pub(super) async fn pause_requests(&self) {
        self.is_paused.set(true);
        until(|| self.requests.get() == 0).await;
    }

    pub(super) fn resume_requests(&self) {
        self.is_paused.set(false);
    }

    pub(super) fn count_into(&self, total: &mut Outcomes) {
        let own = self.outcomes.take();
        total.writes += own.writes;
        total.reads += own.reads;
        total.changes += own.changes;
        total.splits += own.splits;
        total.exports += own.exports;
        total.recoveries += own.recoveries;
        total.outages += own.outages;
        total.online_restores += own.online_restores;
        total.empty_starts += own.empty_starts;
        total.foreign_hosts += own.foreign_hosts;
        total.foundings += own.foundings;
        total.seats += own.seats;
        total.wipes += own.wipes;
        total.restored_exports += own.restored_exports;
        total.rollbacks += own.rollbacks;
        total.orphaned_rollbacks += own.orphaned_rollbacks;
        total.front_end_writes += own.front_end_writes;
    }

    /// Adds a line to the timeline.
    pub fn say(&self, line: String) {
        self.lines.borrow_mut().push(line);
    }

    /// The generator of all tasks.
    pub fn rng(&self) -> RefMut<'_, Rng> {
        self.rng.borrow_mut()
    }

    /// Draws one of `items`, unless there is none.
    pub fn pick<T: Clone>(&self, items: &[T]) -> Option<T> {
        (!items.is_empty()).then(|| self.rng().pick(items).clone())
    }

    pub(super) fn any_key(&self) -> u8 {
        self.rng().below(u64::from(KEYS)) as u8
    }

    /// An unused serial number or group ID.
    pub fn fresh_number(&self) -> u64 {
        self.oracle.fresh_number()
    }

    /// The global time.
    pub fn now(&self) -> Time {
        self.clock.now()
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_nanos(self.timeout_nanos / 2 + self.rng().below(self.timeout_nanos))
    }

    /// The running hosts of the current timeline.
    pub fn hosts(&self) -> Vec<RunningHost> {
        self.hosts.borrow().clone()
    }

    pub(crate) fn host(&self, id: HostId) -> Option<RunningHost> {
        self.hosts.borrow().iter().find(|host| host.shared.config.host == id).cloned()
    }

    /// The client of a front end, if the run has front ends and this front end has connected. Its calls always end.
    pub fn front_end(&self, number: usize) -> Option<Arc<ExternalClient>> {
        self.front_ends.as_ref()?.borrow().client(number)
    }

    /// Like `front_end`, for a random front end.
    pub fn any_front_end(&self) -> Option<Arc<ExternalClient>> {
        let number = self.rng().below(front_ends::COUNT as u64);
        self.front_end(number as usize)
    }

    pub(super) fn closing_hosts(&self) -> BTreeSet<HostId> {
        self.closing.borrow().clone()
    }

    /// A running host that is not on the current timeline. No client or operator uses it.
    pub(super) fn outsider(&self, id: HostId) -> Option<RunningHost> {
        self.outsiders.borrow().iter().find(|host| host.shared.config.host == id).cloned()
    }

    /// The IDs of the hosts, whether they run or not.
    pub fn all_hosts(&self) -> impl Iterator<Item = HostId> + use<> {
        (1..=self.host_count).map(HostId)
    }

    /// Draws `count` different hosts.
    pub fn draw_hosts(&self, count: u64) -> BTreeSet<HostId> {
        let mut hosts = Vec::from_iter(self.all_hosts());
        (0..count).map(|drawn| hosts.remove(self.rng().below(self.host_count - drawn) as usize)).collect()
    }

    pub(super) fn disk(&self, host: HostId) -> (SimDisk, u64) {
        self.disks.borrow()[host.0 as usize - 1].clone()
    }

    /// The running replicas of a group, witnesses included.
    pub(super) fn replicas(&self, group: GroupId) -> Vec<Arc<GroupShared>> {
        self.hosts.borrow().iter().filter_map(|host| host.shared.group(group)).collect()
    }

    pub(super) fn any_replica(&self, group: GroupId) -> Option<Arc<GroupShared>> {
        self.pick(&self.replicas(group).into_iter().filter(|replica| !replica.witness).collect::<Vec<_>>())
    }

    /// Sleeps for `mean_nanos` on average.
    pub async fn pause(&self, mean_nanos: u64) {
        let end = self.clock.now().plus_nanos(1 + self.rng().below(2 * mean_nanos));
        until(|| self.clock.now() >= end).await;
    }

    /// Waits for a request that was made on `host`. Returns `None` if the host stops first.
    pub async fn on<T>(&self, host: &Arc<HostShared>, request: impl Future<Output = T>) -> Option<T> {
        let mut request = pin!(request);
        poll_fn(|waker| match self.hosts.borrow().iter().any(|running| Arc::ptr_eq(&running.shared, host)) {
            true => request.as_mut().poll(waker).map(Some),
            false => Poll::Ready(None),
        })
        .await
    }

    /// Waits for a request to a replica.
    pub(crate) async fn outcome<T: Send + 'static>(
        &self,
        replica: &GroupShared,
        request: Result<Pending<T>, RequestError>,
    ) -> Result<T, RequestError> {
        self.on(&replica.host, request?).await.unwrap_or(Err(RequestError::OutcomeUnknown))
    }
}
