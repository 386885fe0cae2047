//! The simulated network, in two modes.
//!
//! Half of the runs use the production transport ([`shipped`]) over simulated connections ([`wires`]). In the others,
//! individual frames are lost, delayed, reordered and duplicated. No real connection does that, but the engine must
//! tolerate it, and it produces orders that streams rarely do. Both modes have one-way partitions, connection resets
//! and slow links.
//!
//! The first frame of each incarnation, and the first after a reset, acts as the handshake.
//!
//! Frames with forwarded proposals are never duplicated: the real transport is a stream, and a duplicate would be a
//! second proposal. All other messages must be idempotent.

use crate::check::oracle::Oracle;
use crate::env::clock::SimClock;
use bytes::{Bytes, BytesMut};
use longboat_io::Clock;
use longboat_raft::Rng;
use longboat_raft::{Body, HostId, StoreId, Time, sometimes};
use longboat_transport::{FrameSink, Lane, Sent, Transport, TransportStats, wire};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

mod shipped;
mod wires;

pub use shipped::ShippedTransport;
pub use wires::Streams;
use wires::Wires;

/// The queue of a slow link. It is smaller than the smallest flow control window, so that it sometimes overflows.
const SLOW_QUEUE_BYTES_MAX: u128 = 8 << 10;
/// How many of 1,000 sends across a cut link report the host unreachable.
const UNREACHABLE_PERMILLE: u32 = 100;
const SECOND: u128 = 1_000_000_000;

/// How the network behaves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkFaults {
    /// The minimum transit time, in nanoseconds.
    pub latency_nanos: u64,
    /// The maximum extra delay of an ordinary frame, in nanoseconds.
    pub jitter_nanos: u64,
    /// Frames in 1,000 that are lost.
    pub drop_permille: u32,
    /// Frames in 1,000 that arrive twice.
    pub duplicate_permille: u32,
    /// Frames in 1,000 that get a long delay.
    pub straggle_permille: u32,
    /// The maximum long delay, in nanoseconds.
    pub straggle_nanos: u64,
    /// Whether frames of one lane may overtake each other.
    pub reorder: bool,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Flight {
    at: Time,
    number: u64,
    from: HostId,
    to: HostId,
    lane: u8,
    /// The sender's incarnation.
    incarnation: PeerIncarnation,
    frame: Bytes,
}

/// One incarnation of a host: its handshake data and its global sequence number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct PeerIncarnation {
    /// Increases with every start of any host. Incarnation numbers increase only within one store.
    number: u64,
    store: StoreId,
    incarnation: u64,
}

/// A link with limited bandwidth.
#[derive(Clone, Copy, Debug)]
struct SlowLink {
    bytes_per_s: u64,
    /// When the data already queued has been transmitted.
    busy_until: Time,
    bytes_carried: u64,
}

#[derive(Debug)]
struct Net {
    /// Shared with the [`Network`].
    quiet_until: Arc<AtomicU64>,
    rng: Rng,
    faults: NetworkFaults,
    flying: BinaryHeap<Reverse<Flight>>,
    number: u64,
    ports: BTreeMap<HostId, Arc<Port>>,
    incarnations: BTreeMap<HostId, PeerIncarnation>,
    /// The number of host starts so far.
    joined: u64,
    cuts: BTreeSet<(HostId, HostId)>,
    slow: BTreeMap<(HostId, HostId), SlowLink>,
    latest: BTreeMap<(HostId, HostId, u8), Time>,
    dropped: u64,
    duplicated: u64,
    wires: Wires,
}

/// The receive queues of one host incarnation.
#[derive(Debug, Default)]
pub struct Port {
    arrived: Mutex<VecDeque<(HostId, Lane, Bytes)>>,
    connected: Mutex<Vec<(HostId, StoreId, u64)>>,
    /// The newest incarnation of each peer that has completed a handshake.
    introduced: Mutex<BTreeMap<HostId, PeerIncarnation>>,
}

