//! Detects failures per host instead of per group.
//!
//! Hosts that share a group exchange host heartbeats on the control lane, four per shortest election timeout. Any frame
//! proves liveness. A host that sends none for an election timeout is *suspected*: the quiesced groups that it led wake
//! at a bounded rate and forget their leader. Groups with only a follower there stay quiesced.
//!
//! A live host does not imply that its replicas run or agree. So each heartbeat carries the count and hash sum of
//! (group, epoch, member, term, leader) for the sender's quiesced leaders with a member on the receiver, and for its
//! quiesced followers with a leader there. The receiver compares each with its own opposite side. After two consecutive
//! mismatches the hosts exchange sums per bucket, then list the differing buckets, and both wake the differing groups.
//!
//! A leader that quiesced without a member on a suspected host hashes that member as *lagging*. This never matches, so
//! the leader wakes when the host returns. A stopping replica notifies its peers; if the notice is lost, the sums
//! differ. Heartbeats also count replica starts, because a joining replica may know no peers (see `replica::quiesce`).
//!
//! Invariants: the detector runs on the polling thread, at a cost per host and heartbeat, never per group. It knows no
//! Raft state, and reaches replicas only through worker commands.

pub(crate) mod rollback_check;

use crate::net::failure_detector::rollback_check::RollbackCheck;
use crate::shared::host::HostShared;
use crate::shared::host::incarnations::StorePosition;
use crate::shared::host::peers::{Peer, QuiesceSums};
use crate::shared::mailbox::{Command, InFrame, PeerEvent};
use ahash::AHashMap;
use bytes::Bytes;
use longboat_raft::{Body, GroupId, HostId, StoreId, Time, plant};
use longboat_transport::wire::{
    Beat, Digest, GoneReplica, HOST_ITEMS_MAX, HostMessage, Incoming, Side, SilentGroup, SilentSum, Starts,
};
use longboat_transport::{Transport, wire};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Beats in the smallest election timeout.
const HEARTBEATS_PER_TIMEOUT: u64 = 4;
/// Beats in a row whose sums differ before that is looked into: what is falling silent, or waking, differs for a moment.
const MISMATCHES_MAX: u32 = 2;
/// Without replicas there is nothing to beat for: how often that is looked at, in nanoseconds.
const UNUSED_NANOS: u64 = 100_000_000;
/// How often what is known of other hosts' stores is made durable at most, in nanoseconds.
const PERSIST_NANOS: u64 = 10_000_000_000;
/// For each of these bytes that it takes, it waits as long again.
const PERSIST_BYTES: u64 = 1 << 20;
/// The longest interval that another host's beats may claim, in nanoseconds: a quarter of the longest election timeout.
const INTERVAL_NANOS_MAX: u64 = 150_000_000_000;

/// What is known of another host's life.
#[derive(Debug)]
pub(super) struct Watch {
    /// What is shared with it, at hand for each of its frames without a look into the table.
    peer: Arc<Peer>,
    last_heard: Time,
    /// A part of the silence since then was not held against it, because this host did not listen either.
    pause_discounted: bool,
    last_heartbeat: Option<Time>,
    /// The store that it has shown, and which life of that it is.
    store: StoreId,
    incarnation: u64,
    interval_nanos: u64,
    starts: u64,
    differing: u32,
    turn: u64,
    rollback_check: Option<RollbackCheck>,
}

/// Watches the other hosts, for the polling thread.
pub(crate) struct FailureDetector {
    host: Arc<HostShared>,
    transport: Arc<dyn Transport>,
    watches: BTreeMap<HostId, Watch>,
    last_heartbeat: Option<Time>,
    last_round: Time,
    /// Other stores have come farther since this was last made durable.
    positions_dirty: bool,
    persisted_at: Time,
    /// Held back from hosts that were doubted, and are believed now.
    released: Vec<InFrame>,
}

impl FailureDetector {
    pub(crate) fn new(host: Arc<HostShared>, transport: Arc<dyn Transport>) -> Self {
        let last_round = host.clock.now();
        let (watches, persisted_at) = (BTreeMap::new(), last_round);
        Self {
            host,
            transport,
            watches,
            last_heartbeat: None,
            last_round,
            positions_dirty: false,
            persisted_at,
            released: Vec::new(),
        }
    }

