//! Snapshot chunks and their acknowledgements, one per frame on [`crate::Lane::Snapshot`].

use super::*;
use bytes::{BufMut, Bytes, BytesMut};
use longboat_raft::{GroupEpoch, GroupId, History, ReplicaId, SnapshotMeta, Term};

/// The fixed fields of a chunk: kind, version, flags, zero, checksum of the data (4), group, history, from, to, term,
/// stream, offset, total, length of the metadata (4), length of the data (4).
const CHUNK_FIXED_BYTES: usize = 80;
/// The fixed fields of a status: kind, version, outcome, flags, window (4), group, epoch, from, to, term, stream,
/// offset.
const STATUS_BYTES: usize = 64;

const CHUNK_LAST: u8 = 1;
const CHUNK_META: u8 = 2;
const STATUS_NO_SPACE: u8 = 1;

/// A piece of a snapshot on its way to a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The group that the snapshot is of.
    pub group: GroupId,
    /// The sender's epoch and fingerprint.
    pub history: History,
    /// The replica that sends.
    pub from: ReplicaId,
    /// The receiving replica.
    pub to: ReplicaId,
    /// The sender's term.
    pub term: Term,
    /// The snapshot's log position and membership. Present only in a stream's first chunk.
    pub meta: Option<Box<SnapshotMeta>>,
    /// The ID that the sender has assigned to this snapshot transfer.
    pub stream_id: u64,
    /// Where `data` starts in the snapshot, in bytes.
    pub offset: u64,
    /// Bytes of the whole snapshot; 0 while the sender does not know it.
    pub total: u64,
    /// The chunk's data.
    pub data: Bytes,
    /// Whether the snapshot ends with this piece.
    pub last: bool,
}

/// The state of the stream at the receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum ChunkOutcome {
    /// The receiver has accepted all bytes before `offset`, and the sender should continue.
    Accepted = 0,
    /// The receiver refuses this transfer, so the sender should end it. The receiver may still accept a later snapshot.
    Refused = 1,
    /// The whole snapshot is durable at the receiver.
    Done = 2,
    /// The receiver is at its limit of concurrent snapshot transfers, and dropped the chunk. Retry later.
    Busy = 3,
}

/// The receiver's answer to the sender of chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkStatus {
    /// The group that the snapshot is of.
    pub group: GroupId,
    /// The epoch that the answering replica's group is in.
    pub epoch: GroupEpoch,
    /// The replica that answers.
    pub from: ReplicaId,
    /// The replica that sends the snapshot.
    pub to: ReplicaId,
    /// The answering replica's term; zero where it has none.
    pub term: Term,
    /// The ID of the stream that this status answers.
    pub stream_id: u64,
    /// The number of bytes that the receiver has accepted so far.
    pub offset: u64,
    /// The state of the stream at the receiver.
    pub outcome: ChunkOutcome,
    /// The receiver is busy, or refuses, because the snapshot does not fit on its disk.
    pub no_space: bool,
    /// The number of unacknowledged bytes that the receiver can buffer, or 0 if the receiver states no limit.
    pub window: u32,
}

/// A frame on the snapshot lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotFrame {
    /// A piece of a snapshot.
    Chunk(Chunk),
    /// The receiver's status reply for a snapshot transfer.
    Status(ChunkStatus),
}

impl SnapshotFrame {
    /// Decodes a frame of the snapshot lane. Chunk data shares the frame's memory.
    ///
    /// # Errors
    /// When the bytes are neither a chunk nor a status, or the data does not match its checksum.
    pub fn decode(frame: Bytes) -> Result<Self, WireError> {
        let mut fields = Fields(&frame);
        let (kind, version) = (fields.u8()?, fields.u8()?);
        if version != WIRE_VERSION {
            return Err(WireError::Version { found: version });
        }
        match kind {
            BODY_CHUNK => Ok(Self::Chunk(decode_chunk(frame)?)),
            BODY_CHUNK_STATUS => Ok(Self::Status(decode_status(&frame)?)),
            kind => Err(WireError::Kind { what: "snapshot frame", kind }),
        }
    }
}

