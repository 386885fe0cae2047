//! The two snapshot formats of a data group. Numbers are little-endian.
//!
//! | Format | Content |
//! | --- | --- |
//! | 1, of release 0.1.0 | The number of pairs in 8 bytes, and the pairs |
//! | 2 | [`MARKER`], the applied index in 8 bytes, a pair of an empty key and the [`Shard`] as postcard, the pairs, [`END`] |
//!
//! A pair is the lengths of key and value in 4 bytes each, the key and the value.

use super::shard::{Scan, Shard, SplitPlan};
use bytes::{Bytes, BytesMut};
use longboat::{Codec, Index, MachineError, Payload, Postcard, Split};
use siphasher::sip::SipHasher13;
use std::hash::Hasher;
use std::io::{self, Read, Write};
use std::ops::ControlFlow;

/// Too large to be a number of pairs. The last letter is the format.
const MARKER: [u8; 8] = *b"KVS2\xff\xff\xff\xff";
/// In place of the lengths of a pair.
pub(super) const END: [u8; 8] = [0xff; 8];
/// The maximum size of a key or value in a snapshot. It exceeds the 15 MiB ceiling of `payload_bytes_max`, so anything
/// that was applied can be recovered.
const ITEM_BYTES_MAX: usize = 16 << 20;

/// Starts a snapshot in format 2.
pub(super) fn write_head(out: &mut dyn Write, applied: Index, shard: &Shard) -> io::Result<()> {
    let mut encoded = BytesMut::new();
    Postcard(shard.clone()).encode(&mut encoded);
    out.write_all(&MARKER)?;
    out.write_all(&applied.0.to_le_bytes())?;
    write_pair(out, &[], &encoded)
}

pub(super) fn write_pair(out: &mut dyn Write, key: &[u8], value: &[u8]) -> io::Result<()> {
    out.write_all(&(key.len() as u32).to_le_bytes())?;
    out.write_all(&(value.len() as u32).to_le_bytes())?;
    out.write_all(key)?;
    out.write_all(value)
}

/// Writes the snapshot from which the child of a split starts.
pub(super) fn write_child(store: &impl Scan, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
    let plan = SplitPlan::decode(split.argument())?;
    let mut keys = 0;
    store.scan(None, |key, _| {
        keys += u64::from(plan.moves(key));
        Ok(ControlFlow::Continue(()))
    })?;
    write_head(out, split.index(), &Shard::child(split.index(), &plan, keys))?;
    store.scan(None, |key, value| {
        if plan.moves(key) {
            write_pair(out, key, value)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(out.write_all(&END)?)
}

/// Hashes the pairs. Hosts of different builds compare this, so neither the function nor its input may ever change.
pub(super) fn hash(store: &impl Scan) -> Option<u64> {
    let mut hasher = SipHasher13::new();
    let scanned = store.scan(None, |key, value| {
        for bytes in [key, value] {
            hasher.write(&(bytes.len() as u64).to_le_bytes());
            hasher.write(bytes);
        }
        Ok(ControlFlow::Continue(()))
    });
    scanned.ok().map(|()| hasher.finish())
}

/// Reads either format, and passes each pair to `put`. Format 1 has no applied index.
pub(super) fn read(
    input: &mut dyn Read,
    mut put: impl FnMut(Bytes, Bytes) -> Result<(), MachineError>,
) -> Result<(Option<Index>, Shard), MachineError> {
    let required = |pair: Option<(Bytes, Bytes)>| pair.ok_or_else(|| MachineError::user("the snapshot ends early"));
    let first = read_word(input)?;
    if first != MARKER {
        let count = u64::from_le_bytes(first);
        for _ in 0..count {
            let (key, value) = required(read_pair(input)?)?;
            put(key, value)?;
        }
        return Ok((None, Shard::unassigned(count)));
    }
    let applied = Index(u64::from_le_bytes(read_word(input)?));
    let (_, encoded) = required(read_pair(input)?)?;
    let Postcard(shard) = Postcard::decode(Payload::borrowed(&encoded)).map_err(MachineError::user)?;
    while let Some((key, value)) = read_pair(input)? {
        put(key, value)?;
    }
    Ok((Some(applied), shard))
}

fn read_word(input: &mut dyn Read) -> io::Result<[u8; 8]> {
    let mut word = [0; 8];
    input.read_exact(&mut word)?;
    Ok(word)
}

fn read_pair(input: &mut dyn Read) -> io::Result<Option<(Bytes, Bytes)>> {
    let lengths = read_word(input)?;
    if lengths == END {
        return Ok(None);
    }
    let lengths = u64::from_le_bytes(lengths);
    Ok(Some((read_bytes(input, lengths as u32)?, read_bytes(input, (lengths >> 32) as u32)?)))
}

fn read_bytes(input: &mut dyn Read, length: u32) -> io::Result<Bytes> {
    let length = length as usize;
    if length > ITEM_BYTES_MAX {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("length {length} is above the limit of {ITEM_BYTES_MAX}"),
        ));
    }
    let mut bytes = vec![0; length];
    input.read_exact(&mut bytes)?;
    Ok(Bytes::from(bytes))
}
