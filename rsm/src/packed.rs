//! Compression of entry payloads. The proposer compresses; applies and log readers decompress.
//!
//! Invariants: a payload is compressed only if it shrinks; its decompressed size is checked against the proposal limit
//! before allocating; invalid input returns an error and never panics.

use crate::codec::CodecError;
use crate::snapshot::Compression;
use bytes::Bytes;
use longboat_raft::run::RUN_PAYLOAD_BYTES_MAX;
use longboat_raft::{EntryRef, PayloadCodec};
use std::cell::RefCell;

/// The maximum decompressed size of one log entry's payload. It equals the payload limit of a run of log entries
/// (consecutive entries that are stored together).
pub const UNPACKED_BYTES_MAX: usize = RUN_PAYLOAD_BYTES_MAX;
/// Payloads of fewer bytes than this are not compressed, because the gain is negligible.
pub const PACK_BYTES_MIN: usize = 64;
/// The size of the length prefix.
const LENGTH_BYTES: usize = 4;
/// The fastest level, because compression is on the write path.
const ZSTD_LEVEL: i32 = 1;

thread_local! {
    /// Compression contexts are large and slow to create, so each thread keeps its own.
    static ZSTD: RefCell<(Option<zstd::bulk::Compressor<'static>>, Option<zstd::bulk::Decompressor<'static>>)> =
        const { RefCell::new((None, None)) };
}

/// The payloads of a batch, each compressed if that makes it smaller.
#[derive(Debug, Default)]
pub struct PackedBatch {
    bytes: Vec<u8>,
    /// Each payload's end offset in `bytes`, and its codec.
    ends: Vec<(usize, PayloadCodec)>,
}

impl PackedBatch {
    /// Adds a payload.
    pub fn add(&mut self, compression: Compression, raw: &[u8]) {
        let from = self.bytes.len();
        let codec = if raw.len() < PACK_BYTES_MIN { None } else { pack(compression, raw, &mut self.bytes) };
        if codec.is_none() {
            self.bytes.truncate(from);
            self.bytes.extend_from_slice(raw);
        }
        self.ends.push((self.bytes.len(), codec.unwrap_or_default()));
    }

    /// The payloads, in the order in which they were added.
    pub fn payloads(&self) -> impl Iterator<Item = (PayloadCodec, &[u8])> {
        let starts = std::iter::once(0).chain(self.ends.iter().map(|e| e.0));
        self.ends.iter().zip(starts).map(|(&(end, codec), start)| (codec, &self.bytes[start..end]))
    }
}

/// Appends the compressed payload to `out`. Returns `None` if the payload does not shrink; the caller then truncates
/// `out`.
fn pack(compression: Compression, raw: &[u8], out: &mut Vec<u8>) -> Option<PayloadCodec> {
    let (codec, bound) = match compression {
        Compression::None => return None,
        Compression::Lz4 => (PayloadCodec::Lz4, lz4_flex::block::get_maximum_output_size(raw.len())),
        Compression::Zstd => (PayloadCodec::Zstd, zstd::zstd_safe::compress_bound(raw.len())),
    };
    let length = u32::try_from(raw.len()).ok().filter(|_| raw.len() <= UNPACKED_BYTES_MAX)?;
    out.extend_from_slice(&length.to_le_bytes());
    let from = out.len();
    out.resize(from + bound, 0);
    let packed = match codec {
        PayloadCodec::Lz4 => lz4_flex::block::compress_into(raw, &mut out[from..]).ok()?,
        _ => ZSTD.with_borrow_mut(|(zstd, _)| {
            let zstd = match zstd {
                Some(zstd) => zstd,
                none => none.insert(zstd::bulk::Compressor::new(ZSTD_LEVEL).ok()?),
            };
            zstd.compress_to_buffer(raw, &mut out[from..]).ok()
        })?,
    };
    out.truncate(from + packed);
    (LENGTH_BYTES + packed < raw.len()).then_some(codec)
}

/// Decompresses the entry's payload. Returns `None` if the payload is not compressed.
///
/// # Errors
/// Fails if the payload is invalid for its codec or exceeds [`UNPACKED_BYTES_MAX`].
pub fn unpack(entry: &EntryRef<'_>) -> Result<Option<Bytes>, CodecError> {
    if entry.codec == PayloadCodec::Plain {
        return Ok(None);
    }
    let Some((length, packed)) = entry.payload.split_first_chunk::<LENGTH_BYTES>() else {
        return Err(CodecError(format!("compressed payload is truncated at {} bytes", entry.payload.len())));
    };
    let length = u32::from_le_bytes(*length) as usize;
    if length > UNPACKED_BYTES_MAX {
        return Err(CodecError(format!("payload expands to {length} bytes, at most {UNPACKED_BYTES_MAX} are allowed")));
    }
    let mut raw = vec![0; length];
    let unpacked = match entry.codec {
        PayloadCodec::Plain => unreachable!("plain payloads returned above"),
        PayloadCodec::Lz4 => lz4_flex::block::decompress_into(packed, &mut raw).map_err(|e| e.to_string()),
        PayloadCodec::Zstd => ZSTD.with_borrow_mut(|(_, zstd)| {
            let zstd = match zstd {
                Some(zstd) => zstd,
                none => none.insert(zstd::bulk::Decompressor::new().map_err(|e| e.to_string())?),
            };
            zstd.decompress_to_buffer(packed, &mut raw[..]).map_err(|e| e.to_string())
        }),
    };
    match unpacked {
        Ok(bytes) if bytes == length => Ok(Some(raw.into())),
        Ok(bytes) => Err(CodecError(format!("payload decompressed to {bytes} bytes, expected {length}"))),
        Err(error) => Err(CodecError(format!("cannot decompress payload: {error}"))),
    }
}
