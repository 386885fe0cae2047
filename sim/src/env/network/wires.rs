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
/// When what was lost is sent again at the earliest, in nanoseconds.
const AGAIN_NANOS_MIN: u64 = 200 * MILLI;
/// And at the latest.
const AGAIN_NANOS_MAX: u64 = 1_600 * MILLI;
/// When a connection is given up on which nothing gets through, in nanoseconds.
const GIVEN_UP_NANOS: u64 = 5_000 * MILLI;

/// One end of a connection: its number, and 0 for who made it, 1 for who accepted it.
pub(super) type EndId = (u64, usize);

/// What travels.
#[derive(Debug)]
enum Cargo {
    /// Somebody wants a connection.
    Knock,
    /// It is there.
    Welcome,
    Bytes {
        bytes: Vec<u8>,
        /// They end in the middle of what was to be written: the window was full.
        is_cut: bool,
    },
    /// No more bytes.
    End,
    /// There is no such connection.
    Break,
    /// What was written has arrived. Sent only when that does not get through at once.
    Received,
}

#[derive(Debug)]
struct End {
    host: HostId,
    /// It can be written to.
    open: bool,
    /// Its owner has closed it, or died.
    gone: bool,
    broken: Option<Errno>,
    watched: Option<(u64, EventFlags)>,
    arrived: VecDeque<u8>,
    /// What has arrived ends in the middle of a frame, whether somebody has read it or not.
    in_mid_frame: bool,
    /// Nothing comes after what has arrived.
    ended: bool,
    /// On the way here.
    flying: VecDeque<(Time, Cargo)>,
    /// Written by the other end, and not read yet.
    unread: usize,
    /// Since when nothing gets through to here.
    stuck: Option<Time>,
    /// A relay discards everything on the way here, and the sender gets no error.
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

/// Whether a frame has arrived in part on a connection that is whole, and the rest is to come.
fn is_in_mid_frame(ends: &[End; 2]) -> bool {
    ends.iter().all(|end| !end.gone && end.broken.is_none()) && ends.iter().any(|end| end.in_mid_frame)
}

/// A host as others reach it.
#[derive(Debug, Default)]
struct Station {
    /// Without power nobody answers; without a process the system says that nobody listens.
    powered: bool,
    listens: bool,
    backlog: VecDeque<u64>,
    listener: Option<(u64, EventFlags)>,
    /// Ends that may have something to do.
    ready: BTreeSet<EndId>,
    /// The poller of the present process is to look.
    pending: Arc<AtomicBool>,
}

/// What connections are like in a world that has them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Streams {
    /// Bytes that are written and not read yet, at most.
    pub window_bytes: usize,
    /// Pieces in 1,000 of which a bit changes on the way.
    pub garble_permille: u32,
}

/// All connections of a world.
#[derive(Debug, Default)]
pub(super) struct Wires {
    pub(super) streams: Streams,
    ends: BTreeMap<u64, [End; 2]>,
    made: u64,
    due: BinaryHeap<Reverse<(Time, EndId)>>,
    stations: BTreeMap<HostId, Station>,
}

impl Net {
    /// A process has started on this host, and listens. Returns what tells it that there is something to do.
    pub(super) fn listen(&mut self, host: HostId) -> Arc<AtomicBool> {
        let station = self.wires.stations.entry(host).or_default();
        *station = Station { powered: true, listens: true, ..Station::default() };
        Arc::clone(&station.pending)
    }

    /// The process is gone, and its connections with it; without power nobody is told.
    pub(super) fn unplug(&mut self, now: Time, host: HostId, power: bool) {
        let station = self.wires.stations.entry(host).or_default();
        *station = Station { powered: !power, ..Station::default() };
        let its = |(number, ends): (&u64, &[End; 2])| {
            let at = ends.iter().position(|end| end.host == host && !end.gone)?;
            Some((*number, at))
        };
        let ends: Vec<EndId> = self.wires.ends.iter().filter_map(its).collect();
        for end in ends {
            if power {
                let one = self.end_mut(end).expect("just seen");
                // Or the next process there would hear of it for ever.
                (one.gone, one.watched) = (true, None);
                if one.unread > 0 {
                    self.dispatch(now, end, Cargo::Bytes { bytes: Vec::new(), is_cut: false }, 0);
                }
                self.forget(end.0);
            } else {
                self.close(now, end);
            }
        }
    }

