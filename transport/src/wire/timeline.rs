//! The frames of hosts that a restore has put on a new timeline. A *seal* is a header that adds the sender's timeline
//! to any other frame. A *statement* is a frame in which a host describes its timeline.
//!
//! A frame without a seal belongs to timeline zero. A seal is sent as a separate buffer before the frame's other parts,
//! so that sealing copies nothing. The transport's checksum then covers only the seal, so the seal carries the checksum
//! of the next part.

use super::{BODY_SEALED, BODY_STATEMENT, Fields, Parts, WIRE_VERSION, WireError};
use bytes::{BufMut, Bytes};

/// The size of a seal: kind, version, zero (2), length of the checksummed part (4), its checksum (4), zero (4),
/// timeline (8), zero (8).
const SEAL_BYTES: usize = 32;
/// The most bytes of a statement: enough for 100,000 hosts.
pub const STATEMENT_BYTES_MAX: usize = 2 << 20;

/// The contents of a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Opened {
    /// Any other frame, and the timeline of its sender.
    Frame(u64, Bytes),
    /// What a host says about its timeline.
    Statement(Bytes),
}

/// Returns the frame `parts`, preceded by a header (the *seal*) that names the sender's `timeline`.
pub fn seal(timeline: u64, parts: &[Bytes]) -> Parts {
    let checked = parts.first().map_or(&[][..], |first| &first[..]);
    let mut seal = Vec::with_capacity(SEAL_BYTES);
    seal.put_slice(&[BODY_SEALED, WIRE_VERSION, 0, 0]);
    [checked.len() as u32, crc32fast::hash(checked), 0].into_iter().for_each(|field| seal.put_u32_le(field));
    [timeline, 0].into_iter().for_each(|field| seal.put_u64_le(field));
    std::iter::once(seal.into()).chain(parts.iter().cloned()).collect()
}

/// Encodes a host's statement about its timeline as a frame.
pub fn statement(body: &[u8]) -> Bytes {
    [&[BODY_STATEMENT, WIRE_VERSION], body].concat().into()
}

/// Removes and verifies the frame's timeline header (its *seal*), if it has one.
///
/// # Errors
/// If a seal or a statement is truncated, oversized, corrupt or of another version.
pub fn open(frame: Bytes) -> Result<Opened, WireError> {
    let Some(&kind @ (BODY_SEALED | BODY_STATEMENT)) = frame.first() else { return Ok(Opened::Frame(0, frame)) };
    let mut fields = Fields(&frame[1..]);
    match fields.u8()? {
        WIRE_VERSION => {}
        found => return Err(WireError::Version { found }),
    }
    if kind == BODY_STATEMENT {
        let fits = fields.0.len() <= STATEMENT_BYTES_MAX;
        return fits.then(|| Opened::Statement(frame.slice(2..))).ok_or(WireError::Malformed("oversized statement"));
    }
    let (_, checked, sum, _) = (fields.u16()?, fields.u32()?, fields.u32()?, fields.u32()?);
    let (timeline, _) = (fields.u64()?, fields.u64()?);
    if crc32fast::hash(fields.take(checked as usize)?) != sum {
        return Err(WireError::Malformed("checksum mismatch in a sealed frame"));
    }
    Ok(Opened::Frame(timeline, frame.slice(SEAL_BYTES..)))
}

/// Returns the frame without its timeline header, for code that only observes traffic. Returns `None` for a timeline
/// statement or a corrupt header.
pub fn unsealed(frame: Bytes) -> Option<Bytes> {
    match open(frame) {
        Ok(Opened::Frame(_, frame)) => Some(frame),
        Ok(Opened::Statement(_)) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seal_names_the_timeline_and_protects_the_first_part() {
        let sealed = seal(9, &["head".into(), "tail".into()]).concat();
        assert_eq!(open(sealed.clone().into()), Ok(Opened::Frame(9, "headtail".into())));
        assert_eq!(open("head".into()), Ok(Opened::Frame(0, "head".into())));
        assert_eq!(open(statement(b"body")), Ok(Opened::Statement("body".into())));
        let mut damaged = sealed.clone();
        damaged[SEAL_BYTES] ^= 1;
        assert!(open(damaged.into()).is_err());
        (1..SEAL_BYTES + 4).for_each(|len| assert!(open(sealed[..len].to_vec().into()).is_err(), "{len} bytes"));
    }
}
