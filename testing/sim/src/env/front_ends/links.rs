//! The connections between front ends and endpoints, in place of their sockets.
//!
//! Invariant: as with TCP, frames arrive in order, and those that were sent before a close still arrive after it.

use crate::env::clock::SimClock;
use bytes::Bytes;
use longboat_engine::calls::LinkSet;
use longboat_io::Clock;
use longboat_raft::{HostId, StoreId, Time};
use longboat_transport::{FEATURE_LEVEL, FrameSink, Lane, Sent, Transport, TransportStats};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// One direction of a connection refuses further frames while this many are queued in it.
const FRAMES_MAX: usize = 64;

/// One direction of a connection.
#[derive(Default)]
struct Pipe {
    frames: Vec<Bytes>,
    is_closed: bool,
    /// Neither a frame nor the close arrives before this time.
    stalled_until: Time,
}

struct Link {
    incoming: Arc<Mutex<Pipe>>,
    outgoing: Arc<Mutex<Pipe>>,
}

enum Event {
    Connected,
    Frame(Bytes),
    Disconnected,
}

/// The connections of one front end or endpoint.
pub(super) struct SimLinks {
    clock: Arc<SimClock>,
    links: Mutex<BTreeMap<HostId, Link>>,
    events: Mutex<Vec<(HostId, Event)>>,
}

impl SimLinks {
    pub(super) fn new(clock: &Arc<SimClock>) -> Arc<Self> {
        Arc::new(Self { clock: Arc::clone(clock), links: Mutex::default(), events: Mutex::default() })
    }

    /// Connects this side to `other`. This side knows the other by the ID `peer`, and the other knows this side by the
    /// ID `own`.
    pub(super) fn connect(&self, own: HostId, other: &Self, peer: HostId) {
        let (there, back) = (Arc::default(), Arc::default());
        self.add(peer, Link { incoming: Arc::clone(&back), outgoing: Arc::clone(&there) });
        other.add(own, Link { incoming: there, outgoing: back });
    }

    fn add(&self, peer: HostId, link: Link) {
        self.links.lock().insert(peer, link);
        self.events.lock().push((peer, Event::Connected));
    }

    pub(super) fn peers(&self) -> Vec<HostId> {
        self.links.lock().keys().copied().collect()
    }

    /// Nothing from this side reaches `peer` before `until`.
    pub(super) fn stall(&self, peer: HostId, until: Time) {
        if let Some(link) = self.links.lock().get(&peer) {
            link.outgoing.lock().stalled_until = until;
        }
    }
}

impl LinkSet for SimLinks {
    fn remove(&self, peer: HostId) {
        if let Some(link) = self.links.lock().remove(&peer) {
            link.outgoing.lock().is_closed = true;
            self.events.lock().push((peer, Event::Disconnected));
        }
    }
}

impl Transport for SimLinks {
    fn send(&self, to: HostId, _: Lane, parts: &[Bytes]) -> Sent {
        let links = self.links.lock();
        let Some(link) = links.get(&to) else { return Sent::Unreachable };
        let mut pipe = link.outgoing.lock();
        if pipe.frames.len() >= FRAMES_MAX {
            return Sent::Full;
        }
        pipe.frames.push(parts.concat().into());
        Sent::Queued
    }

    fn peer_level(&self, host: HostId) -> Option<u32> {
        self.links.lock().contains_key(&host).then_some(FEATURE_LEVEL)
    }

    fn poll(&self, sink: &mut dyn FrameSink) -> usize {
        let (now, mut closed, mut frames) = (self.clock.now(), Vec::new(), 0);
        for (peer, link) in &*self.links.lock() {
            let mut pipe = link.incoming.lock();
            if pipe.stalled_until <= now {
                frames += pipe.frames.len();
                self.events.lock().extend(pipe.frames.drain(..).map(|frame| (*peer, Event::Frame(frame))));
                closed.extend(pipe.is_closed.then_some(*peer));
            }
        }
        closed.into_iter().for_each(|peer| self.remove(peer));
        let events = std::mem::take(&mut *self.events.lock());
        for (peer, event) in events {
            match event {
                Event::Connected => sink.connected(peer, StoreId::ZERO, 0),
                Event::Frame(frame) => sink.frame(peer, Lane::Bulk, frame),
                Event::Disconnected => sink.disconnected(peer),
            }
        }
        frames
    }

    fn wait(&self, _timeout: Duration) {}

    fn wake(&self) {}

    fn stats(&self) -> TransportStats {
        TransportStats::default()
    }

    fn close(&self) {
        self.peers().into_iter().for_each(|peer| self.remove(peer));
    }
}