impl Chunk {
    /// The parts of the frame that carries this chunk. The data is not copied.
    ///
    /// Panics when the data is longer than [`CHUNK_DATA_BYTES_MAX`]: a caller's mistake.
    pub fn encode(&self) -> Parts {
        assert!(self.data.len() <= CHUNK_DATA_BYTES_MAX, "chunk of {} bytes", self.data.len());
        let meta = self.meta.as_deref().map(meta::encode);
        let meta_len = meta.as_ref().map_or(0, Vec::len);
        let mut head = BytesMut::with_capacity(CHUNK_FIXED_BYTES + meta_len);
        let last = if self.last { CHUNK_LAST } else { 0 };
        let has_meta = if meta.is_some() { CHUNK_META } else { 0 };
        head.put_slice(&[BODY_CHUNK, WIRE_VERSION, last | has_meta, 0]);
        head.put_u32_le(crc32fast::hash(&self.data));
        let ids = [self.group.0, self.history.0, self.from.0, self.to.0, self.term.0];
        for field in ids.into_iter().chain([self.stream_id, self.offset, self.total]) {
            head.put_u64_le(field);
        }
        head.put_u32_le(meta_len as u32);
        head.put_u32_le(self.data.len() as u32);
        head.put_slice(meta.as_deref().unwrap_or_default());
        if self.data.is_empty() { [head.freeze()].into() } else { [head.freeze(), self.data.clone()].into() }
    }
}

fn decode_chunk(frame: Bytes) -> Result<Chunk, WireError> {
    let mut fields = Fields(&frame);
    fields.u16()?;
    let flags = fields.u8()?;
    fields.u8()?;
    let crc = fields.u32()?;
    let (group, history) = (GroupId(fields.u64()?), History(fields.u64()?));
    let (from, to, term) = (ReplicaId(fields.u64()?), ReplicaId(fields.u64()?), Term(fields.u64()?));
    let (stream_id, offset, total) = (fields.u64()?, fields.u64()?, fields.u64()?);
    let (meta_len, data_len) = (fields.u32()? as usize, fields.u32()? as usize);
    if data_len > CHUNK_DATA_BYTES_MAX {
        return Err(WireError::Malformed("chunk data exceeds the size limit"));
    }
    if (flags & CHUNK_META == 0) != (meta_len == 0) {
        return Err(WireError::Malformed("chunk metadata and its flag disagree"));
    }
    if offset.checked_add(data_len as u64).is_none() {
        return Err(WireError::Malformed("chunk offset overflow"));
    }
    let meta_bytes = fields.take(meta_len)?;
    let data_at = CHUNK_FIXED_BYTES + meta_len;
    fields.take(data_len)?;
    fields.end()?;
    let meta = if meta_len == 0 { None } else { Some(Box::new(meta::decode(meta_bytes)?)) };
    let data = frame.slice(data_at..);
    if crc32fast::hash(&data) != crc {
        return Err(WireError::ChunkChecksum);
    }
    let last = flags & CHUNK_LAST != 0;
    Ok(Chunk { group, history, from, to, term, meta, stream_id, offset, total, data, last })
}

/// Repairs the checksum of a chunk's data.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn make_sum(frame: &mut [u8]) {
    let Some(lengths) = frame.get(CHUNK_FIXED_BYTES - 8..) else { return };
    let meta_len = Fields(lengths).u32().map_or(0, |len| len as usize);
    if let Some(data) = frame.get(CHUNK_FIXED_BYTES.saturating_add(meta_len)..) {
        let sum = crc32fast::hash(data);
        frame[4..8].copy_from_slice(&sum.to_le_bytes());
    }
}

impl ChunkStatus {
    /// The parts of the frame that carries this status.
    pub fn encode(&self) -> Parts {
        let mut head = BytesMut::with_capacity(STATUS_BYTES);
        let flags = if self.no_space { STATUS_NO_SPACE } else { 0 };
        head.put_slice(&[BODY_CHUNK_STATUS, WIRE_VERSION, self.outcome as u8, flags]);
        head.put_u32_le(self.window);
        for field in [self.group.0, self.epoch.0, self.from.0, self.to.0, self.term.0, self.stream_id, self.offset] {
            head.put_u64_le(field);
        }
        [head.freeze()].into()
    }
}

fn decode_status(frame: &[u8]) -> Result<ChunkStatus, WireError> {
    let mut fields = Fields(frame);
    fields.u16()?;
    let outcome = match fields.u8()? {
        0 => ChunkOutcome::Accepted,
        1 => ChunkOutcome::Refused,
        2 => ChunkOutcome::Done,
        3 => ChunkOutcome::Busy,
        _ => return Err(WireError::Malformed("unknown chunk status")),
    };
    let status = ChunkStatus {
        no_space: fields.u8()? & STATUS_NO_SPACE != 0,
        window: fields.u32()?,
        group: GroupId(fields.u64()?),
        epoch: GroupEpoch(fields.u64()?),
        from: ReplicaId(fields.u64()?),
        to: ReplicaId(fields.u64()?),
        term: Term(fields.u64()?),
        stream_id: fields.u64()?,
        offset: fields.u64()?,
        outcome,
    };
    fields.end()?;
    Ok(status)
}
