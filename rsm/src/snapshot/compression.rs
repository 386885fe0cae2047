//! Block compression. Blocks are compressed independently, so each can be verified and read alone.

use super::error::SnapshotError;
use super::format::{BLOCK_BYTES_MAX, Compression};
use std::io;

/// The fastest level, because snapshots are written once and rarely read.
const ZSTD_LEVEL: i32 = 1;

/// Compresses blocks of one file.
pub(crate) struct Compressor {
    zstd: Option<zstd::bulk::Compressor<'static>>,
    compression: Compression,
    out: Vec<u8>,
}

impl Compressor {
    pub(crate) fn new(compression: Compression) -> Result<Self, SnapshotError> {
        let zstd = match compression {
            Compression::Zstd => Some(zstd::bulk::Compressor::new(ZSTD_LEVEL)?),
            Compression::None | Compression::Lz4 => None,
        };
        Ok(Self { zstd, compression, out: Vec::new() })
    }

    /// Returns the compressed payload, or `None` if the payload should be stored uncompressed.
    pub(crate) fn pack(&mut self, raw: &[u8]) -> Option<&[u8]> {
        let bound = match self.compression {
            Compression::None => return None,
            Compression::Lz4 => lz4_flex::block::get_maximum_output_size(raw.len()),
            Compression::Zstd => zstd::zstd_safe::compress_bound(raw.len()),
        };
        self.out.resize(bound, 0);
        let packed = match &mut self.zstd {
            Some(zstd) => zstd.compress_to_buffer(raw, &mut self.out[..]).ok()?,
            None => lz4_flex::block::compress_into(raw, &mut self.out).ok()?,
        };
        (packed < raw.len()).then(|| &self.out[..packed])
    }
}

/// Decompresses blocks of one file.
#[derive(Default)]
pub(crate) struct Decompressor {
    zstd: Option<zstd::bulk::Decompressor<'static>>,
}

impl Decompressor {
    /// Decompresses `packed` into `out`, expecting exactly `raw` bytes. The caller has checked `raw` against the limit.
    pub(crate) fn unpack(
        &mut self,
        compression: Compression,
        packed: &[u8],
        raw: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), SnapshotError> {
        assert!(raw <= BLOCK_BYTES_MAX, "block of {raw} bytes");
        out.clear();
        out.resize(raw, 0);
        let bytes = match compression {
            Compression::None => {
                return Err(SnapshotError::corrupt("a compressed block in a file without compression"));
            }
            Compression::Lz4 => lz4_flex::block::decompress_into(packed, out).map_err(io::Error::other),
            Compression::Zstd => {
                let zstd = match &mut self.zstd {
                    Some(zstd) => zstd,
                    slot => slot.insert(zstd::bulk::Decompressor::new()?),
                };
                zstd.decompress_to_buffer(packed, &mut out[..])
            }
        };
        match bytes {
            Ok(bytes) if bytes == raw => Ok(()),
            Ok(bytes) => Err(SnapshotError::corrupt(format!("block decompressed to {bytes} bytes, expected {raw}"))),
            Err(error) => Err(SnapshotError::corrupt(format!("cannot decompress block: {error}"))),
        }
    }
}

impl std::fmt::Debug for Compressor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Compressor").field("compression", &self.compression).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Decompressor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Decompressor").finish_non_exhaustive()
    }
}
