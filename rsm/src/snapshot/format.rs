//! The layout of a snapshot file. See `docs/internals/snapshot-format.md`.
//!
//! Every checksum after the header includes the header's checksum, and a block's checksum includes the block's number.
//! So a block is valid only in its own file and position. The footer covers the header and all block headers, and
//! through their checksums every byte.

use super::error::SnapshotError;
use crc32c::{crc32c, crc32c_append};
use longboat_raft::{GroupEpoch, GroupId, Index, LogPos, Membership, SnapshotMeta, Term};

pub(crate) const MAGIC: [u8; 8] = *b"LBSNAPSH";
pub(crate) const END_MAGIC: [u8; 4] = *b"LBSE";
pub(crate) const VERSION: u16 = 2;
/// Bytes before the header's body: magic, version, flags, length of the body.
pub(crate) const PREFIX_BYTES: usize = 16;
/// Bytes of the header's body before the membership.
const FIXED_BODY_BYTES: usize = 68;
pub(crate) const CRC_BYTES: usize = 4;
pub(crate) const BLOCK_HEADER_BYTES: usize = 16;
pub(crate) const FOOTER_BYTES: usize = 40;

/// The maximum header size: enough for a membership that has changed tens of thousands of times.
pub const HEADER_BYTES_MAX: usize = 1 << 20;
/// The block size that this build writes: large enough to amortize checksums and writes, small enough to cancel
/// promptly.
pub const BLOCK_BYTES: usize = 256 << 10;
/// Largest block that is read, compressed or not; bounds the memory of a reader.
pub const BLOCK_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a session table, including cached results.
pub const SESSION_TABLE_BYTES_MAX: u64 = 256 << 20;

pub use crate::machine::MachineKind;

/// A compression algorithm for snapshot blocks or entry payloads.
///
/// Each block or payload is compressed independently, and is stored uncompressed if it would not shrink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Compression {
    /// No compression.
    #[default]
    None = 0,
    /// LZ4, in block format.
    Lz4 = 1,
    /// Zstandard, at level 1.
    Zstd = 2,
}

/// The contents of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum Content {
    /// Metadata and the whole state.
    #[default]
    Full = 0,
    /// Metadata only. The state is in the storage of an on-disk state machine.
    Metadata = 1,
    /// Metadata only. A witness has no state.
    Witness = 2,
}

/// The sections of a file, in order. Each external file is one `FileHead` followed by its `FileData`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Section {
    Sessions = 1,
    State = 2,
    FileHead = 3,
    FileData = 4,
}

impl Section {
    const fn from_u8(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Sessions),
            2 => Some(Self::State),
            3 => Some(Self::FileHead),
            4 => Some(Self::FileData),
            _ => None,
        }
    }

    /// Whether a block of this section may come after a block of the section `before`.
    pub(crate) fn may_follow(self, before: Option<Self>) -> bool {
        match (before, self) {
            (None, next) => next <= Self::FileHead,
            (Some(Self::FileHead | Self::FileData), next) => next >= Self::FileHead,
            (Some(before), next) => next >= before && next != Self::FileData,
        }
    }
}

/// The header of a snapshot file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotHeader {
    /// The group.
    pub group: GroupId,
    /// The group's epoch.
    pub epoch: GroupEpoch,
    /// The log position and the membership, which includes the config change ID.
    pub meta: SnapshotMeta,
    /// Bytes of the session table, which comes before the state machine's own bytes.
    pub session_bytes: u64,
    /// The kind of state machine that wrote the snapshot.
    pub kind: MachineKind,
    /// How blocks are compressed.
    pub compression: Compression,
    /// Whether the file holds state.
    pub content: Content,
    /// The last command that an on-disk state machine had applied. The state machine's storage must contain this
    /// command to resume from a metadata-only snapshot. Zero for in-memory state machines.
    pub last_command: Index,
}

/// A decoded header.
#[derive(Clone, Debug)]
pub(crate) struct ParsedHeader {
    pub(crate) header: SnapshotHeader,
    pub(crate) layout: Layout,
}

