//! Requests and replies between hosts, and the tasks and timers that their services need.
//!
//! Any thread queues calls and replies. The poller sends them in one frame per peer and round. A host has only one
//! poller, so the handlers and tasks of client requests run on their group's step worker, and all others on the poller.
//!
//! Invariants: a request is sent at most once. Every call resolves. A reply is accepted only if it comes from the
//! called host, and carries this host's store ID and incarnation and the call's number. No handler, task or waker is
//! run or dropped while any state is locked.
//!
//! When a connection's send queue is full, replies are buffered (`backlog`), and requests that would produce more
//! replies wait before they begin (`turns`). `probes` distinguishes a slow call from a lost call, and `pings` a slow
//! host from a lost host. The calls between external clients and a host use separate instances of `Calls` on a separate
//! thread (`external`), and their replies share one memory limit (`reply_memory`).

mod backlog;
mod error;
mod executor;
mod external;
mod peer;
mod peers;
mod pings;
mod probes;
mod reply_memory;
mod request;
mod stripe;
mod turns;

pub use error::CallError;
pub(crate) use executor::Runner;
pub use external::{ExternalCalls, LinkSet};
pub use longboat_transport::wire::CALL_BYTES_MAX;
pub use request::{PendingCall, Request};
pub use turns::Access;

use crate::util::{NEVER, Notifier, spread};
use bytes::Bytes;
use executor::{Executor, Job, TaskKind};
use external::Endpoint;
use longboat_io::Clock;
use longboat_raft::{GroupId, HostId, StoreId, Time};
use longboat_rsm::{AnyCompletion, Completion, Pending, RequestError};
use longboat_transport::Transport;
use longboat_transport::wire::{CallId, CallKind, CallRecord, WireError};
use parking_lot::Mutex;
use peer::{Caller, Peer, Wait};
use pings::PING_SERVICE;
use probes::PROBE_SERVICE;
use reply_memory::ReplyMemory;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use stripe::{Stripe, fail, send_control};

/// The minimum limit on a peer's unsent replies, in bytes, however little memory the host has.
const REPLY_BYTES_MIN: usize = 256 << 20;
/// After a peer announces that it is closing, client calls to it fail at once for this long, or until it reconnects.
const CLOSING_NANOS: u64 = 5_000_000_000;

/// The services that a host can offer. The numbers are part of the wire format. The handlers of `Client`,
/// `ChangeStream` and `Cluster` also get the requests of external clients, and must check [`Request::is_external`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// Proposals and reads of remote clients.
    Client = 1,
    /// Creation, movement and deletion of replicas.
    Placement = 2,
    /// Change streams.
    ChangeStream = 3,
    /// Rebalancing.
    Planner = 4,
    /// Splits.
    Split = 5,
    /// The methods of the cluster layer.
    Cluster = 6,
    /// The notice that the caller is about to close. [`Calls`] handles it.
    Closing = 7,
}

/// Reads the group from a request's payload.
pub type GroupOf = fn(&[u8]) -> Option<GroupId>;

struct Handler {
    group_of: GroupOf,
    handle: Box<dyn Fn(Request) + Send + Sync>,
}

/// The calls of one host, in both directions.
pub struct Calls {
    host: HostId,
    clock: Arc<dyn Clock>,
    transport: Weak<dyn Transport>,
    /// Whether the poller has been woken for queued work.
    signalled: AtomicBool,
    /// Whether a step worker has stopped making progress, so that handlers may miss their deadlines.
    has_stalled_worker: AtomicBool,
    /// The most bytes of unsent replies per peer. Requests that are paced by `Request::in_turn` reach this limit only
    /// if their replies suddenly become much larger.
    reply_bytes_max: usize,
    /// The peers, spread over one stripe per step worker to reduce lock contention.
    stripes: Box<[Stripe]>,
    poller: Arc<Executor>,
    workers: Box<[Arc<Executor>]>,
    /// Set if the peers are a host's external clients.
    endpoint: Option<Endpoint>,
    /// `None` once the host has closed.
    state: Mutex<Option<State>>,
}

#[derive(Default)]
struct State {
    handlers: BTreeMap<u8, Arc<Handler>>,
    on_connect: Vec<Arc<dyn Fn(HostId) + Send + Sync>>,
    /// The timers, ordered by deadline and then by number.
    timers: BTreeMap<(Time, u64), Arc<Completion<()>>>,
    last_timer: u64,
}