/// The network.
#[derive(Debug)]
pub struct Network {
    net: Mutex<Net>,
    /// No delivery is due before this time, in nanoseconds. It is atomic so that the driver can read it after each step
    /// without taking the lock.
    quiet_until: Arc<AtomicU64>,
    clock: Arc<SimClock>,
    oracle: Arc<Oracle>,
    /// The `Instant` that corresponds to simulated time zero.
    zero: Instant,
    /// Frames that hosts have read from connections, if capture is on.
    overheard: Mutex<Option<Vec<Delivery>>>,
}

/// A frame that has arrived.
#[derive(Clone, Debug)]
pub struct Delivery {
    /// The sender.
    pub from: HostId,
    /// The receiver, whose poller must be woken.
    pub to: HostId,
    /// The lane.
    pub lane: Lane,
    /// The frame.
    pub frame: Bytes,
}

impl Network {
    /// A network without hosts.
    pub fn new(rng: Rng, faults: NetworkFaults, clock: Arc<SimClock>, oracle: Arc<Oracle>) -> Arc<Self> {
        let quiet_until = Arc::new(AtomicU64::new(0));
        let net = Net {
            quiet_until: Arc::clone(&quiet_until),
            rng,
            faults,
            flying: BinaryHeap::new(),
            number: 0,
            ports: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            joined: 0,
            cuts: BTreeSet::new(),
            slow: BTreeMap::new(),
            latest: BTreeMap::new(),
            dropped: 0,
            duplicated: 0,
            wires: Wires::default(),
        };
        let (net, overheard) = (Mutex::new(net), Mutex::default());
        Arc::new(Self { net, quiet_until, clock, oracle, zero: Instant::now(), overheard })
    }

    /// Configures the simulated connections.
    pub fn set_streams(&self, streams: Streams) {
        self.net.lock().wires.streams = streams;
    }

    /// Starts the production transport for a new incarnation of `host` at the address of `at`, in a cluster of `hosts`
    /// hosts.
    pub fn connect(
        self: &Arc<Self>,
        host: HostId,
        at: HostId,
        store: StoreId,
        incarnation: u64,
        hosts: u64,
    ) -> Arc<ShippedTransport> {
        ShippedTransport::join(self, host, at, store, incarnation, hosts)
    }

    fn instant(&self, time: Time) -> Instant {
        self.zero + Duration::from_nanos(time.0)
    }

    fn time(&self, instant: Instant) -> Time {
        Time(instant.saturating_duration_since(self.zero).as_nanos() as u64)
    }

    /// Starts capturing the frames that hosts read from connections, for [`Self::overheard`].
    pub fn listen_in(&self) {
        *self.overheard.lock() = Some(Vec::new());
    }

