//! Outbound connections, which send frames: one per peer and lane.
//!
//! Any thread writes directly to the socket under the lane's lock. Unwritten bytes wait in a bounded queue, which the
//! polling thread flushes. Only the polling thread opens and closes connections; a sender whose write fails sets
//! [`Link::Broken`] and wakes it.
//!
//! A *renewal* replaces a working connection without losing frames. New frames are buffered until the peer has read the
//! old connection to its end and the new connection is up.
//!
//! Invariant: no write bypasses a non-empty queue, so frames stay in order.

use super::faults::{Contact, Failure};
use super::frame::{FRAME_HEADER_BYTES, FrameHeader};
use super::hello::{Greeting, HELLO_BYTES_MAX, HELLO_ENVELOPE_BYTES, Hello, HelloError, Process};
use super::sockets::{Connection, EventFlags};
use super::stall::{Action, RECEIPT_BYTES, RENEWAL_REQUEST, StallDetector};
use super::tls::{Direction, Refusal, Session};
use super::{Shared, token};
use crate::counters::bump;
use crate::discovery::codec::is_gossip;
use crate::{Lane, Sent};
use bytes::{Buf, Bytes, BytesMut};
use longboat_raft::{HostId, Rng};
use parking_lot::Mutex;
use rustix::io::Errno;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The most buffers that one vectored write accepts (`UIO_MAXIOV` of Linux).
const VECTORS_MAX: usize = 1024;
/// A connection that lasts less than this counts as a failed attempt, which prevents a reconnect loop.
const LIVED: Duration = Duration::from_secs(1);

/// How long new frames are buffered while a connection is being replaced, waiting for the peer to confirm that it has
/// read all of the old connection. After this time the frames are dropped. A receipt may be late by two receipt
/// intervals.
const DRAIN: Duration = Duration::from_millis(500);

/// The outbound connections to one host.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) host: HostId,
    /// A connection per lane, and then the probe. The probe is a connection that ends with its handshake and is not
    /// retried.
    pub(super) links: [Mutex<Outbound>; Self::LINKS],
    pub(super) contact: Mutex<Contact>,
}

impl Peer {
    const PROBE: usize = Lane::ALL.len();
    pub(super) const LINKS: usize = Self::PROBE + 1;

    /// `index` is the peer's position in the table of peers.
    pub(super) fn new(shared: &Shared, host: HostId, index: usize) -> Self {
        let links = std::array::from_fn(|link| Mutex::new(Outbound::new(shared, host, index * Self::LINKS + link)));
        Self { host, links, contact: Mutex::default() }
    }

    /// The feature level of the host at the registered address, while it is connected.
    pub(super) fn level(&self) -> Option<u32> {
        match &self.links[Lane::Control as usize].lock().link {
            Link::Up { greeting, .. } => Some(greeting.level),
            _ => None,
        }
    }

    pub(super) fn lanes(&self) -> &[Mutex<Outbound>] {
        &self.links[..Self::PROBE]
    }

    /// The process at the registered address, if a lane is connected to it.
    pub(super) fn connected_to(&self) -> Option<Process> {
        self.lanes().iter().find_map(|lane| lane.lock().connected_to())
    }

    /// The process at the registered address, if the control lane is connected to it and not stalled.
    pub(super) fn responsive(&self) -> Option<Process> {
        let control = self.links[Lane::Control as usize].lock();
        control.connected_to().filter(|_| !control.stall.is_stalled())
    }

    /// Whether the bulk lane is connected and carries gossip.
    pub(super) fn gossips(&self) -> bool {
        matches!(&self.links[Lane::Bulk as usize].lock().link, Link::Up { greeting, .. } if greeting.gossips)
    }

    /// See [`Transport::is_bulk_clear`](crate::Transport::is_bulk_clear).
    pub(super) fn is_bulk_clear(&self) -> bool {
        let bulk = self.links[Lane::Bulk as usize].lock();
        matches!(bulk.link, Link::Up { .. }) && bulk.queue.is_empty() && bulk.stall.is_clear()
    }

    /// Asks which process answers at the registered address now, without disturbing the lanes.
    pub(super) fn probe(&self, shared: &Shared, now: Instant) {
        self.links[Self::PROBE].lock().want(now);
        shared.call_poller();
    }