impl Calls {
    pub(crate) fn new(
        (host, store, incarnation): (HostId, StoreId, u64),
        clock: Arc<dyn Clock>,
        transport: Weak<dyn Transport>,
        memory_bytes_max: u64,
        step_workers: &[Arc<Notifier>],
    ) -> Arc<Self> {
        let reply_bytes_max = usize::try_from(memory_bytes_max.saturating_mul(2)).unwrap_or(usize::MAX);
        Arc::new_cyclic(|calls| Self {
            host,
            reply_bytes_max: reply_bytes_max.max(REPLY_BYTES_MIN),
            stripes: step_workers.iter().map(|_| Stripe::new(store, incarnation, ReplyMemory::default())).collect(),
            workers: step_workers.iter().cloned().map(|worker| Executor::new(move || worker.notify())).collect(),
            ..Self::for_one_thread(calls, clock, transport)
        })
    }

    /// Creates an instance that does not belong to a host. Its poller is also its only worker.
    fn for_one_thread(calls: &Weak<Self>, clock: Arc<dyn Clock>, transport: Weak<dyn Transport>) -> Self {
        let executor = || {
            let calls = Weak::clone(calls);
            Executor::new(move || calls.upgrade().iter().for_each(|calls| calls.signal()))
        };
        Self {
            host: HostId::ZERO,
            clock,
            transport,
            signalled: AtomicBool::new(false),
            has_stalled_worker: AtomicBool::new(false),
            reply_bytes_max: REPLY_BYTES_MIN,
            stripes: Box::new([Stripe::new(StoreId(0), 0, ReplyMemory::default())]),
            poller: executor(),
            workers: Box::new([executor()]),
            endpoint: None,
            state: Mutex::new(Some(State::default())),
        }
    }

    /// The clock of the timeouts.
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Sends a request to `service` on the host `to`, which may be this one. Never blocks and never retries.
    pub fn call(&self, to: HostId, service: Service, payload: Bytes, timeout: Duration) -> PendingCall {
        self.start(to, service, payload, self.wait(timeout, timeout, false), None)
    }

    /// Like [`Calls::call`], but fails with [`CallError::Disconnected`] if the host stops answering pings, which takes
    /// about a second. The request may still run there afterwards.
    pub fn call_watched(&self, to: HostId, service: Service, payload: Bytes, timeout: Duration) -> PendingCall {
        self.start(to, service, payload, self.wait(timeout, timeout, to != self.host), None)
    }

    /// Like [`Calls::call_watched`], for a request that its caller would retry after a timeout. After `timeout`, the
    /// call fails only if a probe shows that it is [lost](probes). While the peer is still working on the call, the
    /// call waits for up to `limit`. The step worker of `group`, if given, delivers the reply.
    pub fn call_attempt(
        &self,
        to: HostId,
        service: Service,
        group: Option<GroupId>,
        payload: Bytes,
        timeout: Duration,
        limit: Duration,
    ) -> PendingCall {
        self.start(to, service, payload, self.wait(timeout, limit.max(timeout), to != self.host), group)
    }

    /// Tells `peers`, and all hosts whose clients use this host, that this host is closing. A peer replies to this
    /// notice only after it has sent its last client request. So once the peers have replied, no such request is in
    /// transit when the connections close, and no caller is left with an unknown outcome.
    pub fn announce_closing(&self, peers: impl IntoIterator<Item = HostId>, timeout: Duration) -> Vec<PendingCall> {
        let told = BTreeSet::from_iter(self.stripes.iter().flat_map(Stripe::users).chain(peers));
        let others = told.into_iter().filter(|host| *host != self.host);
        others.map(|to| self.announce_closing_to(to, timeout)).collect()
    }

    /// Tells one peer that this host is closing.
    pub fn announce_closing_to(&self, peer: HostId, timeout: Duration) -> PendingCall {
        self.call(peer, Service::Closing, Bytes::new(), timeout)
    }

    /// Whether a reply to one of the peer's requests has not been handed to the transport yet.
    pub fn owes_replies(&self, peer: HostId) -> bool {
        self.stripe(peer).with_known(peer, |peer| peer.is_owed_replies()) == Some(true)
    }

    /// The store and incarnation from the last announcement of `peer` that it is closing.
    pub fn last_closed(&self, peer: HostId) -> Option<(StoreId, u64)> {
        self.stripe(peer).with_known(peer, |peer| peer.last_closed())?
    }

    /// Whether the peer has stopped answering pings. Calls to it then fail with [`CallError::Unreachable`].
    pub fn is_silent(&self, peer: HostId) -> bool {
        self.stripe(peer).is_silent(peer)
    }

