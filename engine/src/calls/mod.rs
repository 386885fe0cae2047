//! Requests and replies between hosts, and the tasks and timers that their services need.
//!
//! Any thread queues calls and replies. The poller sends them in one frame per peer and round, and runs the handlers.
//!
//! Invariants: a request is sent at most once. Every call resolves, and only a reply from the called host with this
//! store, incarnation and number counts. No handler, task or waker is run or dropped while the state is locked.
//!
//! A full link holds replies back (`backlog`), and then the requests that would make more (`turns`).

mod backlog;
mod error;
mod linger;
mod peer;
mod pings;
mod request;
mod tasks;
mod turns;

pub use error::CallError;
pub use longboat_transport::wire::CALL_BYTES_MAX;
pub use request::{PendingCall, Request};
pub use turns::Access;

use crate::util::NEVER;
use bytes::Bytes;
use linger::Linger;
use longboat_io::Clock;
use longboat_raft::{HostId, StoreId, Time};
use longboat_rsm::{AnyCompletion, Completion, Pending, RequestError, panic_text};
use longboat_transport::wire::{CallId, CallKind, CallRecord, WireError};
use longboat_transport::{Lane, Sent, Transport};
use parking_lot::Mutex;
use peer::{Caller, Peer, Wait};
use pings::{PING_NANOS, PING_SERVICE};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tasks::{Task, Tasks};

/// The unsent replies that may wait for a peer, however little memory the host has.
const REPLY_BYTES_MIN: usize = 256 << 20;
/// A reply of this size is announced on the control lane, so that its caller does not take a slow link for a loss.
const ANNOUNCED_BYTES: usize = 256 << 10;
/// The status of that announcement, and the feature level that understands it.
const ANNOUNCED: u8 = 5;
const ANNOUNCED_LEVEL: u32 = 3;
/// A frame ends at this size, so that the transport can refuse part of a backlog and appends can interleave.
const FRAME_BYTES: usize = 1 << 20;
/// The minimum interval between scans for expired calls, and between attempts to send a reply.
const TICK_NANOS: u64 = 10_000_000;
/// The minimum interval between two warnings about replies that were not sent.
const WARNING_NANOS: u64 = 30_000_000_000;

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
    /// The most bytes of unsent replies per peer. Requests that take turns reach it only if their replies grow suddenly.
    reply_bytes_max: usize,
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
    /// When to offer the refused replies to the transport again.
    resend_at: Time,
    warn_at: Time,
}

