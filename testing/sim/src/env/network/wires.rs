//! Simulated byte-stream connections for the production transport.
//!
//! Lost data is retransmitted and delays the data behind it. A connection closes when either process exits, breaks
//! after a few seconds without progress, and stays half-open when the peer loses power; a writer finds out once the
//! peer is back. A window applies backpressure to senders.
//!
//! Invariant: bytes arrive as written and in order, except for injected corruption.

use super::Net;
use longboat_raft::{HostId, Time, sometimes};
use longboat_transport::tcp::sockets::{Errno, EventFlags};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const MILLI: u64 = 1_000_000;
/// The minimum retransmission delay, in nanoseconds.
const RETRANSMIT_NANOS_MIN: u64 = 200 * MILLI;
/// The maximum retransmission delay, in nanoseconds.
const RETRANSMIT_NANOS_MAX: u64 = 1_600 * MILLI;
/// A connection without progress times out after this many nanoseconds.
const TIMEOUT_NANOS: u64 = 5_000 * MILLI;

/// One end of a connection: the connection's number, and 0 for the dialing side or 1 for the accepting side.
pub(super) type EndId = (u64, usize);

/// A simulated TCP segment.
#[derive(Debug)]
enum Packet {
    /// A connection request.
    Syn,
    /// The connection was accepted.
    SynAck,
    Bytes {
        bytes: Vec<u8>,
        /// A full window cut the write short, so the bytes end in the middle of a frame.
        is_cut: bool,
    },
    /// The end of the stream (FIN).
    End,
    /// The connection does not exist (RST).
    Reset,
    /// Acknowledges data. Sent only when the return link is cut.
    Ack,
}

#[derive(Debug)]
struct End {
    host: HostId,
    /// The connection is established, so this end is writable.
    open: bool,
    /// The owning process has closed this end or exited.
    gone: bool,
    broken: Option<Errno>,
    watched: Option<(u64, EventFlags)>,
    arrived: VecDeque<u8>,
    /// The data received so far, read or not, ends in the middle of a frame.
    in_mid_frame: bool,
    /// The end of the stream has arrived.
    ended: bool,
    /// Packets in flight to this end.
    flying: VecDeque<(Time, Packet)>,
    /// Written by the other end, and not read yet.
    unread: usize,
    /// The time since which deliveries to this end have failed.
    stuck: Option<Time>,
    /// A relay discards everything sent to this end, and the sender gets no error.
    hung: bool,
}

impl End {
    fn new(host: HostId) -> Self {
        Self {
            host,
            open: false,
            gone: false,
            broken: None,
            watched: None,
            arrived: VecDeque::new(),
            in_mid_frame: false,
            ended: false,
            flying: VecDeque::new(),
            unread: 0,
            stuck: None,
            hung: false,
        }
    }
}

/// Whether an intact connection has a partly received frame.
fn is_in_mid_frame(ends: &[End; 2]) -> bool {
    ends.iter().all(|end| !end.gone && end.broken.is_none()) && ends.iter().any(|end| end.in_mid_frame)
}

/// A host's network stack.
#[derive(Debug, Default)]
struct Stack {
    /// A host without power does not respond. A powered host without a process refuses connections.
    powered: bool,
    listens: bool,
    backlog: VecDeque<u64>,
    listener: Option<(u64, EventFlags)>,
    /// Ends that may have events.
    ready: BTreeSet<EndId>,
    /// Wakes the poller of the current process.
    pending: Arc<AtomicBool>,
}

/// The settings of simulated connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streams {
    /// The maximum number of bytes written but not yet read.
    pub window_bytes: usize,
    /// Writes in 1,000 that have a bit flipped in transit.
    pub garble_permille: u32,
}

/// All connections of a run.
#[derive(Debug, Default)]
pub(super) struct Wires {
    pub(super) streams: Streams,
    ends: BTreeMap<u64, [End; 2]>,
    made: u64,
    due: BinaryHeap<Reverse<(Time, EndId)>>,
    stacks: BTreeMap<HostId, Stack>,
}

impl Net {
    /// Starts listening for a new process on `host`. Returns the flag that wakes its poller.
    pub(super) fn listen(&mut self, host: HostId) -> Arc<AtomicBool> {
        let stack = self.wires.stacks.entry(host).or_default();
        *stack = Stack { powered: true, listens: true, ..Stack::default() };
        Arc::clone(&stack.pending)
    }