    /// Takes the frames captured since the last call.
    pub fn overheard(&self) -> Vec<Delivery> {
        self.overheard.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    fn overhear(&self, delivery: impl FnOnce() -> Delivery) {
        if let Some(overheard) = &mut *self.overheard.lock() {
            overheard.push(delivery());
        }
    }

    fn count(&self, sent: Sent) {
        let mut net = self.net.lock();
        net.number += 1;
        net.dropped += u64::from(sent != Sent::Queued);
    }

    /// The endpoint of a host's new incarnation. It also receives frames in flight to the previous one.
    pub fn join(self: &Arc<Self>, host: HostId, store: StoreId, incarnation: u64) -> Arc<SimTransport> {
        let port = Arc::new(Port::default());
        let mut net = self.net.lock();
        net.ports.insert(host, Arc::clone(&port));
        net.joined += 1;
        let incarnation = PeerIncarnation { number: net.joined, store, incarnation };
        net.incarnations.insert(host, incarnation);
        let others: Vec<HostId> = net.ports.keys().copied().filter(|other| *other != host).collect();
        others.into_iter().for_each(|other| net.shake_hands(host, other));
        drop(net);
        let (network, closed) = (Arc::clone(self), AtomicBool::new(false));
        Arc::new(SimTransport { network, host, port, closed, sent: AtomicU64::new(0) })
    }

    /// Disconnects a host whose process has exited, or that has lost power if `power`. Frames for it are dropped.
    pub fn leave(&self, host: HostId, power: bool) {
        let mut net = self.net.lock();
        net.ports.remove(&host);
        net.unplug(self.clock.now(), host, power);
    }

    /// Changes how the network behaves from now on.
    pub fn set_faults(&self, faults: NetworkFaults) {
        self.net.lock().faults = faults;
    }

    /// Cuts or restores the link from `from` to `to`, in that direction only.
    pub fn set_cut(&self, from: HostId, to: HostId, cut: bool) {
        let mut net = self.net.lock();
        if cut {
            net.cuts.insert((from, to))
        } else {
            let was_cut = net.cuts.remove(&(from, to));
            net.shake_hands(from, to);
            was_cut
        };
    }

    /// Whether the link from `from` to `to` is cut.
    pub fn is_cut(&self, from: HostId, to: HostId) -> bool {
        self.net.lock().cuts.contains(&(from, to))
    }

    /// Restores all links, lifts bandwidth limits and stops corrupting bytes.
    pub fn mend(&self) {
        let mut net = self.net.lock();
        net.slow.clear();
        net.wires.streams.garble_permille = 0;
        for (from, to) in std::mem::take(&mut net.cuts) {
            net.shake_hands(from, to);
        }
    }

    /// Resets all connections between two hosts, which then reconnect. Data in flight is lost, including the rest of a
    /// partly received frame.
    pub fn reset(&self, one: HostId, other: HostId) {
        let mut net = self.net.lock();
        let between = |f: &Flight| (f.from, f.to) == (one, other) || (f.from, f.to) == (other, one);
        let before = net.flying.len();
        net.flying.retain(|f| !between(&f.0));
        let lost = before - net.flying.len();
        let in_mid_frame = net.break_between(one, other);
        sometimes!(in_mid_frame, "connection-reset-in-mid-frame");
        net.dropped += lost as u64;
        for (host, peer) in [(one, other), (other, one)] {
            if let Some(port) = net.ports.get(&host) {
                port.introduced.lock().remove(&peer);
            }
        }
    }

    /// Limits the bandwidth from `from` to `to`. Zero lifts the limit.
    pub fn set_bandwidth(&self, from: HostId, to: HostId, bytes_per_s: u64) {
        let mut net = self.net.lock();
        if bytes_per_s == 0 {
            net.slow.remove(&(from, to));
        } else {
            net.slow.insert((from, to), SlowLink { bytes_per_s, busy_until: Time::ZERO, bytes_carried: 0 });
        }
    }

    /// The bytes sent over a link since [`Self::set_bandwidth`] limited it.
    pub(crate) fn bytes_carried(&self, from: HostId, to: HostId) -> u64 {
        self.net.lock().slow[&(from, to)].bytes_carried
    }

    /// The host's current connections stay open but deliver nothing more. New ones work.
    pub(crate) fn hang(&self, host: HostId) {
        self.net.lock().hang(host);
    }

    /// The time of the next arrival.
    pub fn next(&self) -> Option<Time> {
        self.net.lock().next()
    }

    /// Frames sent so far.
    pub fn sent(&self) -> u64 {
        self.net.lock().number
    }

    /// The numbers of dropped and of duplicated frames.
    pub fn losses(&self) -> (u64, u64) {
        let net = self.net.lock();
        (net.dropped, net.duplicated)
    }

    /// Delivers the frames and connection data that are due.
    pub fn deliver(&self, now: Time) -> Vec<Delivery> {
        if now.0 < self.quiet_until.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut net = self.net.lock();
        net.arrive(now, &mut |words, bytes| {
            self.oracle.note(words);
            self.oracle.note_bytes(bytes);
        });
        let mut delivered = Vec::new();
        while net.flying.peek().is_some_and(|f| f.0.at <= now) {
            let Reverse(flight) = net.flying.pop().expect("just seen");
            let open = |port: &&Arc<Port>| {
                !net.cuts.contains(&(flight.from, flight.to)) && !port.is_of_lost_store(flight.from, flight.incarnation)
            };
            let Some(port) = net.ports.get(&flight.to).filter(open) else {
                net.dropped += 1;
                continue;
            };
            self.oracle.note(&[flight.at.0, flight.from.0, flight.to.0, u64::from(flight.lane)]);
            self.oracle.note_bytes(&flight.frame);
            let lane = Lane::ALL[usize::from(flight.lane)];
            let is_new = port.introduce(flight.from, flight.incarnation);
            port.arrived.lock().push_back((flight.from, lane, flight.frame.clone()));
            if is_new {
                net.shake_hands(flight.from, flight.to);
            }
            delivered.push(Delivery { from: flight.from, to: flight.to, lane, frame: flight.frame });
        }
        self.quiet_until.store(net.next().map_or(u64::MAX, |next| next.0), Ordering::Relaxed);
        delivered
    }

    /// Shows a frame and its Raft messages to the checkers.
    fn check_sent(&self, from: HostId, to: HostId, lane: Lane, frame: Bytes) {
        let Some(frame) = wire::timeline::unsealed(frame) else { return };
        self.oracle.timelines.check_frame(from, to).unwrap_or_else(|what| self.oracle.violate(what));
        if self.oracle.timelines.is_outsider(from) {
            return;
        }
        if lane != Lane::Snapshot && !wire::HostMessage::is_one(&frame) && !wire::CallRecord::is_frame(&frame) {
            self.oracle.sent(from, frame);
        }
    }

    fn send(&self, from: HostId, to: HostId, lane: Lane, frame: Bytes) -> Sent {
        let now = self.clock.now();
        let mut net = self.net.lock();
        if !net.has_capacity(now, from, to) {
            sometimes!("slow-link-has-no-room");
            net.dropped += 1;
            return Sent::Full;
        }
        // The sender sometimes notices the broken connection, and cannot reconnect.
        if net.cuts.contains(&(from, to)) && lane != Lane::Control && net.rng.chance(UNREACHABLE_PERMILLE) {
            net.dropped += 1;
            return Sent::Unreachable;
        }
        let faults = net.faults;
        if net.rng.chance(faults.drop_permille) {
            net.dropped += 1;
            return Sent::Queued;
        }
        let again = net.rng.chance(faults.duplicate_permille);
        if again && lane != Lane::Snapshot && may_arrive_twice(&frame) {
            net.duplicated += 1;
            net.launch(now, from, to, lane, frame.clone());
        }
        net.launch(now, from, to, lane, frame);
        Sent::Queued
    }
}

impl Port {
    /// Records a handshake from this incarnation. Returns whether it is new.
    fn introduce(&self, host: HostId, incarnation: PeerIncarnation) -> bool {
        let mut introduced = self.introduced.lock();
        // A late frame from a previous incarnation is not a handshake.
        let is_new = introduced.get(&host).is_none_or(|known| known.number < incarnation.number);
        if is_new {
            introduced.insert(host, incarnation);
            self.connected.lock().push((host, incarnation.store, incarnation.incarnation));
        }
        is_new
    }

