//! The segment format: header block, record header, directory and footer. See `docs/internals/log-format.md`, and
//! [`super::frame`] for frames.
//!
//! Checksums are seeded with the segment's use ID, so data left by an earlier use of the file never validates. Record
//! and footer headers also carry the store's *incarnation*, a random ID drawn on every open, which seeds the checksums
//! of their bodies. The remains of an unfinished record therefore never validate against a later incarnation's header.

use bytes::{Buf, BufMut};
use longboat_raft::crc::crc32c;
use longboat_raft::{GroupId, HostId, Index, StoreId};

/// Records and footers start on a multiple of this many bytes and are padded to it, so that no write touches a block
/// that already contains durable data.
pub(crate) const BLOCK: u64 = 4096;
/// The version of everything under the journal's directory.
pub(crate) const JOURNAL_VERSION: u32 = 3;
/// Size of a segment header without padding. It fits in one sector of any disk.
pub(crate) const SEGMENT_HEADER_BYTES: usize = 64;
/// Bytes of a record's header.
pub(crate) const RECORD_HEADER_BYTES: usize = 64;
/// Bytes of one item of a record's directory.
pub(crate) const DIRECTORY_ITEM_BYTES: usize = 16;
/// Bytes of a footer's header.
pub(crate) const FOOTER_HEADER_BYTES: usize = 64;
/// The size of one group item, and of one frame item, in a footer, in bytes.
pub(crate) const FOOTER_ITEM_BYTES: usize = 16;

const SEGMENT_MAGIC: [u8; 8] = *b"LONGBJNL";
const RECORD_MAGIC: [u8; 4] = *b"LBRC";
const FOOTER_MAGIC: [u8; 4] = *b"LBFT";

/// Rounds up to whole blocks.
pub(crate) const fn padded(len: u64) -> u64 {
    len.div_ceil(BLOCK) * BLOCK
}

/// CRC-32C of `bytes`, continued from `seed`.
#[inline]
pub(crate) fn crc(seed: u32, bytes: &[u8]) -> u32 {
    crc32c(seed, bytes)
}

/// The checksum seed for the body of a record or footer. `seed` is the segment's header seed.
///
/// Equal bytes have a different CRC for every seed, so two incarnations can be confused only if their seeds are equal.
pub(crate) fn body_seed(seed: u32, incarnation: u64) -> u32 {
    crc(seed, &incarnation.to_le_bytes())
}

/// Why a segment header was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderFault {
    /// Never written, torn, or corrupt.
    Invalid,
    /// Written by a version that this build can't read.
    Version(u32),
}

/// The first block of a segment, which identifies one use of its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) store: StoreId,
    pub(crate) host: HostId,
    /// The sequence number of this use of a segment file. A later use of any file has a larger number.
    pub(crate) use_number: u64,
    /// The ID of this use of the file, drawn at random. It seeds the segment's checksums.
    pub(crate) use_id: u64,
    /// The sequence number of the first record that the segment may hold.
    pub(crate) first_seq: u64,
}

impl SegmentHeader {
    /// The checksum seed for record and footer headers in this use of the segment file.
    pub(crate) fn seed(&self) -> u32 {
        crc(0, &self.use_id.to_le_bytes())
    }

    /// Appends the header and the zeros that fill its block.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let at = out.len();
        out.put_slice(&SEGMENT_MAGIC);
        out.put_u32_le(JOURNAL_VERSION);
        out.put_u32_le(0);
        out.put_u128_le(self.store.0);
        out.put_u64_le(self.host.0);
        out.put_u64_le(self.use_number);
        out.put_u64_le(self.use_id);
        out.put_u64_le(self.first_seq);
        debug_assert_eq!(out.len() - at, SEGMENT_HEADER_BYTES);
        let sum = crc(0, &out[at + 16..]);
        out[at + 12..at + 16].copy_from_slice(&sum.to_le_bytes());
        out.resize(at + BLOCK as usize, 0);
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, HeaderFault> {
        if bytes.len() < SEGMENT_HEADER_BYTES || bytes[..8] != SEGMENT_MAGIC {
            return Err(HeaderFault::Invalid);
        }
        let mut b = &bytes[8..];
        let (version, sum) = (b.get_u32_le(), b.get_u32_le());
        if sum != crc(0, &bytes[16..SEGMENT_HEADER_BYTES]) {
            return Err(HeaderFault::Invalid);
        }
        if version != JOURNAL_VERSION {
            return Err(HeaderFault::Version(version));
        }
        let header = Self {
            store: StoreId(b.get_u128_le()),
            host: HostId(b.get_u64_le()),
            use_number: b.get_u64_le(),
            use_id: b.get_u64_le(),
            first_seq: b.get_u64_le(),
        };
        // Use numbers start at 1 and must have a successor.
        if header.use_number == 0 || header.use_number == u64::MAX {
            return Err(HeaderFault::Invalid);
        }
        Ok(header)
    }
}

/// The header of a record, which is one journal write with updates from any of the host's groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) seq: u64,
    /// Header, directory and frames, in bytes, without the padding.
    pub(crate) length: u64,
    pub(crate) frames: u32,
    pub(crate) directory_crc: u32,
    /// The ID of the store incarnation (one opening of the store) that wrote the record.
    pub(crate) incarnation: u64,
}