    /// Closes the connections of an exited process. After a power loss, peers are not notified.
    pub(super) fn unplug(&mut self, now: Time, host: HostId, power: bool) {
        let stack = self.wires.stacks.entry(host).or_default();
        *stack = Stack { powered: !power, ..Stack::default() };
        let its = |(number, ends): (&u64, &[End; 2])| {
            let at = ends.iter().position(|end| end.host == host && !end.gone)?;
            Some((*number, at))
        };
        let ends: Vec<EndId> = self.wires.ends.iter().filter_map(its).collect();
        for end in ends {
            if power {
                let one = self.end_mut(end).expect("just seen");
                // Stop watching this end, or the host's next process would get events for it forever.
                (one.gone, one.watched) = (true, None);
                if one.unread > 0 {
                    self.dispatch(now, end, Packet::Bytes { bytes: Vec::new(), is_cut: false }, 0);
                }
                self.remove_if_closed(end.0);
            } else {
                self.close(now, end);
            }
        }
    }

    /// Resets every connection between two hosts. Returns whether one had a partly received frame.
    pub(super) fn break_between(&mut self, one: HostId, other: HostId) -> bool {
        let between = |ends: &[End; 2]| {
            (ends[0].host, ends[1].host) == (one, other) || (ends[1].host, ends[0].host) == (one, other)
        };
        let numbers: Vec<u64> = self.wires.ends.iter().filter(|(_, ends)| between(ends)).map(|(n, _)| *n).collect();
        let in_mid_frame = numbers.iter().any(|number| is_in_mid_frame(&self.wires.ends[number]));
        for end in numbers.into_iter().flat_map(|number| [(number, 0), (number, 1)]) {
            self.end_mut(end).expect("just seen").flying.clear();
            self.fail(end, Errno::CONNRESET);
        }
        in_mid_frame
    }

    pub(super) fn hang(&mut self, host: HostId) {
        let connections = self.wires.ends.values_mut().filter(|ends| ends.iter().any(|end| end.host == host));
        connections.flatten().for_each(|end| end.hung = true);
    }

    /// Starts to connect.
    pub(super) fn dial(&mut self, now: Time, from: HostId, to: HostId) -> u64 {
        self.wires.made += 1;
        let number = self.wires.made;
        self.wires.ends.insert(number, [End::new(from), End::new(to)]);
        self.dispatch(now, (number, 1), Packet::Syn, 0);
        number
    }

    pub(super) fn accept(&mut self, host: HostId) -> Option<(u64, HostId)> {
        let number = self.wires.stacks.get_mut(&host)?.backlog.pop_front()?;
        self.wires.ends.get(&number).map(|ends| (number, ends[0].host))
    }

    pub(super) fn watch_listener(&mut self, host: HostId, name: u64, events: EventFlags) {
        let stack = self.wires.stacks.entry(host).or_default();
        stack.listener = Some((name, events));
        stack.pending.store(true, Ordering::Relaxed);
    }

    pub(super) fn watch(&mut self, end: EndId, name: u64, events: EventFlags) {
        if let Some(one) = self.end_mut(end) {
            one.watched = Some((name, events));
        }
        self.wake_poller(end);
    }

    pub(super) fn established(&mut self, end: EndId) -> Result<(), Errno> {
        match self.end_mut(end) {
            Some(End { broken: Some(errno), .. }) => Err(*errno),
            Some(End { open: true, .. }) => Ok(()),
            _ => Err(Errno::NOTCONN),
        }
    }

    pub(super) fn write(&mut self, now: Time, end: EndId, parts: &[&[u8]]) -> Result<usize, Errno> {
        let other = (end.0, 1 - end.1);
        let Some([a, b]) = self.wires.ends.get_mut(&end.0) else { return Err(Errno::PIPE) };
        let (own, far) = if end.1 == 0 { (a, b) } else { (b, a) };
        if let Some(errno) = own.broken {
            return Err(errno);
        }
        let offered: usize = parts.iter().map(|part| part.len()).sum();
        let room = if own.open { self.wires.streams.window_bytes.saturating_sub(far.unread) } else { 0 };
        let taken = offered.min(room);
        sometimes!(taken < offered && taken > 0, "frame-cut-by-a-full-window");
        if taken > 0 {
            let (mut bytes, mut is_cut) = (Vec::with_capacity(taken), false);
            for part in parts {
                let left = taken - bytes.len();
                // Frames begin and end at part boundaries.
                is_cut |= left > 0 && left < part.len();
                bytes.extend_from_slice(&part[..part.len().min(left)]);
            }
            far.unread += taken;
            self.dispatch(now, other, Packet::Bytes { bytes, is_cut }, taken as u64);
        }
        Ok(taken)
    }