    /// How long a host may be silent before it is suspected. A host whose groups are slower than ours beats slower.
    fn timeout(&self, shortest: u64, watch: &Watch) -> u64 {
        let configured = self.host.config.suspect_after_nanos;
        let own = if configured > 0 { configured } else { shortest };
        own.max(HEARTBEATS_PER_TIMEOUT * watch.interval_nanos)
    }

    /// Beats, and looks whom it does not hear. Returns when it wants to be called next. What has arrived was handed over before.
    pub(crate) fn round(&mut self, now: Time) -> Time {
        self.ask_again(now);
        let Some(shortest) = self.host.peers.shortest_timeout() else {
            return now.plus_nanos(UNUSED_NANOS);
        };
        let interval = (shortest / HEARTBEATS_PER_TIMEOUT).max(1);
        let due = self.last_heartbeat.map_or(now, |last| last.plus_nanos(interval));
        let slept = now.nanos_since(self.last_round);
        self.last_round = now;
        if now < due {
            return due;
        }
        self.last_heartbeat = Some(now);
        let beats = self.may_heartbeat(now, shortest);
        for peer in self.host.peers.all() {
            self.watch(now, &peer, slept, shortest);
            if beats && self.expects_heartbeats(now, &peer) {
                self.beat(now, &peer, interval);
            }
        }
        now.plus_nanos(interval)
    }

    /// A host whose store failed, or whose disk hangs for an election timeout, does not pretend to live.
    fn may_heartbeat(&self, now: Time, shortest: u64) -> bool {
        let since = self.host.peers.writing_since.load(Ordering::Relaxed);
        !self.host.health.has_failed() && (since == 0 || now.nanos_since(Time(since)) <= shortest)
    }

    /// Those that share a group, and those that think so: they beat.
    fn expects_heartbeats(&self, now: Time, peer: &Peer) -> bool {
        let heard = self.watches.get(&peer.host).and_then(|w| Some((w.last_heartbeat?, w.interval_nanos)));
        let beats = heard.is_some_and(|(at, interval)| now.nanos_since(at) <= HEARTBEATS_PER_TIMEOUT * interval);
        beats || peer.shares.load(Ordering::Relaxed) > 0
    }

    fn beat(&self, now: Time, peer: &Peer, interval_nanos: u64) {
        let since = self.host.peers.writing_since.load(Ordering::Relaxed);
        let beat = Beat {
            incarnation: self.host.config.incarnation,
            interval_nanos,
            writing_nanos: if since == 0 { 0 } else { now.nanos_since(Time(since)) },
            starts: self.host.peers.starts(),
            place: self.host.openings.place(),
            led: peer.led.total(),
            followed: peer.followed.total(),
        };
        HostMessage::Beat(beat).send(&*self.transport, peer.host);
    }

    fn watch(&mut self, now: Time, peer: &Arc<Peer>, slept: u64, shortest: u64) {
        self.discount_pause(now, peer, slept, shortest);
        if peer.shares.load(Ordering::Relaxed) == 0 {
            // Neither has a reason to speak. What they share from now on is no reason to suspect anybody for that.
            self.watches.get_mut(&peer.host).expect("the peer is watched").last_heard = now;
        }
        let watch = &self.watches[&peer.host];
        let silent = now.nanos_since(watch.last_heard) > self.timeout(shortest, watch);
        if silent && peer.shares.load(Ordering::Relaxed) > 0 && !peer.suspected.load(Ordering::SeqCst) {
            tracing::warn!(host = %peer.host, "peer is suspected: nothing received for an election timeout");
            self.host.peers.suspect(peer, true);
            self.broadcast(&PeerEvent::Suspected(peer.host));
        }
    }

