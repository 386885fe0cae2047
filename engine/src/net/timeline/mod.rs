//! Keeps hosts that were restored offline from exchanging Raft traffic with hosts that still have the data from before
//! that restore. Only releases up to 0.1.4 make offline restores. See `docs/internals/timelines.md`.
//!
//! Every frame passes one gate, above whatever transport the host has. Between hosts on different timelines the gate
//! passes only *statements*, in which hosts describe their stores. A statement is also attached to the refusal of a
//! handshake, so that retired hosts receive it too.
//!
//! Invariants:
//! - A frame is delivered only if it carries the receiver's timeline. A host that is *held back*, because its offline
//!   restore is unfinished, delivers no frames.
//! - The engine is told of a peer's connection before it gets that peer's first frame. On a restored host, the engine
//!   is told only of peers on the same timeline.
//! - A host's timeline record is durable before the host sends it to a peer or acts on it.

mod admission;
mod dismissal;
mod gate;
mod precedence;
mod problems;
mod writer;

pub(crate) use dismissal::Dismissal;
pub(crate) use gate::Gate;

use crate::state::HostShared;
use crate::state::peers::timeline::Routes;
use crate::state::peers::timeline::record::{self, Ban, Notice, REPLACED, Record, Statement, TIMELINE};
use crate::status::timeline::{TimelineId, TimelineState, TimelineStatus};
use bytes::Bytes;
use dismissal::DismissalJob;
use longboat_io::Spawner;
use longboat_raft::{HostId, StoreId, Time};
use longboat_transport::wire::timeline::{self as wire, Opened};
use longboat_transport::{FrameSink, Lane, NOTICE_BYTES_MAX, Transport};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use writer::Write;

/// The time between two statements to a peer that is not on the host's timeline, and between two attempts at a write.
const REPEAT_NANOS: u64 = 250_000_000;
/// How long a replaced or lost host waits for that fact to be written to disk, before it reports its failure to the
/// application anyway.
const RECORDING_NANOS: u64 = 10_000_000_000;
/// The interval at which a host that was declared lost is told so again, until that host reports that it has stopped.
const REMINDER_NANOS: u64 = 500_000_000;
/// How many earlier timeline IDs a notice keeps when it must be shortened to fit in a handshake's refusal.
const EARLIER_SHORT: usize = 4;

/// The receiving half of the gate, which also moves an empty store onto a timeline. Runs on the poller.
pub(crate) struct Gatekeeper {
    host: Arc<HostShared>,
    gate: Arc<Gate>,
    pool: Arc<dyn Spawner>,
    /// This store's timeline record, as it is on disk.
    record: Option<Record>,
    successor: Option<(HostId, Statement)>,
    unwritten: Option<(Change, Write)>,
    peers: BTreeMap<HostId, Peer>,
    /// The notices from the hosts that refuse this host's handshake. Such a notice can make this host stop, but cannot
    /// make it join a timeline.
    refusers: BTreeMap<HostId, Notice>,
    /// The host has had a [`Dismissal`], or is held back.
    is_lost: bool,
    /// Whether anything has happened since the last review.
    has_news: bool,
    repeat_at: Option<Time>,
    reminded_at: Time,
    /// While the host is halted and writes down which timeline has replaced its own, the deadline for that write.
    recording_until: Option<Time>,
    /// When a lost host fails, even if its dismissal is not recorded yet.
    dismissing: Option<(Time, Dismissal)>,
}

/// What is being made durable.
enum Change {
    Record(Record),
    Successor((HostId, Statement)),
}

/// The current process of another host.
struct Peer {
    process: Option<(StoreId, u64)>,
    is_connected: bool,
    /// The engine has been told of the process.
    is_reported: bool,
    /// The peer's timeline. It is zero until the peer states another timeline.
    timeline: Option<TimelineId>,
    said: Option<Notice>,
}

impl Default for Peer {
    fn default() -> Self {
        Self { process: None, is_connected: false, is_reported: false, timeline: Some(TimelineId::ZERO), said: None }
    }
}

impl Gatekeeper {
    /// Opens the gate, or fails the host if it is held back or its timeline has been replaced.
    pub(crate) fn new(host: Arc<HostShared>, gate: Arc<Gate>, pool: Arc<dyn Spawner>) -> Self {
        let (record, successor) = (host.stores.timeline.record.clone(), host.stores.timeline.successor.clone());
        let (has_news, reminded_at) = (record.is_some(), host.clock.now());
        let keeper = Self {
            refusers: BTreeMap::new(),
            is_lost: Dismissal::of(&host).is_some() || host.stores.timeline.is_held_back(),
            host,
            gate,
            pool,
            record,
            successor,
            unwritten: None,
            peers: BTreeMap::new(),
            has_news,
            repeat_at: None,
            reminded_at,
            recording_until: None,
            dismissing: None,
        };
        keeper.open_routes();
        keeper.publish();
        keeper.gate.link.set_admission(Box::new(admission::HostAdmission(Arc::downgrade(&keeper.host))));
        keeper
    }