/// The header values needed to encode and verify blocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Layout {
    /// Bytes of the header with its checksum.
    pub(crate) header_bytes: usize,
    pub(crate) header_crc: u32,
    /// Largest payload of a block.
    pub(crate) block_bytes: usize,
    pub(crate) compression: Compression,
}

/// The end of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    pub(crate) blocks: u64,
    /// The total size of all payloads after decompression, in bytes.
    pub(crate) raw_bytes: u64,
    /// The total size of all payloads as stored in the file, in bytes.
    pub(crate) stored_bytes: u64,
    /// Checksum of the header and of the headers of all blocks.
    pub(crate) whole_crc: u32,
}

/// The size of a snapshot file that has only a header, which encodes `meta`, and a footer, but neither state nor
/// cursors.
pub fn empty_file_bytes(meta: &SnapshotMeta) -> u64 {
    (PREFIX_BYTES + FIXED_BODY_BYTES + meta.membership.encode().len() + CRC_BYTES + FOOTER_BYTES) as u64
}

pub(crate) fn encode_header(header: &SnapshotHeader, block_bytes: usize) -> Result<(Vec<u8>, Layout), SnapshotError> {
    let membership = header.meta.membership.encode();
    let body_bytes = FIXED_BODY_BYTES + membership.len();
    let header_bytes = PREFIX_BYTES + body_bytes + CRC_BYTES;
    if header_bytes > HEADER_BYTES_MAX {
        return Err(SnapshotError::corrupt(format!("header of {header_bytes} bytes, the limit is {HEADER_BYTES_MAX}")));
    }
    let mut out = Vec::with_capacity(header_bytes);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&0u16.to_le_bytes());
    out.extend_from_slice(&(body_bytes as u32).to_le_bytes());
    let meta = &header.meta;
    for word in [
        header.group.0,
        header.epoch.0,
        meta.pos.index.0,
        meta.pos.term.0,
        meta.membership.change_id.0,
        header.session_bytes,
    ] {
        out.extend_from_slice(&word.to_le_bytes());
    }
    out.extend_from_slice(&[header.kind as u8, header.compression as u8, header.content as u8, 0]);
    out.extend_from_slice(&(block_bytes as u32).to_le_bytes());
    out.extend_from_slice(&header.last_command.0.to_le_bytes());
    out.extend_from_slice(&(membership.len() as u32).to_le_bytes());
    out.extend_from_slice(&membership);
    let header_crc = crc32c(&out);
    out.extend_from_slice(&header_crc.to_le_bytes());
    assert_eq!(out.len(), header_bytes, "the header's length was computed from its parts");
    Ok((out, Layout { header_bytes, header_crc, block_bytes, compression: header.compression }))
}

/// Reads the header's length from its prefix. The length field and the trailing checksum are the same in every version.
/// The other prefix fields are trusted only after the checksum has been verified.
pub(crate) fn header_bytes(prefix: &[u8; PREFIX_BYTES]) -> Result<usize, SnapshotError> {
    if prefix[..8] != MAGIC {
        return Err(SnapshotError::corrupt("bad magic number"));
    }
    let bytes = PREFIX_BYTES + u32_at(prefix, 12) as usize + CRC_BYTES;
    if !(PREFIX_BYTES + FIXED_BODY_BYTES + CRC_BYTES..=HEADER_BYTES_MAX).contains(&bytes) {
        return Err(SnapshotError::corrupt(format!("header of {bytes} bytes, the limit is {HEADER_BYTES_MAX}")));
    }
    Ok(bytes)
}

/// Rejects files from a newer format. Such files are not corrupt and must be kept for a build that can read them. Call
/// this only after verifying the checksum, so that a flipped bit counts as corruption. The replica then falls back to
/// an older snapshot or the leader's snapshot.
fn check_version(header: &[u8]) -> Result<(), SnapshotError> {
    let (version, flags) = (u16_at(header, 8), u16_at(header, 10));
    if version != VERSION {
        let (found, supported) = (version.into(), VERSION.into());
        return Err(SnapshotError::Unsupported { what: "format version", found, supported });
    }
    if flags != 0 {
        return Err(SnapshotError::Unsupported { what: "flags", found: flags.into(), supported: 0 });
    }
    Ok(())
}