    /// Passes the received bytes to `take`, which returns how many it consumed.
    pub(super) fn read(&mut self, end: EndId, take: impl FnOnce(&[u8]) -> usize) -> Result<usize, Errno> {
        let Some(one) = self.end_mut(end) else { return Err(Errno::BADF) };
        if let Some(errno) = one.broken {
            return Err(errno);
        }
        if one.arrived.is_empty() {
            return if one.ended { Ok(0) } else { Err(Errno::AGAIN) };
        }
        let taken = take(one.arrived.make_contiguous());
        one.arrived.drain(..taken);
        one.unread -= taken;
        // The window has opened.
        self.wake_poller((end.0, 1 - end.1));
        Ok(taken)
    }

    /// Closes one end of a connection.
    pub(super) fn close(&mut self, now: Time, end: EndId) {
        let other = (end.0, 1 - end.1);
        let is_told = self.end_mut(other).is_some_and(|far| far.gone || far.broken.is_some());
        let Some(one) = self.end_mut(end).filter(|one| !one.gone) else { return };
        (one.gone, one.watched) = (true, None);
        let lost = !one.arrived.is_empty();
        one.arrived.clear();
        if one.broken.is_none() {
            self.dispatch(now, other, if lost { Packet::Reset } else { Packet::End }, 0);
        } else if one.unread > 0 && !is_told {
            // This end failed without the peer's knowledge. The peer's kernel retransmits its data and gets a reset.
            self.dispatch(now, other, Packet::Reset, 0);
        }
        self.remove_if_closed(end.0);
    }

    /// The pending events of a host's listener and connections.
    pub(super) fn events(&mut self, host: HostId) -> Vec<(u64, EventFlags)> {
        let Some(stack) = self.wires.stacks.get_mut(&host) else { return Vec::new() };
        stack.pending.store(false, Ordering::Relaxed);
        let ready = std::mem::take(&mut stack.ready);
        let wants = |listener: &(u64, EventFlags)| listener.1.contains(EventFlags::IN);
        let incoming = stack.listener.filter(wants).filter(|_| !stack.backlog.is_empty());
        let mut events: Vec<_> = incoming.map(|(name, _)| (name, EventFlags::IN)).into_iter().collect();
        for end in ready {
            if let Some(event) = self.event_for(end) {
                events.push(event);
                self.wires.stacks.get_mut(&host).expect("just seen").ready.insert(end);
            }
        }
        events
    }