impl RecordHeader {
    pub(crate) fn encode(&self, seed: u32) -> [u8; RECORD_HEADER_BYTES] {
        let mut out = [0; RECORD_HEADER_BYTES];
        out[..4].copy_from_slice(&RECORD_MAGIC);
        out[8..16].copy_from_slice(&self.seq.to_le_bytes());
        out[16..24].copy_from_slice(&self.length.to_le_bytes());
        out[40..44].copy_from_slice(&self.frames.to_le_bytes());
        out[44..48].copy_from_slice(&self.directory_crc.to_le_bytes());
        out[48..56].copy_from_slice(&self.incarnation.to_le_bytes());
        let sum = crc(seed, &out[8..]);
        out[4..8].copy_from_slice(&sum.to_le_bytes());
        out
    }

    /// Decodes the header at the front of `bytes`. Returns `None` unless it is a record header of this segment use.
    pub(crate) fn decode(bytes: &[u8], seed: u32) -> Option<Self> {
        let mut b = checked(bytes, RECORD_MAGIC, seed, RECORD_HEADER_BYTES)?;
        let (seq, length) = (b.get_u64_le(), b.get_u64_le());
        b.advance(16);
        Some(Self { seq, length, frames: b.get_u32_le(), directory_crc: b.get_u32_le(), incarnation: b.get_u64_le() })
    }

    /// Bytes of header and directory.
    pub(crate) fn front_bytes(&self) -> u64 {
        RECORD_HEADER_BYTES as u64 + u64::from(self.frames) * DIRECTORY_ITEM_BYTES as u64
    }
}

/// One item of a record's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DirectoryItem {
    pub(crate) group: GroupId,
    /// Where the frame starts, in bytes from the record's start.
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

impl DirectoryItem {
    pub(crate) fn encode(&self) -> FooterItem {
        footer_item(self.group.0, self.offset, self.length)
    }

    pub(crate) fn decode(bytes: &[u8; DIRECTORY_ITEM_BYTES]) -> Self {
        let (group, offset, length) = take_footer_item(bytes);
        Self { group: GroupId(group), offset, length }
    }
}

/// The header of a footer. A footer means that the segment is full and all its records are durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FooterHeader {
    /// The sequence number of the segment's last record.
    pub(crate) last_seq: u64,
    /// Header and body, in bytes, without the padding.
    pub(crate) length: u64,
    /// The next segment's use ID. Its header block was durable before this footer was written.
    pub(crate) next_use_id: u64,
    pub(crate) groups: u32,
    pub(crate) frames: u32,
    pub(crate) body_crc: u32,
    /// The ID of the store incarnation (one opening of the store) that wrote the footer.
    pub(crate) incarnation: u64,
    /// The number of store incarnations (openings of the store) that wrote records to the segment.
    pub(crate) incarnations: u32,
    /// Size of the group summaries.
    pub(crate) summary_bytes: u32,
}

impl FooterHeader {
    pub(crate) fn encode(&self, seed: u32) -> [u8; FOOTER_HEADER_BYTES] {
        let mut out = [0; FOOTER_HEADER_BYTES];
        out[..4].copy_from_slice(&FOOTER_MAGIC);
        out[8..16].copy_from_slice(&self.last_seq.to_le_bytes());
        out[16..24].copy_from_slice(&self.length.to_le_bytes());
        out[24..32].copy_from_slice(&self.next_use_id.to_le_bytes());
        out[32..36].copy_from_slice(&self.groups.to_le_bytes());
        out[36..40].copy_from_slice(&self.frames.to_le_bytes());
        out[40..44].copy_from_slice(&self.body_crc.to_le_bytes());
        out[44..52].copy_from_slice(&self.incarnation.to_le_bytes());
        out[52..56].copy_from_slice(&self.incarnations.to_le_bytes());
        out[56..60].copy_from_slice(&self.summary_bytes.to_le_bytes());
        let sum = crc(seed, &out[8..]);
        out[4..8].copy_from_slice(&sum.to_le_bytes());
        out
    }

    /// Decodes the header at the front of `bytes`. Returns `None` unless it is a footer header of this segment use.
    pub(crate) fn decode(bytes: &[u8], seed: u32) -> Option<Self> {
        let mut b = checked(bytes, FOOTER_MAGIC, seed, FOOTER_HEADER_BYTES)?;
        Some(Self {
            last_seq: b.get_u64_le(),
            length: b.get_u64_le(),
            next_use_id: b.get_u64_le(),
            groups: b.get_u32_le(),
            frames: b.get_u32_le(),
            body_crc: b.get_u32_le(),
            incarnation: b.get_u64_le(),
            incarnations: b.get_u32_le(),
            summary_bytes: b.get_u32_le(),
        })
    }

    /// Size of the header and the body that it describes.
    pub(crate) fn bytes(&self) -> u64 {
        let items = [self.groups, self.frames, self.incarnations].map(u64::from);
        let items = items.iter().sum::<u64>() * FOOTER_ITEM_BYTES as u64;
        FOOTER_HEADER_BYTES as u64 + items + u64::from(self.summary_bytes)
    }