    /// Polls the transport, and passes what belongs to the host's timeline to `sink`. Returns the number of frames.
    pub(crate) fn poll(&mut self, now: Time, sink: &mut dyn FrameSink) -> usize {
        // Finish a change of timeline before polling, so that no frame from the former timeline is still being handled
        // when the change takes effect.
        self.finish_write(now, sink);
        if let Some((_, dismissal)) = self.dismissing.take_if(|(until, _)| *until <= now) {
            dismissal.fail(&self.host);
        }
        let frames = Arc::clone(&self.gate).poll(&mut Filter { keeper: self, sink });
        if !self.is_lost && self.is_excluded() {
            self.dismiss(Dismissal::Excluded);
        }
        let is_due = self.repeat_at.take_if(|at| *at <= now).is_some();
        if !self.host.stores.timeline.is_plain() && (is_due || self.repeat_at.is_none()) {
            self.note_wanted();
        }
        if is_due {
            self.repeat();
        }
        if now.nanos_since(self.reminded_at) >= REMINDER_NANOS {
            self.reminded_at = now;
            self.remind_lost();
        }
        if std::mem::take(&mut self.has_news) || is_due {
            self.review(now, sink);
        }
        frames
    }

    /// When to poll again, if nothing arrives.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.repeat_at.into_iter().chain(self.dismissing.map(|(until, _)| until)).min()
    }

    /// The timeline whose frames the gate delivers. `None` while the host is held back, or is writing the record of a
    /// timeline that it joins.
    fn timeline(&self) -> Option<TimelineId> {
        match (&self.record, &self.unwritten) {
            _ if self.host.stores.timeline.is_held_back() => None,
            (Some(record), _) => record.timeline(),
            (None, Some((Change::Record(_), _))) => None,
            (None, _) => Some(TimelineId::ZERO),
        }
    }

    fn is_excluded(&self) -> bool {
        self.host.stores.timeline.exclusion.is_excluded()
    }

    fn admits(&self, peer: &Peer) -> bool {
        peer.timeline.is_some() && peer.timeline == self.timeline()
    }

    /// Whether the peer is known to be on this host's timeline, so that no further statements need to be sent to it.
    fn knows(&self, peer: &Peer) -> bool {
        let has_stated = peer.said.as_ref().is_some_and(|said| said.statement.timeline() == peer.timeline);
        self.admits(peer) && (has_stated || peer.timeline == Some(TimelineId::ZERO))
    }

    fn statement(&self) -> Statement {
        let cluster = self.host.stores.timeline.cluster();
        Statement { cluster, record: self.record.clone(), is_replaced: self.successor.is_some() || self.is_lost }
    }

    /// What this host has to tell a peer with this store.
    fn notice(&self, to: HostId, store: Option<StoreId>) -> Notice {
        let (decided_at, ban) = (self.host.stores.timeline.decided_at(), self.host.stores.recoveries.ban_of(to, store));
        let catalog = self.host.stores.timeline.exclusion.later_catalog();
        Notice { statement: self.statement(), decided_at, ban, catalog }
    }

    fn store_of(&self, peer: HostId) -> Option<StoreId> {
        Some(self.peers.get(&peer)?.process?.0)
    }

    /// Handles a notice from a peer. Notes if the peer runs on another timeline, and stops this host if the peer
    /// reports a recovery or a catalog rebuild that excludes this host.
    fn heed(&mut self, from: HostId, store: Option<StoreId>, theirs: &Notice) {
        self.has_news = true;
        let (said, cluster) = (&theirs.statement, self.host.stores.timeline.cluster());
        if !said.is_replaced && said.cluster == cluster && said.timeline() != self.timeline() {
            self.host.links.stated_apart(self.host.clock.now(), from);
        }
        let own = self.notice(from, store);
        if !self.is_lost && precedence::is_lost(self.host.incarnations.store(), &own, theirs) {
            self.host.halt_as_lost();
            self.dismiss(Dismissal::Banned);
        } else if let Some(catalog) = theirs.catalog.filter(|_| precedence::serve_together(&own, theirs)) {
            self.host.hear_of_catalog(from, catalog);
        }
    }

    /// Starts the job that writes the reason for this host's halt to disk.
    fn dismiss(&mut self, dismissal: Dismissal) {
        (self.is_lost, self.has_news) = (true, true);
        self.dismissing = Some((self.host.clock.now().plus_nanos(RECORDING_NANOS), dismissal));
        self.pool.spawn(Box::new(DismissalJob(Arc::clone(&self.host), dismissal)));
    }

    /// The peer's record, if the record belongs to a restore whose hosts were declared lost by a later recovery.
    fn given_up<'a>(&self, peer: HostId, said: &'a Notice) -> Option<&'a Record> {
        let is_earlier = said.decided_at < self.host.stores.timeline.decided_at();
        let record =
            said.statement.record.as_ref().filter(|record| is_earlier && record.timeline() != self.timeline())?;
        let is_lost = |host: &HostId| self.host.stores.recoveries.ban_of(*host, None) != Ban::None;
        record.joined.keys().chain([&peer]).any(is_lost).then_some(record)
    }

    fn state(&self, to: HostId, wants_reply: bool) {
        let notice = self.notice(to, self.store_of(to));
        self.gate.link.send(to, Lane::Control, &[wire::statement(&record::encode(&(wants_reply, notice)))]);
    }

    /// The statements that can show this host's timeline to be replaced.
    fn rivals(&self) -> Vec<(HostId, &Statement)> {
        let stated = self.peers.iter().filter_map(|(host, peer)| Some((host, peer.said.as_ref()?)));
        let all = BTreeMap::from_iter(stated.chain(&self.refusers));
        let standing = all.into_iter().filter(|(host, said)| self.given_up(**host, said).is_none());
        standing.map(|(host, said)| (*host, &said.statement)).collect()
    }

    fn note_wanted(&mut self) {
        for host in self.host.stores.timeline.take_wanted() {
            if !self.peers.contains_key(&host) && host != self.host.config.host && self.gate.knows(host) {
                self.peers.insert(host, Peer::default());
                self.state(host, true);
                self.has_news = true;
            }
        }
    }

    /// Resends statements that may have been lost, and retries a failed write.
    fn repeat(&mut self) {
        self.peers.retain(|host, peer| peer.is_reported || self.gate.knows(*host));
        self.peers.iter().filter(|(_, peer)| !self.knows(peer)).for_each(|(host, _)| self.state(*host, true));
        if let Some((change, _)) = self.unwritten.take_if(|(_, write)| write.outcome() == Some(false)) {
            self.write(change);
        }
    }

    /// Tells the connected hosts that were declared lost about that decision again. After a partition heals, there may
    /// be no new handshake, and such a host may send nothing that would prompt a statement.
    fn remind_lost(&self) {
        for (host, peer) in self.peers.iter().filter(|(host, peer)| peer.is_connected && self.host.is_banned(**host)) {
            if peer.said.as_ref().is_none_or(|said| !said.statement.is_replaced) {
                self.state(*host, true);
            }
        }
    }

    fn write(&mut self, change: Change) {
        let contents = match &change {
            Change::Record(record) => (TIMELINE.name, TIMELINE.encode(record)),
            Change::Successor(successor) => (REPLACED.name, REPLACED.encode(successor)),
        };
        let file = self.host.stores.timeline.file.clone();
        self.unwritten = Some((change, Write::start(&*self.pool, file, contents, Arc::downgrade(&self.gate.link))));
    }

    fn finish_write(&mut self, now: Time, sink: &mut dyn FrameSink) {
        let has_ended = self.unwritten.as_ref().is_none_or(|(_, write)| write.outcome().is_some());
        self.has_news |= self.recording_until.take_if(|until| has_ended || *until <= now).is_some();
        let Some((change, _)) = self.unwritten.take_if(|(_, write)| write.outcome() == Some(true)) else { return };
        (self.has_news, self.recording_until) = (true, None);
        let Change::Record(record) = change else { return };
        self.host.stores.timeline.end_adoption(record.plan.cluster);
        self.record = Some(record);
        self.peers.iter().for_each(|(host, peer)| self.state(*host, !self.knows(peer)));
        self.report(sink);
    }

    /// Acts on the peers' statements: joins a timeline or stops this host if necessary, and updates the routes and the
    /// status.
    fn review(&mut self, now: Time, sink: &mut dyn FrameSink) {
        if let Some(change) = self.next_change(now) {
            self.write(change);
        }
        self.report(sink);
        let before = self.publish();
        for problem in self.host.timeline_status().refused.iter().filter(|problem| !before.refused.contains(problem)) {
            tracing::warn!(host = %problem.host, cause = problem.cause, remedy = problem.remedy, "peer is on another timeline");
            sink.connect_failed(problem.host, &problem.cause);
        }
        if self.unwritten.is_some() || self.peers.values().any(|peer| !self.knows(peer)) {
            self.repeat_at.get_or_insert(now.plus_nanos(REPEAT_NANOS));
        }
    }

    fn next_change(&mut self, now: Time) -> Option<Change> {
        if self.successor.is_some() || self.is_lost || self.unwritten.is_some() {
            return None;
        }
        let (host, store) = (self.host.config.host, self.host.incarnations.store());
        let serving = self.peers.values().find_map(|peer| peer.said.as_ref()?.statement.serving());
        if let Some(theirs) = serving.filter(|_| self.record.is_none() && self.host.stores.timeline.begin_adoption()) {
            return Some(Change::Record(precedence::adopt(host, store, theirs)));
        }
        let (peer, said) = precedence::successor(host, &self.statement(), &self.rivals())?;
        // The host stops at once, even if its disk is full. After a restart, its peers tell it again.
        self.host.halt(&problems::replaced(host, (peer, said)).to_string());
        self.successor = Some((peer, said.clone()));
        self.recording_until = Some(now.plus_nanos(RECORDING_NANOS));
        self.peers.keys().for_each(|peer| self.state(*peer, false));
        self.successor.clone().map(Change::Successor)
    }

    /// Tells the senders and the engine which peers are on the host's timeline.
    fn report(&mut self, sink: &mut dyn FrameSink) {
        self.open_routes();
        let own = self.timeline();
        for (host, peer) in &mut self.peers {
            let is_admitted = own.is_some() && peer.timeline == own;
            match peer.process {
                Some((store, incarnation)) if is_admitted && peer.is_connected && !peer.is_reported => {
                    sink.connected(*host, store, incarnation);
                }
                Some(_) if !is_admitted && peer.is_reported => sink.disconnected(*host),
                _ => continue,
            }
            peer.is_reported = is_admitted;
        }
    }

    fn open_routes(&self) {
        let peers = |is_admitted| self.peers.iter().filter(move |(_, peer)| self.admits(peer) == is_admitted);
        self.host.stores.timeline.set_routes(match self.timeline().filter(|_| !self.is_excluded()) {
            Some(TimelineId::ZERO) => Routes::Except(peers(false).map(|(host, _)| *host).collect()),
            Some(id) => Routes::Only(id, peers(true).map(|(host, _)| *host).collect()),
            None => Routes::None,
        });
    }

    /// Publishes the timeline status, and fails the host if the status has a problem. Returns the previous status.
    fn publish(&self) -> TimelineStatus {
        if self.recording_until.is_some() {
            return self.host.timeline_status();
        }
        let (host, own) = (self.host.config.host, self.statement());
        let is_held_back = self.host.stores.timeline.is_held_back();
        let strangers = self.peers.iter().filter(|(_, peer)| !is_held_back && !self.admits(peer));
        let refusal = |(id, peer): (&HostId, &Peer)| {
            let said = peer.said.as_ref()?;
            let given_up = self.given_up(*id, said).map(|record| problems::given_up(*id, record));
            given_up.or_else(|| problems::refusal((host, &own), (*id, &said.statement)))
        };
        let refused: Vec<_> = strangers.filter_map(refusal).collect();
        let (state, problem) = match &self.successor {
            Some((peer, said)) => (TimelineState::Replaced, Some(problems::replaced(host, (*peer, said)))),
            None if is_held_back => (TimelineState::Waiting, Some(problems::held_back(host))),
            None => (TimelineState::Serving, None),
        };
        let status = TimelineStatus { id: own.timeline(), state, problem: problem.clone(), refused };
        let before = self.host.stores.timeline.set_status(status);
        match (problem, own.timeline()) {
            (Some(problem), _) => self.host.fail_by_timeline(&problem),
            (None, Some(id)) if before.id != Some(id) => {
                tracing::info!(timeline = %id, "serving on the timeline of a restore")
            }
            _ => {}
        }
        before
    }
}