    /// Wakes the host's poller again if events remain after a poll.
    pub(super) fn look_again(&mut self, host: HostId) {
        let again = !self.events(host).is_empty();
        if let Some(stack) = self.wires.stacks.get(&host).filter(|_| again) {
            stack.pending.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn next_arrival(&self) -> Option<Time> {
        self.wires.due.peek().map(|due| due.0.0)
    }

    /// Delivers the packets that are due, and passes each to `noted` for the run's hash.
    pub(super) fn arrive(&mut self, now: Time, noted: &mut dyn FnMut(&[u64], &[u8])) {
        while self.wires.due.peek().is_some_and(|due| due.0.0 <= now) {
            let Reverse((_, end)) = self.wires.due.pop().expect("just seen");
            while let Some(packet) = self.next_packet(now, end) {
                let host = self.end_mut(end).expect("it has cargo").host;
                let bytes: &[u8] = if let Packet::Bytes { bytes, .. } = &packet { bytes } else { &[] };
                noted(&[now.0, host.0, end.0, end.1 as u64, bytes.len() as u64], bytes);
                self.deliver_packet(now, end, packet);
            }
            self.remove_if_closed(end.0);
        }
    }

    /// Takes the next packet for `end`, if it is due and the link is open.
    fn next_packet(&mut self, now: Time, end: EndId) -> Option<Packet> {
        let ends = self.wires.ends.get(&end.0)?;
        let (from, to) = (ends[1 - end.1].host, ends[end.1].host);
        if ends[end.1].flying.front()?.0 > now {
            return None;
        }
        // While this end's data is unread, its kernel keeps sending window probes.
        let probes = ends[1 - end.1].unread > 0;
        let powered = self.wires.stacks.get(&to).is_some_and(|stack| stack.powered);
        let passes = powered && !self.cuts.contains(&(from, to));
        let one = self.end_mut(end).expect("just seen");
        if passes {
            one.stuck = None;
            return one.flying.pop_front().map(|(_, packet)| packet);
        }
        let front = &one.flying.front().expect("just seen").1;
        let (is_reset, is_answer) = (matches!(front, Packet::Reset), matches!(front, Packet::Reset | Packet::Ack));
        if is_reset && !probes {
            // A reset is not retransmitted unless the peer sends again.
            one.flying.pop_front();
            return None;
        }
        let stuck_nanos = now.nanos_since(*one.stuck.get_or_insert(now));
        if stuck_nanos >= TIMEOUT_NANOS {
            one.flying.clear();
            one.stuck = None;
            // An end times out if its data does not arrive, or if it gets no acknowledgement.
            if is_answer || probes {
                self.fail(end, Errno::TIMEDOUT);
            }
            if !is_answer {
                self.fail((end.0, 1 - end.1), Errno::TIMEDOUT);
            }
            sometimes!("connection-given-up-as-nothing-gets-through");
        } else {
            let again = now.plus_nanos(stuck_nanos.clamp(RETRANSMIT_NANOS_MIN, RETRANSMIT_NANOS_MAX));
            self.expect(again);
            self.wires.due.push(Reverse((again, end)));
        }
        None
    }

    fn deliver_packet(&mut self, now: Time, end: EndId, packet: Packet) {
        let other = (end.0, 1 - end.1);
        let one = self.end_mut(end).expect("it had cargo");
        let (host, is_answered) = (one.host, matches!(packet, Packet::SynAck | Packet::Bytes { .. }));
        if one.hung {
            return;
        }
        if one.gone {
            if is_answered {
                self.dispatch(now, other, Packet::Reset, 0);
            }
            return;
        }
        let there = self.wires.ends[&other.0][other.1].host;
        if matches!(packet, Packet::Bytes { .. }) && self.cuts.contains(&(host, there)) {
            self.dispatch(now, other, Packet::Ack, 0);
        }
        let one = self.end_mut(end).expect("it had cargo");
        match packet {
            Packet::Syn => {
                let stack = self.wires.stacks.get_mut(&host).filter(|stack| stack.listens);
                let Some(stack) = stack else {
                    self.end_mut(end).expect("it had cargo").gone = true;
                    return self.dispatch(now, other, Packet::Reset, 0);
                };
                stack.backlog.push_back(end.0);
                stack.pending.store(true, Ordering::Relaxed);
                self.end_mut(end).expect("it had cargo").open = true;
                return self.dispatch(now, other, Packet::SynAck, 0);
            }
            Packet::SynAck => one.open = true,
            Packet::Bytes { bytes, is_cut } => {
                one.arrived.extend(bytes);
                one.in_mid_frame = is_cut;
            }
            Packet::End => one.ended = true,
            Packet::Ack => return,
            Packet::Reset => {
                let errno = if one.open { Errno::CONNRESET } else { Errno::CONNREFUSED };
                sometimes!(one.open, "connection-broken-by-the-other-side");
                return self.fail(end, errno);
            }
        }
        self.wake_poller(end);
    }

    /// Sends a packet to `end`, behind those already in flight.
    fn dispatch(&mut self, now: Time, end: EndId, mut packet: Packet, bytes: u64) {
        let Some(ends) = self.wires.ends.get(&end.0) else { return };
        let (from, to) = (ends[1 - end.1].host, ends[end.1].host);
        let faults = self.faults;
        let mut at = self.carried(now, from, to, bytes).plus_nanos(self.on_the_way(bytes));
        while self.rng.chance(faults.drop_permille) {
            self.dropped += 1;
            at = at.plus_nanos(RETRANSMIT_NANOS_MIN);
        }
        if let Packet::Bytes { bytes, .. } = &mut packet
            && !bytes.is_empty()
            && self.rng.chance(self.wires.streams.garble_permille)
        {
            sometimes!("byte-changed-on-the-way");
            let place = self.rng.below(bytes.len() as u64) as usize;
            bytes[place] ^= 1 << self.rng.below(8);
        }
        let one = self.end_mut(end).expect("just seen");
        at = one.flying.back().map_or(at, |last| at.max(last.0));
        one.flying.push_back((at, packet));
        self.expect(at);
        self.wires.due.push(Reverse((at, end)));
    }

    fn fail(&mut self, end: EndId, errno: Errno) {
        if let Some(one) = self.end_mut(end) {
            one.broken.get_or_insert(errno);
        }
        self.wake_poller(end);
    }

    fn end_mut(&mut self, end: EndId) -> Option<&mut End> {
        self.wires.ends.get_mut(&end.0).map(|ends| &mut ends[end.1])
    }

    /// The events to report to the watcher of `end`.
    fn event_for(&self, end: EndId) -> Option<(u64, EventFlags)> {
        let ends = self.wires.ends.get(&end.0)?;
        let (one, far) = (&ends[end.1], &ends[1 - end.1]);
        let (name, wanted) = one.watched?;
        let mut flags = EventFlags::empty();
        flags.set(EventFlags::IN, !one.arrived.is_empty() || one.ended);
        flags.set(EventFlags::RDHUP, one.ended);
        flags.set(EventFlags::OUT, one.open && far.unread < self.wires.streams.window_bytes);
        if one.broken.is_some() {
            flags = EventFlags::all();
        }
        let told = flags & (wanted | EventFlags::ERR | EventFlags::HUP);
        (!told.is_empty()).then_some((name, told))
    }

    /// Wakes the poller of `end` if that end has events.
    fn wake_poller(&mut self, end: EndId) {
        if self.event_for(end).is_none() {
            return;
        }
        let host = self.wires.ends[&end.0][end.1].host;
        if let Some(stack) = self.wires.stacks.get_mut(&host) {
            stack.ready.insert(end);
            stack.pending.store(true, Ordering::Relaxed);
        }
    }

    /// Removes a connection once both ends are closed.
    fn remove_if_closed(&mut self, number: u64) {
        if self.wires.ends.get(&number).is_some_and(|ends| ends.iter().all(|end| end.gone)) {
            self.wires.ends.remove(&number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::oracle::Oracle;
    use crate::env::clock::SimClock;
    use crate::env::network::{Network, NetworkFaults};
    use longboat_raft::Rng;

    const HERE: HostId = HostId(1);
    const THERE: HostId = HostId(2);

    #[test]
    fn write_to_a_closed_end_fails() {
        let network = Network::new(Rng::new(1), NetworkFaults::default(), SimClock::new(), Arc::new(Oracle::default()));
        let net = &mut *network.net.lock();
        net.wires.streams = Streams { window_bytes: 8, garble_permille: 0 };
        net.listen(HERE);
        net.listen(THERE);
        let mut now = Time::ZERO;
        let mut advance = |net: &mut Net, seconds: u64| {
            for _ in 0..seconds * 10 {
                now = now.plus_nanos(100 * MILLI);
                net.arrive(now, &mut |_, _| {});
            }
            now
        };
        let number = net.dial(Time::ZERO, HERE, THERE);
        let (near, far) = ((number, 0), (number, 1));
        let at = advance(net, 1);
        assert_eq!(net.accept(THERE), Some((number, HERE)));

        // Data from the far end arrives but is not acknowledged. Data from the near end does not arrive.
        net.cuts.insert((HERE, THERE));
        assert_eq!(net.write(at, far, &[b"answer"]), Ok(6));
        advance(net, 1);
        assert_eq!(net.read(near, <[u8]>::len), Ok(6));
        assert_eq!(net.write(at, near, &[b"a window's"]), Ok(8));
        let at = advance(net, 5);
        assert_eq!((net.established(near), net.established(far)), (Ok(()), Err(Errno::TIMEDOUT)));

        net.close(at, far);
        net.cuts.clear();
        advance(net, 1);
        assert_eq!(net.established(near), Err(Errno::CONNRESET));
    }
}