    /// Probes the peer if a lane has stalled, and redials if the lane is still stalled after the peer has answered the
    /// probe. Returns whether a connection was lost.
    pub(super) fn check(&self, shared: &Shared, now: Instant) -> bool {
        let mut lost = false;
        match self.lanes().iter().map(|lane| lane.lock().check()).max() {
            Some(Action::Probe) => {
                // An earlier probe may have hung too.
                self.links[Self::PROBE].lock().close();
                self.probe(shared, now);
            }
            Some(Action::Redial) => {
                tracing::warn!(host = self.host.0, "connection hung although the peer accepts new ones; reconnecting");
                // Idle lanes have probably hung too, and each would cause another delay on its next use.
                for mut lane in self.lanes().iter().map(Mutex::lock).filter(|lane| lane.stall.is_quiet()) {
                    lost |= lane.redial(now) == Change::Lost;
                }
                shared.call_poller();
            }
            _ => {}
        }
        lost
    }
}

#[derive(Debug)]
enum Link {
    /// No connection has been requested yet.
    Idle,
    /// The next connection attempt is due at `until`.
    Waiting { until: Instant },
    /// The connect is under way.
    Connecting { socket: Box<dyn Connection>, deadline: Instant },
    /// The handshake was sent; waiting for the reply.
    Greeting { socket: Box<dyn Connection>, deadline: Instant },
    /// Frames may be sent.
    Up { socket: Box<dyn Connection>, greeting: Greeting, since: Instant },
    /// The connection is being replaced, and waits for the peer to confirm that it has read everything sent.
    Draining { socket: Box<dyn Connection>, since: Instant, deadline: Instant },
    /// A write failed, and the polling thread has not handled it yet.
    Broken { since: Instant },
}

/// The frames that are buffered while a connection is being replaced. They are limited to the size of the send queue.
#[derive(Debug)]
struct Backlog {
    /// The peer process that the frames are for.
    process: Process,
    frames: Vec<Vec<Bytes>>,
    bytes: usize,
}

/// The effect of an event or timer on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Nothing.
    None,
    /// The next deadline changed.
    Rescheduled,
    /// The connection that was dialled at this time is up.
    Connected(Greeting, Instant),
    /// This process has answered a probe.
    Probed(Process),
    /// An established connection was lost.
    Lost,
}

/// One lane's connection to one host.
#[derive(Debug)]
pub(super) struct Outbound {
    host: HostId,
    lane: Lane,
    /// Identifies this lane in socket events, together with `generation`.
    slot: usize,
    /// Increases with every new socket, so that events of earlier sockets can be recognized.
    generation: u32,
    link: Link,
    address: Option<SocketAddr>,
    queue: VecDeque<Bytes>,
    queue_bytes: usize,
    queue_bytes_max: usize,
    /// The frames that wait for the new connection. Present only while the connection is being replaced.
    backlog: Option<Backlog>,
    /// The bytes received so far of an incomplete handshake reply or receipt.
    received: BytesMut,
    stall: StallDetector,
    /// Attempts that failed in a row.
    failed: u32,
    /// The outcome of the last attempt, if it failed.
    pub(super) failure: Option<Failure>,
    bytes_sent: u64,
    rng: Rng,
}

impl Outbound {
    fn new(shared: &Shared, host: HostId, slot: usize) -> Self {
        let lane = Lane::ALL.get(slot % Peer::LINKS).copied().unwrap_or(Lane::Control);
        let config = &shared.config;
        let queue_bytes_max = match lane {
            Lane::Control => config.control_queue_bytes_max,
            Lane::Bulk => config.bulk_queue_bytes_max,
            Lane::Snapshot => config.snapshot_queue_bytes_max,
        };
        Self {
            host,
            lane,
            slot,
            generation: 0,
            link: Link::Idle,
            address: None,
            queue: VecDeque::new(),
            queue_bytes: 0,
            queue_bytes_max,
            backlog: None,
            received: BytesMut::new(),
            stall: StallDetector::default(),
            failed: 0,
            failure: None,
            bytes_sent: 0,
            rng: Rng::new(
                config.seed ^ host.0.rotate_left(17) ^ (lane as u64) << 56 ^ config.host_id.0.rotate_left(40),
            ),
        }
    }

    /// Sends a frame of `len` bytes, or says why not. Never blocks.
    pub(super) fn send(&mut self, shared: &Shared, parts: &[Bytes], len: usize) -> Sent {
        self.send_after(shared, &[], parts, len)
    }