/// A frame sink that forwards only the frames and connections of the host's own timeline.
struct Filter<'a> {
    keeper: &'a mut Gatekeeper,
    sink: &'a mut dyn FrameSink,
}

impl Filter<'_> {
    fn statement(&mut self, from: HostId, body: &[u8]) {
        let Ok((wants_reply, said)) = postcard::from_bytes::<(bool, Notice)>(body) else {
            self.keeper.host.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
            return;
        };
        self.keeper.heed(from, self.keeper.store_of(from), &said);
        let peer = self.keeper.peers.entry(from).or_default();
        (peer.timeline, peer.said, peer.is_connected) = (said.statement.timeline(), Some(said), true);
        self.keeper.report(self.sink);
        if wants_reply {
            self.keeper.state(from, false);
        }
    }

    fn admits(&mut self, from: HostId, sealed: TimelineId) -> bool {
        let keeper = &mut *self.keeper;
        if keeper.is_excluded() {
            return false;
        } else if sealed == TimelineId::ZERO && keeper.host.stores.timeline.is_plain() {
            return true;
        } else if keeper.timeline() != Some(sealed) {
            return false;
        }
        let peer = keeper.peers.entry(from).or_default();
        // Frames and statements can be reordered. A sealed frame proves its sender's timeline even before the statement
        // arrives. An unsealed frame is refused if the sender has already stated another timeline.
        let is_admitted = sealed != TimelineId::ZERO || peer.timeline == Some(sealed);
        if is_admitted && (peer.timeline != Some(sealed) || (!peer.is_reported && peer.process.is_some())) {
            (peer.timeline, peer.is_connected, keeper.has_news) = (Some(sealed), true, true);
            keeper.report(self.sink);
        }
        is_admitted
    }
}