    /// Whether the incarnation ran on a store that its host has since lost. The production transport closes such
    /// connections.
    fn is_of_lost_store(&self, host: HostId, incarnation: PeerIncarnation) -> bool {
        let introduced = self.introduced.lock();
        introduced
            .get(&host)
            .is_some_and(|newest| newest.number > incarnation.number && newest.store != incarnation.store)
    }
}

impl Net {
    /// The time of the next arrival.
    fn next(&self) -> Option<Time> {
        self.flying.peek().map(|f| f.0.at).into_iter().chain(self.next_arrival()).min()
    }

    /// Notes that a delivery is due at `at`.
    fn expect(&self, at: Time) {
        self.quiet_until.fetch_min(at.0, Ordering::Relaxed);
    }

    /// Completes a handshake between two hosts if the link is open in both directions.
    fn shake_hands(&self, one: HostId, other: HostId) {
        let open = !self.cuts.contains(&(one, other)) && !self.cuts.contains(&(other, one));
        let ends = [one, other].map(|host| Some((self.ports.get(&host)?, *self.incarnations.get(&host)?)));
        if let ([Some((port, incarnation)), Some((other_port, other_incarnation))], true) = (ends, open) {
            port.introduce(other, other_incarnation);
            other_port.introduce(one, incarnation);
        }
    }

