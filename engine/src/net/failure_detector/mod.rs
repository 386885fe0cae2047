//! Detects failures per host instead of per group.
//!
//! Hosts that share a group exchange host heartbeats on the control lane, four per shortest election timeout. Any frame
//! proves liveness. A host that sends no frame for an election timeout is *suspected*. Delegated and quiesced followers
//! whose leader is on that host then forget their leader, a bounded number at a time. Groups that have only a follower
//! on that host continue without that follower. A group with a longer election timeout suspects the host only once the
//! silence has lasted for that longer timeout.
//!
//! A live host does not imply that its replicas run or agree. So each heartbeat carries the count and hash sum of
//! (group, epoch, member, term, leader) for two sets of delegated or quiesced members. One set is the members on the
//! receiver that the sender leads. The other set is the sender's followers with a leader on the receiver. The receiver
//! compares each sum with its own opposite side. After two consecutive mismatches the hosts exchange sums per bucket,
//! then list the differing buckets, and both wake the differing groups.
//!
//! If a leader has quiesced without its member on a suspected host, it includes that member in the hash sum with a
//! *lagging* flag. The member's host never computes the same hash, so the sums differ and the leader wakes when that
//! host is reachable again. A stopping replica notifies its peers; if the notice is lost, the sums differ. Heartbeats
//! also carry the number of replica starts, because a joining replica may know no peers to notify (see
//! `replica::liveness`).
//!
//! Invariants: the detector runs on the polling thread, at a cost per host and heartbeat, never per group. It knows no
//! Raft state, and reaches replicas only through worker commands.

pub(crate) mod rollback_check;

