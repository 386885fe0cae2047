//! Outbound connections, which only send: one per peer and lane.
//!
//! Any thread writes directly to the socket under the lane's lock. Unwritten bytes wait in a bounded queue, which the
//! polling thread flushes. Only the polling thread opens and closes connections; a sender whose write fails sets
//! [`Link::Broken`] and wakes it.
//!
//! Invariant: no write bypasses a non-empty queue, so frames stay in order.

use super::frame::{FRAME_HEADER_BYTES, FrameHeader};
use super::hello::{Greeting, HELLO_BYTES_MAX, HELLO_ENVELOPE_BYTES, Hello, HelloError};
use super::sockets::Connection;
use super::{Shared, token};
use crate::counters::bump;
use crate::{Lane, Sent};
use bytes::{Buf, Bytes, BytesMut};
use longboat_raft::{HostId, Rng, StoreId};
use parking_lot::Mutex;
use rustix::event::epoll::EventFlags;
use rustix::io::Errno;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The most buffers that one system call takes (`UIO_MAXIOV` of Linux).
const VECTORS_MAX: usize = 1024;
/// A shorter-lived connection counts as a failed attempt, which prevents a reconnect loop.
const LIVED: Duration = Duration::from_secs(1);

/// The outbound connections to one host.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) host: HostId,
    pub(super) lanes: [Mutex<Outbound>; Lane::ALL.len()],
}

impl Peer {
    /// `index` is its place in the table of peers.
    pub(super) fn new(shared: &Shared, host: HostId, index: usize) -> Self {
        let lanes = Lane::ALL.map(|lane| Mutex::new(Outbound::new(shared, host, lane, index)));
        Self { host, lanes }
    }

    /// The feature level of the host at the registered address, while it is connected.
    pub(super) fn level(&self) -> Option<u32> {
        match &self.lanes[Lane::Control as usize].lock().link {
            Link::Up { greeting, .. } => Some(greeting.level),
            _ => None,
        }
    }

    /// Whether the host at the registered address has reported `store` on a live connection.
    pub(super) fn shows(&self, store: StoreId) -> bool {
        let shows = |link: &Link| matches!(link, Link::Up { greeting, .. } if greeting.store == store);
        self.lanes.iter().any(|lane| shows(&lane.lock().link))
    }
}

#[derive(Debug)]
enum Link {
    /// Not wanted so far.
    Idle,
    /// To be made at this time.
    Waiting { until: Instant },
    /// The connect is under way.
    Connecting { socket: Box<dyn Connection>, deadline: Instant },
    /// The handshake was sent; waiting for the reply.
    Greeting { socket: Box<dyn Connection>, deadline: Instant, received: BytesMut },
    /// Frames may be sent.
    Up { socket: Box<dyn Connection>, greeting: Greeting, since: Instant },
    /// A write failed, and the polling thread has not handled it yet.
    Broken { since: Instant },
}

/// The effect of an event or timer on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// Nothing.
    None,
    /// The next deadline changed.
    Rescheduled,
    /// The connection is up.
    Connected(Greeting),
    /// An established connection was lost.
    Lost,
}

/// One lane's connection to one host.
#[derive(Debug)]
pub(super) struct Outbound {
    host: HostId,
    lane: Lane,
    /// Names this lane in events, together with `generation`.
    slot: usize,
    /// Grows with every socket, so that an event of an earlier one is known as such.
    generation: u32,
    link: Link,
    address: Option<SocketAddr>,
    queue: VecDeque<Bytes>,
    queue_bytes: usize,
    queue_bytes_max: usize,
    /// Attempts that failed in a row.
    failed: u32,
    rng: Rng,
}

impl Outbound {
    fn new(shared: &Shared, host: HostId, lane: Lane, index: usize) -> Self {
        let config = &shared.config;
        let queue_bytes_max = match lane {
            Lane::Control => config.control_queue_bytes_max,
            Lane::Bulk => config.bulk_queue_bytes_max,
            Lane::Snapshot => config.snapshot_queue_bytes_max,
        };
        Self {
            host,
            lane,
            slot: index * Lane::ALL.len() + lane as usize,
            generation: 0,
            link: Link::Idle,
            address: None,
            queue: VecDeque::new(),
            queue_bytes: 0,
            queue_bytes_max,
            failed: 0,
            rng: Rng::new(
                config.seed ^ host.0.rotate_left(17) ^ (lane as u64) << 56 ^ config.host_id.0.rotate_left(40),
            ),
        }
    }