    /// Whoever slept itself did not listen: what was sent meanwhile may not be here yet, and that time is not held against
    /// anybody. But by the next round it is here, so it is done once for each silence: to a polling thread that is always late
    /// every round looks like that.
    fn discount_pause(&mut self, now: Time, peer: &Arc<Peer>, slept: u64, shortest: u64) {
        let watch = self.watches.entry(peer.host).or_insert_with(|| Watch::new(now, Arc::clone(peer)));
        if slept > shortest / 2 && !watch.pause_discounted {
            watch.pause_discounted = true;
            watch.last_heard = watch.last_heard.plus_nanos(slept).min(now);
        }
    }

    fn broadcast(&self, news: &PeerEvent) {
        self.host.workers.iter().for_each(|w| w.command(Command::Peer(news.clone())));
    }

    /// A frame came from this host.
    pub(crate) fn heard(&mut self, now: Time, from: HostId) {
        let Some(watch) = self.watches.get_mut(&from) else { return };
        (watch.last_heard, watch.pause_discounted) = (now, false);
        if !watch.peer.suspected.load(Ordering::SeqCst) {
            return;
        }
        tracing::info!(host = %from, "peer is reachable again");
        // What it was left out of is found by the next beat's sums.
        watch.differing = MISMATCHES_MAX;
        self.host.peers.suspect(&watch.peer, false);
    }

    /// The handshake shows the host's store. The lives of each are counted for themselves: of a host that has lost its directory nothing
    /// that is known of the life before it counts.
    pub(crate) fn store(&mut self, now: Time, from: HostId, store: StoreId) {
        let peers = &self.host.peers;
        let watch = self.watches.entry(from).or_insert_with(|| Watch::new(now, peers.peer(from)));
        let is_another = !watch.store.is_zero() && watch.store != store;
        if is_another {
            watch.peer.forget_started();
            let rollback_check = watch.rollback_check.take();
            *watch = Watch { rollback_check, ..Watch::new(now, Arc::clone(&watch.peer)) };
        }
        watch.store = store;
        if is_another {
            self.heard(now, from);
            self.broadcast(&PeerEvent::Restarted(from));
        }
    }

    /// The handshake, or a beat, tells which life of the host it is.
    pub(crate) fn incarnation(&mut self, now: Time, from: HostId, incarnation: u64) {
        let peers = &self.host.peers;
        let watch = self.watches.entry(from).or_insert_with(|| Watch::new(now, peers.peer(from)));
        if incarnation > watch.incarnation {
            let restarted = watch.incarnation != 0;
            let rollback_check = watch.rollback_check.take().map(RollbackCheck::for_next_incarnation);
            watch.peer.note_started(Starts { incarnation, count: 0 });
            let store = watch.store;
            *watch = Watch { store, incarnation, rollback_check, ..Watch::new(now, Arc::clone(&watch.peer)) };
            if restarted {
                tracing::info!(host = %from, "peer restarted");
                self.heard(now, from);
                self.broadcast(&PeerEvent::Restarted(from));
            }
        }
    }

    /// Whether what is known of other hosts' stores is to be made durable: places seldom, since they are needed only if both this
    /// host starts anew and another one is put back to a copy of the opening that it was in.
    pub(crate) fn needs_persist(&mut self, now: Time) -> bool {
        // The whole table is written: seldom, if it is a large one.
        let pause = PERSIST_NANOS * (1 + self.host.stores.kept_bytes() / PERSIST_BYTES);
        let keep = self.positions_dirty && now.nanos_since(self.persisted_at) >= pause;
        if keep {
            (self.positions_dirty, self.persisted_at) = (false, now);
        }
        keep
    }

