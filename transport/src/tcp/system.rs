//! Operating system sockets. This is the crate's only module with unsafe code.

use super::readiness::{self, Poll, Registry, Watch};
use super::sockets::{Connection, Event, EventFlags, Listener, Sockets};
use super::wake::Waker;
use crate::sync::Bell;
use bytes::BytesMut;
use longboat_io::platform;
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, recv, sendmsg};
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a peer may be unresponsive before the kernel closes the connection. A host that lost its power sends no
/// reset, and by default the kernel would retry for a quarter of an hour. The limit also applies while a slow peer's
/// receive window is closed, so it is generous; receipts detect a dead connection sooner.
const TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_PROBES: u32 = 3;
/// The most incoming connections that may wait to be accepted.
const BACKLOG: i32 = 1024;

/// The operating system sockets of one transport.
#[derive(Debug)]
pub(super) struct System {
    poll: Mutex<Poll>,
    registry: Arc<Registry>,
    waker: Waker,
}

impl System {
    pub(super) fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let waker = Waker::new(Bell(mio::Waker::new(poll.mio(), readiness::WAKE)?));
        Ok(Self { registry: Arc::clone(poll.registry()), poll: Mutex::new(poll), waker })
    }

    /// Listens on `address` and returns the bound address.
    pub(super) fn listen(&self, address: SocketAddr) -> io::Result<(Box<dyn Listener>, SocketAddr)> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        // A restarted host must be able to listen while its old connections are in TIME_WAIT.
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        let local = socket.local_addr()?.as_socket().expect("a TCP listener has an IP address");
        Ok((Box::new(self.adopt(socket)), local))
    }

    pub(super) fn adopt(&self, socket: Socket) -> SystemSocket {
        SystemSocket::new(socket, &self.registry)
    }
}

impl Sockets for System {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn dial(&self, address: SocketAddr) -> io::Result<Box<dyn Connection>> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_nonblocking(true)?;
        set_options(&socket)?;
        match socket.connect(&address.into()) {
            Err(error) if error.raw_os_error() != Some(Errno::INPROGRESS.raw_os_error()) => Err(error),
            _ => Ok(Box::new(self.adopt(socket))),
        }
    }

    fn wait(&self, timeout: Duration, is_busy: &dyn Fn() -> bool, events: &mut Vec<Event>) {
        let may_block = self.waker.park() && !is_busy();
        self.poll.lock().poll(if may_block { timeout } else { Duration::ZERO }, events);
        self.waker.unpark();
    }

    fn gather(&self, events: &mut Vec<Event>) {
        self.poll.lock().poll(Duration::ZERO, events);
    }

    fn wake(&self) {
        self.waker.wake();
    }
}

/// A connected socket or a listening socket.
#[derive(Debug)]
pub(super) struct SystemSocket {
    /// Declared first, so that it is dropped while the socket is open.
    watch: Watch,
    socket: Socket,
}

impl SystemSocket {
    fn new(socket: Socket, registry: &Arc<Registry>) -> Self {
        Self { watch: Watch::new(Arc::clone(registry), socket.as_raw_fd()), socket }
    }

    fn tell(&self, name: u64, events: EventFlags) -> Result<(), Errno> {
        self.watch.set(name, events).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::INVAL))
    }
}

