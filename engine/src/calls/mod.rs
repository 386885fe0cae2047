//! Requests and replies between hosts, and the tasks and timers that their services need.
//!
//! Any thread queues calls and replies. The poller sends them in one frame per peer and round, and runs the handlers.
//!
//! Invariants: a request is sent at most once. Every call resolves, and only a reply from the called host with this
//! store, incarnation and number counts. No handler, task or waker is run or dropped while the state is locked.

mod error;
mod linger;
mod peer;
mod pings;
mod request;
mod tasks;

pub use error::CallError;
pub use longboat_transport::wire::CALL_BYTES_MAX;
pub use request::{PendingCall, Request};

use crate::util::NEVER;
use bytes::Bytes;
use linger::Linger;
use longboat_io::Clock;
use longboat_raft::{HostId, StoreId, Time};
use longboat_rsm::{AnyCompletion, Completion, Pending, RequestError, panic_text};
use longboat_transport::wire::{CallId, CallKind, CallRecord, WireError};
use longboat_transport::{Lane, Sent, Transport};
use parking_lot::Mutex;
use peer::{Caller, Peer};
use pings::{PING_NANOS, PING_SERVICE};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tasks::{Task, Tasks};

/// A frame ends at this size, so that the transport can refuse part of a backlog and appends can interleave.
const FRAME_BYTES: usize = 1 << 20;
/// The minimum interval between scans for expired calls, and between attempts to send a reply.
const TICK_NANOS: u64 = 10_000_000;
/// How long a reply waits for its connection, which may be established later than the request's.
const REPLY_WAIT_NANOS: u64 = 1_000_000_000;
/// The most bytes of such replies per host.
const DELAYED_BYTES_MAX: usize = 64 << 20;

/// How long a closing host gets no client calls, unless it reconnects.
const CLOSING_NANOS: u64 = 5_000_000_000;

/// The services that a host can offer. The numbers are part of the wire format.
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

type Handler = Arc<dyn Fn(Request) + Send + Sync>;

/// The calls of one host, in both directions.
pub struct Calls {
    host: HostId,
    store: StoreId,
    incarnation: u64,
    clock: Arc<dyn Clock>,
    transport: Weak<dyn Transport>,
    /// Whether the poller has been woken for queued work.
    signalled: AtomicBool,
    /// Whether any peer was silent at the last ping.
    has_silent: AtomicBool,
    /// `None` once the host has closed.
    state: Mutex<Option<State>>,
}

#[derive(Default)]
struct State {
    /// The last number given to a call or timer.
    number: u64,
    handlers: BTreeMap<u8, Handler>,
    on_connect: Vec<Arc<dyn Fn(HostId) + Send + Sync>>,
    peers: BTreeMap<HostId, Peer>,
    /// When to scan for expired calls.
    expire_at: Option<Time>,
    /// When to ping the peers that have not replied.
    ping_at: Option<Time>,
    timers: BTreeMap<(Time, u64), Arc<Completion<()>>>,
    linger: Linger,
    tasks: Tasks,
    ready: Vec<Arc<Task>>,
    /// Frames of replies that the transport refused, with the time at which they are dropped.
    delayed: Vec<(HostId, Bytes, Time)>,
    delayed_bytes: usize,
    resend_at: Time,
}

impl Calls {
    pub(crate) fn new(
        (host, store, incarnation): (HostId, StoreId, u64),
        clock: Arc<dyn Clock>,
        transport: Weak<dyn Transport>,
    ) -> Arc<Self> {
        let (signalled, state) = (AtomicBool::new(false), Mutex::new(Some(State::default())));
        Arc::new(Self {
            host,
            store,
            incarnation,
            clock,
            transport,
            signalled,
            has_silent: AtomicBool::new(false),
            state,
        })
    }

    /// Sends a request to `service` on the host `to`, which may be this one. Never blocks and never retries.
    pub fn call(&self, to: HostId, service: Service, payload: Bytes, timeout: Duration) -> PendingCall {
        self.start(to, service, payload, timeout, false)
    }

