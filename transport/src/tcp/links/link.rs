//! One connection of [`Links`](super::Links): its buffers, frames and TLS.

use crate::tcp::frame::{FRAME_HEADER_BYTES, FrameHeader};
use crate::tcp::tls::EndpointSession;
use crate::wire::{CALL_BYTES_MAX, WIRE_VERSION};
use bytes::{Buf, Bytes, BytesMut};
use rustix::net::{SendFlags, send};
use std::io::{self, ErrorKind, Read};
use std::net::TcpStream;
use std::os::fd::{AsRawFd, RawFd};
use std::time::{Duration, Instant};

/// The size limit of a frame, which fits the largest call after a megabyte of other calls.
const FRAME_BYTES_MAX: usize = CALL_BYTES_MAX + (2 << 20);
/// The frame with which a side shows that it is alive.
const KEEPALIVE: &[u8] = &[0];
/// The intervals between keepalives while a large frame is arriving, and while the link is idle. The first is short
/// because the peer's pings are queued behind its large frame, and so get no replies.
const RECEIVING_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// A connection is closed once nothing has arrived for this long, or its queued output has made no progress for this
/// long.
const SILENCE_MAX: Duration = Duration::from_secs(20);

/// Divides a stream of bytes into frames. Its memory grows only with the bytes that have arrived.
#[derive(Debug, Default)]
pub struct FrameReader(BytesMut);

impl FrameReader {
    /// Adds received bytes.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    /// Returns the next frame, once it is complete.
    ///
    /// # Errors
    /// Fails if it is corrupt or too large.
    pub fn next_frame(&mut self) -> io::Result<Option<Bytes>> {
        let invalid = |reason: String| io::Error::new(ErrorKind::InvalidData, reason);
        if self.0.is_empty() {
            // Drop this reference to the buffer, so that its memory is freed with the last frame that points into it.
            self.0 = BytesMut::new();
        }
        if self.0.len() < FRAME_HEADER_BYTES {
            return Ok(None);
        }
        let header = FrameHeader::decode(&self.0, WIRE_VERSION).map_err(|error| invalid(error.to_string()))?;
        if header.len > FRAME_BYTES_MAX {
            return Err(invalid(format!("frame of {} bytes, the limit is {FRAME_BYTES_MAX}", header.len)));
        }
        if self.0.len() < FRAME_HEADER_BYTES + header.len {
            return Ok(None);
        }
        self.0.advance(FRAME_HEADER_BYTES);
        let frame = self.0.split_to(header.len).freeze();
        header.check(&frame).map_err(|error| invalid(error.to_string()))?;
        Ok(Some(frame))
    }

    /// The header of a frame that begins with `first`, and has `len` bytes.
    pub fn header(first: &[u8], len: usize) -> [u8; FRAME_HEADER_BYTES] {
        FrameHeader::encode(WIRE_VERSION, 0, first, len)
    }
}

#[derive(Debug)]
pub(super) struct Link {
    stream: TcpStream,
    tls: Option<EndpointSession>,
    input: FrameReader,
    /// The unsent bytes, which are already encrypted.
    output: BytesMut,
    received_at: Instant,
    /// When bytes were last written to the socket, or when the output was last empty.
    sent_at: Instant,
    /// The peer has closed or the socket has failed. No further readiness event will come, so reading must continue
    /// even after a short read.
    has_ended: bool,
}

impl Link {
    pub(super) fn new(stream: TcpStream, tls: Option<EndpointSession>) -> Self {
        let (now, (input, output)) = (Instant::now(), Default::default());
        Self { stream, tls, input, output, received_at: now, sent_at: now, has_ended: false }
    }

    pub(super) fn session(&self) -> Option<&EndpointSession> {
        self.tls.as_ref()
    }

    pub(super) fn note_event(&mut self, has_ended: bool) {
        self.has_ended |= has_ended;
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.output.len()
    }

    pub(super) fn has_unsent(&self) -> bool {
        !self.output.is_empty()
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.input.0.len() + self.output.len()
    }

    /// Fails if the peer has sent nothing or read nothing for too long. Otherwise sends a keepalive if the link is
    /// idle, so that the peer does not time out.
    pub(super) fn check(&mut self, now: Instant) -> io::Result<()> {
        let (unheard, unsent) = (now.duration_since(self.received_at), now.duration_since(self.sent_at));
        if unheard > SILENCE_MAX || (unsent > SILENCE_MAX && !self.output.is_empty()) {
            return Err(ErrorKind::TimedOut.into());
        }
        if unsent > IDLE_INTERVAL && self.output.is_empty() { self.send(&[KEEPALIVE]) } else { Ok(()) }
    }

    /// Queues a frame, and writes as much as the socket accepts.
    pub(super) fn send(&mut self, parts: &[impl AsRef<[u8]>]) -> io::Result<()> {
        let (parts, was_empty) = (parts.iter().map(AsRef::as_ref), self.output.is_empty());
        let len = parts.clone().map(<[u8]>::len).sum();
        let header = FrameReader::header(parts.clone().next().unwrap_or_default(), len);
        let parts = std::iter::once(&header[..]).chain(parts);
        self.output.reserve(FRAME_HEADER_BYTES + len);
        match &mut self.tls {
            Some(tls) => tls.encrypt(parts, &mut self.output)?,
            None => parts.for_each(|part| self.output.extend_from_slice(part)),
        }
        if !was_empty {
            return Ok(());
        }
        self.sent_at = Instant::now();
        self.flush()
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        while !self.output.is_empty() {
            match send(&self.stream, &self.output, SendFlags::NOSIGNAL) {
                Ok(bytes) => self.output.advance(bytes),
                Err(rustix::io::Errno::WOULDBLOCK) => return Ok(()),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            self.sent_at = Instant::now();
        }
        self.output = BytesMut::new();
        Ok(())
    }

    /// Reads once into `scratch`, and delivers the complete frames, or an empty frame if none is complete. Returns
    /// whether to read again.
    pub(super) fn receive(&mut self, scratch: &mut [u8], mut deliver: impl FnMut(Bytes)) -> io::Result<bool> {
        let bytes = match self.stream.read(scratch) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(true),
            Err(error) => return Err(error),
        };
        self.received_at = Instant::now();
        match &mut self.tls {
            Some(tls) => tls.decrypt(&scratch[..bytes], |plain| self.input.extend(plain))?,
            None => self.input.extend(&scratch[..bytes]),
        }
        let mut is_partial = true;
        while let Some(frame) = self.input.next_frame()? {
            deliver(if frame == KEEPALIVE { Bytes::new() } else { frame });
            is_partial = false;
        }
        if is_partial {
            deliver(Bytes::new());
            if self.output.is_empty() && self.received_at.duration_since(self.sent_at) > RECEIVING_INTERVAL {
                self.send(&[KEEPALIVE])?;
            }
        }
        Ok(bytes == scratch.len() || self.has_ended)
    }
}

impl AsRawFd for Link {
    fn as_raw_fd(&self) -> RawFd {
        self.stream.as_raw_fd()
    }
}