    /// Like [`Outbound::send`], with the small frames `before` in the same write.
    pub(super) fn send_after(&mut self, shared: &Shared, mut before: &[Bytes], parts: &[Bytes], len: usize) -> Sent {
        // Write directly only if the link is up and its queue is empty. Otherwise each frame may need to be queued or
        // dropped.
        let is_direct = self.queue.is_empty() && matches!(self.link, Link::Up { .. });
        if !is_direct {
            for frame in std::mem::take(&mut before) {
                self.send(shared, std::slice::from_ref(frame), frame.len());
            }
        }
        let Link::Up { socket, greeting, since } = &self.link else {
            if let Some(backlog) = &mut self.backlog {
                if backlog.bytes > 0 && backlog.bytes + FRAME_HEADER_BYTES + len > self.queue_bytes_max {
                    bump(&shared.counters.dropped_full);
                    return Sent::Full;
                }
                backlog.bytes += FRAME_HEADER_BYTES + len;
                backlog.frames.push(parts.to_vec());
                return Sent::Queued;
            }
            if matches!(self.link, Link::Idle) {
                self.want(shared.sockets.now());
                shared.call_poller();
            }
            bump(&shared.counters.dropped_unreachable);
            return Sent::Unreachable;
        };
        let total = FRAME_HEADER_BYTES + len;
        if !self.queue.is_empty() && self.queue_bytes + total > self.queue_bytes_max {
            bump(&shared.counters.dropped_full);
            return Sent::Full;
        }
        // Check for each connection whether the peer accepts gossip, because the peer may have restarted since the
        // frame was built.
        if shared.gossip.get().is_some() && !greeting.gossips && is_gossip(&parts[0]) {
            return Sent::Unreachable;
        }
        let finalized = shared.upgrade.level();
        if greeting.level < finalized {
            return Sent::Unreachable;
        }
        let mut header = SmallVec::<u8, 256>::new();
        for frame in before {
            header.extend_from_slice_copy(&FrameHeader::encode(greeting.version, finalized, frame, frame.len()));
            header.extend_from_slice_copy(frame);
        }
        let total = total + header.len();
        header.extend_from_slice_copy(&FrameHeader::encode(greeting.version, finalized, &parts[0], len));
        let mut written = 0;
        if self.queue.is_empty() {
            let buffers = std::iter::once(&header[..]).chain(parts.iter().map(|part| &part[..]));
            written = match write(&**socket, buffers) {
                Ok(written) => written,
                Err(errno) => {
                    tracing::debug!(host = self.host.0, lane = ?self.lane, %errno, "connection broke while sending");
                    self.link = Link::Broken { since: *since };
                    shared.call_poller();
                    bump(&shared.counters.dropped_unreachable);
                    return Sent::Unreachable;
                }
            };
        }
        for len in before.iter().map(Bytes::len).chain([len]) {
            shared.counters.sent(len);
            self.bytes_sent += len as u64;
        }
        self.stall.sent(total);
        if written < total {
            self.enqueue(shared, &header, parts, written);
        }
        Sent::Queued
    }

    /// Queues the bytes that were not written to the socket: all but the first `written` bytes of `header` and `parts`.
    fn enqueue(&mut self, shared: &Shared, header: &[u8], parts: &[Bytes], written: usize) {
        let first = self.queue.is_empty();
        let mut skip = written;
        if skip < header.len() {
            self.push(Bytes::copy_from_slice(&header[skip..]));
            skip = 0;
        } else {
            skip -= header.len();
        }
        for part in parts {
            if skip >= part.len() {
                skip -= part.len();
                continue;
            }
            self.push(part.slice(skip..));
            skip = 0;
        }
        if first {
            self.interest(shared, EventFlags::IN | EventFlags::RDHUP | EventFlags::OUT);
        }
    }

    fn push(&mut self, bytes: Bytes) {
        self.queue_bytes += bytes.len();
        self.queue.push_back(bytes);
    }