    /// Like [`Calls::call`], but fails with [`CallError::Disconnected`] if the host stops answering pings, which takes
    /// about a second. The request may still run there afterwards.
    pub fn call_watched(&self, to: HostId, service: Service, payload: Bytes, timeout: Duration) -> PendingCall {
        self.start(to, service, payload, timeout, to != self.host)
    }

    /// Asks the peers whose clients use this host to stop. Each reply follows that peer's last request, so no request is
    /// in transit when the connections close, and no outcome is unknown.
    pub fn announce_closing(&self, timeout: Duration) -> Vec<PendingCall> {
        let users = |state: &mut State| {
            let users = state.peers.iter().filter(|(host, peer)| peer.has_clients() && **host != self.host);
            users.map(|(host, _)| *host).collect::<Vec<_>>()
        };
        let users = self.with(users).into_iter().flatten();
        users.map(|to| self.call(to, Service::Closing, Bytes::new(), timeout)).collect()
    }

    /// Whether the peer has stopped answering pings. Calls to it then fail with [`CallError::Unreachable`].
    pub(crate) fn is_silent(&self, peer: HostId) -> bool {
        self.has_silent.load(Ordering::Relaxed)
            && self.with(|state| state.peers.get(&peer).is_some_and(Peer::is_silent)).unwrap_or(false)
    }

    fn start(&self, to: HostId, service: Service, payload: Bytes, timeout: Duration, is_watched: bool) -> PendingCall {
        let (pending, caller) = Pending::single();
        let (bytes, timeout_nanos, now) = (payload.len(), nanos(timeout), self.clock.now());
        let deadline = now.plus_nanos(timeout_nanos);
        let queue = |state: &mut State| {
            if bytes > CALL_BYTES_MAX {
                return Err(CallError::TooLarge { bytes });
            }
            state.number += 1;
            let id = CallId { store: self.store, incarnation: self.incarnation, number: state.number };
            let kind = CallKind::Request { service: service as u8, timeout_nanos };
            state.expire_at = Some(state.expire_at.map_or(deadline, |at| at.min(deadline)));
            let peer = state.peers.entry(to).or_default();
            if service == Service::Client && peer.is_closing(now) {
                return Err(CallError::Unreachable);
            }
            peer.call(CallRecord { id, kind, payload }, &caller, deadline, is_watched)?;
            if is_watched {
                state.ping_at.get_or_insert(now.plus_nanos(PING_NANOS));
            }
            Ok(service == Service::Client && state.linger.admits())
        };
        match self.with(queue).unwrap_or(Err(CallError::Closed)) {
            // It lingers until the next round.
            Ok(true) => {}
            Ok(false) => self.signal(),
            Err(error) => fail([caller], error),
        }
        PendingCall(pending)
    }

    /// Sets the handler of a service, until the host closes. It runs on the poller and must not block.
    pub fn serve(&self, service: Service, handler: impl Fn(Request) + Send + Sync + 'static) {
        let handler: Handler = Arc::new(handler);
        drop(self.with(|state| state.handlers.insert(service as u8, Arc::clone(&handler))));
    }