impl Drop for SystemSocket {
    /// Closing the descriptor is not enough, because a child process holds a copy between `fork` and `exec`. Meanwhile
    /// the port would stay bound, and the peer would see no close.
    fn drop(&mut self) {
        // The shutdown fails if the socket is not connected, and then there is nothing to undo.
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

impl Connection for SystemSocket {
    fn watch(&self, name: u64, events: EventFlags) -> Result<(), Errno> {
        self.tell(name, events)
    }

    fn established(&self) -> io::Result<()> {
        if let Some(error) = self.socket.take_error()? {
            return Err(error);
        }
        // A socket that dials a port without a listener may connect to itself, if the kernel picks the same port as the
        // source port. Such a connection would also keep the real listener from binding the port again.
        match (self.socket.local_addr(), self.socket.peer_addr()) {
            (Ok(local), Ok(peer)) if local.as_socket() == peer.as_socket() => {
                Err(io::Error::new(io::ErrorKind::ConnectionRefused, "TCP self-connect: the peer is not listening"))
            }
            _ => Ok(()),
        }
    }

    fn write(&self, buffers: &[IoSlice<'_>]) -> Result<usize, Errno> {
        let send = || sendmsg(&self.socket, buffers, &mut SendAncillaryBuffer::default(), platform::SEND_FLAGS);
        let is_full = |sent: &_| is_short(*sent, buffers.iter().map(|buffer| buffer.len()).sum());
        match self.watch.consume(EventFlags::OUT, send, is_full) {
            Err(Errno::AGAIN | Errno::INTR | Errno::NOBUFS) => Ok(0),
            written => written,
        }
    }

    fn read(&self, into: &mut BytesMut, bytes_max: usize) -> Result<usize, Errno> {
        let room = into.spare_capacity_mut();
        let bytes_max = room.len().min(bytes_max);
        let receive = || recv(&self.socket, &mut room[..bytes_max], RecvFlags::DONTWAIT).map(|((got, _), _)| got.len());
        let read = match self.watch.consume(EventFlags::IN, receive, |read| is_short(*read, bytes_max)) {
            Err(Errno::INTR) => return Err(Errno::AGAIN),
            read => read?,
        };
        let len = into.len() + read;
        // SAFETY: `recv` has just initialised the first `read` bytes of the spare capacity, which starts at the old
        // length.
        unsafe { into.set_len(len) };
        Ok(read)
    }
}

impl Listener for SystemSocket {
    fn watch(&self, name: u64, events: EventFlags) -> Result<(), Errno> {
        self.tell(name, events)
    }

    fn accept(&self) -> io::Result<(Box<dyn Connection>, Option<SocketAddr>)> {
        let is_empty = |result: &io::Result<_>| result.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock);
        let (socket, address) = self.watch.consume(EventFlags::IN, || self.socket.accept(), is_empty)?;
        let prepared = socket.set_nonblocking(true).and_then(|()| set_options(&socket));
        // Treat a connection that has already failed as aborted before the accept.
        prepared.map_err(|error| io::Error::new(io::ErrorKind::ConnectionAborted, error))?;
        Ok((Box::new(Self::new(socket, self.watch.registry())), address.as_socket()))
    }
}

/// Whether a read or write of `bytes` has emptied or filled the socket's buffer.
fn is_short(result: Result<usize, Errno>, bytes: usize) -> bool {
    result.map_or_else(|errno| errno == Errno::AGAIN, |done| done < bytes)
}

/// Sets the options shared by inbound and outbound connections.
fn set_options(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    platform::set_unacknowledged_timeout(socket.as_fd(), TIMEOUT)?;
    // On Linux the timeout overrides the keepalive count (see tcp(7)), so the probes are timed to end when it expires.
    let interval = TIMEOUT / (KEEPALIVE_PROBES + 2);
    let keepalive = TcpKeepalive::new().with_time(2 * interval).with_interval(interval);
    socket.set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_PROBES))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};

    /// Longer than any test: a wait that depends on it hangs.
    const FOREVER: Duration = Duration::from_secs(3600);

    fn watched_pair(system: &System, events: EventFlags) -> (SystemSocket, Socket) {
        let (near, far) = Socket::pair(Domain::UNIX, Type::STREAM, None).expect("descriptors");
        near.set_nonblocking(true).and(far.set_nonblocking(true)).expect("sockets");
        let near = system.adopt(near);
        near.tell(7, events).expect("watched");
        (near, far)
    }

    fn wait(system: &System, timeout: Duration) -> Vec<Event> {
        let mut events = Vec::new();
        system.wait(timeout, &|| false, &mut events);
        events
    }

    #[test]
    fn a_socket_is_reported_until_it_is_drained() {
        let system = System::new().expect("descriptors");
        let (near, mut far) = watched_pair(&system, EventFlags::IN);
        let mut into = BytesMut::with_capacity(64);
        for _ in 0..2 {
            far.write_all(b"abc").expect("room");
            assert_eq!(wait(&system, FOREVER), [(7, EventFlags::IN)]);
            assert_eq!(wait(&system, FOREVER), [(7, EventFlags::IN)]);
            assert_eq!(near.read(&mut into, 2), Ok(2));
            assert_eq!(wait(&system, FOREVER), [(7, EventFlags::IN)]);
            assert_eq!(near.read(&mut into, 2), Ok(1));
            assert_eq!(wait(&system, Duration::ZERO), []);
        }
    }

    #[test]
    fn the_end_of_a_stream_is_reported_after_a_short_read() {
        let system = System::new().expect("descriptors");
        let (near, mut far) = watched_pair(&system, EventFlags::IN);
        far.write_all(b"abc").and_then(|()| far.shutdown(Shutdown::Write)).expect("room");
        let mut into = BytesMut::with_capacity(64);
        for expected in [3, 0] {
            assert_eq!(wait(&system, FOREVER), [(7, EventFlags::IN)]);
            assert_eq!(near.read(&mut into, 64), Ok(expected));
        }
    }

    #[test]
    fn data_that_arrives_unwatched_is_reported_once_it_is_watched() {
        let system = System::new().expect("descriptors");
        let (near, mut far) = watched_pair(&system, EventFlags::RDHUP);
        far.write_all(b"abc").expect("room");
        assert_eq!(wait(&system, Duration::ZERO), []);
        near.tell(8, EventFlags::IN).expect("watched");
        assert_eq!(wait(&system, FOREVER), [(8, EventFlags::IN)]);
    }

    #[test]
    fn a_socket_is_writable_until_it_is_full_and_again_when_it_has_room() {
        let system = System::new().expect("descriptors");
        let (near, mut far) = watched_pair(&system, EventFlags::OUT);
        let mut block = [0; 4096];
        loop {
            assert_eq!(wait(&system, Duration::ZERO), [(7, EventFlags::OUT)]);
            if near.write(&[IoSlice::new(&block)]).expect("connected") < block.len() {
                break;
            }
        }
        assert_eq!(wait(&system, Duration::ZERO), []);
        while far.read(&mut block).is_ok() {}
        assert_eq!(wait(&system, FOREVER), [(7, EventFlags::OUT)]);
    }

    #[test]
    fn an_event_during_a_call_that_found_nothing_is_kept() {
        let system = System::new().expect("descriptors");
        let (near, mut far) = watched_pair(&system, EventFlags::IN);
        let mut arrive = || {
            far.write_all(b"a").expect("room");
            wait(&system, FOREVER)
        };
        arrive();
        near.watch.consume(EventFlags::IN, arrive, |_| true);
        assert_eq!(wait(&system, Duration::ZERO), [(7, EventFlags::IN)]);
    }

    #[test]
    fn the_keepalive_probes_end_with_the_timeout() -> io::Result<()> {
        let connection = System::new()?.adopt(Socket::new(Domain::IPV4, Type::STREAM, None)?);
        let socket = &connection.socket;
        set_options(socket)?;
        let probing = socket.tcp_keepalive_interval()? * socket.tcp_keepalive_retries()?;
        assert_eq!(socket.tcp_keepalive_time()? + probing, TIMEOUT);
        Ok(())
    }

    #[test]
    fn a_dropped_connection_ends_and_has_no_events_though_its_descriptor_has_a_copy() {
        let system = System::new().expect("descriptors");
        let (near, mut far) = Socket::pair(Domain::UNIX, Type::STREAM, None).expect("descriptors");
        far.set_nonblocking(true).expect("a socket");
        let _copy = near.try_clone().expect("a descriptor");
        let near = system.adopt(near);
        near.tell(7, EventFlags::OUT).expect("watched");
        let mut events = Vec::new();
        system.gather(&mut events);
        assert_eq!(std::mem::take(&mut events), [(7, EventFlags::OUT)]);

        drop(near);
        system.gather(&mut events);
        assert_eq!(events, []);
        assert_eq!(far.read(&mut [0]).expect("the end of the stream"), 0);
    }
}
