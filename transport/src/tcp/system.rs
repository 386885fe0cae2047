//! Operating system sockets. This is the crate's only module with unsafe code.

use super::sockets::{Connection, Event, Listener, Sockets};
use super::token;
use super::wake::Waker;
use crate::sync::Bell;
use bytes::BytesMut;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, sendmsg};
use rustix::time::Timespec;
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum number of events per `epoll_wait`. The rest are returned by the next call.
const EVENTS_MAX: usize = 256;
/// How long a peer may be unresponsive before the kernel closes the connection. A host that lost its power sends no
/// reset, and by default the kernel would retry for a quarter of an hour. The limit also applies while a slow peer's
/// receive window is closed, so it is generous; receipts detect a dead connection sooner.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a peer that sends no receipts.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 3;
/// Connections that may wait to be accepted.
const BACKLOG: i32 = 1024;

/// The sockets of this process that one transport has.
#[derive(Debug)]
pub(super) struct System {
    epoll: Arc<OwnedFd>,
    waker: Waker,
}

impl System {
    pub(super) fn new() -> rustix::io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let waker = Waker::new(Bell::new()?);
        epoll::add(&epoll, waker.bell(), EventData::new_u64(token::WAKE), EventFlags::IN)?;
        Ok(Self { epoll: Arc::new(epoll), waker })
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
        SystemSocket { socket, epoll: Arc::clone(&self.epoll) }
    }

    fn take_events(&self, timeout: Duration, events: &mut Vec<Event>) {
        // A timeout that the system can't express is cut; the caller waits again.
        let timeout = timeout.min(Duration::from_secs(3600));
        let timeout = Timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: i64::from(timeout.subsec_nanos()) };
        let mut room = [const { MaybeUninit::<epoll::Event>::uninit() }; EVENTS_MAX];
        match epoll::wait(&self.epoll, &mut room[..], Some(&timeout)) {
            Ok((found, _)) => {
                events.extend(found.iter().map(|event| ({ event.data }.u64(), event.flags)));
                if events.iter().any(|(name, _)| *name == token::WAKE) {
                    self.waker.bell().silence();
                }
            }
            Err(Errno::INTR) => {}
            Err(errno) => tracing::error!(%errno, "epoll failed"),
        }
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
        self.take_events(if may_block { timeout } else { Duration::ZERO }, events);
        self.waker.unpark();
    }

    fn gather(&self, events: &mut Vec<Event>) {
        self.take_events(Duration::ZERO, events);
    }

    fn wake(&self) {
        self.waker.wake();
    }
}

/// A socket, of a connection or to listen.
#[derive(Debug)]
pub(super) struct SystemSocket {
    socket: Socket,
    epoll: Arc<OwnedFd>,
}

impl SystemSocket {
    fn tell(&self, name: u64, events: EventFlags) -> Result<(), Errno> {
        match epoll::modify(&self.epoll, &self.socket, EventData::new_u64(name), events) {
            Err(Errno::NOENT) => epoll::add(&self.epoll, &self.socket, EventData::new_u64(name), events),
            told => told,
        }
    }
}

impl Drop for SystemSocket {
    /// Closing the descriptor is not enough, because a child process holds a copy between `fork` and `exec`. Meanwhile
    /// the port would stay bound, the peer would see no close, and epoll would report events that cannot be cleared.
    fn drop(&mut self) {
        // They fail where there is nothing to undo: the socket was never watched, or is not connected.
        let _ = epoll::delete(&self.epoll, &self.socket);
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
        // A connect to a port without a listener may meet itself, when the kernel picks that very port for our side. Such a connection
        // would also keep the listener that should be there from coming back.
        match (self.socket.local_addr(), self.socket.peer_addr()) {
            (Ok(local), Ok(peer)) if local.as_socket() == peer.as_socket() => {
                Err(io::Error::new(io::ErrorKind::ConnectionRefused, "TCP self-connect: the peer is not listening"))
            }
            _ => Ok(()),
        }
    }

    fn shorten_timeout(&self) {
        // On failure the longer timeout still applies.
        let _ = set_timeout(&self.socket, SHORT_TIMEOUT);
    }

    fn write(&self, buffers: &[IoSlice<'_>]) -> Result<usize, Errno> {
        // NOSIGNAL: a broken connection is an error to handle, not a signal to the process.
        let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
        match sendmsg(&self.socket, buffers, &mut SendAncillaryBuffer::default(), flags) {
            Err(Errno::AGAIN | Errno::INTR | Errno::NOBUFS) => Ok(0),
            written => written,
        }
    }

    fn read(&self, into: &mut BytesMut, bytes_max: usize) -> Result<usize, Errno> {
        let room = into.spare_capacity_mut();
        let bytes_max = room.len().min(bytes_max);
        let read = match recv(&self.socket, &mut room[..bytes_max], RecvFlags::DONTWAIT) {
            Ok(((filled, _), _)) => filled.len(),
            Err(Errno::INTR) => return Err(Errno::AGAIN),
            Err(errno) => return Err(errno),
        };
        let len = into.len() + read;
        // SAFETY: `recv` has just initialised the first `read` bytes of the spare capacity, which starts at the old length.
        unsafe { into.set_len(len) };
        Ok(read)
    }
}

impl Listener for SystemSocket {
    fn watch(&self, name: u64, events: EventFlags) -> Result<(), Errno> {
        self.tell(name, events)
    }

    fn accept(&self) -> io::Result<(Box<dyn Connection>, Option<SocketAddr>)> {
        let (socket, address) = self.socket.accept()?;
        let prepared = socket.set_nonblocking(true).and_then(|()| set_options(&socket));
        // Treat a connection that has already failed as aborted before the accept.
        prepared.map_err(|error| io::Error::new(io::ErrorKind::ConnectionAborted, error))?;
        let connection = SystemSocket { socket, epoll: Arc::clone(&self.epoll) };
        Ok((Box::new(connection), address.as_socket()))
    }
}

/// Sets the options shared by inbound and outbound connections.
fn set_options(socket: &Socket) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    set_timeout(socket, TIMEOUT)
}

/// `TCP_USER_TIMEOUT` overrides the keepalive count (see tcp(7)), so the probes are timed to end when it expires.
fn set_timeout(socket: &Socket, timeout: Duration) -> io::Result<()> {
    socket.set_tcp_user_timeout(Some(timeout))?;
    let interval = timeout / (KEEPALIVE_PROBES + 2);
    let keepalive = TcpKeepalive::new().with_time(2 * interval).with_interval(interval);
    socket.set_tcp_keepalive(&keepalive.with_retries(KEEPALIVE_PROBES))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn the_user_timeout_leaves_time_for_every_keepalive_probe() -> io::Result<()> {
        let connection = System::new()?.adopt(Socket::new(Domain::IPV4, Type::STREAM, None)?);
        let socket = &connection.socket;
        set_options(socket)?;
        for _ in 0..2 {
            let probing = socket.tcp_keepalive_interval()? * socket.tcp_keepalive_retries()?;
            assert_eq!(socket.tcp_user_timeout()?, Some(socket.tcp_keepalive_time()? + probing));
            connection.shorten_timeout();
        }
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