use crate::mailbox::{Command, InFrame, PeerEvent};
use crate::net::failure_detector::rollback_check::RollbackCheck;
use crate::net::health::HealthWatch;
use crate::net::leadership::LeadershipExchange;
use crate::net::origin::{send_notices, stored_notice};
use crate::state::HostShared;
use crate::state::peers::incarnations::StorePosition;
use crate::state::peers::{Peer, QuiesceSums};
use crate::util::NEVER;
use ahash::AHashMap;
use longboat_raft::{Body, GroupId, HostId, StoreId, Time, plant};
use longboat_transport::Transport;
use longboat_transport::wire::{
    Digest, HOST_ITEMS_MAX, HostHeartbeat, HostMessage, Incoming, QuiescedGroup, QuiescedSum, ReadCheck, Side, Starts,
    StoppedReplica,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Host heartbeats per shortest election timeout.
const HEARTBEATS_PER_TIMEOUT: u64 = 4;
/// Consecutive mismatches that trigger a comparison. Sums differ briefly whenever a group quiesces or wakes.
const MISMATCHES_MAX: u32 = 2;
/// The poll interval while the host has no replicas, and so sends no heartbeats.
const UNUSED_NANOS: u64 = 100_000_000;
/// The minimum interval between writes of the peers' store positions.
const PERSIST_NANOS: u64 = 10_000_000_000;
/// The interval between writes of the peer table grows by `PERSIST_NANOS` for each multiple of this size that the table
/// has.
const PERSIST_BYTES: u64 = 1 << 20;
/// The longest heartbeat interval accepted from a peer: a quarter of the longest election timeout.
const INTERVAL_NANOS_MAX: u64 = 150_000_000_000;

/// The liveness state of one peer.
#[derive(Debug)]
pub(super) struct Watch {
    /// Cached to avoid a table lookup per frame.
    peer: Arc<Peer>,
    last_heard: Time,
    /// Whether `last_heard` has already been moved forward to make up for a pause of this host.
    pause_discounted: bool,
    last_heartbeat: Option<Time>,
    /// The store that the peer presented, and its incarnation.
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
    /// No peer times out before this time, or before the next heartbeat.
    timeout_at: Time,
    /// Peers' store positions have advanced since they were last persisted.
    positions_dirty: bool,
    /// When the positions were last persisted, or `None` if a write is due at once.
    persisted_at: Option<Time>,
    /// Frames that were buffered during their sender's rollback check, and can be delivered now that the sender has
    /// passed.
    released: Vec<InFrame>,
    health: HealthWatch,
    leadership: LeadershipExchange,
}

impl FailureDetector {
    pub(crate) fn new(host: Arc<HostShared>, transport: Arc<dyn Transport>) -> Self {
        let last_round = host.clock.now();
        let (watches, persisted_at) = (BTreeMap::new(), Some(last_round));
        Self {
            health: HealthWatch::default(),
            leadership: LeadershipExchange::new(host.config.seed),
            host,
            transport,
            watches,
            last_heartbeat: None,
            last_round,
            timeout_at: NEVER,
            positions_dirty: false,
            persisted_at,
            released: Vec::new(),
        }
    }

    /// How long a peer may send nothing before it is suspected. Peers with slower groups send heartbeats less often.
    fn timeout(&self, shortest: u64, watch: &Watch) -> u64 {
        let configured = self.host.config.suspect_after_nanos;
        let own = if configured > 0 { configured } else { shortest };
        own.max(HEARTBEATS_PER_TIMEOUT * watch.interval_nanos)
    }

    /// Sends heartbeats and checks timeouts, after received frames were delivered. Returns the next deadline.
    pub(crate) fn round(&mut self, now: Time) -> Time {
        self.ask_again(now);
        let sample_at = self.health.round(now, &self.host);
        let Some(shortest) = self.host.peers.shortest_timeout() else {
            return now.plus_nanos(UNUSED_NANOS);
        };
        let interval = (shortest / HEARTBEATS_PER_TIMEOUT).max(1);
        let due = self.last_heartbeat.map_or(now, |last| last.plus_nanos(interval));
        let slept = now.nanos_since(self.last_round);
        self.last_round = now;
        let may_send = self.may_heartbeat(now, shortest);
        let status_at = sample_at.min(match self.host.lifecycle.has_failed() {
            true => NEVER,
            false => self.leadership.round(now, &self.host, &*self.transport, interval, self.health.stalled_workers()),
        });
        if now < due {
            return due.min(status_at).min(self.check_timeouts(now, slept, shortest));
        }
        self.last_heartbeat = Some(now);
        self.timeout_at = Time::ZERO;
        let timeout_at = self.check_timeouts(now, slept, shortest);
        for peer in self.host.peers.all() {
            if may_send && self.expects_heartbeats(now, &peer) {
                self.beat(now, &peer, interval);
            }
        }
        self.transport.check_connections();
        now.plus_nanos(interval).min(timeout_at).min(status_at)
    }

    /// Suspects the peers whose timeout has passed, and returns the next timeout. This runs at the timeout itself
    /// instead of at the next heartbeat, so that all surviving hosts suspect a failed host at the same time.
    fn check_timeouts(&mut self, now: Time, slept: u64, shortest: u64) -> Time {
        if now >= self.timeout_at {
            let peers = self.host.peers.all();
            self.timeout_at = peers.iter().map(|peer| self.watch(now, peer, slept, shortest)).fold(NEVER, Time::min);
        }
        self.timeout_at
    }

    /// A host sends no heartbeats if its store has failed, or one sync has taken an election timeout.
    fn may_heartbeat(&self, now: Time, shortest: u64) -> bool {
        let since = self.host.peers.writing_since.load(Ordering::Relaxed);
        let began = Time(since).max(self.host.vitals.synced_at());
        !self.host.lifecycle.has_failed() && (since == 0 || now.nanos_since(began) <= shortest)
    }

    /// True for peers that share a group, or that send heartbeats because they believe that they share a group.
    fn expects_heartbeats(&self, now: Time, peer: &Peer) -> bool {
        let heard = self.watches.get(&peer.host).and_then(|w| Some((w.last_heartbeat?, w.interval_nanos)));
        let beats = heard.is_some_and(|(at, interval)| now.nanos_since(at) <= HEARTBEATS_PER_TIMEOUT * interval);
        beats || peer.shares.load(Ordering::Relaxed) > 0
    }

    fn beat(&self, now: Time, peer: &Peer, interval_nanos: u64) {
        let since = self.host.peers.writing_since.load(Ordering::Relaxed);
        let beat = HostHeartbeat {
            incarnation: self.host.config.incarnation,
            interval_nanos,
            writing_nanos: if since == 0 { 0 } else { now.nanos_since(Time(since)) },
            sync_nanos: self.health.sync_nanos(&self.host),
            suspects_receiver: peer.suspected.load(Ordering::SeqCst),
            starts: self.host.peers.starts(),
            place: self.host.incarnations.place(),
            led: peer.led.total(),
            followed: peer.followed.total(),
        };
        HostMessage::Heartbeat(beat).send(&*self.transport, peer.host);
    }

    /// Suspects the peer if it has been silent for too long. Returns when its silence will next reach some group's
    /// election timeout.
    fn watch(&mut self, now: Time, peer: &Arc<Peer>, slept: u64, shortest: u64) -> Time {
        self.discount_pause(now, peer, slept, shortest);
        if peer.shares.load(Ordering::Relaxed) == 0 {
            // A peer that shares no group need not send anything. Reset its timer, so that this silence does not make
            // it suspected as soon as it does share a group.
            self.watches.get_mut(&peer.host).expect("the peer is watched").last_heard = now;
        }
        let watch = &self.watches[&peer.host];
        let timeout_at = watch.last_heard.plus_nanos(self.timeout(shortest, watch).saturating_add(1));
        if now < timeout_at {
            return timeout_at;
        }
        if peer.shares.load(Ordering::Relaxed) == 0 {
            return NEVER;
        }
        if !peer.suspected.load(Ordering::SeqCst) {
            self.host.log_suspicion(peer.host, self.transport.knows(peer.host));
            self.host.peers.suspect(peer, true);
        }
        // If `suspect_after_nanos` is set, all groups suspect the peer at once, whatever their election timeouts.
        let silent_nanos =
            if self.host.config.suspect_after_nanos > 0 { u64::MAX } else { now.nanos_since(watch.last_heard) };
        let peers = &self.host.peers;
        if peers.next_timeout(peer).is_some_and(|timeout| timeout <= silent_nanos) {
            peers.extend_suspicion(peer, silent_nanos);
            self.broadcast(&PeerEvent::Suspected(peer.host));
        }
        peers.next_timeout(peer).map_or(NEVER, |timeout| watch.last_heard.plus_nanos(timeout))
    }

    /// Excludes the time for which this host was paused from the peer's silence, since frames sent meanwhile may not
    /// have been received yet. Those frames will have arrived by the next round, so only one pause is excluded per
    /// period of silence. Otherwise a poller that is always late would never suspect a peer.
    fn discount_pause(&mut self, now: Time, peer: &Arc<Peer>, slept: u64, shortest: u64) {
        let watch = self.watches.entry(peer.host).or_insert_with(|| Watch::new(now, Arc::clone(peer)));
        if slept > shortest / 2 && !watch.pause_discounted {
            watch.pause_discounted = true;
            watch.last_heard = watch.last_heard.plus_nanos(slept).min(now);
        }
    }

    fn broadcast(&self, news: &PeerEvent) {
        self.host.mailboxes.all_step().iter().for_each(|w| w.command(Command::Peer(news.clone())));
    }

    /// Records a frame from the peer.
    pub(crate) fn heard(&mut self, now: Time, from: HostId) {
        let Some(watch) = self.watches.get_mut(&from) else { return };
        (watch.last_heard, watch.pause_discounted) = (now, false);
        if !watch.peer.suspected.load(Ordering::SeqCst) {
            return;
        }
        tracing::info!(host = %from, "peer is reachable again");
        // Treat the next mismatch of the hash sums as confirmed, to quickly wake the groups that quiesced without their
        // member on this peer.
        watch.differing = MISMATCHES_MAX;
        self.host.peers.suspect(&watch.peer, false);
        self.broadcast(&PeerEvent::Reachable(from));
    }

    /// Records the peer's store ID from a handshake. Incarnation numbers are per store, so a new store ID resets the
    /// peer's known incarnation.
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

    /// Records the incarnation from a handshake or heartbeat.
    pub(crate) fn incarnation(&mut self, now: Time, from: HostId, incarnation: u64) {
        let peers = &self.host.peers;
        let watch = self.watches.entry(from).or_insert_with(|| Watch::new(now, peers.peer(from)));
        if incarnation > watch.incarnation {
            let restarted = watch.incarnation != 0;
            let rollback_check = watch.rollback_check.take().map(RollbackCheck::for_next_incarnation);
            watch.peer.note_started(Starts { incarnation, count: 0 });
            self.host.refresh_health(now, &watch.peer);
            let store = watch.store;
            *watch = Watch { store, incarnation, rollback_check, ..Watch::new(now, Arc::clone(&watch.peer)) };
            if restarted {
                tracing::info!(host = %from, "peer restarted");
                self.heard(now, from);
                self.broadcast(&PeerEvent::Restarted(from));
            }
        }
    }

    /// Whether to persist the peer table now. Positions are written rarely: they matter only if this host restarts and
    /// a peer is also rolled back within its last incarnation.
    pub(crate) fn needs_persist(&mut self, now: Time) -> bool {
        // The whole table is rewritten, so a large table is written less often.
        let pause = PERSIST_NANOS * (1 + self.host.stores.kept_bytes() / PERSIST_BYTES);
        let keep = self.positions_dirty && self.persisted_at.is_none_or(|at| now.nanos_since(at) >= pause);
        if keep {
            (self.positions_dirty, self.persisted_at) = (false, Some(now));
        }
        keep
    }

    /// Handles a host message.
    pub(crate) fn message(&mut self, now: Time, from: HostId, frame: &[u8]) {
        let Ok(message) = HostMessage::decode(frame) else {
            self.host.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
            return;
        };
        // A failed host must not respond: any frame proves liveness, so the quiesced groups that it led would never
        // elect a new leader. It does answer rollback checks, because peers would otherwise trust its next incarnation.
        let has_failed = self.host.lifecycle.has_failed();
        if has_failed && !matches!(message, HostMessage::RollbackCheck { .. }) {
            return;
        }
        match message {
            HostMessage::Heartbeat(beat) => self.on_heartbeat(now, from, &beat),
            HostMessage::Digest(digest) => self.on_digest(from, &digest),
            HostMessage::Quiesced(side, list) => self.on_quiesced(from, side, list),
            HostMessage::Differing(groups) => {
                let news = |list| PeerEvent::Differing(Arc::new(list));
                self.give(groups, |group| *group, news);
            }
            HostMessage::Gone(list) => {
                let news = |list| PeerEvent::Gone(from, Arc::new(list));
                self.give(list, |gone| gone.group, news);
            }
            HostMessage::Leadership(status) => {
                self.host.leadership.heard(now, from, status);
                self.host.refresh_health(now, &self.host.peers.peer(from));
            }
            HostMessage::Origins(list) => {
                let absent = self.give(list, |notice| notice.group, |list| PeerEvent::Origins(from, Arc::new(list)));
                let asked = absent.iter().filter(|notice| notice.wants_reply);
                let replies: Vec<_> = asked.filter_map(|n| stored_notice(&self.host, n.group, n.history)).collect();
                send_notices(&*self.transport, from, &replies);
            }
            HostMessage::ReadCheck(check) => {
                let followed = self.watches.get(&from).map(|watch| watch.peer.followed.total()).unwrap_or_default();
                match self.host.mailboxes.all_step() {
                    // Let the only worker reply: it probably sends a frame to that host in its next round anyway.
                    [worker] => worker.command(Command::Peer(PeerEvent::ReadCheck { from, check, followed })),
                    _ => HostMessage::ReadReply(check, followed).send(&*self.transport, from),
                }
            }
            HostMessage::ReadReply(check, followed) => self.on_read_reply(from, check, followed),
            HostMessage::RollbackCheck { store, incarnation, place } => {
                self.on_asked(from, StorePosition { store, incarnation, place });
            }
            HostMessage::RollbackReply { asked, place, incarnation, follows } => {
                self.on_answered(from, (asked, place), incarnation, follows);
            }
        }
    }

    /// Passes a read check's reply to the worker that sent the check. Like a Raft message, the reply is ignored unless
    /// its sender has passed the rollback check.
    fn on_read_reply(&self, from: HostId, check: ReadCheck, followed: QuiescedSum) {
        let is_trusted = self.watches.get(&from).is_some_and(|watch| watch.rollback_check.is_none());
        let worker = usize::try_from(check.worker).ok().and_then(|worker| self.host.mailboxes.all_step().get(worker));
        if let Some(worker) = worker.filter(|_| is_trusted && check.incarnation == self.host.config.incarnation) {
            worker.command(Command::Peer(PeerEvent::ReadReply { from, number: check.number, followed: followed.sum }));
        }
    }

    fn on_heartbeat(&mut self, now: Time, from: HostId, beat: &HostHeartbeat) {
        if self.watches.get(&from).is_none_or(|w| w.incarnation < beat.incarnation) {
            self.shown(now, from, beat.incarnation);
        }
        self.incarnation(now, from, beat.incarnation);
        self.host.leadership.set_connected(from, true);
        let peer = self.host.peers.peer(from);
        let watch = self.watches.get_mut(&from).expect("the watch was inserted above");
        if beat.incarnation < watch.incarnation {
            // A delayed message from an earlier incarnation.
            return;
        }
        let (fell, unverified) =
            (self.host.stores.heard(from, beat.incarnation, beat.place), watch.rollback_check.is_some());
        self.positions_dirty |= fell.is_none();
        watch.last_heartbeat = Some(now);
        peer.note_heartbeat(beat);
        self.host.links.heartbeat(now, from, beat.incarnation);
        watch.interval_nanos = beat.interval_nanos.min(INTERVAL_NANOS_MAX);
        if watch.starts < beat.starts {
            watch.starts = beat.starts;
            // Record the start count before notifying workers. A leader that quiesces without a member on the peer then
            // either sees the count or gets the event.
            peer.note_started(Starts { incarnation: beat.incarnation, count: beat.starts });
            self.broadcast(&PeerEvent::Started(from));
        }
        if let Some(known) = fell.filter(|_| !unverified) {
            // The peer's position has gone backwards. Either the heartbeat is late, or the process was restored
            // together with its memory and so has kept its incarnation. The rollback check tells these cases apart.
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

    /// Sends the peer the quiesced groups of the buckets whose sums differ. The peer does the same.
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

    /// Makes the workers check the peer's quiesced groups, and reports the groups that do not run here as stopped.
    fn on_quiesced(&mut self, from: HostId, side: Side, list: Vec<QuiescedGroup>) {
        let as_of = self.host.starts();
        let absent = self.give(list, |s| s.group, |list| PeerEvent::Check(from, side, Arc::new(list)));
        let gone = absent.into_iter().map(|s| StoppedReplica {
            group: s.group,
            epoch: s.epoch,
            replica: if side == Side::Led { s.member } else { s.leader },
            as_of,
        });
        send_gone(&*self.transport, from, gone.collect());
    }

    /// Routes items to their groups' workers. Returns the items whose group does not run here.
    fn give<T>(&self, list: Vec<T>, group: impl Fn(&T) -> GroupId, news: impl Fn(Vec<T>) -> PeerEvent) -> Vec<T> {
        let mut parts: Vec<Vec<T>> = self.host.mailboxes.all_step().iter().map(|_| Vec::new()).collect();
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
            self.host.mailboxes.step(worker).command(Command::Peer(news(part)));
        }
        absent
    }
}

impl Watch {
    /// A new watch starts with a full timeout.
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

/// Whether the peer's sum over the members that it leads equals this host's sum over its followers of that peer, and
/// vice versa.
fn equal(peer: &Peer, led: QuiescedSum, followed: QuiescedSum) -> bool {
    peer.followed.total() == led && peer.led.total() == followed
}

/// A bit mask of the buckets whose sums differ.
fn mask(own: &QuiesceSums, other: &[u64]) -> u64 {
    let differs = own.buckets().into_iter().zip(other).enumerate().filter(|(_, (own, other))| own != *other);
    differs.fold(0, |mask, (at, _)| mask | 1 << at)
}

/// Notifies a peer of replicas that do not run here.
pub(crate) fn send_gone(transport: &dyn Transport, to: HostId, mut gone: Vec<StoppedReplica>) {
    while !gone.is_empty() {
        let rest = gone.split_off(gone.len().min(HOST_ITEMS_MAX));
        HostMessage::Gone(gone).send(transport, to);
        gone = rest;
    }
}

/// The stop notice that answers a message for a group that once ran here.
pub(crate) fn gone_of(host: &HostShared, incoming: &Incoming) -> Option<StoppedReplica> {
    let Incoming { group, history, message } = incoming;
    let counts_on_it = matches!(message.body, Body::Heartbeat { .. } | Body::Quiesce { .. });
    let gone = StoppedReplica { group: *group, epoch: history.epoch(), replica: message.to, as_of: host.starts() };
    (counts_on_it && host.registry.was_here(*group)).then_some(gone)
}

/// Sends the notices grouped by host, in ID order.
pub(crate) fn send_gone_to_all(transport: &dyn Transport, gone: Vec<(HostId, StoppedReplica)>) {
    let mut by_host: AHashMap<HostId, Vec<StoppedReplica>> = AHashMap::new();
    gone.into_iter().for_each(|(host, gone)| by_host.entry(host).or_default().push(gone));
    let mut by_host: Vec<_> = by_host.into_iter().collect();
    if !plant::is("hash-order-on-the-wire") {
        by_host.sort_unstable_by_key(|(host, _)| *host);
    }
    by_host.into_iter().for_each(|(host, gone)| send_gone(transport, host, gone));
}

/// Sends host messages on the control lane, one per frame.
pub(crate) trait SendToHost {
    fn send(&self, transport: &dyn Transport, to: HostId);
}

impl SendToHost for HostMessage {
    fn send(&self, transport: &dyn Transport, to: HostId) {
        // Loss is harmless: another message follows, and nothing waits for this message.
        transport.send(to, longboat_transport::Lane::Control, &[self.encode()]);
    }
}