    /// Sets the events to poll for. A failure breaks the connection, because its queue could never be flushed.
    fn interest(&mut self, shared: &Shared, flags: EventFlags) {
        let (socket, since) = match &self.link {
            Link::Up { socket, since, .. } | Link::Draining { socket, since, .. } => (socket, *since),
            _ => return,
        };
        if let Err(errno) = socket.watch(self.name(), flags) {
            tracing::warn!(host = self.host.0, lane = ?self.lane, %errno, "cannot poll connection; reconnecting");
            self.link = Link::Broken { since };
            shared.call_poller();
        }
    }

    /// The number of bytes sent so far, and the number of queued bytes.
    pub(super) fn sent_and_queued_bytes(&self) -> (u64, usize) {
        (self.bytes_sent, self.queue_bytes + self.backlog.as_ref().map_or(0, |backlog| backlog.bytes))
    }

    fn is_probe(&self) -> bool {
        self.slot % Peer::LINKS == Peer::PROBE
    }

    fn connected_to(&self) -> Option<Process> {
        if let Link::Up { greeting, .. } = &self.link { Some(greeting.process()) } else { None }
    }

    /// The connection, if its handshake is complete.
    pub(super) fn established(&self) -> Option<&dyn Connection> {
        if let Link::Up { socket, .. } | Link::Draining { socket, .. } = &self.link { Some(&**socket) } else { None }
    }

    pub(super) fn is_renewing(&self) -> bool {
        self.backlog.is_some()
    }

    /// Begins to replace the connection without losing frames. [`Outbound::maintain`] continues the replacement.
    pub(super) fn renew(&mut self, now: Instant) -> Change {
        self.link = match std::mem::replace(&mut self.link, Link::Idle) {
            Link::Up { socket, greeting, since } => {
                tracing::info!(host = self.host.0, lane = ?self.lane, "reconnecting for new TLS settings");
                self.backlog = Some(Backlog { process: greeting.process(), frames: Vec::new(), bytes: 0 });
                Link::Draining { socket, since, deadline: now + DRAIN }
            }
            other => other,
        };
        Change::Rescheduled
    }

    fn check(&mut self) -> Action {
        match &self.link {
            Link::Up { .. } => self.stall.check(false),
            Link::Greeting { .. } => self.stall.check(true),
            _ => Action::None,
        }
    }

    /// The event token of the current socket.
    fn name(&self) -> u64 {
        token::outbound(self.slot, self.generation)
    }

    /// Requests a connection now, unless a connection exists or an attempt is already scheduled.
    pub(super) fn want(&mut self, now: Instant) {
        if matches!(self.link, Link::Idle) {
            self.link = Link::Waiting { until: now };
        }
    }

    /// Handles an event of the socket with this generation.
    pub(super) fn on_event(&mut self, shared: &Shared, generation: u32, flags: EventFlags, now: Instant) -> Change {
        if generation != self.generation {
            return Change::None;
        }
        match &self.link {
            Link::Connecting { .. } => self.on_connected(shared, now),
            Link::Greeting { .. } => self.on_answer(shared, now),
            Link::Up { .. } | Link::Draining { .. } => self.on_ready(shared, flags, now),
            Link::Idle | Link::Waiting { .. } | Link::Broken { .. } => Change::None,
        }
    }

    fn on_connected(&mut self, shared: &Shared, now: Instant) -> Change {
        let Link::Connecting { mut socket, deadline } = std::mem::replace(&mut self.link, Link::Idle) else {
            unreachable!("state checked by caller");
        };
        if let Err(error) = socket.established() {
            return self.attempt_failed(shared, now, &error.to_string());
        }
        if let Some(ours) = shared.tls.policy().dialling() {
            match Session::dial(socket, self.name(), ours, self.host) {
                Ok(session) => socket = Box::new(session),
                Err(error) => return self.handshake_failed(shared, now, &error, Failure::of_tls(&error)),
            }
        }
        let config = &shared.config;
        let hello =
            if self.is_probe() { Hello::probe(config, self.host) } else { Hello::new(config, self.lane, self.host) };
        let hello = hello.affiliated(shared.screen.own()).offering(shared.gossip_over(&*socket)).encode_enveloped();
        if write(&*socket, [&hello[..]]) != Ok(hello.len()) {
            return self.attempt_failed(shared, now, "the handshake could not be sent");
        }
        if let Err(errno) = socket.watch(self.name(), EventFlags::IN | EventFlags::RDHUP) {
            return self.attempt_failed(shared, now, &errno.to_string());
        }
        self.received.reserve(HELLO_ENVELOPE_BYTES + HELLO_BYTES_MAX);
        self.link = Link::Greeting { socket, deadline };
        Change::Rescheduled
    }

