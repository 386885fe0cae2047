//! The connections between external clients and a host's endpoint, on either side, after their handshakes.
//!
//! Each connection carries frames of call records in both directions. One thread polls all connections, and that thread
//! is never the Raft poller.
//!
//! Invariant: a peer is reported as disconnected after its last frame, and before any frame of its next connection.

mod link;

pub use link::FrameReader;

use super::tls::EndpointSession;
use crate::{FrameSink, Lane, Sent, Transport, TransportStats};
use ahash::AHashMap;
use bytes::Bytes;
use link::Link;
use longboat_raft::{HostId, StoreId};
use mio::unix::SourceFd;
use mio::{Events, Interest, Token};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeSet;
use std::io;
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

const EVENTS_MAX: usize = 256;
/// The most bytes that one poll reads from one connection, so that the other connections do not wait long.
const READ_BYTES: usize = 256 << 10;
const WAKE: Token = Token(usize::MAX);

/// A connection whose handshake has ended.
#[derive(Debug)]
pub struct Established {
    /// The connection's socket.
    pub stream: TcpStream,
    /// The connection's TLS session, if any.
    pub tls: Option<EndpointSession>,
    /// The feature level of the peer's build.
    pub level: u32,
}

/// A set of connections, as a [`Transport`]. All lanes of a peer share one connection. So when only part of a frame has
/// arrived, an empty frame is delivered to show that the peer is alive.
#[derive(Debug)]
pub struct Links {
    queue_bytes_max: usize,
    registry: mio::Registry,
    waker: mio::Waker,
    poller: Mutex<(mio::Poll, Events)>,
    /// The feature level of each connected peer. The map is separate from `state`, which is locked during system calls.
    levels: RwLock<AHashMap<HostId, u32>>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    links: AHashMap<HostId, Link>,
    /// The buffered bytes of all links. Each change of a link's buffers goes through [`counted`].
    buffered_bytes: usize,
    /// The connections that may be readable or writable.
    ready: BTreeSet<HostId>,
    events: Vec<(HostId, Event)>,
    scratch: Vec<u8>,
    is_closed: bool,
}

#[derive(Debug)]
enum Event {
    Connected,
    Frame(Bytes),
    Disconnected,
}

impl Links {
    /// Creates an empty set. A connection refuses further frames while it has at least `queue_bytes_max` unsent bytes.
    ///
    /// # Errors
    /// Fails if the process has no free file descriptors.
    pub fn new(queue_bytes_max: usize) -> io::Result<Self> {
        let poll = mio::Poll::new()?;
        let (registry, waker) = (poll.registry().try_clone()?, mio::Waker::new(poll.registry(), WAKE)?);
        let poller = Mutex::new((poll, Events::with_capacity(EVENTS_MAX)));
        Ok(Self { queue_bytes_max, registry, waker, poller, levels: RwLock::default(), state: Mutex::default() })
    }

    /// Adds the connection to `peer`, from any thread. The connection is dropped if the peer already has one, or the
    /// set is closed.
    ///
    /// # Errors
    /// Fails if the socket cannot be polled.
    pub fn add(&self, peer: HostId, connection: Established) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.is_closed || state.links.contains_key(&peer) {
            return Ok(());
        }
        let Established { stream, tls, level } = connection;
        stream.set_nonblocking(true)?;
        let interest = Interest::READABLE | Interest::WRITABLE;
        self.registry.register(&mut SourceFd(&stream.as_raw_fd()), Token(peer.0 as usize), interest)?;
        state.links.insert(peer, Link::new(stream, tls));
        state.events.push((peer, Event::Connected));
        self.levels.write().insert(peer, level);
        self.wake();
        Ok(())
    }

    /// Closes the connection to `peer`, if there is one.
    pub fn remove(&self, peer: HostId) {
        self.end(&mut self.state.lock(), peer);
        self.wake();
    }

    /// The connected peers.
    pub fn peers(&self) -> Vec<HostId> {
        self.levels.read().keys().copied().collect()
    }

    /// The number of connected peers.
    pub fn peer_count(&self) -> usize {
        self.levels.read().len()
    }

    /// The number of buffered bytes of each connection that has any.
    pub fn buffered_bytes(&self) -> Vec<(HostId, usize)> {
        let state = self.state.lock();
        state.links.iter().map(|(peer, link)| (*peer, link.buffered_bytes())).filter(|(_, bytes)| *bytes > 0).collect()
    }

    /// Whether the connection to `peer` has queued bytes that are not yet written to its socket.
    pub fn has_unsent(&self, peer: HostId) -> bool {
        self.state.lock().links.get(&peer).is_some_and(Link::has_unsent)
    }

    /// Inspects the TLS session of `peer`. Returns `None` if it is not connected.
    pub fn with_session<T>(&self, peer: HostId, inspect: impl FnOnce(Option<&EndpointSession>) -> T) -> Option<T> {
        self.state.lock().links.get(&peer).map(|link| inspect(link.session()))
    }

    fn end(&self, state: &mut State, peer: HostId) {
        if let Some(link) = state.links.remove(&peer) {
            state.buffered_bytes -= link.buffered_bytes();
            // Ignore a failure to deregister. Closing the socket also deregisters it, unless a child process has a copy
            // of its descriptor.
            let _ = self.registry.deregister(&mut SourceFd(&link.as_raw_fd()));
            self.levels.write().remove(&peer);
            state.events.push((peer, Event::Disconnected));
        }
    }

    fn fail(&self, state: &mut State, peer: HostId, error: &io::Error) {
        match error.kind() {
            io::ErrorKind::InvalidData => tracing::warn!(%peer, %error, "closed an endpoint connection"),
            _ => tracing::debug!(%peer, %error, "an endpoint connection has ended"),
        }
        self.end(state, peer);
    }
}

