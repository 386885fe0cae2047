//! Inbound connections, which receive frames and send back receipts (counts of the bytes read). Owned by the polling
//! thread.

use super::frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader};
use super::hello::{Greeting, Hello, HelloError};
use super::receive::{ReceiveBuffer, Received};
use super::sockets::Connection;
use super::stall::{RECEIPT_BYTES, RENEWAL_REQUEST};
use super::tls::{self, Credentials, Refusal, Session};
use super::token;
use super::upgrade::{Finalizer, Upgrade};
use crate::counters::Counters;
use crate::{FrameSink, Lane};
use longboat_raft::HostId;
use rustix::io::Errno;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The bytes that one connection may read per poll before the next connection has its turn. The last read may exceed
/// the limit.
const READ_BYTES_PER_POLL: usize = 1 << 20;

/// Why a connection is closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    #[error("closed by peer")]
    Closed,
    #[error("read failed: {0}")]
    Broken(Errno),
    #[error("ended in the middle of a frame")]
    Truncated,
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Hello(#[from] HelloError),
    #[error(transparent)]
    Tls(#[from] Refusal),
    #[error("made with a previous certificate, and the peer has not replaced it")]
    Renewed,
    #[error("the peer has finalized the upgrade, but the new store version cannot be written here: {0}")]
    Finalize(std::io::Error),
    #[error("handshake timed out")]
    Late,
    #[error("evicted: too many connections are awaiting a handshake")]
    Evicted,
    #[error("replaced by a newer connection of the same host")]
    Replaced,
    #[error("the host is no longer in the registry")]
    Forgotten,
    #[error("probe answered")]
    Probe,
    #[error("the peer does not read its receipts")]
    Receipts,
    #[error("this process does not answer at the host's registered address; correct its host ID or that address")]
    Unverified,
}

impl CloseReason {
    /// Whether the peer violated the protocol or cannot be served.
    pub(super) fn is_bad(&self) -> bool {
        match self {
            Self::Truncated
            | Self::Frame(_)
            | Self::Hello(_)
            | Self::Tls(_)
            | Self::Finalize(_)
            | Self::Late
            | Self::Evicted
            | Self::Receipts
            | Self::Unverified => true,
            Self::Closed | Self::Broken(_) | Self::Replaced | Self::Forgotten | Self::Probe | Self::Renewed => false,
        }
    }
}

/// The state of an inbound connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Waiting for the handshake.
    Handshaking { deadline: Instant },
    /// The handshake was answered. Frames stay unread until the same process answers at its registered address.
    Unverified { greeting: Greeting, deadline: Instant },
    /// Frames are delivered.
    Open(Greeting),
}

#[derive(Debug)]
pub(super) struct Inbound {
    pub(super) socket: Box<dyn Connection>,
    pub(super) address: Option<SocketAddr>,
    pub(super) phase: Phase,
    /// When to close the connection, if the peer has been asked to replace it.
    pub(super) renew_by: Option<Instant>,
    /// The bytes of delivered frames, including their headers.
    delivered: u64,
    /// The byte count in the last receipt sent to the peer, and the earliest time to send the next receipt.
    receipt: u64,
    next_receipt: Option<Instant>,
    buffer: ReceiveBuffer,
}

/// The outcome of a successful read.
#[derive(Debug)]
pub(super) enum Read {
    /// There is no more data until the socket is readable again.
    Later,
    /// A handshake arrived. Validate it before reading on.
    Greeted(Hello),
    /// The peer has begun a TLS handshake.
    Tls,
}

impl Inbound {
    pub(super) fn new(socket: Box<dyn Connection>, address: Option<SocketAddr>, deadline: Instant) -> Self {
        Self {
            socket,
            address,
            phase: Phase::Handshaking { deadline },
            renew_by: None,
            delivered: 0,
            receipt: 0,
            next_receipt: None,
            buffer: ReceiveBuffer::new(),
        }
    }