    fn on_answer(&mut self, shared: &Shared, now: Instant) -> Change {
        let Link::Greeting { socket, .. } = &self.link else { unreachable!("state checked by caller") };
        match socket.read(&mut self.received, HELLO_ENVELOPE_BYTES + HELLO_BYTES_MAX) {
            Ok(1..) => {}
            Err(Errno::AGAIN) => return Change::None,
            _ if socket.tls().is_some() => {
                let error = socket.tls().and_then(Session::failure).unwrap_or(Refusal::Closed);
                return self.handshake_failed(shared, now, &error, Failure::of_tls(&error));
            }
            Ok(0) => return self.attempt_failed(shared, now, "closed during the handshake"),
            Err(errno) => return self.attempt_failed(shared, now, &errno.to_string()),
        }
        if let Err(error) = shared.tls.policy().check(&**socket, Direction::Outbound, self.host) {
            return self.handshake_failed(shared, now, &error, Failure::of_tls(&error));
        }
        let gossip = shared.gossip_over(&**socket);
        let answer = Hello::take(&mut self.received);
        let answered_by = answer.as_ref().ok().and_then(Option::as_ref).map(|by| (by.host(), by.process().0));
        let greeting = match answer {
            Ok(None) => return Change::None,
            Ok(Some(_)) if !self.received.is_empty() => Err(HelloError::Trailing(self.received.len())),
            Ok(Some(answer)) if self.is_probe() => {
                self.close();
                return Change::Probed(answer.process());
            }
            Ok(Some(answer)) => {
                if let Some(gossip) = gossip.filter(|_| answer.reports_retirement(&shared.config)) {
                    gossip.learn_of_retirement();
                }
                if let Some(notice) = answer.notice_of(self.host) {
                    shared.notices.lock().push((self.host, answer.process().0, notice));
                }
                let greeting = answer.check_answer(&shared.config, self.host, self.lane);
                let greeting = greeting.and_then(|greeting| shared.check_affiliation(&answer).map(|()| greeting));
                if let Some(gossip) = gossip.filter(|_| greeting.is_ok()) {
                    gossip.learn_of_acceptance();
                }
                greeting.map(|greeting| Greeting { gossips: gossip.is_some() && answer.offers_gossip(), ..greeting })
            }
            Err(error) => Err(error),
        };
        match greeting.and_then(|greeting| shared.upgrade.admit(greeting)) {
            Ok(greeting) if self.backlog.as_ref().is_some_and(|held| held.process != greeting.process()) => {
                self.redial(now)
            }
            Ok(greeting) => {
                let Link::Greeting { socket, deadline } = std::mem::replace(&mut self.link, Link::Idle) else {
                    unreachable!("state checked by caller");
                };
                self.stall.reset();
                self.link = Link::Up { socket, greeting, since: now };
                self.failure = None;
                for parts in self.backlog.take().into_iter().flat_map(|backlog| backlog.frames) {
                    self.send(shared, &parts, parts.iter().map(Bytes::len).sum());
                }
                bump(&shared.counters.connected);
                tracing::info!(host = self.host.0, lane = ?self.lane, address = ?self.address, "connected to peer");
                Change::Connected(greeting, deadline - Duration::from_millis(shared.config.handshake_ms_max))
            }
            Err(error) => self.handshake_failed(shared, now, &error, Failure::of_hello(&error, self.host, answered_by)),
        }
    }

    fn handshake_failed(
        &mut self,
        shared: &Shared,
        now: Instant,
        error: &dyn std::error::Error,
        failure: Failure,
    ) -> Change {
        bump(&shared.counters.closed_bad);
        if shared.warnings.is_due(now, format!("{}: {error}", self.host)) {
            tracing::warn_each!(host = self.host.0, lane = ?self.lane, address = ?self.address, %error, "handshake failed");
        }
        let change = self.attempt_failed(shared, now, &format!("handshake failed: {error}"));
        self.failure = Some(failure);
        change
    }

