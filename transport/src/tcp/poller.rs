//! The polling thread's work: socket events, accepts, handshakes and timers.
//!
//! Any process can claim a host's ID when it connects, and a false store or incarnation would get that host's replicas
//! permanently fenced. So only the reply on an outbound connection establishes a host's identity. An inbound handshake
//! is answered at once, since two hosts would otherwise wait for each other, but its connection stays unread until an
//! outbound connection has confirmed the same identity.

mod review;

use super::Shared;
use super::gossip::Diverter;
use super::hello::{Greeting, Hello, HelloError, Process};
use super::inbound::{CloseReason, Inbound, Inbounds, Phase, Read};
use super::outbound::{Change, Peer};
use super::sockets::{Connection, Event, EventFlags, Listener};
use super::stall::receipt_interval;
use super::tls::{Direction, Refusal};
use super::token::{self, Token};
use crate::counters::bump;
use crate::{FrameSink, Lane};
use longboat_raft::HostId;
use std::collections::BTreeMap;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The most connections accepted per poll.
const ACCEPTS_PER_POLL: usize = 64;
/// The maximum number of connections awaiting a handshake. The oldest is evicted, so idle clients cannot lock peers
/// out.
pub(super) const HANDSHAKING_MAX: usize = 64;
/// How long to accept nothing after the process ran out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// State that only the polling thread touches.
#[derive(Debug)]
pub(super) struct Poller {
    /// The events that `wait` found and that are not handled yet.
    events: Vec<Event>,
    listener: Option<Box<dyn Listener>>,
    accept_again: Option<Instant>,
    inbound: Inbounds,
    /// The connections to read, each as read priority, slot and generation. The vector is a field so that its memory is
    /// reused.
    readable: Vec<(u8, usize, u32)>,
    /// The process that last answered at each host's registered address, and since when.
    verified: BTreeMap<HostId, (Process, Instant)>,
    /// When to send delayed receipts.
    receipts_due: Option<Instant>,
    /// The last check for hung connections.
    checked: Option<Instant>,
    /// The earliest time to replace another connection that has outdated TLS settings.
    next_renewal: Option<Instant>,
    /// Hosts to report as disconnected, at the end of the poll.
    lost: Vec<HostId>,
    /// The next timer deadline, or `None` if there is no timer.
    due: Option<Instant>,
    /// Whether the state has changed since `due` was computed.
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
            verified: BTreeMap::new(),
            receipts_due: None,
            checked: None,
            next_renewal: None,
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
        let until_due = self.due().map_or(timeout, |due| due.saturating_duration_since(shared.sockets.now()));
        let stale = self.stale;
        shared.sockets.wait(timeout.min(until_due), &|| stale || shared.attention(), &mut self.events);
    }

    /// The next timer deadline.
    pub(super) fn due(&self) -> Option<Instant> {
        earliest(self.due, self.receipts_due)
    }

    /// Checks for hung connections; see [`super::stall`].
    pub(super) fn check_connections(&mut self, shared: &Shared) {
        let now = shared.sockets.now();
        // Limit how often the check runs. With a very short election timeout, a receipt that is merely delayed would
        // otherwise look like a stall.
        if self.checked.is_some_and(|at| now < at + receipt_interval(self.verified.len()) / 2) {
            return;
        }
        self.checked = Some(now);
        for peer in shared.peers.read().all.iter().filter(|peer| peer.check(shared, now)) {
            self.changed(Change::Lost, peer.host);
        }
        self.drop_foreign(shared, now);
    }

    /// Closes the connections to hosts of another cluster. Such connections date from before this host had a cluster.
    fn drop_foreign(&mut self, shared: &Shared, now: Instant) {
        let foreign = self.inbound.iter().filter_map(|(slot, connection)| {
            let Phase::Open(Greeting { host, cluster, .. }) = connection.phase else { return None };
            Some((slot, host, shared.screen.check_cluster(shared.config.host_id, host, cluster).err()?))
        });
        for (slot, host, why) in Vec::from_iter(foreign) {
            self.close(shared, slot, &HelloError::Foreign(why).into());
            for lane in shared.peer(host).iter().flat_map(|peer| peer.lanes()) {
                self.changed(lane.lock().redial(now), host);
            }
        }
    }

    /// Handles the pending events. Returns the number of delivered frames.
    pub(super) fn poll(&mut self, shared: &Shared, sink: &mut dyn FrameSink) -> usize {
        if self.events.is_empty() {
            shared.sockets.gather(&mut self.events);
        }
        let now = shared.sockets.now();
        if shared.attention() {
            // Check the connections against the TLS settings before reading, since those settings may have changed.
            self.review(shared, now);
        }
        let mut accept = false;
        for at in 0..self.events.len() {
            let (name, flags) = self.events[at];
            match token::decode(name) {
                Token::Wake => {}
                Token::Listener => accept = true,
                Token::Outbound { slot, generation } => {
                    let Some((peer, link)) = shared.peer_of_slot(slot) else { continue };
                    let change = peer.links[link].lock().on_event(shared, generation, flags, now);
                    self.changed(change, peer.host);
                    match change {
                        Change::Connected(greeting, dialled) if self.is_outdated(&greeting, dialled) => {
                            let change = peer.links[link].lock().redial(now);
                            self.changed(change, peer.host);
                        }
                        Change::Connected(greeting, _) => self.verify(shared, sink, now, &peer, greeting),
                        Change::Probed(process) => self.answered(&peer, process, now),
                        _ => {}
                    }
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
        if self.receipts_due.take_if(|due| *due <= now).is_some() {
            let slots: Vec<usize> = self.inbound.iter().map(|(slot, _)| slot).collect();
            slots.into_iter().for_each(|slot| self.send_receipt(shared, now, slot));
        }
        if accept {
            self.accept(shared, now);
        }
        if shared.take_attention() || self.stale || self.due.is_some_and(|due| due <= now) {
            self.maintain(shared, now);
            let failed = std::mem::take(&mut *shared.failed_attempts.lock());
            failed.iter().for_each(|(host, why)| sink.connect_failed(*host, why));
            let notices = std::mem::take(&mut *shared.notices.lock());
            notices.iter().for_each(|(host, store, notice)| sink.refused(*host, *store, notice));
        }
        for host in self.lost.drain(..) {
            sink.disconnected(host);
        }
        frames
    }

    fn changed(&mut self, change: Change, host: HostId) {
        self.stale |= change != Change::None;
        if change == Change::Lost && !self.lost.contains(&host) {
            self.lost.push(host);
        }
    }

    fn is_verified(&self, greeting: &Greeting) -> bool {
        self.verified.get(&greeting.host).is_some_and(|(process, _)| *process == greeting.process())
    }

    /// Whether a handshake reply may be a delayed reply from an earlier process of the host than the one that is now
    /// verified.
    fn is_outdated(&self, greeting: &Greeting, dialled: Instant) -> bool {
        !self.is_verified(greeting) && self.verified.get(&greeting.host).is_some_and(|(_, since)| dialled < *since)
    }

    fn answered(&mut self, peer: &Peer, process: Process, now: Instant) {
        for lane in peer.lanes() {
            self.changed(lane.lock().answered(process, now), peer.host);
        }
    }

    /// Trusts the process that answered at the registered address, in place of any earlier process of that host.
    fn verify(&mut self, shared: &Shared, sink: &mut dyn FrameSink, now: Instant, peer: &Peer, greeting: Greeting) {
        if !self.is_verified(&greeting) {
            self.verified.insert(peer.host, (greeting.process(), now));
            self.answered(peer, greeting.process(), now);
            peer.contact.lock().reset();
            for (slot, _) in self.inbound.of_host(peer.host) {
                self.close(shared, slot, &CloseReason::Replaced);
                self.changed(Change::Lost, peer.host);
            }
        }
        self.connected(greeting, sink);
        if let Some(gossip) = shared.gossip.get().filter(|_| greeting.gossips && greeting.lane == Lane::Bulk) {
            gossip.sync_with([peer.host]);
        }
        for (slot, claim) in self.inbound.claims(peer.host) {
            if self.is_verified(&claim) && self.enter(shared, slot, Phase::Open(claim)) {
                self.opened(shared, sink, slot, claim);
                // Read the connection now: frames that came with the handshake are already buffered, so no socket event
                // will announce them.
                self.readable.push((claim.lane as u8, slot, self.inbound.generation(slot)));
            }
        }
        peer.contact.lock().answered(now, !self.inbound.of_host(peer.host).is_empty());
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
        // The loop runs at most three times: for the start of TLS, for the handshake, and for the frames that came with
        // the handshake.
        while let Some(connection) = self.inbound.at(slot, generation) {
            let (counters, upgrade) = (&shared.counters, &shared.upgrade);
            let read = match shared.gossip.get().filter(|_| matches!(connection.phase, Phase::Open(p) if p.gossips)) {
                Some(gossip) => connection.read(counters, upgrade, &mut Diverter { gossip, sink: &mut *sink }, frames),
                None => connection.read(counters, upgrade, sink, frames),
            };
            match read {
                Ok(Read::Later) => return self.send_receipt(shared, now, slot),
                Ok(Read::Tls) => match shared.tls.policy().accepting() {
                    Some(ours) => self.inbound.encrypt(slot, ours),
                    None => return self.close(shared, slot, &Refusal::Disabled.into()),
                },
                Ok(Read::Greeted(hello)) => match self.greeted(shared, sink, now, slot, &hello) {
                    Ok(greeting) if !self.is_verified(&greeting) => return self.hold(shared, now, slot, greeting),
                    Ok(greeting) => {
                        if self.enter(shared, slot, Phase::Open(greeting)) {
                            self.opened(shared, sink, slot, greeting);
                        }
                    }
                    Err(why) => return self.close(shared, slot, &why),
                },
                Err(closing) => return self.close(shared, slot, &closing),
            }
        }
    }

    fn send_receipt(&mut self, shared: &Shared, now: Instant, slot: usize) {
        let interval = receipt_interval(self.verified.len());
        match self.inbound.occupant(slot).send_receipt(now, interval) {
            Ok(false) => {}
            Ok(true) => self.receipts_due = self.receipts_due.or(Some(now + interval)),
            Err(why) => self.close(shared, slot, &why),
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
    ) -> Result<Greeting, CloseReason> {
        let socket = &*self.inbound.occupant(slot).socket;
        // A failed or partial write of the answer needs no handling. The peer's handshake times out, and the next read
        // detects a broken connection.
        let answer = |answer: Hello| _ = socket.write(&[IoSlice::new(&answer.encode_enveloped())]);
        let authenticated = shared.tls.policy().check(socket, Direction::Inbound, hello.host());
        if let Err(why) = authenticated {
            answer(Hello::refusal(&why.to_string()));
            shared.peer(hello.host()).inspect(|peer| peer.contact.lock().dialled_in(now, Err(&why)));
            return Err(why.into());
        }
        let offer = shared.gossip_over(socket);
        let gossip = offer.filter(|_| hello.offers_gossip());
        let known = |host| gossip.is_some() || shared.registry.knows(host);
        // Check the cluster first, so that a seed query from another cluster is refused too.
        let judged = shared
            .check_affiliation(hello)
            .and_then(|()| hello.check_request(&shared.config, known))
            .and_then(|greeting| shared.upgrade.admit(greeting))
            .and_then(|greeting| admit(shared, greeting, now))
            .and_then(|greeting| {
                gossip.map_or(Ok(()), |gossip| gossip.admit(shared, hello))?;
                Ok(Greeting { gossips: gossip.is_some(), ..greeting })
            });
        let refusal = judged.as_ref().err();
        let notice =
            refusal.filter(|why| why.is_about_identity()).map(|_| sink.notice_for(hello.host(), hello.process().0));
        let reply = Hello::answer(&shared.config, hello, refusal).affiliated(shared.screen.own());
        answer(reply.offering(offer).with_notice(notice.unwrap_or_default()));
        let greeting = judged.map_err(|error| if hello.is_probe() { CloseReason::Probe } else { error.into() })?;
        // Connect back to the peer, in order to verify its identity and to send replies. Use the control lane and the
        // lane on which the peer connected.
        shared.want(greeting.host, &[Lane::Control, greeting.lane]);
        if let Some(peer) = shared.peer(greeting.host) {
            peer.lanes().iter().for_each(|lane| lane.lock().skip_backoff(now));
        }
        Ok(greeting)
    }

    /// Sets a connection's phase and the events to poll for. Returns false if that failed and it was closed.
    fn enter(&mut self, shared: &Shared, slot: usize, phase: Phase) -> bool {
        let name = token::inbound(slot, self.inbound.generation(slot));
        let mut events = EventFlags::RDHUP;
        events.set(EventFlags::IN, matches!(phase, Phase::Open(_)));
        let connection = self.inbound.occupant(slot);
        connection.phase = phase;
        let watched = connection.socket.watch(name, events);
        watched.inspect_err(|errno| self.close(shared, slot, &CloseReason::Broken(*errno))).is_ok()
    }

    /// Leaves a connection unread until it is verified. Only the newest connection per host and lane is kept.
    fn hold(&mut self, shared: &Shared, now: Instant, slot: usize, greeting: Greeting) {
        // Resolve the host's DNS name again, because the host may have restarted at another IP address.
        shared.registry.refresh(greeting.host);
        shared.peer(greeting.host).inspect(|peer| peer.contact.lock().dialled_in(now, Ok(greeting.store)));
        for (older, _) in self.inbound.claims(greeting.host).into_iter().filter(|(_, c)| c.lane == greeting.lane) {
            self.close(shared, older, &CloseReason::Unverified);
        }
        let deadline = now + Duration::from_millis(shared.config.handshake_ms_max);
        self.enter(shared, slot, Phase::Unverified { greeting, deadline });
    }

    /// Reports a verified connection, which replaces the host's previous one on its lane.
    fn opened(&mut self, shared: &Shared, sink: &mut dyn FrameSink, slot: usize, greeting: Greeting) {
        for (other_slot, other) in self.inbound.of_host(greeting.host) {
            if other_slot != slot && other.lane == greeting.lane {
                self.close(shared, other_slot, &CloseReason::Replaced);
            }
        }
        shared.peer(greeting.host).inspect(|peer| peer.contact.lock().reset());
        let address = self.inbound.occupant(slot).address;
        bump(&shared.counters.connected);
        tracing::info!(host = greeting.host.0, lane = ?greeting.lane, ?address, "accepted connection from peer");
        self.connected(greeting, sink);
    }

    fn close(&mut self, shared: &Shared, slot: usize, why: &CloseReason) {
        let Some(connection) = self.inbound.remove(slot) else { return };
        self.stale = true;
        let (address, host) = (
            connection.address,
            match connection.phase {
                Phase::Open(greeting) | Phase::Unverified { greeting, .. } => Some(greeting.host.0),
                Phase::Handshaking { .. } => None,
            },
        );
        if why.is_bad() {
            bump(&shared.counters.closed_bad);
            if shared.warnings.is_due(shared.sockets.now(), format!("{host:?}: {why}")) {
                tracing::warn_each!(host, ?address, %why, "connection closed");
            }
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
            Phase::Open(_) | Phase::Unverified { .. } => None,
        })
    }

    /// Does the work that is due, and computes the next deadline. The cost grows with hosts, not with groups or frames.
    fn maintain(&mut self, shared: &Shared, now: Instant) {
        self.stale = false;
        let moved = std::mem::take(&mut *shared.moved.lock());
        let mut due = self.review(shared, now);
        for peer in shared.peers() {
            due = earliest(due, self.maintain_peer(shared, now, &peer, moved.contains(&peer.host)));
        }
        for host in moved {
            self.forget_if_unknown(shared, host);
        }
        let deadlines = self.inbound.iter().filter_map(|(slot, connection)| match connection.phase {
            Phase::Handshaking { deadline } => Some((slot, deadline, CloseReason::Late)),
            Phase::Unverified { deadline, .. } => Some((slot, deadline, CloseReason::Unverified)),
            Phase::Open(_) => None,
        });
        for (slot, deadline, why) in deadlines.collect::<Vec<_>>() {
            if deadline <= now {
                self.close(shared, slot, &why);
            } else {
                due = earliest(due, Some(deadline));
            }
        }
        if self.accept_again.is_some_and(|at| at <= now) {
            self.accept_again = None;
            if let Some(listener) = &self.listener {
                let _ = listener.watch(token::LISTENER, EventFlags::IN);
            }
        }
        // If a connection ended after the TLS review above counted it, the review's result is stale, so schedule
        // another review at once.
        self.due = earliest(earliest(due, self.accept_again), (self.stale && shared.tls.is_on()).then_some(now));
        self.stale = false;
    }

    /// Returns when this peer needs attention next.
    fn maintain_peer(&mut self, shared: &Shared, now: Instant, peer: &Arc<Peer>, moved: bool) -> Option<Instant> {
        let mut due = None;
        for lane in &peer.links {
            let mut outbound = lane.lock();
            if moved {
                let change = outbound.readdress(shared, now);
                self.changed(change, peer.host);
            }
            let change = outbound.maintain(shared, now);
            due = earliest(due, outbound.due());
            drop(outbound);
            self.changed(change, peer.host);
        }
        due
    }

    fn forget_if_unknown(&mut self, shared: &Shared, host: HostId) {
        if shared.registry.knows(host) {
            return;
        }
        self.verified.remove(&host);
        for (slot, _) in self.inbound.of_host(host) {
            self.close(shared, slot, &CloseReason::Forgotten);
        }
    }

    /// Closes everything.
    pub(super) fn close_all(&mut self, shared: &Shared) {
        self.listener = None;
        self.inbound = Inbounds::default();
        self.events.clear();
        (self.due, self.receipts_due) = (None, None);
        for peer in shared.peers() {
            for lane in &peer.links {
                lane.lock().close();
            }
        }
    }
}

/// Compares a handshake with the process that is connected at the registered address, and rejects a different store or
/// a lower incarnation. The connected process may have died unnoticed, so the address is probed, and a real successor
/// is accepted when it retries.
fn admit(shared: &Shared, greeting: Greeting, now: Instant) -> Result<Greeting, HelloError> {
    let Greeting { host, store, incarnation, .. } = greeting;
    let Some(peer) = shared.peer(host) else { return Ok(greeting) };
    let Some((known, newest)) = peer.connected_to().filter(|process| *process != greeting.process()) else {
        return Ok(greeting);
    };
    peer.probe(shared, now);
    if store != known {
        return Err(HelloError::Duplicate { host, store });
    }
    if incarnation < newest {
        return Err(HelloError::Stale { host, theirs: incarnation, newest });
    }
    Ok(greeting)
}

fn earliest(a: Option<Instant>, b: Option<Instant>) -> Option<Instant> {
    a.into_iter().chain(b).min()
}