    /// Polls `task` on this thread, and from then on the poller whenever it is woken. It must not block. After the host
    /// has closed, it is dropped instead.
    pub fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        let task = Task::new(Arc::clone(self), task);
        task.run();
        if self.with(|state| state.tasks.add(&task)).is_none() {
            task.cancel();
        }
    }

    /// Resolves after `duration` on the host's clock, or fails with [`RequestError::Stopped`] when the host closes.
    pub fn sleep(&self, duration: Duration) -> Pending<()> {
        let (pending, timer) = Pending::single();
        let at = self.clock.now().plus_nanos(nanos(duration));
        let insert = |state: &mut State| {
            state.number += 1;
            state.timers.insert((at, state.number), Arc::clone(&timer));
        };
        match self.with(insert) {
            Some(()) => self.signal(),
            None => timer.fail(0, 1, &RequestError::Stopped),
        }
        pending
    }

    /// Whether the poller needs a round. For drivers whose transport cannot be woken.
    pub fn has_work(&self) -> bool {
        self.signalled.load(Ordering::SeqCst)
    }

    fn with<T>(&self, f: impl FnOnce(&mut State) -> T) -> Option<T> {
        self.state.lock().as_mut().map(f)
    }

    fn signal(&self) {
        if !self.has_work()
            && !self.signalled.swap(true, Ordering::SeqCst)
            && let Some(transport) = self.transport.upgrade()
        {
            transport.wake();
        }
    }

    fn schedule(&self, task: &Arc<Task>) {
        if self.with(|state| state.ready.push(Arc::clone(task))).is_some() {
            self.signal();
        }
    }

    /// Queues the reply to a request.
    fn finish(&self, to: HostId, id: CallId, request_bytes: usize, outcome: Result<Bytes, CallError>) {
        if self.with(|state| state.peers.entry(to).or_default().reply(id, request_bytes, outcome)).is_some() {
            self.signal();
        }
    }
}

/// The poller's side.
impl Calls {
    /// Handles a frame of call records.
    pub(crate) fn receive(self: &Arc<Self>, now: Time, from: HostId, frame: &Bytes) -> Result<(), WireError> {
        let records = CallRecord::decode(frame)?;
        // A round follows, so the work that this causes needs no wakeup.
        self.signalled.store(true, Ordering::SeqCst);
        records.into_iter().for_each(|record| self.deliver(now, from, record));
        Ok(())
    }

    fn deliver(self: &Arc<Self>, now: Time, from: HostId, CallRecord { id, kind, payload }: CallRecord) {
        match kind {
            CallKind::Request { service: PING_SERVICE, .. } => {
                if let Some(transport) = self.transport.upgrade() {
                    send_control(&*transport, from, id, CallKind::Reply { status: 0 });
                }
            }
            CallKind::Request { service, .. } if service == Service::Closing as u8 => {
                self.with(|state| state.peers.entry(from).or_default().closes(id, now.plus_nanos(CLOSING_NANOS)));
            }
            CallKind::Request { service, timeout_nanos } => {
                let admit = |state: &mut State| match state.peers.entry(from).or_default().admit(service, payload.len())
                {
                    true => state.handlers.get(&service).cloned().ok_or(CallError::NoService),
                    false => Err(CallError::Busy),
                };
                let Some(handler) = self.with(admit) else { return };
                let request = Request::new(Arc::clone(self), from, id, payload, now.plus_nanos(timeout_nanos));
                let handler = match handler {
                    Ok(handler) => handler,
                    Err(error) => return request.refuse(error),
                };
                if let Err(panic) = catch_unwind(AssertUnwindSafe(|| handler(request))) {
                    tracing::error!(service, reason = panic_text(&*panic), "a call handler panicked");
                }
            }
            CallKind::Reply { status } if (id.store, id.incarnation) == (self.store, self.incarnation) => {
                if let Some(caller) = self.with(|state| state.peers.get_mut(&from)?.replied(id.number)).flatten() {
                    caller.complete(0, std::iter::once(Ok(CallError::from_status(status).map_or(Ok(payload), Err))));
                }
            }
            // A late reply to an earlier incarnation.
            CallKind::Reply { .. } => {}
        }
    }

    fn end(&self, peer: HostId, number: u64) -> Option<Caller> {
        self.with(|state| state.peers.get_mut(&peer)?.end(number))?
    }

    /// Calls `listener` for each later connection, until the host closes. It runs on the poller and must not block.
    pub fn on_connect(&self, listener: impl Fn(HostId) + Send + Sync + 'static) {
        self.with(|state| state.on_connect.push(Arc::new(listener)));
    }

    fn reset_pings(&self, peer: HostId) {
        self.with(|state| state.peers.get_mut(&peer).map(Peer::reset_pings));
    }

