//! A [`Connection`] that encrypts another one. It has no readiness events of its own, and relies on those of the
//! underlying socket.
//!
//! Two invariants make this sharing of events work:
//! - A read returns all that it has decrypted, because no event would announce plaintext that was kept here.
//! - While the ciphertext of a write waits for the socket, the write's last byte is reported as unwritten. So the
//!   caller keeps its write interest and its queue, and frames are dropped only before they are encrypted.

use super::{Credentials, Direction, Refusal};
use crate::tcp::sockets::{Connection, Errno, EventFlags};
use bytes::BytesMut;
use longboat_raft::HostId;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::io::{self, BufRead, IoSlice, Write};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

/// The most bytes that are encrypted before they are written to the socket, or that are read from it at once. A batch
/// of this size stays in the processor's cache.
const BATCH_BYTES_MAX: usize = 128 << 10;
/// The smallest read from the socket: enough for most handshakes.
const BATCH_BYTES_MIN: usize = 4 << 10;
/// The most batches of ciphertext that one read processes. The limit is needed because TLS records may contain mostly
/// padding, and so never fill the caller's buffer.
const BATCHES_MAX: usize = 16;

/// A TLS connection.
#[derive(Debug)]
pub struct Session {
    socket: Box<dyn Connection>,
    direction: Direction,
    /// The credentials that this host presented.
    ours: Arc<Credentials>,
    /// This lock is never contended, because a connection is used only under its lane's lock or only by the polling
    /// thread.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    tls: rustls::Connection,
    /// The bytes that were read from the socket, and not yet given to `tls`.
    ciphertext: BytesMut,
    /// The last write reported its final byte as unwritten although that byte was encrypted, so the next write must
    /// skip its first byte.
    withheld: bool,
    /// The caller's token and events.
    watched: (u64, EventFlags),
    /// Whether the socket is also watched for writability, because handshake messages are waiting to be sent.
    awaits_room: bool,
    failure: Option<Refusal>,
    /// The last successful authentication, and when it expires.
    verified: Option<(Arc<Credentials>, HostId, SystemTime)>,
}

impl Session {
    /// Starts a session with `host` over a connected socket that is watched under `name`.
    pub(in crate::tcp) fn dial(
        socket: Box<dyn Connection>,
        name: u64,
        ours: &Arc<Credentials>,
        host: HostId,
    ) -> Result<Self, Refusal> {
        Ok(Self::new(socket, name, ours, Direction::Outbound, ours.client(host)?.into()))
    }

    /// Like [`Session::dial`], with whichever host listens at `ip`.
    pub(in crate::tcp) fn dial_seed(
        socket: Box<dyn Connection>,
        name: u64,
        ours: &Arc<Credentials>,
        ip: IpAddr,
    ) -> Result<Self, Refusal> {
        Ok(Self::new(socket, name, ours, Direction::Outbound, ours.seed_client(ip)?.into()))
    }

    /// Starts a session over an accepted socket that is watched under `name`. `received` has the bytes that were
    /// already read from the socket. The caller must read the session next, without waiting for an event.
    pub(in crate::tcp) fn accept(
        socket: Box<dyn Connection>,
        name: u64,
        ours: &Arc<Credentials>,
        received: BytesMut,
    ) -> Self {
        let mut session = Self::new(socket, name, ours, Direction::Inbound, ours.server().into());
        session.state.get_mut().ciphertext = received;
        session
    }

    fn new(
        socket: Box<dyn Connection>,
        name: u64,
        ours: &Arc<Credentials>,
        direction: Direction,
        mut tls: rustls::Connection,
    ) -> Self {
        tls.set_buffer_limit(Some(BATCH_BYTES_MAX));
        let state = State {
            tls,
            ciphertext: BytesMut::new(),
            withheld: false,
            watched: (name, EventFlags::IN | EventFlags::RDHUP),
            awaits_room: false,
            failure: None,
            verified: None,
        };
        Self { socket, direction, ours: Arc::clone(ours), state: Mutex::new(state) }
    }

    /// Why a read or write failed with [`Errno::PROTO`].
    pub(in crate::tcp) fn failure(&self) -> Option<Refusal> {
        self.state.lock().failure.clone()
    }

    /// Checks that `current` trusts the peer's certificate for `host` now, and returns its expiry.
    pub(super) fn authenticate(&self, current: &Arc<Credentials>, host: HostId) -> Result<SystemTime, Refusal> {
        let mut state = self.state.lock();
        if let Some((credentials, known, expires)) = &state.verified
            && Arc::ptr_eq(credentials, current)
            && *known == host
            && SystemTime::now() < *expires
        {
            return Ok(*expires);
        }
        // Until the handshake ends, the peer has not proved that it has the certificate's key.
        let chain = state.tls.peer_certificates().filter(|_| !state.tls.is_handshaking());
        let expires = current.verify(chain.unwrap_or_default(), self.direction, host)?;
        state.verified = Some((Arc::clone(current), host, expires));
        Ok(expires)
    }