    /// This connection's position in the read order, which puts control lanes before bulk lanes.
    pub(super) fn rank(&self) -> u8 {
        match self.phase {
            Phase::Open(greeting) => greeting.lane as u8,
            Phase::Handshaking { .. } | Phase::Unverified { .. } => Lane::ALL.len() as u8,
        }
    }

    /// Delivers the available frames and adds their number to `frames`.
    pub(super) fn read(
        &mut self,
        counters: &Counters,
        upgrade: &Upgrade,
        sink: &mut dyn FrameSink,
        frames: &mut usize,
    ) -> Result<Read, CloseReason> {
        let mut left = READ_BYTES_PER_POLL;
        let mut drained = false;
        loop {
            let needed = match self.phase {
                Phase::Handshaking { .. } if self.begins_tls() => return Ok(Read::Tls),
                Phase::Handshaking { .. } => match Hello::take(&mut self.buffer.bytes)? {
                    Some(hello) => return Ok(Read::Greeted(hello)),
                    None => 0,
                },
                // An unverified connection is polled only for the end of its stream, so an event on it means that it
                // has ended.
                Phase::Unverified { .. } => return Err(CloseReason::Unverified),
                Phase::Open(greeting) => self.deliver(greeting, counters, upgrade, sink, frames)?,
            };
            if drained || left == 0 {
                return Ok(Read::Later);
            }
            match self.buffer.receive(&*self.socket, needed) {
                Received::Some(n) => left = left.saturating_sub(n),
                Received::Drained(_) => drained = true,
                Received::Failed(Errno::PROTO) => {
                    let failure = self.socket.tls().and_then(Session::failure);
                    return Err(failure.map_or(CloseReason::Broken(Errno::PROTO), CloseReason::Tls));
                }
                // A partial frame is a protocol error however the connection ended.
                Received::Closed | Received::Failed(_) if !self.buffer.bytes.is_empty() => {
                    return Err(CloseReason::Truncated);
                }
                Received::Closed => return Err(CloseReason::Closed),
                Received::Failed(errno) => return Err(CloseReason::Broken(errno)),
            }
        }
    }

    fn begins_tls(&self) -> bool {
        self.buffer.bytes.first() == Some(&tls::FIRST_BYTE) && self.socket.tls().is_none()
    }

    /// Sends the peer a receipt with the number of bytes read so far. Returns true if the receipt had to be postponed,
    /// because the previous one was too recent.
    pub(super) fn send_receipt(&mut self, now: Instant, interval: Duration) -> Result<bool, CloseReason> {
        let read = self.delivered + self.buffer.bytes.len() as u64;
        if read == self.receipt || !matches!(self.phase, Phase::Open(_)) {
            return Ok(false);
        }
        if self.next_receipt.is_some_and(|at| now < at) {
            return Ok(true);
        }
        (self.receipt, self.next_receipt) = (read, Some(now + interval));
        match self.socket.write(&[IoSlice::new(&read.to_le_bytes())]) {
            Ok(..RECEIPT_BYTES) => Err(CloseReason::Receipts),
            // Ignore a write error. The read path closes a broken connection, after delivering its remaining frames.
            _ => Ok(false),
        }
    }

    /// Asks the peer to replace this TLS connection.
    pub(super) fn request_renewal(&mut self, deadline: Instant) -> Result<(), CloseReason> {
        self.renew_by = Some(deadline);
        let written = self.socket.write(&[IoSlice::new(&RENEWAL_REQUEST.to_le_bytes())]);
        if written == Ok(RECEIPT_BYTES) { Ok(()) } else { Err(CloseReason::Renewed) }
    }

