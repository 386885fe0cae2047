//! The format of a range's snapshot: its descriptor and its rows, without their prefix. See `docs/internals/ranges.md`.

use crate::model::codec::decode;
use crate::model::descriptor::Descriptor;
use crate::model::rows::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::model::span::Span;
use crate::model::store::Row;
use longboat::Index;
use serde::{Deserialize, Serialize};
use std::io::{self, Read, Write};

pub(crate) const MAGIC: [u8; 8] = *b"LBRANGE1";
/// The marker that follows the last row, in place of a key's length.
pub(crate) const END: u32 = u32::MAX;
const HEADER_BYTES_MAX: usize = 1 << 20;

#[derive(Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) space: String,
    pub(crate) descriptor: Descriptor,
    pub(crate) applied: Index,
}

/// Reads what precedes the rows, and returns their span. A group that has applied nothing has no span.
pub(crate) fn read_span(input: &mut dyn Read, space: &str) -> io::Result<Option<Span>> {
    Ok(read_header(input, space)?.map(|header| header.descriptor.span))
}

/// Returns `None` after the last row.
pub(crate) fn read_row(input: &mut dyn Read) -> io::Result<Option<Row>> {
    let Some(key) = read_field(input, KEY_BYTES_MAX)? else { return Ok(None) };
    Ok(Some((key, read_field(input, VALUE_BYTES_MAX)?.ok_or_else(|| invalid("a key has no value"))?)))
}

pub(crate) fn read_header(input: &mut dyn Read, space: &str) -> io::Result<Option<Header>> {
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

pub(crate) fn write_field(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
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

pub(crate) fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("invalid snapshot: {problem}"))
}