    /// Pings `peer` until it answers, so that [`Calls::is_silent`] is up to date even while no call to the peer is in
    /// flight. This method does not wake the poller.
    pub fn request_ping(&self, peer: HostId) {
        self.stripe(peer).request_ping(peer, self.clock().now());
    }

    fn wait(&self, timeout: Duration, limit: Duration, is_watched: bool) -> Wait {
        let now = self.clock.now();
        Wait { made_at: now, timeout_nanos: nanos(timeout), limit: now.plus_nanos(nanos(limit)), is_watched }
    }

    fn start(&self, to: HostId, service: Service, payload: Bytes, wait: Wait, group: Option<GroupId>) -> PendingCall {
        let (pending, caller) = Caller::new(group);
        let queued = match payload.len() {
            bytes if bytes > CALL_BYTES_MAX => Err(CallError::TooLarge { bytes }),
            _ => self.stripe(to).call(to, service, payload, &caller, wait),
        };
        match queued {
            Ok(()) => self.signal(),
            Err(error) => caller.resolve(Err(error)),
        }
        pending
    }

    /// Sets the handler of a service, until the host closes. The handler runs on the poller and must not block.
    pub fn serve(&self, service: Service, handler: impl Fn(Request) + Send + Sync + 'static) {
        self.serve_by_group(service, |_| None, handler);
    }

    /// Like [`Calls::serve`], but a request that names a group is handled on that group's step worker.
    pub fn serve_by_group(
        &self,
        service: Service,
        group_of: GroupOf,
        handler: impl Fn(Request) + Send + Sync + 'static,
    ) {
        let handler = Arc::new(Handler { group_of, handle: Box::new(handler) });
        drop(self.with(|state| state.handlers.insert(service as u8, Arc::clone(&handler))));
    }

    /// Polls `task` once on this thread. After that, the poller polls the task whenever it is woken. The task must not
    /// block. If the host has closed, the task is dropped instead.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.poller.spawn(task, TaskKind::Plain);
    }

    /// Like [`Calls::spawn`], for a task that only waits for events. A closing host does not wait for such a task.
    pub fn spawn_listener(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.poller.spawn(task, TaskKind::Listener);
    }

    /// Like [`Calls::spawn`], but the step worker of `group` polls the task. The group need not have a replica on this
    /// host.
    pub fn spawn_for(&self, group: GroupId, task: impl Future<Output = ()> + Send + 'static) {
        self.workers[self.worker_of(group)].spawn(task, TaskKind::Plain);
    }

    /// Like [`Calls::spawn_for`], but the thread that wakes the task also polls it. So results cannot pile up while the
    /// task waits in a queue.
    pub fn spawn_eager(&self, group: GroupId, task: impl Future<Output = ()> + Send + 'static) {
        self.workers[self.worker_of(group)].spawn(task, TaskKind::Eager);
    }

    /// Resolves after `duration` on the host's clock, or fails with [`RequestError::Stopped`] when the host closes.
    pub fn sleep(&self, duration: Duration) -> Pending<()> {
        let (pending, timer) = Pending::single();
        let at = self.clock.now().plus_nanos(nanos(duration));
        let insert = |state: &mut State| {
            state.last_timer += 1;
            state.timers.insert((at, state.last_timer), Arc::clone(&timer));
        };
        match self.with(insert) {
            Some(()) => self.signal(),
            None => timer.fail(0, 1, &RequestError::Stopped),
        }
        pending
    }

    /// Whether the poller has queued work. A driver must check this if its transport cannot wake the poller.
    pub fn has_work(&self) -> bool {
        self.signalled.load(Ordering::SeqCst)
    }

    /// Whether all requests of this host's clients have ended, and the step workers have queued their replies to other
    /// hosts' requests for the poller to send.
    pub fn have_clients_finished(&self) -> bool {
        self.workers.iter().all(|worker| worker.has_finished())
    }

    /// Whether all tasks have finished, except listeners. A host always has some listeners.
    pub fn have_tasks_finished(&self) -> bool {
        self.poller.has_finished() && self.have_clients_finished()
    }

    /// Whether a step worker has handlers or tasks to run.
    pub(crate) fn waits_for(&self, worker: usize) -> bool {
        !self.workers[worker].is_idle()
    }

    /// The handlers and tasks of a step worker, for that worker to run.
    pub(crate) fn runner(&self, worker: usize) -> Runner {
        Runner::new(Arc::clone(&self.workers[worker]))
    }

    fn with<T>(&self, f: impl FnOnce(&mut State) -> T) -> Option<T> {
        self.state.lock().as_mut().map(f)
    }

    fn stripe(&self, peer: HostId) -> &Stripe {
        &self.stripes[peer.0 as usize % self.stripes.len()]
    }

    fn worker_of(&self, group: GroupId) -> usize {
        spread(group) % self.workers.len()
    }

    fn signal(&self) {
        if !self.has_work()
            && !self.signalled.swap(true, Ordering::SeqCst)
            && let Some(transport) = self.transport.upgrade()
        {
            transport.wake();
        }
    }

    /// Returns `None` if a request may begin at once. Otherwise returns a future that resolves to whether the request
    /// may begin.
    fn take_turn(&self, from: HostId, access: Access, wait_max: Duration) -> Option<Pending<bool>> {
        let now = self.clock.now();
        let wait = |peer: &mut Peer, memory: &mut ReplyMemory| {
            (!peer.take_turn(now, access, memory)).then(|| {
                let (pending, turn) = Pending::single();
                peer.wait_for_turn(access, turn, now.plus_nanos(nanos(wait_max)));
                pending
            })
        };
        self.stripe(from).with_memory(from, wait)?.inspect(|_| self.signal())
    }

    /// Queues the reply to a request.
    fn finish(
        &self,
        to: HostId,
        id: CallId,
        request_bytes: usize,
        turn: Option<Access>,
        outcome: Result<Bytes, CallError>,
    ) {
        let reply = |peer: &mut Peer, memory: &mut ReplyMemory| {
            peer.reply(id, request_bytes, turn, outcome, self.reply_bytes_max, memory)
        };
        self.endpoint.iter().for_each(|endpoint| endpoint.release(request_bytes));
        if self.stripe(to).with_memory(to, reply).is_some() {
            self.signal();
        }
    }
}