    /// Passes the buffer's complete frames to the sink. Returns the size of the incomplete frame at the buffer's front,
    /// or 0 while that size is unknown.
    fn deliver(
        &mut self,
        from: Greeting,
        counters: &Counters,
        upgrade: &Upgrade,
        sink: &mut dyn FrameSink,
        frames: &mut usize,
    ) -> Result<usize, CloseReason> {
        // Check the peer's feature level again, because this host may have finalized a higher level since the
        // handshake.
        upgrade.admit(from)?;
        let bytes = &mut self.buffer.bytes;
        while bytes.len() >= FRAME_HEADER_BYTES {
            let header = FrameHeader::decode(bytes, from.version)?;
            let total = FRAME_HEADER_BYTES + header.len;
            if bytes.len() < total {
                return Ok(total);
            }
            let body = bytes.split_to(total).freeze().slice(FRAME_HEADER_BYTES..);
            header.check(&body)?;
            upgrade.finalize(header.finalized, Finalizer::Poller).map_err(CloseReason::Finalize)?;
            counters.received(body.len());
            self.delivered += total as u64;
            *frames += 1;
            sink.frame(from.host, from.lane, body);
        }
        Ok(0)
    }
}

/// The inbound connections, in slots. A slot gets a new generation each time it is reused.
#[derive(Debug, Default)]
pub(super) struct Inbounds {
    slots: Vec<Slot>,
    free: Vec<usize>,
}

#[derive(Debug, Default)]
struct Slot {
    generation: u32,
    connection: Option<Inbound>,
}

impl Inbounds {
    pub(super) fn shrink(&mut self) {
        self.slots.iter_mut().filter_map(|slot| slot.connection.as_mut()).for_each(|c| c.buffer.shrink());
    }

    /// Reserves a slot for a new connection.
    pub(super) fn reserve(&mut self) -> (usize, u32) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            self.slots.len() - 1
        });
        (slot, self.slots[slot].generation)
    }

    pub(super) fn put(&mut self, slot: usize, connection: Inbound) {
        assert!(self.slots[slot].connection.is_none(), "slot {slot} is taken");
        self.slots[slot].connection = Some(connection);
    }

    /// Wraps a connection in TLS, after [`Read::Tls`].
    pub(super) fn encrypt(&mut self, slot: usize, ours: &Arc<Credentials>) {
        let name = token::inbound(slot, self.generation(slot));
        let mut connection = self.slots[slot].connection.take().expect("the caller has just read this connection");
        let received = std::mem::take(&mut connection.buffer.bytes);
        connection.socket = Box::new(Session::accept(connection.socket, name, ours, received));
        self.put(slot, connection);
    }

    /// Returns the connection that an event is for, or `None` if the event is for an earlier connection in this slot.
    pub(super) fn at(&mut self, slot: usize, generation: u32) -> Option<&mut Inbound> {
        let slot = self.slots.get_mut(slot).filter(|slot| slot.generation == generation)?;
        slot.connection.as_mut()
    }

    /// The connection in an occupied slot.
    pub(super) fn occupant(&mut self, slot: usize) -> &mut Inbound {
        self.slots[slot].connection.as_mut().expect("the caller has just seen a connection in this slot")
    }

    pub(super) fn generation(&self, slot: usize) -> u32 {
        self.slots[slot].generation
    }

    /// Frees a slot, and returns the slot's connection if it had one.
    pub(super) fn remove(&mut self, slot: usize) -> Option<Inbound> {
        let place = &mut self.slots[slot];
        place.generation = place.generation.wrapping_add(1) & token::GENERATION_MASK;
        self.free.push(slot);
        place.connection.take()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &Inbound)> {
        self.slots.iter().enumerate().filter_map(|(at, slot)| Some((at, slot.connection.as_ref()?)))
    }

    /// The slots of the unverified connections that claim to come from `host`.
    pub(super) fn claims(&self, host: HostId) -> Vec<(usize, Greeting)> {
        let claim = |(slot, connection): (usize, &Inbound)| match connection.phase {
            Phase::Unverified { greeting, .. } if greeting.host == host => Some((slot, greeting)),
            _ => None,
        };
        self.iter().filter_map(claim).collect()
    }

    /// The slots of the open connections from `host`.
    pub(super) fn of_host(&self, host: HostId) -> Vec<(usize, Greeting)> {
        let greeting = |connection: &Inbound| match connection.phase {
            Phase::Open(greeting) if greeting.host == host => Some(greeting),
            _ => None,
        };
        self.iter().filter_map(|(slot, connection)| Some((slot, greeting(connection)?))).collect()
    }
}