impl Calls {
    pub(crate) fn new(
        (host, store, incarnation): (HostId, StoreId, u64),
        clock: Arc<dyn Clock>,
        transport: Weak<dyn Transport>,
        memory_bytes_max: u64,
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
            reply_bytes_max: usize::try_from(memory_bytes_max.saturating_mul(2))
                .unwrap_or(usize::MAX)
                .max(REPLY_BYTES_MIN),
            state,
        })
    }

    /// Sends a request to `service` on the host `to`, which may be this one. Never blocks and never retries.
    pub fn call(&self, to: HostId, service: Service, payload: Bytes, timeout: Duration) -> PendingCall {
        self.start(to, service, payload, [timeout; 2], false)
    }

    /// Like [`Calls::call`], but fails with [`CallError::Disconnected`] if the host stops answering pings, which takes
    /// about a second. The request may still run there afterwards.
    pub fn call_watched(&self, to: HostId, service: Service, payload: Bytes, timeout: Duration) -> PendingCall {
        self.call_attempt(to, service, payload, timeout, timeout)
    }

    /// Like [`Calls::call_watched`], for a request that is repeated after `timeout`. While the link from the host is
    /// congested, the reply is more likely queued than lost, so the call then waits for up to `limit`.
    pub fn call_attempt(
        &self,
        to: HostId,
        service: Service,
        payload: Bytes,
        timeout: Duration,
        limit: Duration,
    ) -> PendingCall {
        self.start(to, service, payload, [timeout, limit], to != self.host)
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

    fn start(
        &self,
        to: HostId,
        service: Service,
        payload: Bytes,
        [timeout, limit]: [Duration; 2],
        is_watched: bool,
    ) -> PendingCall {
        let (pending, caller) = Pending::single();
        let (bytes, timeout_nanos, now) = (payload.len(), nanos(timeout), self.clock.now());
        let deadline = now.plus_nanos(timeout_nanos);
        let wait = Wait { made_at: now, timeout_nanos, limit: now.plus_nanos(nanos(limit)) };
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
            peer.call(CallRecord { id, kind, payload }, &caller, wait, is_watched)?;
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

    /// Returns `None` if a request may begin at once, and otherwise whether it may later.
    fn take_turn(&self, from: HostId, access: Access, deadline: Time) -> Option<Pending<bool>> {
        let now = self.clock.now();
        let wait = |state: &mut State| {
            let peer = state.peers.entry(from).or_default();
            (!peer.take_turn(now, access)).then(|| {
                let (pending, turn) = Pending::single();
                peer.wait_for_turn(access, turn, now.plus_nanos(deadline.nanos_since(now) / 2));
                pending
            })
        };
        self.with(wait)?.inspect(|_| self.signal())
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
        if self
            .with(|state| {
                state.peers.entry(to).or_default().reply(id, request_bytes, turn, outcome, self.reply_bytes_max)
            })
            .is_some()
        {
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
            // A late reply to an earlier incarnation.
            CallKind::Reply { .. } if (id.store, id.incarnation) != (self.store, self.incarnation) => {}
            CallKind::Reply { status: ANNOUNCED } => {
                self.with(|state| state.peers.get_mut(&from).map(|peer| peer.announced(id.number)));
            }
            CallKind::Reply { status } => {
                let replied = |state: &mut State| state.peers.get_mut(&from)?.replied(now, id.number, payload.len());
                if let Some(caller) = self.with(replied).flatten() {
                    caller.complete(0, std::iter::once(Ok(CallError::from_status(status).map_or(Ok(payload), Err))));
                }
            }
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
        self.decide_turns(now);
        let next = |state: &mut State| {
            if !state.ready.is_empty() {
                self.signalled.store(true, Ordering::SeqCst);
            }
            let timer = state.timers.first_key_value().map(|((at, _), _)| *at);
            let resend = state.peers.values().any(Peer::is_waiting).then_some(state.resend_at);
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

    /// Sends one frame. If the transport refuses it, its requests fail and its replies join the backlog.
    fn send(&self, now: Time, transport: &dyn Transport, to: HostId, records: &[CallRecord]) {
        let is_large = |record: &&CallRecord| record.payload.len() >= ANNOUNCED_BYTES;
        for reply in records.iter().filter(is_large).filter(|record| matches!(record.kind, CallKind::Reply { .. })) {
            if transport.peer_level(to) >= Some(ANNOUNCED_LEVEL) {
                send_control(transport, to, reply.id, CallKind::Reply { status: ANNOUNCED });
            }
        }
        let frame = CallRecord::encode(records);
        let sent = transport.send(to, Lane::Bulk, std::slice::from_ref(&frame));
        let error = match sent {
            Sent::Queued => return,
            Sent::Full => CallError::Busy,
            Sent::Unreachable if transport.peer_level(to) == Some(0) => CallError::OlderBuild,
            Sent::Unreachable => CallError::Unreachable,
        };
        let (requests, replies): (Vec<_>, Vec<_>) =
            records.iter().cloned().partition(|record| matches!(record.kind, CallKind::Request { .. }));
        fail(requests.iter().filter_map(|request| self.end(to, request.id.number)), error);
        if !replies.is_empty() {
            let frame = if requests.is_empty() { frame } else { CallRecord::encode(&replies) };
            self.with(|state| state.peers.entry(to).or_default().backlog.push(now, frame, sent));
        }
    }

    fn resend_replies(&self, now: Time, transport: &dyn Transport) {
        let due = |state: &mut State| {
            (state.resend_at <= now).then(|| {
                state.resend_at = now.plus_nanos(TICK_NANOS);
                let waiting = state.peers.iter().filter(|(_, peer)| peer.backlog.bytes() > 0);
                waiting.map(|(host, _)| *host).collect::<Vec<_>>()
            })
        };
        for to in self.with(due).flatten().into_iter().flatten() {
            while let Some(frame) = self.with(|state| state.peers.get(&to)?.backlog.first()).flatten() {
                let sent = transport.send(to, Lane::Bulk, &[frame]);
                let dropped = self.with(|state| state.peers.entry(to).or_default().backlog.attempted(now, sent));
                match (sent, dropped.unwrap_or(0)) {
                    (Sent::Queued, _) => continue,
                    (_, 0) => {}
                    (Sent::Full, frames) => tracing::warn!(host = %to, frames, "dropped replies: the link takes none"),
                    (_, frames) => tracing::debug!(host = %to, frames, "dropped replies: the host is not connected"),
                }
                break;
            }
        }
    }

    /// Begins or refuses the requests that wait for their turn, and reports the replies that did not fit.
    fn decide_turns(&self, now: Time) {
        let (mut decided, mut replaced) = (Vec::new(), Vec::new());
        self.with(|state| {
            for (host, peer) in &mut state.peers {
                peer.decide_turns(now, &mut decided);
                if peer.replaced_replies > 0 && state.warn_at <= now {
                    state.warn_at = now.plus_nanos(WARNING_NANOS);
                    replaced.push((*host, std::mem::take(&mut peer.replaced_replies)));
                }
            }
        });
        decided.into_iter().for_each(|(turn, may_begin)| turn.complete(0, std::iter::once(Ok(may_begin))));
        for (host, replies) in replaced {
            tracing::warn!(%host, replies, "too many replies wait for the link; sent errors in place of further ones");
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