/// The methods that the poller calls.
impl Calls {
    /// Handles a frame of call records.
    pub(crate) fn receive(self: &Arc<Self>, now: Time, from: HostId, frame: &Bytes) -> Result<(), WireError> {
        let records = CallRecord::decode(frame)?;
        // The poller runs a round after receiving, so work that these records queue need not wake it.
        self.signalled.store(true, Ordering::SeqCst);
        self.deliver(now, from, records);
        Ok(())
    }

    /// Hands each step worker its jobs in one batch, and only then runs the poller's own jobs. This order ensures that
    /// a reply to [`Service::Closing`] resolves only after the peer's earlier requests are queued at the workers.
    fn deliver(self: &Arc<Self>, now: Time, from: HostId, records: Vec<CallRecord>) {
        let mut own = Vec::new();
        let mut shares: Vec<Vec<Job>> = self.workers.iter().map(|_| Vec::new()).collect();
        for (group, job) in records.into_iter().filter_map(|record| self.accept(now, from, record)) {
            group.map_or(&mut own, |group| &mut shares[self.worker_of(group)]).push(job);
        }
        for (worker, jobs) in self.workers.iter().zip(shares).filter(|(_, jobs)| !jobs.is_empty()) {
            worker.queue(jobs);
        }
        own.into_iter().for_each(Job::run);
    }

    /// Updates the peer's state for one received record. Returns the job that remains to be run, if any, and the group
    /// whose step worker should run it.
    fn accept(self: &Arc<Self>, now: Time, from: HostId, record: CallRecord) -> Option<(Option<GroupId>, Job)> {
        let (CallRecord { id, kind, payload }, stripe) = (record, self.stripe(from));
        match kind {
            CallKind::Request { service: PING_SERVICE, .. } => {
                send_control(&*self.transport.upgrade()?, from, id, CallKind::Reply { status: 0 });
            }
            CallKind::Request { service, .. } if service == Service::Closing as u8 => {
                stripe.with_peer(from, |peer| peer.closes(id, now.plus_nanos(CLOSING_NANOS)));
            }
            CallKind::Request { service: PROBE_SERVICE, .. } => {
                let host = self.endpoint.as_ref().map_or(self, Endpoint::host);
                let is_stalled = host.has_stalled_worker.load(Ordering::Relaxed);
                stripe.with_peer(from, |peer| peer.answer_probe(now, id, &payload, is_stalled));
                self.signal();
            }
            CallKind::Request { service, timeout_nanos } => {
                let deadline = now.plus_nanos(timeout_nanos);
                let host = self.endpoint.as_ref().map_or(self, Endpoint::host);
                let handler = host.with(|state| state.handlers.get(&service).cloned())?;
                let is_admitted = stripe.with_peer(from, |peer| peer.admit(id, service, payload.len(), deadline))?
                    & self.endpoint.as_ref().is_none_or(|endpoint| endpoint.admit(payload.len()));
                let request = Request::new(Arc::clone(self), from, id, payload, deadline);
                match handler {
                    _ if request.is_external() && !Endpoint::offers(service) => request.refuse(CallError::Denied),
                    _ if !is_admitted => request.refuse(CallError::Busy),
                    None => request.refuse(CallError::NoService),
                    Some(handler) => {
                        return Some(((handler.group_of)(request.payload()), Job::Request(handler, request)));
                    }
                }
            }
            // Ignore a late reply to a call that an earlier incarnation of this host made.
            CallKind::Reply { .. } if !stripe.has_made(id) => {}
            CallKind::Reply { status } => {
                if let Some(sent_at) = probes::sent_at(id.number) {
                    fail(stripe.with_known(from, |peer| peer.end_lost(sent_at, &payload))?, CallError::Timeout);
                }
                let caller = stripe.with_known(from, |peer| peer.replied(id.number))??;
                return Some((
                    caller.group(),
                    Job::Reply(caller, CallError::from_status(status).map_or(Ok(payload), Err)),
                ));
            }
        }
        None
    }

