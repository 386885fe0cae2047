//! A range's snapshot: its descriptor and its rows, without their prefix. See `docs/internals/ranges.md`.
//!
//! Invariant: a snapshot is loaded under a new prefix, so the old state stays intact until one batch replaces it.

use super::{KEY_BYTES_MAX, Space, VALUE_BYTES_MAX};
use crate::codec::{decode, encode};
use crate::descriptor::Descriptor;
use crate::span::Span;
use crate::store::{Order, Prefix, Progress, ReadStore, Row, Size, Storage, StoredRange};
use longboat::{GroupId, Index, SavePart};
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};

const MAGIC: [u8; 8] = *b"LBRANGE1";
/// In place of a key's length, after the last row.
const END: u32 = u32::MAX;
const HEADER_BYTES_MAX: usize = 1 << 20;
const PART_BYTES: usize = 256 << 10;
/// The rows that a recovery holds in memory, and so the size of the files that it ingests.
const LOAD_BYTES: usize = 16 << 20;
/// What a row in memory counts besides its key and value.
const ROW_BYTES: usize = 64;

#[derive(Serialize, Deserialize)]
struct Header {
    space: String,
    descriptor: Descriptor,
    applied: Index,
}

/// A range at one index, and how much of it has been saved.
pub(crate) struct View {
    store: Box<dyn ReadStore>,
    /// `None` once it is written.
    header: Option<Vec<u8>>,
    /// `None` for a group that has applied nothing.
    rest: Option<(Prefix, Span)>,
}

impl View {
    pub(super) fn new(store: Box<dyn ReadStore>, range: Option<&StoredRange>, applied: Index) -> Self {
        let header =
            range.map(|range| Header { space: range.space.clone(), descriptor: range.descriptor.clone(), applied });
        let rest = range.map(|range| (range.prefix, range.descriptor.span.clone()));
        Self { store, header: Some(encode(&header)), rest }
    }

    pub(super) fn save_part(&mut self, out: &mut dyn Write) -> io::Result<SavePart> {
        if let Some(header) = self.header.take() {
            out.write_all(&MAGIC)?;
            write_field(out, &header)?;
        }
        if let Some((prefix, rest)) = &mut self.rest {
            let mut bytes = 0;
            for row in prefix.scan(&*self.store, rest, Order::Bulk) {
                let (key, value) = row?;
                write_field(out, &key)?;
                write_field(out, &value)?;
                bytes += key.len() + value.len() + 2 * size_of::<u32>();
                if bytes >= PART_BYTES {
                    *rest = rest.after(&key);
                    return Ok(SavePart::More);
                }
            }
        }
        out.write_all(&END.to_le_bytes()).map(|()| SavePart::Done)
    }
}

/// Durably replaces the state of `group`, and returns it.
pub(super) fn recover(
    space: &Space,
    group: GroupId,
    input: &mut dyn Read,
) -> io::Result<Option<(StoredRange, Progress)>> {
    let state = read_header(input, &space.name)?.map(|Header { space: name, descriptor, applied }| {
        let (storage, prefix) = (&space.storage, space.storage.new_prefix());
        // If the rows cannot be discarded now, the next opening does it.
        let bytes = load(storage, prefix, &descriptor.span, input).inspect_err(|_| drop(storage.discard(prefix)))?;
        let range = StoredRange { space: name, descriptor, prefix, size: Some(Size { bytes, written: 0 }) };
        io::Result::Ok((range, Progress { applied, written: 0 }))
    });
    let state = state.transpose()?;
    space.storage.replace(group, state.clone())?;
    space.storage.sync().map(|()| state)
}

/// Reads what precedes the rows, and returns their span. A group that has applied nothing has none.
pub(crate) fn read_span(input: &mut dyn Read, space: &str) -> io::Result<Option<Span>> {
    Ok(read_header(input, space)?.map(|header| header.descriptor.span))
}

/// Returns `None` after the last row.
pub(crate) fn read_row(input: &mut dyn Read) -> io::Result<Option<Row>> {
    let Some(key) = read_field(input, KEY_BYTES_MAX)? else { return Ok(None) };
    Ok(Some((key, read_field(input, VALUE_BYTES_MAX)?.ok_or_else(|| invalid("a key has no value"))?)))
}

fn read_header(input: &mut dyn Read, space: &str) -> io::Result<Option<Header>> {
    let mut magic = [0; MAGIC.len()];
    input.read_exact(&mut magic)?;
    if magic != MAGIC {
        return Err(invalid("it is not that of a range, or a later release has written it"));
    }
    let header = read_field(input, HEADER_BYTES_MAX)?.ok_or_else(|| invalid("it has no header"))?;
    match decode::<Option<Header>>(&header).map_err(|error| invalid(&error.detail))? {
        Some(header) if header.space != space => Err(invalid(&format!("it is of the key space {:?}", header.space))),
        header => Ok(header),
    }
}

/// Returns the size of the rows.
fn load(storage: &Storage, prefix: Prefix, span: &Span, input: &mut dyn Read) -> io::Result<u64> {
    let (mut rest, mut rows, mut held, mut bytes) = (span.clone(), Vec::<(Vec<u8>, Vec<u8>)>::new(), 0, 0);
    while let Some((key, value)) = read_row(input)? {
        if !rest.contains(&key) || rows.last().is_some_and(|(last, _)| *last >= key) {
            return Err(invalid("its keys are out of order, or outside its span"));
        }
        bytes += (key.len() + value.len()) as u64;
        held += key.len() + value.len() + ROW_BYTES;
        let is_full = held >= LOAD_BYTES;
        if is_full {
            (rest, held) = (rest.after(&key), 0);
        }
        rows.push((key, value));
        if is_full {
            storage.load(prefix, std::mem::take(&mut rows))?;
        }
    }
    storage.load(prefix, rows).map(|()| bytes)
}

fn write_field(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    out.write_all(&(bytes.len() as u32).to_le_bytes())?;
    out.write_all(bytes)
}

/// Returns `None` at the end of the rows.
fn read_field(input: &mut dyn Read, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; size_of::<u32>()];
    input.read_exact(&mut length)?;
    match u32::from_le_bytes(length) {
        END => Ok(None),
        length if length as usize > bytes_max => Err(invalid(&format!("a field has {length} bytes"))),
        length => {
            let mut field = vec![0; length as usize];
            input.read_exact(&mut field).map(|()| Some(field))
        }
    }
}

fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid snapshot: {problem}"))
}