    /// The range of the summaries in the body, after the group and frame lists.
    pub(crate) fn summaries(&self) -> std::ops::Range<usize> {
        let from = (self.groups as usize + self.frames as usize) * FOOTER_ITEM_BYTES;
        from..from + self.summary_bytes as usize
    }
}

/// An item of a footer, or of a directory.
pub(crate) type FooterItem = [u8; FOOTER_ITEM_BYTES];
const _: () = assert!(FOOTER_ITEM_BYTES == DIRECTORY_ITEM_BYTES);

/// A footer's item for one group: the position and length of the group's part of the footer's frame list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FooterGroup {
    pub(crate) group: GroupId,
    pub(crate) at: u32,
    pub(crate) count: u32,
}

impl FooterGroup {
    pub(crate) fn encode(&self) -> FooterItem {
        footer_item(self.group.0, self.at, self.count)
    }

    pub(crate) fn decode(bytes: &[u8; FOOTER_ITEM_BYTES]) -> Self {
        let (group, at, count) = take_footer_item(bytes);
        Self { group: GroupId(group), at, count }
    }
}

/// Where a frame with entries lies in its segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameAt {
    /// The index of the frame's first entry.
    pub(crate) first: Index,
    /// The frame's offset from the segment's start, in bytes.
    pub(crate) offset: u32,
    pub(crate) length: u32,
}

impl FrameAt {
    pub(crate) fn encode(&self) -> FooterItem {
        footer_item(self.first.0, self.offset, self.length)
    }

    pub(crate) fn decode(bytes: &[u8; FOOTER_ITEM_BYTES]) -> Self {
        let (first, offset, length) = take_footer_item(bytes);
        Self { first: Index(first), offset, length }
    }
}

/// The offset at which the records of one store incarnation (one opening of the store) start in a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FooterIncarnation {
    pub(crate) incarnation: u64,
    /// The offset from the segment's start, in bytes.
    pub(crate) offset: u32,
}

impl FooterIncarnation {
    pub(crate) fn encode(&self) -> FooterItem {
        footer_item(self.incarnation, self.offset, 0)
    }

    pub(crate) fn decode(bytes: &[u8; FOOTER_ITEM_BYTES]) -> Self {
        let (incarnation, offset, _) = take_footer_item(bytes);
        Self { incarnation, offset }
    }
}

/// Returns a header's bytes from offset 8 on, if its magic and checksum are valid for this segment use.
fn checked(bytes: &[u8], magic: [u8; 4], seed: u32, len: usize) -> Option<&[u8]> {
    if bytes.len() < len || bytes[..4] != magic {
        return None;
    }
    let sum = u32::from_le_bytes(bytes[4..8].try_into().expect("four bytes"));
    (sum == crc(seed, &bytes[8..len])).then_some(&bytes[8..len])
}

fn footer_item(a: u64, b: u32, c: u32) -> FooterItem {
    (u128::from(a) | u128::from(b) << 64 | u128::from(c) << 96).to_le_bytes()
}

fn take_footer_item(mut bytes: &[u8]) -> (u64, u32, u32) {
    (bytes.get_u64_le(), bytes.get_u32_le(), bytes.get_u32_le())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: SegmentHeader =
        SegmentHeader { store: StoreId(1 << 100), host: HostId(3), use_number: 7, use_id: 0xdead_beef, first_seq: 42 };

    #[test]
    fn a_segment_header_reads_back_and_notices_every_flipped_bit() {
        let mut bytes = Vec::new();
        HEADER.encode(&mut bytes);
        assert_eq!(bytes.len() as u64, BLOCK);
        assert_eq!(SegmentHeader::decode(&bytes), Ok(HEADER));
        for bit in 0..SEGMENT_HEADER_BYTES * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_ne!(SegmentHeader::decode(&bad), Ok(HEADER), "bit {bit}");
        }
    }

    #[test]
    fn a_record_header_of_another_use_is_not_one() {
        let record = RecordHeader { seq: 9, length: 5000, frames: 3, directory_crc: 77, incarnation: 1 << 63 };
        let other = SegmentHeader { use_id: HEADER.use_id + 1, ..HEADER };
        let bytes = record.encode(HEADER.seed());
        assert_eq!(RecordHeader::decode(&bytes, HEADER.seed()), Some(record));
        assert_eq!(RecordHeader::decode(&bytes, other.seed()), None);
        assert_eq!(FooterHeader::decode(&bytes, HEADER.seed()), None);
    }

    #[test]
    fn a_footer_header_reads_back() {
        let footer = FooterHeader {
            last_seq: 8,
            length: 96,
            next_use_id: 5,
            groups: 1,
            frames: 1,
            body_crc: 9,
            incarnation: 6,
            incarnations: 2,
            summary_bytes: 64,
        };
        assert_eq!(FooterHeader::decode(&footer.encode(1), 1), Some(footer));
        assert_eq!(FooterHeader::decode(&footer.encode(1), 2), None);
    }
}
