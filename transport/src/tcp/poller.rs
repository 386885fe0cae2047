//! The polling thread's work: socket events, accepts, handshakes and timers.

use super::Shared;
use super::hello::{Greeting, Hello, HelloError};
use super::inbound::{CloseReason, Inbound, Inbounds, Phase, Read};
use super::outbound::{Change, Peer};
use super::sockets::{Connection, Event, Listener};
use super::token::{self, Token};
use crate::counters::bump;
use crate::{FrameSink, Lane};
use longboat_raft::{HostId, StoreId};
use rustix::event::epoll::EventFlags;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most connections accepted per poll.
const ACCEPTS_PER_POLL: usize = 64;
/// The maximum number of connections awaiting a handshake. The oldest is evicted, so idle clients cannot lock peers
/// out.
pub(super) const HANDSHAKING_MAX: usize = 64;
/// A host counts as alive for this long after it was last heard. Meanwhile another process with its ID is a duplicate,
/// not the same host with a new store. Hosts that share a group exchange several heartbeats in this time.
const PRESENT: Duration = Duration::from_secs(3);
/// How long a duplicate is remembered after the real host was last heard, since that host may be restarting.
const REMEMBERED: Duration = Duration::from_secs(600);
/// The maximum number of remembered duplicates.
const DUPLICATES_MAX: usize = 64;
/// How long to accept nothing after the process ran out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A process with the id of a host that is connected with another store.
#[derive(Debug)]
struct Duplicate {
    host: HostId,
    store: StoreId,
    /// When the duplicate first connected.
    since: Instant,
    /// When the host was last heard.
    heard: Instant,
}

impl Duplicate {
    /// Whether the real host was heard well after the duplicate appeared, which rules out a replaced store.
    fn is_proven(&self) -> bool {
        self.heard.saturating_duration_since(self.since) > PRESENT
    }
}

/// State that only the polling thread touches.
#[derive(Debug)]
pub(super) struct Poller {
    /// Found by `wait`, not yet handled.
    events: Vec<Event>,
    listener: Option<Box<dyn Listener>>,
    accept_again: Option<Instant>,
    inbound: Inbounds,
    /// Connections to read: rank, slot, generation. Kept for its memory.
    readable: Vec<(u8, usize, u32)>,
    /// Rejected duplicates, oldest first.
    duplicates: Vec<Duplicate>,
    /// Hosts to report as disconnected, at the end of the poll.
    lost: Vec<HostId>,
    /// When something is due; `None`: never.
    due: Option<Instant>,
    /// Something has changed that `due` does not know of.
    stale: bool,
}

impl Poller {
    pub(super) fn new(listener: Box<dyn Listener>) -> Self {
        Self {
            events: Vec::new(),
            listener: Some(listener),
            accept_again: None,
            inbound: Inbounds::default(),
            readable: Vec::new(),
            duplicates: Vec::new(),
            lost: Vec::new(),
            due: None,
            stale: false,
        }
    }

    /// Frees empty receive buffers.
    pub(super) fn shrink(&mut self) {
        self.inbound.shrink();
    }

    /// Blocks until there is something to do or `timeout` has passed.
    pub(super) fn wait(&mut self, shared: &Shared, timeout: Duration) {
        if !self.events.is_empty() {
            return;
        }
        let until_due = self.due.map_or(timeout, |due| due.saturating_duration_since(shared.sockets.now()));
        let stale = self.stale;
        shared.sockets.wait(timeout.min(until_due), &|| stale || shared.attention(), &mut self.events);
    }

    /// The next timer deadline.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Handles what has happened. Returns the number of frames handed over.
    pub(super) fn poll(&mut self, shared: &Shared, sink: &mut dyn FrameSink) -> usize {
        if self.events.is_empty() {
            shared.sockets.gather(&mut self.events);
        }
        let now = shared.sockets.now();
        let mut accept = false;
        for at in 0..self.events.len() {
            let (name, flags) = self.events[at];
            match token::decode(name) {
                Token::Wake => {}
                Token::Listener => accept = true,
                Token::Outbound { slot, generation } => {
                    let Some((peer, lane)) = shared.peer_of_slot(slot) else { continue };
                    let change = peer.lanes[lane].lock().on_event(shared, generation, flags, now);
                    self.changed(change, peer.host, sink);
                }
                Token::Inbound { slot, generation } => {
                    if let Some(connection) = self.inbound.at(slot, generation) {
                        self.readable.push((connection.rank(), slot, generation));
                    }
                }
            }
        }
        self.events.clear();
        let frames = self.read_all(shared, sink, now);
        if accept {
            self.accept(shared, now);
        }
        if shared.take_attention() || self.stale || self.due.is_some_and(|due| due <= now) {
            self.maintain(shared, now, sink);
        }
        for host in self.lost.drain(..) {
            sink.disconnected(host);
        }
        frames
    }