/// Applies `change` to a link, and keeps `total`, the buffered bytes of all links, current.
fn counted<T>(total: &mut usize, link: &mut Link, change: impl FnOnce(&mut Link) -> T) -> T {
    *total -= link.buffered_bytes();
    let result = change(link);
    *total += link.buffered_bytes();
    result
}

impl Transport for Links {
    fn send(&self, to: HostId, _: Lane, parts: &[Bytes]) -> Sent {
        let mut state = self.state.lock();
        let State { links, buffered_bytes, .. } = &mut *state;
        let Some(link) = links.get_mut(&to) else { return Sent::Unreachable };
        if link.unsent_bytes() >= self.queue_bytes_max {
            return Sent::Full;
        }
        // Report the frame as queued even after an error, because a part of it may have been sent.
        if let Err(error) = counted(buffered_bytes, link, |link| link.send(parts)) {
            self.fail(&mut state, to, &error);
        }
        Sent::Queued
    }

    fn peer_level(&self, host: HostId) -> Option<u32> {
        self.levels.read().get(&host).copied()
    }

    fn poll(&self, sink: &mut dyn FrameSink) -> usize {
        let mut state = self.state.lock();
        for peer in std::mem::take(&mut state.ready) {
            let State { links, buffered_bytes, ready, events, scratch, .. } = &mut *state;
            let Some(link) = links.get_mut(&peer) else { continue };
            scratch.resize(READ_BYTES, 0);
            let exchange = |link: &mut Link| {
                let has_more = link.receive(scratch, |frame| events.push((peer, Event::Frame(frame))))?;
                link.flush().map(|()| has_more)
            };
            match counted(buffered_bytes, link, exchange) {
                Ok(has_more) => ready.extend(has_more.then_some(peer)),
                Err(error) => self.fail(&mut state, peer, &error),
            }
        }
        let events = std::mem::take(&mut state.events);
        drop(state);
        let frames = events.iter().filter(|(_, event)| matches!(event, Event::Frame(_))).count();
        for (peer, event) in events {
            match event {
                Event::Connected => sink.connected(peer, StoreId(0), 0),
                Event::Frame(frame) => sink.frame(peer, Lane::Bulk, frame),
                Event::Disconnected => sink.disconnected(peer),
            }
        }
        frames
    }

    fn wait(&self, timeout: Duration) {
        let is_idle = {
            let state = self.state.lock();
            state.ready.is_empty() && state.events.is_empty()
        };
        let (poll, events) = &mut *self.poller.lock();
        // Only a signal makes the poll fail.
        let _ = poll.poll(events, Some(if is_idle { timeout } else { Duration::ZERO }));
        let State { links, ready, .. } = &mut *self.state.lock();
        for event in events.iter().filter(|event| event.token() != WAKE) {
            let peer = HostId(event.token().0 as u64);
            if let Some(link) = links.get_mut(&peer) {
                link.note_event(event.is_read_closed() || event.is_error());
                ready.insert(peer);
            }
        }
    }

    fn wake(&self) {
        // Waking fails only if a wakeup is already pending.
        let _ = self.waker.wake();
    }

    fn check_connections(&self) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let State { links, buffered_bytes, .. } = &mut *state;
        let checked = links.iter_mut().map(|(peer, link)| (*peer, counted(buffered_bytes, link, |it| it.check(now))));
        for (peer, error) in Vec::from_iter(checked.filter_map(|(peer, checked)| Some((peer, checked.err()?)))) {
            self.fail(&mut state, peer, &error);
        }
    }

    fn buffered_bytes_in_all(&self) -> usize {
        self.state.lock().buffered_bytes
    }

    fn stats(&self) -> TransportStats {
        TransportStats::default()
    }

    fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        Vec::from_iter(state.links.keys().copied()).into_iter().for_each(|peer| self.end(&mut state, peer));
        self.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[derive(Default)]
    struct Frames(usize);

    impl FrameSink for Frames {
        fn frame(&mut self, _: HostId, _: Lane, frame: Bytes) {
            self.0 += usize::from(!frame.is_empty());
        }

        fn disconnected(&mut self, _: HostId) {}
    }

    #[test]
    fn the_total_of_the_buffers_follows_sending_receiving_and_closing() -> io::Result<()> {
        let links = Links::new(usize::MAX)?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let streams = [TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0];
        for (peer, stream) in (1..).zip(streams) {
            links.add(HostId(peer), Established { stream, tls: None, level: 0 })?;
        }
        let total = || {
            let counted = links.buffered_bytes().iter().map(|(_, bytes)| bytes).sum::<usize>();
            assert_eq!(links.buffered_bytes_in_all(), counted);
            counted
        };
        let mut sent = 0;
        while total() < 4 << 20 {
            assert_eq!(links.send(HostId(1), Lane::Bulk, &[vec![7; 1 << 20].into()]), Sent::Queued);
            sent += 1;
        }
        let mut received = Frames::default();
        while received.0 < sent {
            assert!(total() > 0 || !links.has_unsent(HostId(1)));
            links.wait(Duration::from_millis(10));
            links.poll(&mut received);
        }
        assert_eq!(total(), 0);

        while total() == 0 {
            links.send(HostId(1), Lane::Bulk, &[vec![7; 1 << 20].into()]);
        }
        links.remove(HostId(1));
        assert_eq!(total(), 0);
        Ok(())
    }
}