    /// Sends a frame of `len` bytes, or says why not. Never blocks.
    pub(super) fn send(&mut self, shared: &Shared, parts: &[Bytes], len: usize) -> Sent {
        let Link::Up { socket, greeting, since } = &self.link else {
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
        // Decided per connection, because the peer may have been rolled back since the frame was built.
        let downgraded = (greeting.level == 0).then(|| crate::wire::to_level_zero(parts));
        let Some(parts) = downgraded.as_ref().map_or(Some(parts), Option::as_deref) else { return Sent::Unreachable };
        let finalized = shared.upgrade.is_finalized();
        if finalized && downgraded.is_some() {
            return Sent::Unreachable;
        }
        let header = FrameHeader::encode(greeting.version, finalized, &parts[0], len);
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
        shared.counters.sent(len);
        if written < total {
            self.enqueue(shared, &header, parts, written);
        }
        Sent::Queued
    }

    /// Keeps what the socket did not take: all but the first `written` bytes of header and parts.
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
            Link::Up { socket, since, .. } => (socket, *since),
            _ => return,
        };
        if let Err(errno) = socket.watch(self.name(), flags) {
            tracing::warn!(host = self.host.0, lane = ?self.lane, %errno, "cannot poll connection; reconnecting");
            self.link = Link::Broken { since };
            shared.call_poller();
        }
    }

    /// The event token of the current socket.
    fn name(&self) -> u64 {
        token::outbound(self.slot, self.generation)
    }

    /// A connection is wanted now, unless there is one or an attempt is due.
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
            Link::Up { .. } => self.on_ready(shared, flags, now),
            Link::Idle | Link::Waiting { .. } | Link::Broken { .. } => Change::None,
        }
    }

    fn on_connected(&mut self, shared: &Shared, now: Instant) -> Change {
        let Link::Connecting { socket, deadline } = std::mem::replace(&mut self.link, Link::Idle) else {
            unreachable!("state checked by caller");
        };
        if let Err(error) = socket.established() {
            return self.attempt_failed(shared, now, &error.to_string());
        }
        let hello = Hello::new(&shared.config, self.lane, self.host).encode_enveloped();
        if write(&*socket, [&hello[..]]) != Ok(hello.len()) {
            return self.attempt_failed(shared, now, "the handshake could not be sent");
        }
        if let Err(errno) = socket.watch(self.name(), EventFlags::IN | EventFlags::RDHUP) {
            return self.attempt_failed(shared, now, &errno.to_string());
        }
        let received = BytesMut::with_capacity(HELLO_ENVELOPE_BYTES + HELLO_BYTES_MAX);
        self.link = Link::Greeting { socket, deadline, received };
        Change::Rescheduled
    }

    fn on_answer(&mut self, shared: &Shared, now: Instant) -> Change {
        let Link::Greeting { socket, received, .. } = &mut self.link else { unreachable!("state checked by caller") };
        match socket.read(received, HELLO_ENVELOPE_BYTES + HELLO_BYTES_MAX) {
            Ok(0) => return self.attempt_failed(shared, now, "closed during the handshake"),
            Ok(_) => {}
            Err(Errno::AGAIN) => return Change::None,
            Err(errno) => return self.attempt_failed(shared, now, &errno.to_string()),
        }
        let greeting = match Hello::take(received) {
            Ok(None) => return Change::None,
            Ok(Some(_)) if !received.is_empty() => Err(HelloError::Trailing(received.len())),
            Ok(Some(answer)) => answer.check_answer(&shared.config, self.host, self.lane),
            Err(error) => Err(error),
        };
        match greeting.and_then(|greeting| shared.upgrade.admit(greeting)) {
            Ok(greeting) => {
                let Link::Greeting { socket, .. } = std::mem::replace(&mut self.link, Link::Idle) else {
                    unreachable!("state checked by caller");
                };
                self.link = Link::Up { socket, greeting, since: now };
                bump(&shared.counters.connected);
                tracing::info!(host = self.host.0, lane = ?self.lane, address = ?self.address, "connected to peer");
                Change::Connected(greeting)
            }
            Err(error) => {
                bump(&shared.counters.closed_bad);
                tracing::warn!(host = self.host.0, lane = ?self.lane, address = ?self.address, %error, "handshake failed");
                self.attempt_failed(shared, now, "handshake")
            }
        }
    }

    /// Handles readiness. The peer never sends here, so a readable socket means that the connection has ended.
    fn on_ready(&mut self, shared: &Shared, flags: EventFlags, now: Instant) -> Change {
        if flags.intersects(EventFlags::IN | EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR) {
            let Link::Up { socket, .. } = &self.link else { unreachable!("state checked by caller") };
            match socket.read(&mut BytesMut::with_capacity(1), 1) {
                Err(Errno::AGAIN) => {}
                Ok(0) => return self.lost(shared, now, "closed by peer"),
                Err(errno) => return self.lost(shared, now, &errno.to_string()),
                Ok(_) => {
                    bump(&shared.counters.closed_bad);
                    return self.lost(shared, now, "peer sent data on a receive-only connection");
                }
            }
        }
        if flags.contains(EventFlags::OUT) { self.flush(shared, now) } else { Change::None }
    }

    /// Writes what waits, as far as the socket takes it.
    fn flush(&mut self, shared: &Shared, now: Instant) -> Change {
        while !self.queue.is_empty() {
            let Link::Up { socket, .. } = &self.link else { return Change::None };
            let offered: usize = self.queue.iter().take(VECTORS_MAX).map(Bytes::len).sum();
            let written = match write(&**socket, self.queue.iter().map(|bytes| &bytes[..])) {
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

    /// Does what is due: notices a connection that a sender found broken, ends attempts that take too long, makes new ones.
    pub(super) fn maintain(&mut self, shared: &Shared, now: Instant) -> Change {
        let mut change = Change::None;
        match &self.link {
            Link::Broken { .. } => change = self.lost(shared, now, "broke while sending"),
            Link::Connecting { deadline, .. } | Link::Greeting { deadline, .. } if *deadline <= now => {
                change = self.attempt_failed(shared, now, "timed out");
            }
            _ => {}
        }
        if matches!(self.link, Link::Waiting { until } if until <= now) {
            self.dial(shared, now);
        }
        change
    }

    /// When [`Outbound::maintain`] has something to do next.
    pub(super) fn due(&self) -> Option<Instant> {
        match &self.link {
            Link::Idle | Link::Up { .. } => None,
            Link::Waiting { until } => Some(*until),
            Link::Connecting { deadline, .. } | Link::Greeting { deadline, .. } => Some(*deadline),
            Link::Broken { since } => Some(*since),
        }
    }

    /// The host's address may have changed: a connection or attempt elsewhere is moved.
    pub(super) fn readdress(&mut self, shared: &Shared, now: Instant) -> Change {
        if matches!(self.link, Link::Idle) {
            return Change::None;
        }
        let waiting = matches!(self.link, Link::Waiting { .. });
        if !waiting && shared.registry.resolve(self.host) == self.address {
            return Change::None;
        }
        let was_up = matches!(self.link, Link::Up { .. } | Link::Broken { .. });
        self.drop_link(Link::Waiting { until: now });
        self.failed = 0;
        if was_up { Change::Lost } else { Change::Rescheduled }
    }

    /// Handles a peer's restart: a connection to its previous incarnation is dead even if it appears open.
    pub(super) fn superseded(&mut self, shared: &Shared, newest: &Greeting, now: Instant) -> Change {
        let is_former = |one: &Greeting| one.store != newest.store || one.incarnation < newest.incarnation;
        match &self.link {
            Link::Up { greeting, .. } if is_former(greeting) => self.lost(shared, now, "the host has restarted"),
            Link::Waiting { .. } => {
                // The peer is up, so skip the remaining backoff.
                self.failed = 0;
                self.link = Link::Waiting { until: now };
                Change::Rescheduled
            }
            _ => Change::None,
        }
    }

    /// Closes the connection without reconnecting.
    pub(super) fn close(&mut self) {
        self.drop_link(Link::Idle);
    }

    fn drop_link(&mut self, next: Link) {
        self.link = next;
        self.queue.clear();
        self.queue_bytes = 0;
    }

    fn lost(&mut self, shared: &Shared, now: Instant, why: &str) -> Change {
        let since = match &self.link {
            Link::Up { since, .. } | Link::Broken { since } => *since,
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
        self.failed = self.failed.saturating_add(1);
        let until = now + self.delay(shared);
        self.drop_link(Link::Waiting { until });
        Change::Rescheduled
    }

    /// Exponential backoff, jittered to 50-100% so that hosts do not all reconnect to a peer at once.
    fn delay(&mut self, shared: &Shared) -> Duration {
        let config = &shared.config;
        let doubled = config.reconnect_ms_min.saturating_mul(1 << self.failed.saturating_sub(1).min(16));
        let most = doubled.clamp(config.reconnect_ms_min, config.reconnect_ms_max.max(config.reconnect_ms_min));
        let micros = most * 1000;
        Duration::from_micros(micros / 2 + self.rng.next() % (micros / 2 + 1))
    }

    fn dial(&mut self, shared: &Shared, now: Instant) {
        self.address = shared.registry.resolve(self.host);
        let Some(address) = self.address else {
            self.attempt_failed(shared, now, "the host has no address in the registry");
            return;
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
            }
            Err(error) => {
                self.attempt_failed(shared, now, &error.to_string());
            }
        }
    }
}

/// Writes as much of the buffers as the socket takes, in one call. A full socket takes nothing.
fn write<'a>(socket: &dyn Connection, buffers: impl IntoIterator<Item = &'a [u8]>) -> Result<usize, Errno> {
    let vectors: SmallVec<[IoSlice<'a>; 16]> = buffers.into_iter().take(VECTORS_MAX).map(IoSlice::new).collect();
    socket.write(&vectors)
}