    /// A host's message.
    pub(crate) fn message(&mut self, now: Time, from: HostId, frame: &[u8]) {
        let Ok(message) = HostMessage::decode(frame) else {
            self.host.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
            return;
        };
        // A host whose store has failed does not pretend to live: whatever it says would count as a sign of life, and the silent groups that
        // it led would wait for it. But who asks which store it has is told, or it would be believed in its next life.
        let has_failed = self.host.health.has_failed();
        if has_failed && !matches!(message, HostMessage::Asked { .. }) {
            return;
        }
        match message {
            HostMessage::Beat(beat) => self.on_heartbeat(now, from, &beat),
            HostMessage::Digest(digest) => self.on_digest(from, &digest),
            HostMessage::Silent(side, list) => self.on_silent(from, side, list),
            HostMessage::Differing(groups) => {
                let news = |list| PeerEvent::Differing(Arc::new(list));
                self.give(groups, |group| *group, news);
            }
            HostMessage::Gone(list) => {
                let news = |list| PeerEvent::Gone(from, Arc::new(list));
                self.give(list, |gone| gone.group, news);
            }
            HostMessage::Asked { store, incarnation, place } => {
                self.on_asked(from, StorePosition { store, incarnation, place });
            }
            HostMessage::Answered { asked, place, incarnation, follows } => {
                self.on_answered(from, (asked, place), incarnation, follows);
            }
        }
    }

    fn on_heartbeat(&mut self, now: Time, from: HostId, beat: &Beat) {
        if self.watches.get(&from).is_none_or(|w| w.incarnation < beat.incarnation) {
            self.shown(now, from, beat.incarnation);
        }
        self.incarnation(now, from, beat.incarnation);
        let peer = self.host.peers.peer(from);
        let watch = self.watches.get_mut(&from).expect("the watch was inserted above");
        if beat.incarnation < watch.incarnation {
            // Of a former life, on its way since then.
            return;
        }
        let (fell, unverified) =
            (self.host.stores.heard(from, beat.incarnation, beat.place), watch.rollback_check.is_some());
        self.positions_dirty |= fell.is_none();
        watch.last_heartbeat = Some(now);
        watch.interval_nanos = beat.interval_nanos.min(INTERVAL_NANOS_MAX);
        if watch.starts < beat.starts {
            watch.starts = beat.starts;
            // Before workers are told: a leader that falls silent without a member there sees it, or is found by the news.
            peer.note_started(Starts { incarnation: beat.incarnation, count: beat.starts });
            self.broadcast(&PeerEvent::Started(from));
        }
        if let Some(known) = fell.filter(|_| !unverified) {
            // A process that was put back with its memory is the same incarnation; a late beat is no such thing.
            self.rollback_check(now, from, known);
        }
        let watch = self.watches.get_mut(&from).expect("the watch was inserted above");
        if equal(&peer, beat.led, beat.followed) || plant::is("beat-hash-ignored") {
            watch.differing = 0;
            return;
        }
        watch.differing += 1;
        if watch.differing >= MISMATCHES_MAX {
            watch.differing = 0;
            tracing::debug!(host = %from, "peer disagrees about which groups are quiesced");
            let (led, followed) = (peer.led.buckets(), peer.followed.buckets());
            HostMessage::Digest(Box::new(Digest { led, followed })).send(&*self.transport, from);
        }
    }

    /// The other host's sums by bucket: it is told what is silent here where they differ. It does the same.
    fn on_digest(&mut self, from: HostId, digest: &Digest) {
        let Some(peer) = self.host.peers.known(from) else { return };
        let Some(watch) = self.watches.get_mut(&from) else { return };
        let (led, followed) = (mask(&peer.led, &digest.followed), mask(&peer.followed, &digest.led));
        if led | followed != 0 {
            watch.turn += 1;
            let turn = watch.turn;
            self.broadcast(&PeerEvent::List { to: from, led, followed, turn });
        }
    }

    /// What is silent there: workers check what they have of it, and what is not here at all has stopped.
    fn on_silent(&mut self, from: HostId, side: Side, list: Vec<SilentGroup>) {
        let as_of = self.host.starts();
        let absent = self.give(list, |s| s.group, |list| PeerEvent::Check(from, side, Arc::new(list)));
        let gone = absent.into_iter().map(|s| GoneReplica {
            group: s.group,
            epoch: s.epoch,
            replica: if side == Side::Led { s.member } else { s.leader },
            as_of,
        });
        send_gone(&*self.transport, from, gone.collect());
    }