    pub(crate) fn connected(&self, peer: HostId) {
        self.with(|state| state.peers.get_mut(&peer).map(Peer::connected));
        self.with(|state| state.on_connect.clone()).into_iter().flatten().for_each(|listener| listener(peer));
    }

    /// Fails the calls whose request or reply may have been lost with a connection to `peer`.
    pub(crate) fn disconnected(&self, peer: HostId) {
        let sent = self.with(|state| state.peers.get_mut(&peer).map(Peer::end_sent));
        fail(sent.flatten().unwrap_or_default(), CallError::Disconnected);
    }

    /// Fires timers, runs woken tasks and sends what is queued. Returns when the next round is due, unless
    /// [`Calls::has_work`] calls for one earlier. `suspected` lists the peers whose heartbeats have stopped.
    pub(crate) fn round(
        self: &Arc<Self>,
        now: Time,
        transport: &dyn Transport,
        suspected: impl FnOnce() -> Vec<HostId>,
    ) -> Time {
        self.signalled.store(true, Ordering::SeqCst);
        if self.with(|state| state.ping_at.take_if(|at| *at <= now)).flatten().is_some() {
            self.ping(now, transport, &suspected());
        }
        self.expire(now);
        self.with(|state| std::mem::take(&mut state.ready)).into_iter().flatten().for_each(|task| task.run());
        // Whatever is queued from here on signals again.
        self.signalled.store(false, Ordering::SeqCst);
        self.resend_replies(now, transport);
        let mut linger_at = None;
        let take = |state: &mut State| {
            linger_at = state.linger.renew(now, state.peers.values().map(Peer::client_calls).sum());
            let unsent = state.peers.iter_mut().map(|(host, peer)| (*host, peer.take_unsent()));
            unsent.filter(|(_, records)| !records.is_empty()).collect::<Vec<_>>()
        };
        for (to, records) in self.with(take).into_iter().flatten() {
            if to == self.host {
                records.into_iter().for_each(|record| self.deliver(now, to, record));
            } else {
                frames(&records).for_each(|records| self.send(now, transport, to, records));
            }
        }
        let next = |state: &mut State| {
            if !state.ready.is_empty() {
                self.signalled.store(true, Ordering::SeqCst);
            }
            let timer = state.timers.first_key_value().map(|((at, _), _)| *at);
            let resend = (!state.delayed.is_empty()).then_some(state.resend_at);
            [timer, resend, linger_at, state.expire_at, state.ping_at].into_iter().flatten().min()
        };
        self.with(next).flatten().unwrap_or(NEVER)
    }

    /// Pings the peers that have not replied, and fails the watched calls to the silent ones.
    fn ping(&self, now: Time, transport: &dyn Transport, suspected: &[HostId]) {
        let (mut pinged, mut ended) = (Vec::new(), Vec::new());
        self.with(|state| {
            for (host, peer) in &mut state.peers {
                pinged.extend(peer.tick(suspected.contains(host), &mut ended).then_some(*host));
            }
            self.has_silent.store(state.peers.values().any(Peer::is_silent), Ordering::Relaxed);
            if !pinged.is_empty() || state.peers.values().any(Peer::has_watched_calls) {
                state.ping_at = Some(now.plus_nanos(PING_NANOS));
            }
        });
        // No call has the number 0.
        let id = CallId { store: self.store, incarnation: self.incarnation, number: 0 };
        let ping = CallKind::Request { service: PING_SERVICE, timeout_nanos: 0 };
        for to in pinged {
            if send_control(transport, to, id, ping) == Sent::Unreachable {
                self.reset_pings(to);
            }
        }
        fail(ended, CallError::Disconnected);
    }

