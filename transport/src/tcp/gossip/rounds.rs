//! The gossip thread: exchanges tables with peers, queries seeds and writes the `hosts` file.
//!
//! The thread blocks only on its own sockets and on that file, so a seed that does not answer delays nothing.

use super::Gossip;
use super::seed::{Progress, Query};
use crate::discovery::codec::Message;
use crate::discovery::names::Endpoint;
use crate::discovery::{Record, Table};
use crate::tcp::sockets::{Errno, Sockets};
use crate::tcp::{Shared, TcpTransport};
use crate::{Lane, Registry, Transport};
use longboat_raft::{HostId, Rng};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// A host that has peers queries its seeds once in this many rounds, to reconnect sets of hosts that do not know of
/// each other.
const SEED_ROUNDS: u64 = 10;
/// The most concurrent queries.
const QUERIES_MAX: usize = 32;
/// How long an address that has answered is not queried again. The host that answered is being dialled meanwhile, and
/// further handshakes would only slow down a seed that is busy.
const REQUERY_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval between two warnings about seeds, and between two warnings about the `hosts` file.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

struct Rounds<'a> {
    transport: &'a TcpTransport,
    shared: &'a Shared,
    gossip: &'a Gossip,
    seeds: Vec<Arc<Endpoint>>,
    /// The addresses that lead to this host.
    own: BTreeSet<SocketAddr>,
    /// The queries in flight, by event token.
    queries: BTreeMap<u64, Query>,
    next_token: u64,
    /// The addresses that have answered recently, and when.
    answered: BTreeMap<SocketAddr, Instant>,
    rng: Rng,
    /// The addresses whose failure was logged since `warned_at`.
    warned: BTreeSet<SocketAddr>,
    warned_at: Instant,
    /// When a failed write was last logged. `None` while writes succeed.
    save_failed: Option<Instant>,
}

/// Runs until the transport is closed.
pub(super) fn run(transport: &TcpTransport) {
    let shared = &*transport.shared;
    let gossip = shared.gossip.get().expect("set before this thread starts");
    let _running = gossip.running.lock();
    let has_resolved = Arc::new(AtomicBool::new(false));
    let seed = |address| {
        let (has_resolved, sockets) = (Arc::clone(&has_resolved), Arc::downgrade(&gossip.sockets));
        gossip.directory.lookups().endpoint(address, move || {
            has_resolved.store(true, SeqCst);
            if let Some(sockets) = sockets.upgrade() {
                sockets.wake();
            }
        })
    };
    let mut rounds = Rounds {
        transport,
        shared,
        gossip,
        seeds: gossip.config.seeds.iter().cloned().map(seed).collect(),
        own: [transport.local_address].into(),
        queries: BTreeMap::new(),
        next_token: 0,
        answered: BTreeMap::new(),
        rng: Rng::new(shared.config.seed),
        warned: BTreeSet::new(),
        warned_at: Instant::now(),
        save_failed: None,
    };
    let (mut number, mut next_round, mut events) = (0, Instant::now(), Vec::new());
    while !shared.closed.load(SeqCst) {
        events.drain(..).for_each(|(token, _)| rounds.advance(token));
        rounds.answer();
        let is_due = next_round <= Instant::now();
        if is_due {
            rounds.round(number);
            (number, next_round) = (number + 1, Instant::now() + gossip.config.interval);
        }
        if has_resolved.swap(false, SeqCst) {
            rounds.query_seeds();
        }
        if is_due || rounds.save_failed.is_none() {
            rounds.save();
        }
        gossip.sockets.wait(next_round.saturating_duration_since(Instant::now()), &|| false, &mut events);
    }
    // Save the table only if a round has run. A thread that starts after the host has closed must not write to the
    // host's data directory.
    if number > 0 {
        rounds.save();
    }
}