/// Decodes a header of the length returned by [`header_bytes`].
pub(crate) fn decode_header(bytes: &[u8]) -> Result<ParsedHeader, SnapshotError> {
    let crc_at = bytes.len() - CRC_BYTES;
    let header_crc = crc32c(&bytes[..crc_at]);
    if header_crc != u32_at(bytes, crc_at) {
        return Err(SnapshotError::corrupt("checksum mismatch in the header"));
    }
    check_version(bytes)?;
    let body = &bytes[PREFIX_BYTES..crc_at];
    let (kind, compression, content) = decode_options(&body[48..52])?;
    let block_bytes = u32_at(body, 52) as usize;
    if !(1..=BLOCK_BYTES_MAX).contains(&block_bytes) {
        return Err(SnapshotError::corrupt(format!("blocks of {block_bytes} bytes, the limit is {BLOCK_BYTES_MAX}")));
    }
    if u64_at(body, 40) > SESSION_TABLE_BYTES_MAX {
        return Err(SnapshotError::corrupt("the session table exceeds its size limit"));
    }
    if u32_at(body, 64) as usize != body.len() - FIXED_BODY_BYTES {
        return Err(SnapshotError::corrupt("invalid membership length"));
    }
    let membership = Membership::decode(&body[FIXED_BODY_BYTES..])
        .map_err(|error| SnapshotError::corrupt(format!("membership: {error}")))?;
    if u64_at(body, 32) != membership.change_id.0 {
        return Err(SnapshotError::corrupt("config change id differs from the membership's"));
    }
    let header = SnapshotHeader {
        group: GroupId(u64_at(body, 0)),
        epoch: GroupEpoch(u64_at(body, 8)),
        meta: SnapshotMeta { pos: LogPos::new(Term(u64_at(body, 24)), Index(u64_at(body, 16))), membership },
        session_bytes: u64_at(body, 40),
        kind,
        compression,
        content,
        last_command: Index(u64_at(body, 56)),
    };
    Ok(ParsedHeader { header, layout: Layout { header_bytes: bytes.len(), header_crc, block_bytes, compression } })
}

fn decode_options(bytes: &[u8]) -> Result<(MachineKind, Compression, Content), SnapshotError> {
    let unsupported = |what, found: u8, supported: u8| SnapshotError::Unsupported {
        what,
        found: found.into(),
        supported: supported.into(),
    };
    let kind = match bytes[0] {
        1 => MachineKind::Exclusive,
        2 => MachineKind::Concurrent,
        3 => MachineKind::OnDisk,
        found => return Err(unsupported("state machine kind", found, 3)),
    };
    let compression = match bytes[1] {
        0 => Compression::None,
        1 => Compression::Lz4,
        2 => Compression::Zstd,
        found => return Err(unsupported("compression", found, 2)),
    };
    let content = match bytes[2] {
        0 => Content::Full,
        1 => Content::Metadata,
        2 => Content::Witness,
        found => return Err(unsupported("content", found, 2)),
    };
    if bytes[3] == 0 { Ok((kind, compression, content)) } else { Err(unsupported("option", bytes[3], 0)) }
}

/// The header of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockHeader {
    /// The size of the payload as stored in the file, in bytes.
    pub(crate) stored: u32,
    /// The size of the payload after decompression, in bytes.
    pub(crate) raw: u32,
    pub(crate) section: Section,
    pub(crate) crc: u32,
}

