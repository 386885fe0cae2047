//! The frame header. See `docs/internals/wire-format.md` for its layout.
//!
//! The header has its own checksum, so lengths are verified before use and invalid input is detected immediately.

use crate::wire::{FEATURE_LEVEL, FRAME_BYTES_LIMIT};
use bytes::Bytes;

pub(super) const FRAME_HEADER_BYTES: usize = 20;
const MAGIC: [u8; 2] = *b"LB";
/// A frame's type byte is this number plus the sender's finalized level.
const TYPE_FRAME: u8 = 1;

/// The reason why a frame is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    #[error("frame header checksum mismatch")]
    HeaderChecksum,
    #[error("bad frame magic {0:?}")]
    Magic([u8; 2]),
    #[error("unknown frame type {0}")]
    Type(u8),
    #[error("frame of wire version {found} on a connection of version {agreed}")]
    Version { found: u8, agreed: u8 },
    #[error("frame of {0} bytes, the limit is {FRAME_BYTES_LIMIT}")]
    Oversized(usize),
    #[error("invalid frame lengths: checksum covers {checked} of {len} bytes")]
    Lengths { checked: usize, len: usize },
    #[error("frame checksum mismatch")]
    Checksum,
}

/// A decoded frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameHeader {
    pub(super) len: usize,
    /// The sender's finalized level.
    pub(super) finalized: u32,
    checked: usize,
    crc: u32,
}

impl FrameHeader {
    /// Encodes the header of a frame that begins with `first` and has `len` bytes in total.
    pub(super) fn encode(version: u8, finalized: u32, first: &[u8], len: usize) -> [u8; FRAME_HEADER_BYTES] {
        let mut header = [0; FRAME_HEADER_BYTES];
        header[0..2].copy_from_slice(&MAGIC);
        header[2] = TYPE_FRAME + finalized as u8;
        header[3] = version;
        header[4..8].copy_from_slice(&(len as u32).to_le_bytes());
        header[8..12].copy_from_slice(&(first.len() as u32).to_le_bytes());
        header[12..16].copy_from_slice(&crc32fast::hash(first).to_le_bytes());
        let crc = crc32fast::hash(&header[..16]);
        header[16..20].copy_from_slice(&crc.to_le_bytes());
        header
    }

    /// Reads the header at the front of `bytes`, which has at least [`FRAME_HEADER_BYTES`].
    pub(super) fn decode(bytes: &[u8], version: u8) -> Result<Self, FrameError> {
        let le32 = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"));
        // Check the magic first, to distinguish another protocol from a corrupt frame.
        if bytes[0..2] != MAGIC {
            return Err(FrameError::Magic([bytes[0], bytes[1]]));
        }
        if crc32fast::hash(&bytes[..16]) != le32(16) {
            return Err(FrameError::HeaderChecksum);
        }
        let finalized = bytes[2].checked_sub(TYPE_FRAME).map(u32::from).filter(|level| *level <= FEATURE_LEVEL);
        let finalized = finalized.ok_or(FrameError::Type(bytes[2]))?;
        if bytes[3] != version {
            return Err(FrameError::Version { found: bytes[3], agreed: version });
        }
        let (len, checked) = (le32(4) as usize, le32(8) as usize);
        if len > FRAME_BYTES_LIMIT {
            return Err(FrameError::Oversized(len));
        }
        if checked > len || len == 0 {
            return Err(FrameError::Lengths { checked, len });
        }
        Ok(Self { len, finalized, checked, crc: le32(12) })
    }

    /// Verifies the checksum of a complete frame body.
    pub(super) fn check(&self, body: &Bytes) -> Result<(), FrameError> {
        if crc32fast::hash(&body[..self.checked]) == self.crc { Ok(()) } else { Err(FrameError::Checksum) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_comes_back_and_checks_its_body() {
        let header = FrameHeader::encode(1, 0, b"first", 9);
        let back = FrameHeader::decode(&header, 1).expect("valid");
        assert_eq!((back.len, back.checked), (9, 5));
        assert_eq!(back.check(&Bytes::from_static(b"firstrest")), Ok(()));
        assert_eq!(back.check(&Bytes::from_static(b"fursTrest")), Err(FrameError::Checksum));
    }

    #[test]
    fn the_frame_type_carries_the_finalized_level() {
        for (level, frame_type) in [(0, 1), (1, 2), (2, 3), (3, 4), (4, 5), (5, 6)] {
            let header = FrameHeader::encode(1, level, b"x", 1);
            assert_eq!((header[2], FrameHeader::decode(&header, 1).map(|h| h.finalized)), (frame_type, Ok(level)));
        }
        let later = FrameHeader::encode(1, FEATURE_LEVEL + 1, b"x", 1);
        assert_eq!(FrameHeader::decode(&later, 1), Err(FrameError::Type(7)));
    }

    #[test]
    fn every_flipped_bit_of_a_header_is_noticed() {
        let header = FrameHeader::encode(1, 0, b"first", 9);
        for bit in 0..header.len() * 8 {
            let mut bad = header;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(FrameHeader::decode(&bad, 1).is_err(), "bit {bit} went unnoticed");
        }
    }

    #[test]
    fn lengths_and_versions_are_checked_even_when_the_checksum_is_good() {
        let oversized = FrameHeader::encode(1, 0, b"x", FRAME_BYTES_LIMIT + 1);
        assert_eq!(FrameHeader::decode(&oversized, 1), Err(FrameError::Oversized(FRAME_BYTES_LIMIT + 1)));
        let short = FrameHeader::encode(1, 0, b"first", 4);
        assert_eq!(FrameHeader::decode(&short, 1), Err(FrameError::Lengths { checked: 5, len: 4 }));
        let empty = FrameHeader::encode(1, 0, b"", 0);
        assert_eq!(FrameHeader::decode(&empty, 1), Err(FrameError::Lengths { checked: 0, len: 0 }));
        let other = FrameHeader::encode(2, 0, b"x", 1);
        assert_eq!(FrameHeader::decode(&other, 1), Err(FrameError::Version { found: 2, agreed: 1 }));
    }
}
