//! Requests and replies between hosts, any number per frame. See `docs/internals/wire-format.md`.
//!
//! Payloads are opaque here, and lie in the frame's head, so that its checksum covers them.

use super::*;
use bytes::{BufMut, Bytes, BytesMut};
use longboat_raft::StoreId;

/// The largest payload of a request or reply: the largest command, and room for a header.
pub const CALL_BYTES_MAX: usize = (16 << 20) + (64 << 10);

/// Bytes before a payload: kind, code, payload length (4), store (16), incarnation, number, timeout.
const CALL_HEADER_BYTES: usize = 46;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

/// Identifies a call among all calls that a host ever makes to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallId {
    /// The caller's store.
    pub store: StoreId,
    /// The caller's incarnation.
    pub incarnation: u64,
    /// Increases with each call of that incarnation to the same peer.
    pub number: u64,
}

/// Whether a record is a request or a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A request.
    Request {
        /// The number of the service. The receiver refuses one that it does not know.
        service: u8,
        /// The time that remains until the caller's deadline, in nanoseconds.
        timeout_nanos: u64,
    },
    /// A reply.
    Reply {
        /// 0 if the payload is the handler's reply; otherwise the reason why there is no reply.
        status: u8,
    },
}

/// A request or a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallRecord {
    /// The call.
    pub id: CallId,
    /// The direction.
    pub kind: CallKind,
    /// At most [`CALL_BYTES_MAX`] bytes.
    pub payload: Bytes,
}

impl CallRecord {
    /// Whether a frame holds call records.
    pub fn is_frame(frame: &[u8]) -> bool {
        frame.first() == Some(&BODY_CALLS)
    }

    /// The record's length in a frame.
    pub fn encoded_len(&self) -> usize {
        CALL_HEADER_BYTES + self.payload.len()
    }

    /// Encodes records as one frame.
    pub fn encode(records: &[Self]) -> Bytes {
        let mut out = BytesMut::with_capacity(2 + records.iter().map(Self::encoded_len).sum::<usize>());
        out.put_slice(&[BODY_CALLS, WIRE_VERSION]);
        for Self { id, kind, payload } in records {
            let (kind, timeout_nanos) = match *kind {
                CallKind::Request { service, timeout_nanos } => ([REQUEST, service], timeout_nanos),
                CallKind::Reply { status } => ([REPLY, status], 0),
            };
            out.put_slice(&kind);
            out.put_u32_le(payload.len() as u32);
            out.put_u128_le(id.store.0);
            [id.incarnation, id.number, timeout_nanos].into_iter().for_each(|field| out.put_u64_le(field));
            out.put_slice(payload);
        }
        out.freeze()
    }

    /// Decodes a frame. The payloads share its memory.
    ///
    /// # Errors
    /// Fails if any part of the frame is invalid.
    pub fn decode(frame: &Bytes) -> Result<Vec<Self>, WireError> {
        let mut fields = Fields(frame);
        match (fields.u8()?, fields.u8()?) {
            (BODY_CALLS, WIRE_VERSION) => {}
            (BODY_CALLS, found) => return Err(WireError::Version { found }),
            (kind, _) => return Err(WireError::Kind { what: "body", kind }),
        }
        let mut records = Vec::new();
        while !fields.0.is_empty() {
            let (kind, code, length) = (fields.u8()?, fields.u8()?, fields.u32()? as usize);
            let store = StoreId(u128::from(fields.u64()?) | u128::from(fields.u64()?) << 64);
            let id = CallId { store, incarnation: fields.u64()?, number: fields.u64()? };
            let kind = match (kind, fields.u64()?) {
                (REQUEST, timeout_nanos) => CallKind::Request { service: code, timeout_nanos },
                (REPLY, _) => CallKind::Reply { status: code },
                _ => return Err(WireError::Kind { what: "call record", kind }),
            };
            if length > CALL_BYTES_MAX {
                return Err(WireError::Malformed("call payload exceeds the size limit"));
            }
            records.push(Self { id, kind, payload: frame.slice_ref(fields.take(length)?) });
        }
        Ok(records)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> Vec<CallRecord> {
        let id = CallId { store: StoreId(1 << 100 | 2), incarnation: 3, number: 4 };
        let request = CallKind::Request { service: 5, timeout_nanos: 6 };
        let reply = CallRecord { id, kind: CallKind::Reply { status: 7 }, payload: Bytes::new() };
        vec![CallRecord { id, kind: request, payload: "request".into() }, reply]
    }

    #[test]
    fn a_frame_round_trips_and_a_truncated_record_is_refused() {
        let frame = CallRecord::encode(&records());
        assert_eq!(CallRecord::decode(&frame), Ok(records()));
        let boundaries = [2, 2 + records()[0].encoded_len()];
        for length in 0..frame.len() {
            assert_eq!(CallRecord::decode(&frame.slice(..length)).is_ok(), boundaries.contains(&length), "{length}");
        }
    }
}