impl BlockHeader {
    /// The header of the block with this number, whose payload in the file is `stored`.
    pub(crate) fn of(
        layout: &Layout,
        number: u64,
        section: Section,
        raw: usize,
        stored: &[u8],
    ) -> [u8; BLOCK_HEADER_BYTES] {
        let mut out = [0; BLOCK_HEADER_BYTES];
        out[..4].copy_from_slice(&(stored.len() as u32).to_le_bytes());
        out[4..8].copy_from_slice(&(raw as u32).to_le_bytes());
        out[8] = section as u8;
        let crc = crc32c_append(block_seed(layout, number, &out), stored);
        out[12..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a block header, and makes the checks that do not need the payload.
    pub(crate) fn decode(
        layout: &Layout,
        number: u64,
        before: Option<Section>,
        bytes: &[u8; BLOCK_HEADER_BYTES],
    ) -> Result<Self, SnapshotError> {
        let (stored, raw) = (u32_at(bytes, 0), u32_at(bytes, 4));
        // Bound the decompressed size before allocating.
        let is_packed = stored != raw;
        if raw as usize > layout.block_bytes || stored > raw || stored == 0 {
            return Err(SnapshotError::corrupt(format!("invalid length of block {number}")));
        }
        if is_packed && layout.compression == Compression::None {
            return Err(SnapshotError::corrupt(format!("block {number} is compressed in an uncompressed file")));
        }
        let section = Section::from_u8(bytes[8]).filter(|s| s.may_follow(before) && bytes[9..12] == [0; 3]);
        let section = section.ok_or_else(|| SnapshotError::corrupt(format!("invalid section in block {number}")))?;
        Ok(Self { stored, raw, section, crc: u32_at(bytes, 12) })
    }

    pub(crate) fn is_packed(&self) -> bool {
        self.stored != self.raw
    }
}

/// The initial value of a block's checksum, derived from its file, position and header.
pub(crate) fn block_seed(layout: &Layout, number: u64, header: &[u8; BLOCK_HEADER_BYTES]) -> u32 {
    let mut place = [0; 24];
    place[..4].copy_from_slice(&layout.header_crc.to_le_bytes());
    place[4..12].copy_from_slice(&number.to_le_bytes());
    place[12..].copy_from_slice(&header[..12]);
    crc32c(&place)
}

impl Footer {
    /// The footer of a file that has no blocks yet.
    pub(crate) fn begin(layout: &Layout) -> Self {
        Self { blocks: 0, raw_bytes: 0, stored_bytes: 0, whole_crc: crc32c(&layout.header_crc.to_le_bytes()) }
    }

    /// Adds a block to the footer's totals and checksum, given the block's header.
    pub(crate) fn add(&mut self, header: &[u8; BLOCK_HEADER_BYTES]) {
        self.blocks += 1;
        self.stored_bytes += u64::from(u32_at(header, 0));
        self.raw_bytes += u64::from(u32_at(header, 4));
        self.whole_crc = crc32c_append(self.whole_crc, header);
    }

    pub(crate) fn encode(&self, layout: &Layout) -> [u8; FOOTER_BYTES] {
        let mut out = [0; FOOTER_BYTES];
        out[8..16].copy_from_slice(&self.blocks.to_le_bytes());
        out[16..24].copy_from_slice(&self.raw_bytes.to_le_bytes());
        out[24..32].copy_from_slice(&self.stored_bytes.to_le_bytes());
        out[32..36].copy_from_slice(&self.whole_crc.to_le_bytes());
        out[36..].copy_from_slice(&END_MAGIC);
        let crc = footer_crc(layout, &out);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub(crate) fn decode(layout: &Layout, bytes: &[u8; FOOTER_BYTES]) -> Result<Self, SnapshotError> {
        if u32_at(bytes, 0) != 0 || bytes[36..] != END_MAGIC || u32_at(bytes, 4) != footer_crc(layout, bytes) {
            return Err(SnapshotError::corrupt("missing or invalid footer; the file may be truncated"));
        }
        Ok(Self {
            blocks: u64_at(bytes, 8),
            raw_bytes: u64_at(bytes, 16),
            stored_bytes: u64_at(bytes, 24),
            whole_crc: u32_at(bytes, 32),
        })
    }

    /// The length of the whole file; `None` for counts that no file can have.
    pub(crate) fn file_bytes(&self, layout: &Layout) -> Option<u64> {
        self.blocks
            .checked_mul(BLOCK_HEADER_BYTES as u64)?
            .checked_add(self.stored_bytes)?
            .checked_add((layout.header_bytes + FOOTER_BYTES) as u64)
    }
}

fn footer_crc(layout: &Layout, footer: &[u8; FOOTER_BYTES]) -> u32 {
    let crc = crc32c_append(crc32c(&layout.header_crc.to_le_bytes()), &footer[..4]);
    crc32c_append(crc, &footer[8..])
}

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes([bytes[at], bytes[at + 1]])
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