    fn changed(&mut self, change: Change, host: HostId, sink: &mut dyn FrameSink) {
        self.stale |= change != Change::None;
        match change {
            Change::None | Change::Rescheduled => {}
            Change::Connected(greeting) => self.connected(greeting, sink),
            Change::Lost => {
                if !self.lost.contains(&host) {
                    self.lost.push(host);
                }
            }
        }
    }

    /// Reports a new connection, after any pending disconnect of the same host so that events stay in order.
    fn connected(&mut self, greeting: Greeting, sink: &mut dyn FrameSink) {
        if let Some(at) = self.lost.iter().position(|host| *host == greeting.host) {
            self.lost.swap_remove(at);
            sink.disconnected(greeting.host);
        }
        sink.connected(greeting.host, greeting.store, greeting.incarnation);
    }

    /// Reads what is readable, control lanes first.
    fn read_all(&mut self, shared: &Shared, sink: &mut dyn FrameSink, now: Instant) -> usize {
        let mut frames = 0;
        let mut readable = std::mem::take(&mut self.readable);
        readable.sort_unstable();
        for &(_, slot, generation) in &readable {
            self.read(shared, sink, now, slot, generation, &mut frames);
        }
        readable.clear();
        self.readable = readable;
        frames
    }

    fn read(
        &mut self,
        shared: &Shared,
        sink: &mut dyn FrameSink,
        now: Instant,
        slot: usize,
        generation: u32,
        frames: &mut usize,
    ) {
        // Twice at most: the handshake, and the frames that came with it.
        while let Some(connection) = self.inbound.at(slot, generation) {
            connection.heard = Some(now);
            match connection.read(&shared.counters, &shared.upgrade, sink, frames) {
                Ok(Read::Later) => return,
                Ok(Read::Greeted(hello)) => match self.greeted(shared, sink, now, slot, &hello) {
                    Ok(()) => {}
                    Err(error) => return self.close(shared, slot, &error.into()),
                },
                Err(closing) => return self.close(shared, slot, &closing),
            }
        }
    }

    /// Validates and answers a handshake.
    fn greeted(
        &mut self,
        shared: &Shared,
        sink: &mut dyn FrameSink,
        now: Instant,
        slot: usize,
        hello: &Hello,
    ) -> Result<(), HelloError> {
        let known = |host| shared.registry.resolve(host).is_some();
        let judged = hello
            .check_request(&shared.config, known)
            .and_then(|greeting| shared.upgrade.admit(greeting))
            .and_then(|greeting| self.admit(shared, greeting, now));
        let answer = Hello::answer(&shared.config, hello, judged.as_ref().err()).encode_enveloped();
        let generation = self.inbound.generation(slot);
        let connection = self.inbound.at(slot, generation).expect("the caller has just read from it");
        // An answer that does not fit into a fresh socket, or meets a broken one, needs no handling: the other side runs into
        // its deadline, and a broken connection shows when it is read.
        let _ = connection.socket.write(&[IoSlice::new(&answer)]);
        let greeting = judged?;
        connection.phase = Phase::Open(greeting);
        let address = connection.address;
        self.replace_older(shared, sink, now, slot, greeting);
        // Dial back for replies, on the control lane and on the peer's lane.
        shared.want(greeting.host, &[Lane::Control, greeting.lane]);
        bump(&shared.counters.connected);
        tracing::info!(host = greeting.host.0, lane = ?greeting.lane, ?address, "accepted connection from peer");
        self.connected(greeting, sink);
        Ok(())
    }