    /// Two hosts between which a frame has arrived in part, if there are any.
    pub(super) fn in_mid_frame(&self) -> Option<(HostId, HostId)> {
        let ends = self.wires.ends.values().find(|ends| is_in_mid_frame(ends))?;
        Some((ends[0].host, ends[1].host))
    }

    /// Every connection between two hosts breaks. Returns whether that cuts a frame in two, of which a part has arrived.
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
        self.dispatch(now, (number, 1), Cargo::Knock, 0);
        number
    }

    pub(super) fn accept(&mut self, host: HostId) -> Option<(u64, HostId)> {
        let number = self.wires.stations.get_mut(&host)?.backlog.pop_front()?;
        self.wires.ends.get(&number).map(|ends| (number, ends[0].host))
    }

    pub(super) fn watch_listener(&mut self, host: HostId, name: u64, events: EventFlags) {
        let station = self.wires.stations.entry(host).or_default();
        station.listener = Some((name, events));
        station.pending.store(true, Ordering::Relaxed);
    }

    pub(super) fn watch(&mut self, end: EndId, name: u64, events: EventFlags) {
        if let Some(one) = self.end_mut(end) {
            one.watched = Some((name, events));
        }
        self.look(end);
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
                // Frames are made of whole parts.
                is_cut |= left > 0 && left < part.len();
                bytes.extend_from_slice(&part[..part.len().min(left)]);
            }
            far.unread += taken;
            self.dispatch(now, other, Cargo::Bytes { bytes, is_cut }, taken as u64);
        }
        Ok(taken)
    }

    /// Hands what has arrived to `take`, which says how much of it it has taken.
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
        self.look((end.0, 1 - end.1));
        Ok(taken)
    }

    /// The owner of an end closes it.
    pub(super) fn close(&mut self, now: Time, end: EndId) {
        let other = (end.0, 1 - end.1);
        let is_told = self.end_mut(other).is_some_and(|far| far.gone || far.broken.is_some());
        let Some(one) = self.end_mut(end).filter(|one| !one.gone) else { return };
        (one.gone, one.watched) = (true, None);
        let lost = !one.arrived.is_empty();
        one.arrived.clear();
        if one.broken.is_none() {
            self.dispatch(now, other, if lost { Cargo::Break } else { Cargo::End }, 0);
        } else if one.unread > 0 && !is_told {
            // This end had given up, and nobody else knows. The other one's system sends again what it has written, and is told.
            self.dispatch(now, other, Cargo::Break, 0);
        }
        self.forget(end.0);
    }

    /// What has happened to the connections of a host, and to its listener.
    pub(super) fn events(&mut self, host: HostId) -> Vec<(u64, EventFlags)> {
        let Some(station) = self.wires.stations.get_mut(&host) else { return Vec::new() };
        station.pending.store(false, Ordering::Relaxed);
        let ready = std::mem::take(&mut station.ready);
        let wants = |listener: &(u64, EventFlags)| listener.1.contains(EventFlags::IN);
        let knocks = station.listener.filter(wants).filter(|_| !station.backlog.is_empty());
        let mut events: Vec<_> = knocks.map(|(name, _)| (name, EventFlags::IN)).into_iter().collect();
        for end in ready {
            if let Some(event) = self.happens(end) {
                events.push(event);
                self.wires.stations.get_mut(&host).expect("just seen").ready.insert(end);
            }
        }
        events
    }

    /// After the poller of a host has handled its events: whether it is to look again.
    pub(super) fn look_again(&mut self, host: HostId) {
        let again = !self.events(host).is_empty();
        if let Some(station) = self.wires.stations.get(&host).filter(|_| again) {
            station.pending.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn next_arrival(&self) -> Option<Time> {
        self.wires.due.peek().map(|due| due.0.0)
    }

    /// Moves on what has arrived by now. Calls `noted` with each of it, for the hash of all that goes in and out.
    pub(super) fn arrive(&mut self, now: Time, noted: &mut dyn FnMut(&[u64], &[u8])) {
        while self.wires.due.peek().is_some_and(|due| due.0.0 <= now) {
            let Reverse((_, end)) = self.wires.due.pop().expect("just seen");
            while let Some(cargo) = self.next_cargo(now, end) {
                let host = self.end_mut(end).expect("it has cargo").host;
                let bytes: &[u8] = if let Cargo::Bytes { bytes, .. } = &cargo { bytes } else { &[] };
                noted(&[now.0, host.0, end.0, end.1 as u64, bytes.len() as u64], bytes);
                self.deliver_cargo(now, end, cargo);
            }
            self.forget(end.0);
        }
    }

    /// What comes next at an end, if its time has come and the way there is open.
    fn next_cargo(&mut self, now: Time, end: EndId) -> Option<Cargo> {
        let ends = self.wires.ends.get(&end.0)?;
        let (from, to) = (ends[1 - end.1].host, ends[end.1].host);
        if ends[end.1].flying.front()?.0 > now {
            return None;
        }
        // While this end's data is unread, its kernel keeps sending window probes.
        let asks = ends[1 - end.1].unread > 0;
        let powered = self.wires.stations.get(&to).is_some_and(|station| station.powered);
        let passes = powered && !self.cuts.contains(&(from, to));
        let one = self.end_mut(end).expect("just seen");
        if passes {
            one.stuck = None;
            return one.flying.pop_front().map(|(_, cargo)| cargo);
        }
        let front = &one.flying.front().expect("just seen").1;
        let (is_break, is_answer) = (matches!(front, Cargo::Break), matches!(front, Cargo::Break | Cargo::Received));
        if is_break && !asks {
            // Nobody repeats that unasked.
            one.flying.pop_front();
            return None;
        }
        let stuck_nanos = now.nanos_since(*one.stuck.get_or_insert(now));
        if stuck_nanos >= GIVEN_UP_NANOS {
            one.flying.clear();
            one.stuck = None;
            // Whoever wrote what does not arrive gives up, and so does who hears nothing of what it wrote.
            if is_answer || asks {
                self.fail(end, Errno::TIMEDOUT);
            }
            if !is_answer {
                self.fail((end.0, 1 - end.1), Errno::TIMEDOUT);
            }
            sometimes!("connection-given-up-as-nothing-gets-through");
        } else {
            let again = now.plus_nanos(stuck_nanos.clamp(AGAIN_NANOS_MIN, AGAIN_NANOS_MAX));
            self.expect(again);
            self.wires.due.push(Reverse((again, end)));
        }
        None
    }

    fn deliver_cargo(&mut self, now: Time, end: EndId, cargo: Cargo) {
        let other = (end.0, 1 - end.1);
        let one = self.end_mut(end).expect("it had cargo");
        let (host, is_answered) = (one.host, matches!(cargo, Cargo::Welcome | Cargo::Bytes { .. }));
        if one.hung {
            return;
        }
        if one.gone {
            if is_answered {
                self.dispatch(now, other, Cargo::Break, 0);
            }
            return;
        }
        let there = self.wires.ends[&other.0][other.1].host;
        if matches!(cargo, Cargo::Bytes { .. }) && self.cuts.contains(&(host, there)) {
            self.dispatch(now, other, Cargo::Received, 0);
        }
        let one = self.end_mut(end).expect("it had cargo");
        match cargo {
            Cargo::Knock => {
                let station = self.wires.stations.get_mut(&host).filter(|station| station.listens);
                let Some(station) = station else {
                    self.end_mut(end).expect("it had cargo").gone = true;
                    return self.dispatch(now, other, Cargo::Break, 0);
                };
                station.backlog.push_back(end.0);
                station.pending.store(true, Ordering::Relaxed);
                self.end_mut(end).expect("it had cargo").open = true;
                return self.dispatch(now, other, Cargo::Welcome, 0);
            }
            Cargo::Welcome => one.open = true,
            Cargo::Bytes { bytes, is_cut } => {
                one.arrived.extend(bytes);
                one.in_mid_frame = is_cut;
            }
            Cargo::End => one.ended = true,
            Cargo::Received => return,
            Cargo::Break => {
                let errno = if one.open { Errno::CONNRESET } else { Errno::CONNREFUSED };
                sometimes!(one.open, "connection-broken-by-the-other-side");
                return self.fail(end, errno);
            }
        }
        self.look(end);
    }

    /// Sends something towards an end. It arrives after what was sent there before.
    fn dispatch(&mut self, now: Time, end: EndId, mut cargo: Cargo, bytes: u64) {
        let Some(ends) = self.wires.ends.get(&end.0) else { return };
        let (from, to) = (ends[1 - end.1].host, ends[end.1].host);
        let faults = self.faults;
        let mut at = self.carried(now, from, to, bytes).plus_nanos(self.on_the_way(bytes));
        while self.rng.chance(faults.drop_permille) {
            self.dropped += 1;
            at = at.plus_nanos(AGAIN_NANOS_MIN);
        }
        if let Cargo::Bytes { bytes, .. } = &mut cargo
            && !bytes.is_empty()
            && self.rng.chance(self.wires.streams.garble_permille)
        {
            sometimes!("byte-changed-on-the-way");
            let place = self.rng.below(bytes.len() as u64) as usize;
            bytes[place] ^= 1 << self.rng.below(8);
        }
        let one = self.end_mut(end).expect("just seen");
        at = one.flying.back().map_or(at, |last| at.max(last.0));
        one.flying.push_back((at, cargo));
        self.expect(at);
        self.wires.due.push(Reverse((at, end)));
    }

    fn fail(&mut self, end: EndId, errno: Errno) {
        if let Some(one) = self.end_mut(end) {
            one.broken.get_or_insert(errno);
        }
        self.look(end);
    }

    fn end_mut(&mut self, end: EndId) -> Option<&mut End> {
        self.wires.ends.get_mut(&end.0).map(|ends| &mut ends[end.1])
    }

    /// What an end has to tell whoever watches it.
    fn happens(&self, end: EndId) -> Option<(u64, EventFlags)> {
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

    /// Its poller is to look at an end, if that has something to tell.
    fn look(&mut self, end: EndId) {
        if self.happens(end).is_none() {
            return;
        }
        let host = self.wires.ends[&end.0][end.1].host;
        if let Some(station) = self.wires.stations.get_mut(&host) {
            station.ready.insert(end);
            station.pending.store(true, Ordering::Relaxed);
        }
    }

    /// A connection without ends is none.
    fn forget(&mut self, number: u64) {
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
        let mut go_on = |net: &mut Net, seconds: u64| {
            for _ in 0..seconds * 10 {
                now = now.plus_nanos(100 * MILLI);
                net.arrive(now, &mut |_, _| {});
            }
            now
        };
        let number = net.dial(Time::ZERO, HERE, THERE);
        let (near, far) = ((number, 0), (number, 1));
        let at = go_on(net, 1);
        assert_eq!(net.accept(THERE), Some((number, HERE)));

        // What is written there arrives, and nobody there hears of that. What is written here does not arrive.
        net.cuts.insert((HERE, THERE));
        assert_eq!(net.write(at, far, &[b"answer"]), Ok(6));
        go_on(net, 1);
        assert_eq!(net.read(near, <[u8]>::len), Ok(6));
        assert_eq!(net.write(at, near, &[b"a window's"]), Ok(8));
        let at = go_on(net, 5);
        assert_eq!((net.established(near), net.established(far)), (Ok(()), Err(Errno::TIMEDOUT)));

        net.close(at, far);
        net.cuts.clear();
        go_on(net, 1);
        assert_eq!(net.established(near), Err(Errno::CONNRESET));
    }
}