    /// Reads receipts and flushes queued writes.
    fn on_ready(&mut self, shared: &Shared, flags: EventFlags, now: Instant) -> Change {
        if flags.intersects(EventFlags::IN | EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR) {
            let (Link::Up { socket, .. } | Link::Draining { socket, .. }) = &self.link else {
                unreachable!("state checked by caller")
            };
            let is_tls = socket.tls().is_some();
            self.received.reserve(RECEIPT_BYTES);
            match socket.read(&mut self.received, usize::MAX) {
                Err(Errno::AGAIN) => {}
                Ok(0) => return self.lost(shared, now, "closed by peer"),
                Err(errno) => {
                    let failure = socket.tls().and_then(Session::failure);
                    return self.lost(shared, now, &failure.map_or_else(|| errno.to_string(), |why| why.to_string()));
                }
                Ok(_) => {
                    while let Ok(receipt) = self.received.try_get_u64_le() {
                        if receipt == RENEWAL_REQUEST && is_tls {
                            self.renew(now);
                        } else if !self.stall.receipt(receipt) {
                            bump(&shared.counters.closed_bad);
                            return self.lost(shared, now, "peer sent an invalid receipt");
                        }
                    }
                }
            }
        }
        match if flags.contains(EventFlags::OUT) { self.flush(shared, now) } else { Change::None } {
            Change::None if self.is_renewing() => Change::Rescheduled,
            change => change,
        }
    }

    /// Writes as many queued bytes as the socket accepts.
    fn flush(&mut self, shared: &Shared, now: Instant) -> Change {
        while !self.queue.is_empty() {
            let Some(socket) = self.established() else { return Change::None };
            let offered: usize = self.queue.iter().take(VECTORS_MAX).map(Bytes::len).sum();
            let written = match write(socket, self.queue.iter().map(|bytes| &bytes[..])) {
                Ok(written) => written,
                Err(errno) => return self.lost(shared, now, &errno.to_string()),
            };
            self.advance(written);
            if written < offered {
                return Change::None;
            }
        }
        self.interest(shared, EventFlags::IN | EventFlags::RDHUP);
        Change::None
    }

    /// Takes written bytes off the queue.
    fn advance(&mut self, mut written: usize) {
        self.queue_bytes -= written;
        while written > 0 {
            let front = self.queue.front_mut().expect("no more was written than was queued");
            if written < front.len() {
                front.advance(written);
                return;
            }
            written -= front.len();
            self.queue.pop_front();
        }
    }

    /// Does the work that is due. Closes a connection that a sender found broken, ends attempts that have timed out,
    /// and starts new attempts.
    pub(super) fn maintain(&mut self, shared: &Shared, now: Instant) -> Change {
        let mut change = Change::None;
        match &self.link {
            Link::Broken { .. } => change = self.lost(shared, now, "broke while sending"),
            Link::Draining { .. } if self.stall.is_drained() => {
                let backlog = self.backlog.take();
                self.drop_link(Link::Waiting { until: now });
                self.backlog = backlog;
            }
            Link::Draining { deadline, .. } if *deadline <= now => change = self.redial(now),
            Link::Connecting { deadline, .. } | Link::Greeting { deadline, .. } if *deadline <= now => {
                change = self.attempt_failed(shared, now, "timed out");
            }
            _ => {}
        }
        if matches!(self.link, Link::Waiting { until } if until <= now) && self.dial(shared, now) == Change::Lost {
            change = Change::Lost;
        }
        change
    }

    /// When [`Outbound::maintain`] has something to do next.
    pub(super) fn due(&self) -> Option<Instant> {
        match &self.link {
            Link::Idle | Link::Up { .. } => None,
            Link::Waiting { until } => Some(*until),
            Link::Connecting { deadline, .. } | Link::Greeting { deadline, .. } | Link::Draining { deadline, .. } => {
                Some(*deadline)
            }
            Link::Broken { since } => Some(*since),
        }
    }

    /// Handles a possible change of the host's address. A connection or an attempt to the old address is redialled.
    pub(super) fn readdress(&mut self, shared: &Shared, now: Instant) -> Change {
        if matches!(self.link, Link::Idle) {
            return Change::None;
        }
        let waiting = matches!(self.link, Link::Waiting { .. });
        if !waiting && shared.registry.resolve(self.host) == self.address {
            return Change::None;
        }
        self.redial(now)
    }

    /// Replaces the connection or attempt without backoff.
    pub(super) fn redial(&mut self, now: Instant) -> Change {
        let was_up = matches!(self.link, Link::Up { .. } | Link::Broken { .. }) || self.is_renewing();
        self.drop_link(Link::Waiting { until: now });
        self.failed = 0;
        if was_up { Change::Lost } else { Change::Rescheduled }
    }