    /// Rejects a second process with a live host's ID. Otherwise a misconfigured process would look like that host
    /// after losing its store, and the real host's replicas would be fenced.
    fn reject_duplicate(&mut self, shared: &Shared, greeting: &Greeting, now: Instant) -> Result<(), HelloError> {
        // Any lane counts, because some may be idle.
        let heard = self.inbound.iter().filter_map(|(_, connection)| match connection.phase {
            Phase::Open(there) if there.host == greeting.host && there.store != greeting.store => connection.heard,
            _ => None,
        });
        let present = heard.max().filter(|heard| now.saturating_duration_since(*heard) < PRESENT);
        let is_it = |duplicate: &Duplicate| (duplicate.host, duplicate.store) == (greeting.host, greeting.store);
        self.duplicates.retain(|duplicate| now.saturating_duration_since(duplicate.heard) < REMEMBERED);
        // If it answers at the registered address, the other process was the duplicate or the host has a new directory.
        let vouched = || shared.peer(greeting.host).is_some_and(|peer| peer.shows(greeting.store));
        if present.is_none() && vouched() {
            self.duplicates.retain(|duplicate| !is_it(duplicate));
        }
        let known = self.duplicates.iter_mut().find(|duplicate| is_it(duplicate));
        match (present, known) {
            (Some(heard), Some(known)) => known.heard = heard,
            (Some(heard), None) => {
                self.duplicates.truncate(DUPLICATES_MAX - 1);
                self.duplicates.push(Duplicate { host: greeting.host, store: greeting.store, since: now, heard });
            }
            // The host is away, and may be back soon.
            (None, Some(known)) if known.is_proven() => {}
            (None, _) => return Ok(()),
        }
        Err(HelloError::Duplicate { host: greeting.host, store: greeting.store })
    }

    /// Rejects duplicates, and connections that an older incarnation left in the backlog while a newer one is
    /// connected.
    fn admit(&mut self, shared: &Shared, greeting: Greeting, now: Instant) -> Result<Greeting, HelloError> {
        self.reject_duplicate(shared, &greeting, now)?;
        // Incarnations are counted per store.
        let others = self.inbound.of_host(greeting.host);
        let of_this = others.iter().filter(|(_, other)| other.store == greeting.store);
        let newest = of_this.map(|(_, other)| other.incarnation).max().unwrap_or(0);
        if newest > greeting.incarnation {
            return Err(HelloError::Stale { host: greeting.host, theirs: greeting.incarnation, newest });
        }
        Ok(greeting)
    }

    /// Keeps only a host's newest connection per lane, and none from its older incarnations.
    fn replace_older(
        &mut self,
        shared: &Shared,
        sink: &mut dyn FrameSink,
        now: Instant,
        slot: usize,
        greeting: Greeting,
    ) {
        let mut restarted = false;
        for (other_slot, other) in self.inbound.of_host(greeting.host) {
            let old_incarnation = other.incarnation < greeting.incarnation || other.store != greeting.store;
            restarted |= old_incarnation;
            if other_slot != slot && (old_incarnation || other.lane == greeting.lane) {
                self.close(shared, other_slot, &CloseReason::Replaced);
            }
        }
        if restarted {
            self.changed(Change::Lost, greeting.host, sink);
        }
        if let Some(peer) = shared.peer(greeting.host) {
            for lane in &peer.lanes {
                let change = lane.lock().superseded(shared, &greeting, now);
                self.changed(change, greeting.host, sink);
            }
        }
    }

    fn close(&mut self, shared: &Shared, slot: usize, why: &CloseReason) {
        let Some(connection) = self.inbound.remove(slot) else { return };
        self.stale = true;
        let (address, host) = (
            connection.address,
            match connection.phase {
                Phase::Open(greeting) => Some(greeting.host.0),
                Phase::Handshaking { .. } => None,
            },
        );
        if why.is_bad() {
            bump(&shared.counters.closed_bad);
            tracing::warn!(host, ?address, %why, "connection closed");
        } else {
            tracing::info!(host, ?address, %why, "connection closed");
        }
    }