    /// Whether this host presented the certificate of `current`.
    pub(super) fn presented(&self, current: &Credentials) -> bool {
        self.ours.chain() == current.chain()
    }
}

impl State {
    /// Writes waiting ciphertext. Returns whether none is left.
    fn flush(&mut self, socket: &dyn Connection) -> Result<bool, Errno> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut Writer(socket)) {
                Ok(0) => return Ok(false),
                Ok(_) => {}
                Err(error) => return Err(Errno::from_io_error(&error).unwrap_or(Errno::IO)),
            }
        }
        Ok(true)
    }

    /// Sends TLS's own protocol messages, for which no caller is waiting. If they do not fit, watches the socket for
    /// writability. The caller reads on that event, and the read calls this method again.
    fn send_own(&mut self, socket: &dyn Connection) -> Result<(), Errno> {
        // Ignore a write error. A broken connection is detected by a read, after the data that has already arrived is
        // delivered.
        let awaits_room = !self.withheld && self.flush(socket) == Ok(false);
        if std::mem::replace(&mut self.awaits_room, awaits_room) == awaits_room { Ok(()) } else { self.watch(socket) }
    }

    fn watch(&self, socket: &dyn Connection) -> Result<(), Errno> {
        let (name, events) = self.watched;
        socket.watch(name, if self.awaits_room { events | EventFlags::OUT } else { events })
    }

    /// Encrypts a batch from the front of `buffers`, and returns its size.
    fn encrypt(&mut self, buffers: &mut &mut [IoSlice<'_>]) -> Result<usize, Errno> {
        let taken = self.tls.writer().write_vectored(buffers).ok().filter(|taken| *taken > 0).ok_or(Errno::PROTO)?;
        IoSlice::advance_slices(buffers, taken);
        Ok(taken)
    }

    /// Consumes `ciphertext`, and appends the contents of all complete records to `into`.
    fn decrypt(&mut self, into: &mut BytesMut) -> Result<(), rustls::Error> {
        let mut rest = &self.ciphertext[..];
        while !rest.is_empty() {
            match self.tls.read_tls(&mut rest) {
                // Data after the peer's `close_notify` is ignored.
                Ok(0) => break,
                Ok(_) => self.tls.process_new_packets()?,
                Err(error) => return Err(rustls::Error::General(error.to_string())),
            };
            let mut reader = self.tls.reader();
            while let Ok(record @ [_, ..]) = reader.fill_buf() {
                let len = record.len();
                if into.capacity() - into.len() < len {
                    // Reserve once for the whole batch, since growing the buffer copies it.
                    into.reserve(len + rest.len() + BATCH_BYTES_MIN);
                }
                into.extend_from_slice(record);
                reader.consume(len);
            }
        }
        self.ciphertext.clear();
        Ok(())
    }
}

impl Connection for Session {
    fn watch(&self, name: u64, events: EventFlags) -> Result<(), Errno> {
        let mut state = self.state.lock();
        state.watched = (name, events);
        state.send_own(&*self.socket)?;
        state.watch(&*self.socket)
    }

    fn established(&self) -> io::Result<()> {
        self.socket.established()
    }

    fn write(&self, buffers: &[IoSlice<'_>]) -> Result<usize, Errno> {
        let mut state = self.state.lock();
        let mut buffers = SmallVec::<IoSlice<'_>, 16>::from(buffers);
        let (mut rest, mut taken) = (&mut buffers[..], usize::from(state.withheld));
        IoSlice::advance_slices(&mut rest, taken);
        if state.tls.is_handshaking() {
            // rustls buffers the plaintext until the peer is authenticated.
            let taken = state.encrypt(&mut rest)?;
            return state.send_own(&*self.socket).map(|()| taken);
        }
        while state.flush(&*self.socket)? {
            if rest.is_empty() {
                state.withheld = false;
                return Ok(taken);
            }
            taken += state.encrypt(&mut rest)?;
        }
        state.withheld = taken > 0;
        Ok(taken.saturating_sub(1))
    }

    fn read(&self, into: &mut BytesMut, bytes_max: usize) -> Result<usize, Errno> {
        let state = &mut *self.state.lock();
        let start = into.len();
        let end = start + bytes_max.min(into.capacity() - start);
        let mut if_empty = Err(Errno::AGAIN);
        for _ in 0..BATCHES_MAX {
            let wanted = (end - into.len()).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX);
            state.ciphertext.reserve(wanted);
            let read = self.socket.read(&mut state.ciphertext, wanted);
            if let Err(error) = state.decrypt(into) {
                state.failure = Some(error.into());
                // Try to send the alert, which tells the peer why the connection failed.
                let _ = state.flush(&*self.socket);
                return Err(Errno::PROTO);
            }
            if !matches!(read, Ok(1..)) {
                if_empty = read;
            }
            if read != Ok(wanted) || into.len() >= end {
                break;
            }
        }
        state.send_own(&*self.socket)?;
        if into.len() > start { Ok(into.len() - start) } else { if_empty }
    }