impl FrameSink for Filter<'_> {
    fn frame(&mut self, from: HostId, lane: Lane, frame: Bytes) {
        let counter = match wire::open(frame) {
            Ok(Opened::Statement(body)) => return self.statement(from, &body),
            Ok(Opened::Frame(id, frame)) if self.admits(from, TimelineId(id)) => {
                return self.sink.frame(from, lane, frame);
            }
            Ok(Opened::Frame(..)) => &self.keeper.host.counters.dropped_epoch,
            Err(_) => &self.keeper.host.counters.bad_frames,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    fn disconnected(&mut self, host: HostId) {
        self.keeper.peers.entry(host).and_modify(|peer| peer.is_connected = false);
        self.keeper.has_news |= !self.keeper.host.stores.timeline.is_plain();
        self.sink.disconnected(host);
    }

    fn connected(&mut self, host: HostId, store: StoreId, incarnation: u64) {
        let keeper = &mut *self.keeper;
        keeper.refusers.remove(&host);
        let (own, peer) = (keeper.timeline(), keeper.peers.entry(host).or_default());
        if peer.process.is_some_and(|process| process != (store, incarnation)) {
            *peer = Peer { is_reported: peer.is_reported, ..Peer::default() };
        }
        (peer.process, peer.is_connected) = (Some((store, incarnation)), true);
        if own.is_some() && peer.timeline == own {
            peer.is_reported = true;
            self.sink.connected(host, store, incarnation);
        }
        if !keeper.host.stores.timeline.is_plain() {
            keeper.has_news = true;
            keeper.report(self.sink);
        }
        let notice = keeper.notice(host, Some(store));
        if keeper.record.is_some() || notice.ban == Ban::Store(store) || notice.catalog.is_some() {
            keeper.state(host, true);
        }
    }

    fn notice_for(&mut self, host: HostId, store: StoreId) -> Vec<u8> {
        let mut notice = self.keeper.notice(host, Some(store));
        if notice.statement.record.is_none() && notice.ban == Ban::None && notice.catalog.is_none() {
            return Vec::new();
        }
        let is_long = record::encode(&notice).len() > NOTICE_BYTES_MAX;
        if let Some(record) = notice.statement.record.as_mut().filter(|_| is_long) {
            (record.plan.flags, record.joined) = ("...".to_owned(), BTreeMap::new());
            record.earlier = record.earlier.iter().copied().take(EARLIER_SHORT).collect();
        }
        record::encode(&notice)
    }

    fn refused(&mut self, host: HostId, store: StoreId, notice: &[u8]) {
        let Ok(said) = postcard::from_bytes::<Notice>(notice) else {
            self.keeper.host.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
            return;
        };
        self.keeper.heed(host, Some(store), &said);
        self.keeper.refusers.insert(host, said);
    }

    fn shares_history(&self, host: HostId) -> bool {
        self.keeper.admits(self.keeper.peers.get(&host).unwrap_or(&Peer::default()))
    }

    fn connect_failed(&mut self, host: HostId, reason: &str) {
        self.sink.connect_failed(host, reason);
    }
}