    fn accept(&mut self, shared: &Shared, now: Instant) {
        for _ in 0..ACCEPTS_PER_POLL {
            let Some(listener) = &self.listener else { return };
            match listener.accept() {
                Ok((socket, address)) => self.accepted(shared, now, socket, address),
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::warn!(%error, "accept failed; pausing the listener briefly (check the open file limit)");
                    let _ = listener.watch(token::LISTENER, EventFlags::empty());
                    self.accept_again = Some(now + ACCEPT_PAUSE);
                    self.stale = true;
                    return;
                }
            }
        }
    }

    fn accepted(&mut self, shared: &Shared, now: Instant, socket: Box<dyn Connection>, address: Option<SocketAddr>) {
        self.make_room(shared);
        let (slot, generation) = self.inbound.reserve();
        let watched = socket.watch(token::inbound(slot, generation), EventFlags::IN | EventFlags::RDHUP);
        if let Err(errno) = watched {
            tracing::warn!(?address, %errno, "cannot poll accepted connection; closing it");
            self.inbound.remove(slot);
            return;
        }
        let deadline = now + Duration::from_millis(shared.config.handshake_ms_max);
        self.inbound.put(slot, Inbound::new(socket, address, deadline));
        self.stale = true;
    }

    /// Evicts the oldest connections awaiting a handshake, until one more fits.
    fn make_room(&mut self, shared: &Shared) {
        let mut handshaking: Vec<(Instant, usize)> = self.handshaking().collect();
        handshaking.sort_unstable();
        let excess = (handshaking.len() + 1).saturating_sub(HANDSHAKING_MAX);
        for (_, slot) in handshaking.into_iter().take(excess) {
            self.close(shared, slot, &CloseReason::Evicted);
        }
    }

    /// The deadline and slot of each connection awaiting a handshake.
    fn handshaking(&self) -> impl Iterator<Item = (Instant, usize)> {
        self.inbound.iter().filter_map(|(slot, connection)| match connection.phase {
            Phase::Handshaking { deadline } => Some((deadline, slot)),
            Phase::Open(_) => None,
        })
    }

    /// Does what is due and finds out when something is due next. Its cost grows with hosts, not with groups or frames.
    fn maintain(&mut self, shared: &Shared, now: Instant, sink: &mut dyn FrameSink) {
        self.stale = false;
        let moved = std::mem::take(&mut *shared.moved.lock());
        let mut due: Option<Instant> = None;
        for peer in shared.peers() {
            due = earliest(due, self.maintain_peer(shared, now, sink, &peer, moved.contains(&peer.host)));
        }
        for host in moved {
            self.forget_if_unknown(shared, host);
        }
        let late: Vec<usize> =
            self.handshaking().filter(|(deadline, _)| *deadline <= now).map(|(_, slot)| slot).collect();
        for slot in late {
            self.close(shared, slot, &CloseReason::Late);
        }
        due = earliest(due, self.handshaking().map(|(deadline, _)| deadline).min());
        if self.accept_again.is_some_and(|at| at <= now) {
            self.accept_again = None;
            if let Some(listener) = &self.listener {
                let _ = listener.watch(token::LISTENER, EventFlags::IN);
            }
        }
        self.due = earliest(due, self.accept_again);
        self.stale = false;
    }

    /// Returns when this peer needs attention next.
    fn maintain_peer(
        &mut self,
        shared: &Shared,
        now: Instant,
        sink: &mut dyn FrameSink,
        peer: &Arc<Peer>,
        moved: bool,
    ) -> Option<Instant> {
        let mut due = None;
        for lane in &peer.lanes {
            let mut outbound = lane.lock();
            if moved {
                let change = outbound.readdress(shared, now);
                self.changed(change, peer.host, sink);
            }
            let change = outbound.maintain(shared, now);
            due = earliest(due, outbound.due());
            drop(outbound);
            self.changed(change, peer.host, sink);
        }
        due
    }

    fn forget_if_unknown(&mut self, shared: &Shared, host: HostId) {
        if shared.registry.resolve(host).is_some() {
            return;
        }
        for (slot, _) in self.inbound.of_host(host) {
            self.close(shared, slot, &CloseReason::Forgotten);
        }
    }

    /// Closes everything.
    pub(super) fn close_all(&mut self, shared: &Shared) {
        self.listener = None;
        self.inbound = Inbounds::default();
        self.events.clear();
        self.due = None;
        for peer in shared.peers() {
            for lane in &peer.lanes {
                lane.lock().close();
            }
        }
    }
}

fn earliest(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    a.into_iter().chain(b).min()
}
