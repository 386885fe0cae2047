//! Asks which host listens at an address, with a probe that expects no particular host.
//!
//! Invariants: the answer is used only after the peer's certificate is checked against the host ID in the answer. The
//! answer yields an address to dial and nothing else, so it can never cause replicas to be fenced.

use crate::discovery::Record;
use crate::tcp::Shared;
use crate::tcp::hello::{HELLO_BYTES_MAX, HELLO_ENVELOPE_BYTES, Hello};
use crate::tcp::sockets::{Connection, Errno, EventFlags, Sockets};
use crate::tcp::tls::{Direction, Session};
use bytes::BytesMut;
use longboat_raft::HostId;
use std::error::Error;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const ANSWER_BYTES_MAX: usize = HELLO_ENVELOPE_BYTES + HELLO_BYTES_MAX;

/// A query in flight.
pub(super) struct Query {
    pub(super) address: SocketAddr,
    pub(super) deadline: Instant,
    socket: Box<dyn Connection>,
    /// The answer so far. `None` until the probe is sent.
    received: Option<BytesMut>,
}

pub(super) enum Progress {
    Waiting(Query),
    Answered(Record),
}

impl Query {
    pub(super) fn start(shared: &Shared, sockets: &dyn Sockets, address: SocketAddr, token: u64) -> io::Result<Self> {
        let socket = sockets.dial(address)?;
        socket.watch(token, EventFlags::OUT)?;
        let deadline = sockets.now() + Duration::from_millis(shared.config.handshake_ms_max);
        Ok(Self { address, deadline, socket, received: None })
    }

    /// Handles an event of the socket.
    pub(super) fn advance(mut self, shared: &Shared, token: u64) -> Result<Progress, Box<dyn Error>> {
        let Some(received) = &mut self.received else { return self.send(shared, token).map(Progress::Waiting) };
        match self.socket.read(received, ANSWER_BYTES_MAX) {
            Ok(1..) => {}
            Err(Errno::AGAIN) => return Ok(Progress::Waiting(self)),
            Ok(0) => return Err("closed during the handshake; check that both hosts have TLS settings".into()),
            Err(errno) => return Err(self.socket.tls().and_then(Session::failure).map_or(errno.into(), Box::from)),
        }
        let Some(answer) = Hello::take(received)? else { return Ok(Progress::Waiting(self)) };
        let claim = answer.check_seed(&shared.config)?;
        shared.tls.policy().check(&*self.socket, Direction::Outbound, claim.host)?;
        shared.check_affiliation(&answer)?;
        Ok(Progress::Answered(claim))
    }

    fn send(mut self, shared: &Shared, token: u64) -> Result<Self, Box<dyn Error>> {
        self.socket.established()?;
        if let Some(ours) = shared.tls.policy().dialling() {
            self.socket = Box::new(Session::dial_seed(self.socket, token, ours, self.address.ip())?);
        }
        if shared.gossip_over(&*self.socket).is_none() {
            return Err("this host dials in plaintext; dial with TLS, or set discovery.insecure".into());
        }
        let probe = Hello::probe(&shared.config, HostId::ZERO).affiliated(shared.screen.own()).encode_enveloped();
        if self.socket.write(&[IoSlice::new(&probe)])? < probe.len() {
            return Err("the handshake could not be sent".into());
        }
        self.socket.watch(token, EventFlags::IN | EventFlags::RDHUP)?;
        Ok(Self { received: Some(BytesMut::with_capacity(ANSWER_BYTES_MAX)), ..self })
    }
}