    fn launch(&mut self, now: Time, from: HostId, to: HostId, lane: Lane, frame: Bytes) {
        let on_the_way = self.on_the_way(frame.len() as u64);
        let mut at = self.carried(now, from, to, frame.len() as u64).plus_nanos(on_the_way);
        let lane = lane as u8;
        let incarnation = self.incarnations.get(&from).copied().unwrap_or_default();
        let latest = self.latest.entry((from, to, lane)).or_default();
        // Snapshot chunks are never reordered.
        if !self.faults.reorder || lane == Lane::Snapshot as u8 {
            at = at.max(latest.plus_nanos(1));
        }
        *latest = at.max(*latest);
        self.number += 1;
        self.expect(at);
        self.flying.push(Reverse(Flight { at, number: self.number, from, to, lane, incarnation, frame }));
    }

    /// The transit time of `bytes` after they leave the sender, in nanoseconds.
    fn on_the_way(&mut self, bytes: u64) -> u64 {
        let faults = self.faults;
        let straggles = self.rng.chance(faults.straggle_permille);
        let extra = if straggles { faults.straggle_nanos } else { faults.jitter_nanos };
        // Transmission at 1 GB/s.
        faults.latency_nanos + self.rng.below(extra + 1) + bytes
    }

    /// Whether a slow link has spare capacity.
    fn has_capacity(&self, now: Time, from: HostId, to: HostId) -> bool {
        let Some(slow) = self.slow.get(&(from, to)) else { return true };
        u128::from(slow.busy_until.nanos_since(now)) * u128::from(slow.bytes_per_s) < SLOW_QUEUE_BYTES_MAX * SECOND
    }

    /// Queues `bytes` on the link, and returns when they have left the sender.
    fn carried(&mut self, now: Time, from: HostId, to: HostId, bytes: u64) -> Time {
        let Some(slow) = self.slow.get_mut(&(from, to)) else { return now };
        slow.bytes_carried += bytes;
        slow.busy_until = slow.busy_until.max(now).plus_nanos(bytes * SECOND as u64 / slow.bytes_per_s);
        slow.busy_until
    }
}

fn may_arrive_twice(frame: &Bytes) -> bool {
    let Some(frame) = wire::timeline::unsealed(frame.clone()) else { return true };
    !wire::CallRecord::is_frame(&frame)
        && !wire::messages(frame).any(|m| m.is_ok_and(|m| matches!(m.message.body, Body::Forward(_))))
}

/// The frame-level transport of one host incarnation.
#[derive(Debug)]
pub struct SimTransport {
    network: Arc<Network>,
    host: HostId,
    port: Arc<Port>,
    closed: AtomicBool,
    sent: AtomicU64,
}

impl Transport for SimTransport {
    fn send(&self, to: HostId, lane: Lane, parts: &[Bytes]) -> Sent {
        if self.closed.load(Ordering::Relaxed) {
            return Sent::Unreachable;
        }
        let mut frame = BytesMut::with_capacity(parts.iter().map(Bytes::len).sum());
        parts.iter().for_each(|part| frame.extend_from_slice(part));
        let frame = frame.freeze();
        self.network.check_sent(self.host, to, lane, frame.clone());
        self.sent.fetch_add(1, Ordering::Relaxed);
        self.network.send(self.host, to, lane, frame)
    }

    fn poll(&self, sink: &mut dyn FrameSink) -> usize {
        for (other, store, incarnation) in std::mem::take(&mut *self.port.connected.lock()) {
            sink.connected(other, store, incarnation);
        }
        let arrived = std::mem::take(&mut *self.port.arrived.lock());
        let count = arrived.len();
        for (from, lane, frame) in arrived {
            sink.frame(from, lane, frame);
        }
        count
    }

    fn wait(&self, _timeout: Duration) {}

    fn wake(&self) {}

    fn stats(&self) -> TransportStats {
        TransportStats { frames_sent: self.sent.load(Ordering::Relaxed), ..TransportStats::default() }
    }

    fn close(&self) {
        self.closed.store(true, Ordering::Relaxed);
    }
}