impl Rounds<'_> {
    fn round(&mut self, number: u64) {
        let now = Instant::now();
        self.answered.retain(|_, at| now < *at + REQUERY_INTERVAL);
        let late: Vec<_> = self.queries.iter().filter(|(_, query)| query.deadline <= now).map(|(t, _)| *t).collect();
        for query in late.iter().filter_map(|token| self.queries.remove(token)).collect::<Vec<_>>() {
            self.failed(query.address, "timed out", false);
        }
        let gossips = |host: &HostId| self.shared.peer(*host).is_some_and(|peer| peer.gossips());
        let peers: Vec<_> = self.gossip.directory.hosts().into_iter().filter(gossips).collect();
        if let Some(peer) = self.choose(&peers) {
            self.send(peer, &Message::Digest(self.digest()));
        }
        if peers.is_empty() || number.is_multiple_of(SEED_ROUNDS) {
            self.seeds.iter().for_each(Endpoint::refresh);
            // Another host may have taken over the address of an unreachable host.
            let vacated = self.addresses(false);
            if let Some(address) = self.choose(&vacated) {
                self.query(address);
            }
            self.query_seeds();
        }
    }

    /// Handles the received gossip frames, and the requests to gossip with certain hosts before the next round.
    fn answer(&mut self) {
        let inbox = std::mem::take(&mut *self.gossip.inbox.lock());
        for (from, frame, shares_history) in inbox.frames {
            match Message::decode(&frame) {
                Some(Message::Digest(theirs)) if theirs == self.digest() => {}
                Some(Message::Digest(_)) => self.send(from, &Message::Offer(self.table())),
                Some(Message::Offer(theirs)) => {
                    self.merge(&theirs, shares_history);
                    if theirs.digest() != self.digest() {
                        self.send(from, &Message::Reply(self.table()));
                    }
                }
                Some(Message::Reply(theirs)) => self.merge(&theirs, shares_history),
                None => tracing::warn!(host = from.0, "dropped a malformed gossip message"),
            }
        }
        if !inbox.urgent.is_empty() {
            let digest = Message::Digest(self.digest());
            inbox.urgent.into_iter().for_each(|host| self.send(host, &digest));
        }
    }

    fn merge(&self, theirs: &Table, shares_history: bool) {
        // Ignore the table of a peer that is not known to be on this host's timeline. The exception is a local host
        // that is empty or still waits for a timeline, because it may find its own cluster through any other host.
        if !shares_history && self.shared.screen.own().is_some_and(|own| own.timeline.is_some()) {
            return;
        }
        // Accept retirements only from a peer on this host's timeline, because a restore may have brought a retired
        // host back.
        for &host in theirs.retired().iter().filter(|_| shares_history) {
            self.gossip.retire(&mut self.gossip.state.lock(), host);
        }
        for record in theirs.records() {
            if let Err(why) = self.gossip.merge(self.shared, record) {
                tracing::debug!(host = record.host.0, %why, "ignored a gossiped record");
            }
        }
    }

    /// Queries the seeds, except those that are this host or a connected peer.
    fn query_seeds(&mut self) {
        let mut known = self.addresses(true);
        known.push(self.transport.local_address);
        self.find_own_seeds();
        let mut seeds: Vec<_> = self.seeds.iter().flat_map(|seed| seed.all()).filter(|a| !known.contains(a)).collect();
        // The seeds may outnumber the limit of queries, so start at a random seed.
        let first = self.rng.below(seeds.len() as u64 + 1);
        seeds.rotate_left(first as usize);
        seeds.into_iter().for_each(|address| self.query(address));
    }

    fn find_own_seeds(&self) {
        let config = &self.gossip.config;
        for (seed, endpoint) in config.seeds.iter().zip(&self.seeds).filter(|(seed, _)| **seed != config.address) {
            let addresses = endpoint.all();
            self.gossip.awaited.lock().resolved(seed, &addresses, &self.own);
        }
    }

    fn query(&mut self, address: SocketAddr) {
        let is_pending = self.queries.values().any(|query| query.address == address);
        if is_pending || self.answered.contains_key(&address) || self.queries.len() >= QUERIES_MAX {
            return;
        }
        self.next_token += 1;
        match Query::start(self.shared, &*self.gossip.sockets, address, self.next_token) {
            Ok(query) => drop(self.queries.insert(self.next_token, query)),
            Err(error) => self.failed(address, &error.to_string(), false),
        }
    }

    fn advance(&mut self, token: u64) {
        let Some(query) = self.queries.remove(&token) else { return };
        let address = query.address;
        match query.advance(self.shared, token) {
            Ok(Progress::Waiting(query)) => drop(self.queries.insert(token, query)),
            Ok(Progress::Answered(claim)) => self.answered(address, claim),
            Err(error) => {
                let is_refusal = !error.is::<Errno>() && !error.is::<std::io::Error>();
                self.failed(address, &error.to_string(), is_refusal);
            }
        }
    }

    fn answered(&mut self, address: SocketAddr, claim: Record) {
        self.answered.insert(address, Instant::now());
        let (host, local) = (claim.host, &self.shared.config);
        if host != local.host_id {
            if let Err(why) = self.gossip.claim(self.shared, claim) {
                self.failed(address, &format!("host {host} is refused: {why}"), false);
            }
        } else if (claim.store, claim.incarnation) != (local.store_id, local.incarnation) {
            self.failed(address, "another process has this host's ID", true);
        } else {
            self.own.insert(address);
            self.find_own_seeds();
        }
    }

    fn failed(&mut self, address: SocketAddr, why: &str, is_refusal: bool) {
        if self.warned_at.elapsed() >= WARNING_INTERVAL {
            (self.warned, self.warned_at) = (BTreeSet::new(), Instant::now());
        }
        if !self.seeds.iter().any(|seed| seed.all().contains(&address)) {
            return;
        }
        self.gossip.awaited.lock().failed(address, why, is_refusal);
        if self.warned.insert(address) {
            tracing::warn!(%address, why, "cannot use seed; retrying");
        }
    }

    fn save(&mut self) {
        match self.gossip.save() {
            Ok(()) => self.save_failed = None,
            Err(_) if self.save_failed.is_some_and(|at| at.elapsed() < WARNING_INTERVAL) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot write the table of hosts; retrying");
                self.save_failed = Some(Instant::now());
            }
        }
    }

    /// The addresses of the gossiped peers that are connected, or of those that are not.
    fn addresses(&self, connected: bool) -> Vec<SocketAddr> {
        let mut hosts: Vec<_> = self.gossip.state.lock().table.records().map(|record| record.host).collect();
        hosts.retain(|host| *host != self.shared.config.host_id && self.transport.is_connected(*host) == connected);
        hosts.into_iter().filter_map(|host| self.gossip.directory.resolve(host)).collect()
    }

    fn choose<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        (!items.is_empty()).then(|| items[self.rng.below(items.len() as u64) as usize])
    }

    fn digest(&self) -> u64 {
        self.gossip.state.lock().table.digest()
    }

    fn table(&self) -> Table {
        self.gossip.state.lock().table.clone()
    }

    /// Uses the bulk lane, so that a large table delays no heartbeat.
    fn send(&self, to: HostId, message: &Message) {
        if self.shared.peer(to).is_some_and(|peer| peer.gossips()) {
            self.transport.send(to, Lane::Bulk, &[message.encode()]);
        }
    }
}
