//! The transport's interface to the operating system: non-blocking connections and readiness events.
//!
//! [`System`](super::system::System) is the real implementation. The simulator's implementation injects delays, power
//! losses and mid-frame failures. Handshakes, framing, queueing and reconnection use the same code over both.

use super::tls::Session;
use bytes::BytesMut;
pub use rustix::io::Errno;
use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A readiness event: the socket's token and its flags.
pub type Event = (u64, EventFlags);

bitflags::bitflags! {
    /// What a socket is ready for.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
    pub struct EventFlags: u8 {
        /// A read or an accept would not block.
        const IN = 1;
        /// A write would not block, or connecting has ended.
        const OUT = 1 << 1;
        /// The peer sends nothing more.
        const RDHUP = 1 << 2;
        /// Both directions are closed. Always watched.
        const HUP = 1 << 3;
        /// The connection has failed. Always watched.
        const ERR = 1 << 4;
    }
}

/// One end of a connection. It is closed when it is dropped.
pub trait Connection: Debug + Send + Sync {
    /// Registers for level-triggered `events` under the token `name`. Fails if the system is out of resources.
    fn watch(&self, name: u64, events: EventFlags) -> Result<(), Errno>;

    /// Returns the result of connecting. Call this after the first readiness event.
    fn established(&self) -> io::Result<()>;

    /// Writes without blocking and returns the byte count, which may be zero. Fails if the connection is broken.
    /// After a short write, the next one must start with the bytes that were left.
    fn write(&self, buffers: &[IoSlice<'_>]) -> Result<usize, Errno>;

    /// Reads up to `bytes_max` bytes into the spare capacity of `into`. Returns the byte count, or 0 at end of stream.
    /// A TLS connection returns whole records, so it may exceed `bytes_max` and grow `into`.
    ///
    /// # Errors
    /// Returns [`Errno::AGAIN`] if no data is available. Any other error means that the connection is broken.
    fn read(&self, into: &mut BytesMut, bytes_max: usize) -> Result<usize, Errno>;

    /// The TLS session, if this connection is one.
    fn tls(&self) -> Option<&Session> {
        None
    }
}

/// A listening socket.
pub trait Listener: Debug + Send {
    /// See [`Connection::watch`].
    fn watch(&self, name: u64, events: EventFlags) -> Result<(), Errno>;

    /// Accepts a connection. Fails with [`io::ErrorKind::WouldBlock`] if none is pending.
    fn accept(&self) -> io::Result<(Box<dyn Connection>, Option<SocketAddr>)>;
}

/// Opens connections and polls them for events.
pub trait Sockets: Debug + Send + Sync {
    /// The current moment.
    fn now(&self) -> Instant;

    /// Starts connecting. The connection becomes writable when the attempt succeeds or fails.
    fn dial(&self, address: SocketAddr) -> io::Result<Box<dyn Connection>>;

    /// Appends ready events, blocking until there is one, [`Self::wake`] is called or `timeout` passes. Does not block
    /// if `is_busy` returns true. `is_busy` is called only after the point from which any wake-up ends the wait.
    fn wait(&self, timeout: Duration, is_busy: &dyn Fn() -> bool, events: &mut Vec<Event>);

    /// Appends ready events without blocking.
    fn gather(&self, events: &mut Vec<Event>);

    /// Ends a wait that is under way, or the next one.
    fn wake(&self);
}
