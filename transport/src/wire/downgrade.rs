//! Rewrites a frame for a peer at feature level 0, which would read a fingerprint as part of the epoch.

use super::*;
use bytes::Bytes;

/// The offset of the history in a record and in a chunk.
const HISTORY_AT: usize = 16;
/// The offset of the history in a packed commit.
const COMMIT_HISTORY_AT: usize = 8;

/// Returns a frame that this build encoded without its fingerprints, or `None` if level 0 has no such frame.
pub(crate) fn to_level_zero(parts: &[Bytes]) -> Option<Parts> {
    let mut head = parts.first()?.to_vec();
    match head[..] {
        [BODY_MESSAGES, ..] => clear_records(head.get_mut(BODY_HEADER_BYTES..)?)?,
        [BODY_CHUNK, ..] => clear(&mut head, HISTORY_AT)?,
        [BODY_HOST, _, kind, ..] if kind > host::LEVEL_ZERO_KIND_MAX => return None,
        [BODY_CALLS, ..] => return None,
        _ => {}
    }
    Some(std::iter::once(head.into()).chain(parts[1..].iter().cloned()).collect())
}

fn clear_records(mut records: &mut [u8]) -> Option<()> {
    while let Some(&kind) = records.first() {
        let length = Fields(records.get(4..)?).u32().ok()? as usize;
        let end = if kind == kind::COMMITS {
            let start = |commit| COMMITS_HEADER_BYTES + commit * COMMIT_BYTES;
            (0..length).try_for_each(|commit| clear(records, start(commit) + COMMIT_HISTORY_AT))?;
            start(length)
        } else {
            clear(records, HISTORY_AT)?;
            RECORD_HEADER_BYTES + length
        };
        records = records.get_mut(end..)?;
    }
    Some(())
}

/// Keeps the epoch, which is the first two bytes of a history.
fn clear(bytes: &mut [u8], history_at: usize) -> Option<()> {
    bytes.get_mut(history_at + 2..history_at + 8).map(|fingerprint| fingerprint.fill(0))
}