    /// Messages for groups that do not run here.
    pub(crate) fn unknown(&self, from: HostId, frame: &Bytes, groups: &[GroupId]) {
        if self.host.health.has_failed() {
            return;
        }
        // One frame may be about thousands.
        let mut groups = groups.to_vec();
        groups.sort_unstable();
        let messages = wire::messages_for(frame.clone(), |group| groups.binary_search(&group).is_ok());
        let gone = messages.flatten().filter_map(|incoming| gone_of(&self.host, &incoming));
        send_gone(&*self.transport, from, gone.collect());
    }

    /// Gives each worker what is about its groups. Returns what is about groups that do not run here.
    fn give<T>(&self, list: Vec<T>, group: impl Fn(&T) -> GroupId, news: impl Fn(Vec<T>) -> PeerEvent) -> Vec<T> {
        let mut parts: Vec<Vec<T>> = self.host.workers.iter().map(|_| Vec::new()).collect();
        let mut absent = Vec::new();
        let worker_of = self.host.registry.router();
        for item in list {
            match worker_of(group(&item)) {
                Some(worker) => parts[worker].push(item),
                None => absent.push(item),
            }
        }
        drop(worker_of);
        for (worker, part) in parts.into_iter().enumerate().filter(|(_, part)| !part.is_empty()) {
            self.host.workers[worker].command(Command::Peer(news(part)));
        }
        absent
    }
}

impl Watch {
    /// Whoever is watched from now on has the time that all have.
    fn new(now: Time, peer: Arc<Peer>) -> Self {
        Self {
            peer,
            last_heard: now,
            pause_discounted: false,
            last_heartbeat: None,
            store: StoreId::ZERO,
            incarnation: 0,
            interval_nanos: 0,
            starts: 0,
            differing: 0,
            turn: 0,
            rollback_check: None,
        }
    }
}

/// Whether what the other host says of its side is what is true here, the other way round.
fn equal(peer: &Peer, led: SilentSum, followed: SilentSum) -> bool {
    peer.followed.total() == led && peer.led.total() == followed
}

/// The buckets that differ.
fn mask(own: &QuiesceSums, other: &[u64]) -> u64 {
    let differs = own.buckets().into_iter().zip(other).enumerate().filter(|(_, (own, other))| own != *other);
    differs.fold(0, |mask, (at, _)| mask | 1 << at)
}

/// Tells a host which of its groups' replicas do not run here.
pub(crate) fn send_gone(transport: &dyn Transport, to: HostId, mut gone: Vec<GoneReplica>) {
    while !gone.is_empty() {
        let rest = gone.split_off(gone.len().min(HOST_ITEMS_MAX));
        HostMessage::Gone(gone).send(transport, to);
        gone = rest;
    }
}

/// What to answer to a message for a group that does not run here: if its replica once did, whoever counts on it is told.
pub(crate) fn gone_of(host: &HostShared, incoming: &Incoming) -> Option<GoneReplica> {
    let Incoming { group, epoch, message } = incoming;
    let counts_on_it = matches!(message.body, Body::Heartbeat { .. } | Body::Quiesce { .. });
    let gone = GoneReplica { group: *group, epoch: *epoch, replica: message.to, as_of: host.starts() };
    (counts_on_it && host.registry.was_here(*group)).then_some(gone)
}

/// By host, in the order of their ids.
pub(crate) fn send_gone_to_all(transport: &dyn Transport, gone: Vec<(HostId, GoneReplica)>) {
    let mut by_host: AHashMap<HostId, Vec<GoneReplica>> = AHashMap::new();
    gone.into_iter().for_each(|(host, gone)| by_host.entry(host).or_default().push(gone));
    let mut by_host: Vec<_> = by_host.into_iter().collect();
    if !plant::is("hash-order-on-the-wire") {
        by_host.sort_unstable_by_key(|(host, _)| *host);
    }
    by_host.into_iter().for_each(|(host, gone)| send_gone(transport, host, gone));
}

/// Host messages travel on the control lane, one a frame.
pub(crate) trait SendToHost {
    fn send(&self, transport: &dyn Transport, to: HostId);
}

impl SendToHost for HostMessage {
    fn send(&self, transport: &dyn Transport, to: HostId) {
        // A lost one is followed by another: nothing waits for any of them.
        transport.send(to, longboat_transport::Lane::Control, &[self.encode()]);
    }
}
