//! The codec byte of an entry's descriptor. Compression itself happens outside this crate, on propose and on apply.

/// The encoding of an entry's payload, chosen by the proposing replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum PayloadCodec {
    /// Uncompressed.
    #[default]
    Plain = 0,
    /// The uncompressed length (4 bytes, little-endian), and then an LZ4 block.
    Lz4 = 1,
    /// The uncompressed length (4 bytes, little-endian), and then a Zstandard frame.
    Zstd = 2,
}

impl PayloadCodec {
    /// Returns `None` for an unknown codec. Such an entry cannot be applied and must never be skipped.
    pub const fn from_u8(codec: u8) -> Option<Self> {
        match codec {
            0 => Some(Self::Plain),
            1 => Some(Self::Lz4),
            2 => Some(Self::Zstd),
            _ => None,
        }
    }
}