    fn tls(&self) -> Option<&Session> {
        Some(self)
    }
}

/// Lets rustls write to a socket.
struct Writer<'a>(&'a dyn Connection);

impl Write for Writer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, buffers: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(self.0.write(buffers)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tcp::tls::{Pem, TlsMode, certificate_name};
    use bytes::Buf;

    /// One end of a connection that holds `room` bytes in each direction.
    #[derive(Clone, Debug)]
    struct Pipe {
        incoming: Arc<Mutex<BytesMut>>,
        outgoing: Arc<Mutex<BytesMut>>,
        room: usize,
        events: Arc<Mutex<EventFlags>>,
    }

    impl Pipe {
        fn is_ready(&self) -> bool {
            !self.incoming.lock().is_empty() || self.events.lock().contains(EventFlags::OUT)
        }
    }

    impl Connection for Pipe {
        fn watch(&self, _: u64, events: EventFlags) -> Result<(), Errno> {
            *self.events.lock() = events;
            Ok(())
        }

        fn established(&self) -> io::Result<()> {
            Ok(())
        }

        fn write(&self, buffers: &[IoSlice<'_>]) -> Result<usize, Errno> {
            let mut outgoing = self.outgoing.lock();
            let before = outgoing.len();
            outgoing.extend(buffers.iter().flat_map(|buffer| buffer.iter()).take(self.room - before));
            Ok(outgoing.len() - before)
        }

        fn read(&self, into: &mut BytesMut, bytes_max: usize) -> Result<usize, Errno> {
            let mut incoming = self.incoming.lock();
            let len = incoming.len().min(bytes_max);
            into.extend_from_slice(&incoming.split_to(len));
            if len == 0 { Err(Errno::AGAIN) } else { Ok(len) }
        }
    }

    /// Completes a handshake, reading each side only when it has an event.
    fn connected(room: usize) -> (Session, Session, Pipe) {
        let made = rcgen::generate_simple_self_signed([certificate_name(HostId(1), 0)]).expect("a certificate");
        let (certificate, key) = (made.cert.pem(), made.signing_key.serialize_pem());
        let pem = Pem { ca: certificate.as_bytes(), certificate: certificate.as_bytes(), key: key.as_bytes() };
        let ours = Arc::new(Credentials::new(HostId(1), 0, TlsMode::Require, pem).expect("valid"));
        let pipe = |incoming, outgoing| Pipe { incoming, outgoing, room, events: Arc::new(EventFlags::IN.into()) };
        let near = pipe(Arc::default(), Arc::default());
        let far = pipe(near.outgoing.clone(), near.incoming.clone());
        let client = Session::dial(Box::new(near.clone()), 0, &ours, HostId(1)).expect("a session");
        let server = Session::accept(Box::new(far.clone()), 0, &ours, BytesMut::new());
        assert_eq!(client.write(&[IoSlice::new(b"hello")]), Ok(5));
        assert!(matches!(server.authenticate(&ours, HostId(1)), Err(Refusal::Missing)));
        let mut received = BytesMut::with_capacity(64);
        while near.is_ready() || far.is_ready() {
            for (session, _) in [(&client, &near), (&server, &far)].iter().filter(|(_, pipe)| pipe.is_ready()) {
                assert_ne!(session.read(&mut received, 64), Err(Errno::PROTO));
            }
        }
        assert_eq!(&received[..], b"hello");
        assert!(server.authenticate(&ours, HostId(1)).is_ok());
        assert!(matches!(server.authenticate(&ours, HostId(2)), Err(Refusal::Name { .. })));
        (client, server, far)
    }

    #[test]
    fn written_bytes_arrive_through_a_socket_that_fills_in_mid_record() {
        for room in [7, 100, 5_000, 16_406, 1 << 20] {
            let (client, server, far) = connected(room);
            for len in [1, 2, 78, 79, 16_384, 16_385, BATCH_BYTES_MAX + 1] {
                let sent: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
                let (mut rest, mut received) = (&sent[..], BytesMut::new());
                while !rest.is_empty() {
                    let (front, back) = rest.split_at(rest.len() / 3);
                    rest.advance(client.write(&[IoSlice::new(front), IoSlice::new(back)]).expect("connected"));
                    while far.is_ready() {
                        received.reserve(10);
                        assert_ne!(server.read(&mut received, 10), Err(Errno::PROTO));
                    }
                }
                assert!(received == sent, "{} of {len} bytes through {room}", received.len());
            }
        }
    }

    #[test]
    fn a_changed_record_is_refused() {
        let (client, server, far) = connected(1 << 20);
        assert_eq!(client.write(&[IoSlice::new(b"data")]), Ok(4));
        far.incoming.lock()[6] ^= 1;
        let mut received = BytesMut::with_capacity(64);
        assert_eq!((server.read(&mut received, 64), received.len()), (Err(Errno::PROTO), 0));
        assert!(matches!(server.failure(), Some(Refusal::Protocol(rustls::Error::DecryptError))));
    }
}