    /// Records that `process` has answered on another connection. If this lane is connected to a different process, its
    /// connection is dead even if it appears open.
    pub(super) fn answered(&mut self, process: Process, now: Instant) -> Change {
        self.stall.probe_answered();
        if self.connected_to().is_some_and(|known| known != process) { self.redial(now) } else { Change::None }
    }

    /// Skips the remaining backoff, because the peer appears to be up.
    pub(super) fn skip_backoff(&mut self, now: Instant) {
        if matches!(self.link, Link::Waiting { .. }) {
            self.redial(now);
        }
    }

    /// Closes the connection without reconnecting.
    pub(super) fn close(&mut self) {
        self.drop_link(Link::Idle);
    }

    fn drop_link(&mut self, next: Link) {
        self.link = next;
        self.backlog = None;
        self.queue.clear();
        self.queue_bytes = 0;
        self.received.clear();
        self.stall.reset();
    }

    fn lost(&mut self, shared: &Shared, now: Instant, why: &str) -> Change {
        let since = match &self.link {
            Link::Up { since, .. } | Link::Draining { since, .. } | Link::Broken { since } => *since,
            _ => return Change::None,
        };
        tracing::info!(host = self.host.0, lane = ?self.lane, address = ?self.address, why, "connection lost");
        self.failed = if now.saturating_duration_since(since) < LIVED { self.failed + 1 } else { 0 };
        let until = if self.failed == 0 { now } else { now + self.delay(shared) };
        self.drop_link(Link::Waiting { until });
        Change::Lost
    }

    fn attempt_failed(&mut self, shared: &Shared, now: Instant, why: &str) -> Change {
        tracing::debug!(host = self.host.0, lane = ?self.lane, address = ?self.address, why, "could not connect");
        if !self.is_probe() {
            shared.failed_attempts.lock().push((self.host, why.to_owned()));
        }
        if let Some(address) = self.address {
            shared.registry.connect_failed(self.host, address);
        }
        self.failed = self.failed.saturating_add(1);
        self.failure = Some(Failure::Unanswered(why.to_owned()));
        let until = now + self.delay(shared);
        let change = if self.is_renewing() { Change::Lost } else { Change::Rescheduled };
        self.drop_link(if self.is_probe() { Link::Idle } else { Link::Waiting { until } });
        change
    }

    /// Exponential backoff, jittered to 50-100% so that hosts do not all reconnect to a peer at once.
    fn delay(&mut self, shared: &Shared) -> Duration {
        let config = &shared.config;
        let doubled = config.reconnect_ms_min.saturating_mul(1 << self.failed.saturating_sub(1).min(16));
        let most = doubled.clamp(config.reconnect_ms_min, config.reconnect_ms_max.max(config.reconnect_ms_min));
        let micros = most * 1000;
        Duration::from_micros(micros / 2 + self.rng.next() % (micros / 2 + 1))
    }

    fn dial(&mut self, shared: &Shared, now: Instant) -> Change {
        shared.registry.refresh(self.host);
        self.address = shared.registry.resolve(self.host);
        let Some(address) = self.address else {
            return self.attempt_failed(shared, now, "the host has no address in the registry");
        };
        self.generation = self.generation.wrapping_add(1) & token::GENERATION_MASK;
        let dialled = shared.sockets.dial(address).and_then(|socket| {
            socket.watch(self.name(), EventFlags::OUT)?;
            Ok(socket)
        });
        match dialled {
            Ok(socket) => {
                let deadline = now + Duration::from_millis(shared.config.handshake_ms_max);
                self.link = Link::Connecting { socket, deadline };
                Change::Rescheduled
            }
            Err(error) => self.attempt_failed(shared, now, &error.to_string()),
        }
    }
}

/// Writes as much of the buffers as the socket accepts, in one system call. Returns zero if the socket's buffer is
/// full.
fn write<'a>(socket: &dyn Connection, buffers: impl IntoIterator<Item = &'a [u8]>) -> Result<usize, Errno> {
    let vectors: SmallVec<IoSlice<'a>, 16> = buffers.into_iter().take(VECTORS_MAX).map(IoSlice::new).collect();
    socket.write(&vectors)
}
