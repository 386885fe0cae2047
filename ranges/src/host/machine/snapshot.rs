//! Saves and loads a range's [snapshot](crate::model::snapshot).
//!
//! Invariant: a snapshot is loaded under a new prefix, so the old state stays intact until one batch replaces it.

use super::Space;
use crate::host::store::{Progress, Size, Storage, StoredRange};
use crate::model::codec::encode;
use crate::model::snapshot::{END, Header, MAGIC, invalid, read_header, read_row, write_field};
use crate::model::span::Span;
use crate::model::store::{Order, Prefix, ReadStore};
use longboat::{GroupId, Index, SavePart};
use std::io::{self, Read, Write};

const PART_BYTES: usize = 256 << 10;
/// The bytes of rows that are buffered in memory while a snapshot is loaded. This is also the size of the files that
/// RocksDB ingests.
const LOAD_BYTES: usize = 16 << 20;
/// The estimated memory overhead of a buffered row, besides its key and value.
const ROW_BYTES: usize = 64;

/// A range at one index, and how much of it has been saved.
pub(crate) struct View {
    store: Box<dyn ReadStore>,
    /// `None` once the header is written.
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

/// Durably replaces the state of `group`, and returns the new state.
pub(super) fn recover(
    space: &Space,
    group: GroupId,
    input: &mut dyn Read,
) -> io::Result<Option<(StoredRange, Progress)>> {
    let state = read_header(input, &space.name)?.map(|Header { space: name, descriptor, applied }| {
        let (storage, prefix) = (&space.storage, space.storage.new_prefix());
        // If the rows cannot be discarded now, they are discarded when the store next opens.
        let bytes = load(storage, prefix, &descriptor.span, input).inspect_err(|_| drop(storage.discard(prefix)))?;
        let range = StoredRange { space: name, descriptor, prefix, size: Some(Size { bytes, written: 0 }) };
        io::Result::Ok((range, Progress { applied, written: 0 }))
    });
    let state = state.transpose()?;
    space.storage.replace(group, state.clone())?;
    space.storage.sync().map(|()| state)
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