    fn expire(&self, now: Time) {
        let (mut timers, mut callers) = (Vec::new(), Vec::new());
        self.with(|state| {
            while let Some(timer) = state.timers.first_entry().filter(|timer| timer.key().0 <= now) {
                timers.push(timer.remove());
            }
            if state.expire_at.is_some_and(|at| at <= now) {
                let mut next = NEVER;
                for (ended, deadline) in state.peers.values_mut().map(|peer| peer.end_due(now)) {
                    callers.extend(ended);
                    next = next.min(deadline);
                }
                state.expire_at = (next != NEVER).then(|| next.max(now.plus_nanos(TICK_NANOS)));
            }
        });
        timers.into_iter().for_each(|timer| timer.complete(0, std::iter::once(Ok(()))));
        fail(callers, CallError::Timeout);
    }

    /// Sends one frame. If the transport refuses it, its requests fail and its replies are kept for a while.
    fn send(&self, now: Time, transport: &dyn Transport, to: HostId, records: &[CallRecord]) {
        let error = match transport.send(to, Lane::Bulk, &[CallRecord::encode(records)]) {
            Sent::Queued => return,
            Sent::Full => CallError::Busy,
            Sent::Unreachable if transport.peer_level(to) == Some(0) => CallError::OlderBuild,
            Sent::Unreachable => CallError::Unreachable,
        };
        let (requests, replies): (Vec<_>, Vec<_>) =
            records.iter().cloned().partition(|record| matches!(record.kind, CallKind::Request { .. }));
        fail(requests.iter().filter_map(|request| self.end(to, request.id.number)), error);
        if !replies.is_empty() {
            self.delay(now, (to, CallRecord::encode(&replies), now.plus_nanos(REPLY_WAIT_NANOS)));
        }
    }

    fn delay(&self, now: Time, delayed: (HostId, Bytes, Time)) {
        self.with(|state| {
            if state.delayed.is_empty() {
                state.resend_at = now.plus_nanos(TICK_NANOS);
            }
            if state.delayed_bytes + delayed.1.len() <= DELAYED_BYTES_MAX {
                state.delayed_bytes += delayed.1.len();
                state.delayed.push(delayed);
            }
        });
    }

    fn resend_replies(&self, now: Time, transport: &dyn Transport) {
        let take_due = |state: &mut State| {
            (state.resend_at <= now).then(|| {
                state.delayed_bytes = 0;
                std::mem::take(&mut state.delayed)
            })
        };
        for (to, frame, until) in self.with(take_due).flatten().into_iter().flatten() {
            if transport.send(to, Lane::Bulk, std::slice::from_ref(&frame)) != Sent::Queued && now < until {
                self.delay(now, (to, frame, until));
            }
        }
    }

    /// Fails all calls and timers, and drops the handlers and tasks.
    pub(crate) fn close(&self) {
        let Some(mut state) = self.state.lock().take() else { return };
        state.peers.values_mut().for_each(|peer| fail(peer.end_due(NEVER).0, CallError::Closed));
        state.timers.values().for_each(|timer| timer.fail(0, 1, &RequestError::Stopped));
        state.tasks.cancel();
    }
}

impl std::fmt::Debug for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").field("host", &self.host).finish_non_exhaustive()
    }
}

fn fail(callers: impl IntoIterator<Item = Caller>, error: CallError) {
    callers.into_iter().for_each(|caller| caller.complete(0, std::iter::once(Ok(Err(error)))));
}

/// Sends a ping or its reply, on the lane that a backlog does not delay.
fn send_control(transport: &dyn Transport, to: HostId, id: CallId, kind: CallKind) -> Sent {
    transport.send(to, Lane::Control, &[CallRecord::encode(&[CallRecord { id, kind, payload: Bytes::new() }])])
}

/// Divides records into frames.
fn frames(mut records: &[CallRecord]) -> impl Iterator<Item = &[CallRecord]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let is_full = |record: &CallRecord| {
            bytes += record.encoded_len();
            bytes >= FRAME_BYTES
        };
        let count = records.iter().position(is_full).map_or(records.len(), |last| last + 1);
        records.split_off(..count).filter(|frame| !frame.is_empty())
    })
}

/// A duration in nanoseconds, saturated.
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
