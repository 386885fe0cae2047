//! Serialization of commands and of the outputs that client sessions cache.

#[cfg(feature = "postcard")]
mod postcard_codec;
#[cfg(feature = "prost")]
mod prost_codec;
#[cfg(feature = "postcard")]
mod state;
#[cfg(feature = "postcard")]
mod state_stream;

#[cfg(feature = "postcard")]
pub use postcard_codec::Postcard;
#[cfg(feature = "prost")]
pub use prost_codec::Prost;
#[cfg(feature = "postcard")]
pub use state::{SavedState, StateError, StateFormat};

use crate::error::RequestError;
use crate::session::EncodedResult;
use bytes::{Bytes, BytesMut};
use std::ops::{Deref, Range};

/// The payload of one log entry, as passed to [`Codec::decode`]. Dereferences to `[u8]`.
#[derive(Clone, Debug)]
pub struct Payload<'a> {
    bytes: &'a [u8],
    /// The backing buffer and the payload's offset in it, if the buffer can be shared.
    memory: Option<(&'a Bytes, usize)>,
}

impl<'a> Payload<'a> {
    /// Creates a payload for `area[range]` that can share the buffer. Panics if `range` is out of bounds.
    #[inline]
    pub fn new(area: &'a Bytes, range: Range<usize>) -> Self {
        let at = range.start;
        Self { bytes: &area[range], memory: Some((area, at)) }
    }

    /// Creates a payload from a slice, for example to test a [`Codec`]. [`Payload::to_bytes`] will copy it.
    pub fn borrowed(bytes: &'a [u8]) -> Self {
        Self { bytes, memory: None }
    }

    /// Returns the payload as [`Bytes`] that share the log's buffer. Small payloads may be copied instead.
    ///
    /// The result may keep a whole receive buffer alive, including other groups' entries. Copy long-lived data.
    pub fn to_bytes(&self) -> Bytes {
        match self.memory {
            Some((memory, at)) => memory.slice(at..at + self.bytes.len()),
            None => Bytes::copy_from_slice(self.bytes),
        }
    }

    /// Returns the payload as a slice.
    pub fn as_slice(&self) -> &'a [u8] {
        self.bytes
    }
}

impl Deref for Payload<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.as_slice()
    }
}

/// The error returned by [`Codec::decode`], with a description of the problem.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("command can't be decoded: {0}")]
pub struct CodecError(pub String);

/// Serializes the outputs that client sessions cache. See [`crate::StateMachine::session_results`].
#[derive(Debug)]
pub struct OutputCodec<O> {
    encode: fn(&O, &mut BytesMut),
    decode: fn(Payload<'_>) -> Result<O, CodecError>,
}

impl<O> Clone for OutputCodec<O> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<O> Copy for OutputCodec<O> {}

impl<O: Codec> OutputCodec<O> {
    /// Uses the output's own [`Codec`], which must produce the same bytes on every replica.
    pub fn new() -> Self {
        Self { encode: O::encode, decode: O::decode }
    }
}

impl<O: Codec> Default for OutputCodec<O> {
    fn default() -> Self {
        Self::new()
    }
}

impl<O> OutputCodec<O> {
    pub(crate) fn encode(&self, output: &O) -> EncodedResult {
        let mut out = BytesMut::new();
        (self.encode)(output, &mut out);
        // Cached outputs are long-lived, so drop the buffer's spare capacity.
        EncodedResult::from(&out[..])
    }

    /// Decodes a cached output for a retry. A failure affects only that request, because the state is intact.
    pub(crate) fn decode(&self, bytes: Bytes) -> Result<O, RequestError> {
        (self.decode)(Payload::new(&bytes, 0..bytes.len())).map_err(|e| RequestError::ResultUnreadable(e.to_string()))
    }
}

/// Serializes commands to and from log entries.
///
/// `decode(encode(x))` must equal `x` on every replica and across versions of your application: entries are stored on
/// disk, replayed after a restart, and exchanged between old and new hosts during an upgrade.
///
/// Implemented for [`Bytes`], `Vec<u8>`, `String` (UTF-8), `u64` (little-endian) and `()`. The features `postcard` and
/// `prost` add the wrappers `Postcard` and `Prost` for serde types and Protocol Buffers messages.
pub trait Codec: Sized + Send + 'static {
    /// Appends the encoded value to `out`. Must not modify the bytes already in `out`.
    fn encode(&self, out: &mut BytesMut);

    /// Decodes a value written by [`Codec::encode`].
    ///
    /// # Errors
    /// Fail if the payload is invalid. The replica then stops, because it must not skip a command that others may
    /// apply.
    fn decode(payload: Payload<'_>) -> Result<Self, CodecError>;
}

impl Codec for Bytes {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(self);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        Ok(payload.to_bytes())
    }
}

impl Codec for Vec<u8> {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(self);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        Ok(payload.to_vec())
    }
}

impl Codec for String {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(self.as_bytes());
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        Self::from_utf8(payload.to_vec()).map_err(|e| CodecError(e.to_string()))
    }
}

impl Codec for () {
    fn encode(&self, _out: &mut BytesMut) {}

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        if payload.is_empty() {
            Ok(())
        } else {
            Err(CodecError(format!("expected an empty payload, found {} bytes", payload.len())))
        }
    }
}

impl Codec for u64 {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(&self.to_le_bytes());
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        let bytes = payload
            .as_slice()
            .try_into()
            .map_err(|_| CodecError(format!("expected 8 bytes for a u64, found {}", payload.len())))?;
        Ok(Self::from_le_bytes(bytes))
    }
}