    /// Calls `listener` for each later connection, until the host closes. The listener runs on the poller and must not
    /// block.
    pub fn on_connect(&self, listener: impl Fn(HostId) + Send + Sync + 'static) {
        self.with(|state| state.on_connect.push(Arc::new(listener)));
    }

    pub(crate) fn set_has_stalled_worker(&self, has_stalled_worker: bool) {
        self.has_stalled_worker.store(has_stalled_worker, Ordering::Relaxed);
    }

    pub(crate) fn connected(&self, peer: HostId) {
        self.stripe(peer).with_known(peer, Peer::connected);
        self.with(|state| state.on_connect.clone()).into_iter().flatten().for_each(|listener| listener(peer));
    }

    /// Fails the calls whose request or reply may have been lost with a connection to `peer`.
    pub(crate) fn disconnected(&self, peer: HostId) {
        fail(self.stripe(peer).with_known(peer, Peer::end_sent).unwrap_or_default(), CallError::Disconnected);
    }

    /// Fires timers, runs woken tasks and sends the queued records. Returns when the next round is due. The round is
    /// needed earlier if [`Calls::has_work`] becomes true. `suspected` lists the peers whose heartbeats have stopped.
    pub(crate) fn round(
        self: &Arc<Self>,
        now: Time,
        transport: &dyn Transport,
        suspected: impl Fn() -> Vec<HostId>,
    ) -> Time {
        self.signalled.store(true, Ordering::SeqCst);
        self.stripes.iter().for_each(|stripe| stripe.ping(now, transport, &suspected));
        self.fire_timers(now);
        self.stripes.iter().for_each(|stripe| stripe.expire(now));
        self.poller.run(|| true);
        // Work that is queued after this point wakes the poller again.
        self.signalled.store(false, Ordering::SeqCst);
        let deliver = |records| self.deliver(now, self.host, records);
        let next = self.stripes.iter().filter_map(|stripe| stripe.flush(now, transport, self.host, deliver)).min();
        if !self.poller.is_idle() {
            self.signalled.store(true, Ordering::SeqCst);
        }
        let timer = self.with(|state| state.timers.first_key_value().map(|((at, _), _)| *at)).flatten();
        next.into_iter().chain(timer).min().unwrap_or(NEVER)
    }

    fn fire_timers(&self, now: Time) {
        let mut due = Vec::new();
        self.with(|state| {
            while let Some(timer) = state.timers.first_entry().filter(|timer| timer.key().0 <= now) {
                due.push(timer.remove());
            }
        });
        due.into_iter().for_each(|timer| timer.complete(0, std::iter::once(Ok(()))));
    }

    /// Fails all calls and timers, and drops the handlers and tasks.
    pub(crate) fn close(&self) {
        let Some(state) = self.state.lock().take() else { return };
        self.stripes.iter().for_each(Stripe::close);
        state.timers.values().for_each(|timer| timer.fail(0, 1, &RequestError::Stopped));
        // An endpoint uses the executors of its host's step workers, and must leave them open for the host.
        let workers = self.workers.iter().filter(|_| self.endpoint.is_none());
        workers.chain([&self.poller]).for_each(|executor| executor.close());
    }
}

impl std::fmt::Debug for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").field("host", &self.host).finish_non_exhaustive()
    }
}

/// A duration in nanoseconds, saturated.
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
