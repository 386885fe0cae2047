//! `Page`: the answer to a scan of one range.

use crate::model::codec::{Blob, encode, encode_inline};
use crate::model::span::Span;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// The size at which a page of a scan or the answers to a batch end.
pub(crate) const PAGE_BYTES: usize = 1 << 20;
/// The most memory that a page reserves for the rows that it may get.
const RESERVED_BYTES_MAX: usize = 128 << 10;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Page {
    pub(crate) rows: Vec<(Blob, Blob)>,
    /// What is left of the span, in this range and in other ranges.
    pub(crate) rest: Option<Span>,
}

/// Encodes a [`Page`] from borrowed rows, so that each row is copied once.
pub(crate) struct PageWriter {
    /// The encoded page. It begins with `rows_max` as the row count, which `finish` replaces with the actual count.
    encoded: Vec<u8>,
    rows: usize,
    rows_max: usize,
}

impl PageWriter {
    pub(crate) fn new(rows_max: usize) -> Self {
        Self { encoded: encode(&rows_max), rows: 0, rows_max }
    }

    /// Breaks once the page is full.
    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) -> ControlFlow<()> {
        if self.rows == 0 {
            // The estimate has a margin for the lengths, and for the rest of the span.
            let row_bytes = key.len() + value.len() + 8;
            self.encoded.reserve(row_bytes.saturating_mul(self.rows_max).min(RESERVED_BYTES_MAX) + 2 * key.len());
        }
        for field in [key, value] {
            self.encoded.extend_from_slice(&encode_inline(&field.len()).expect("it is a number"));
            self.encoded.extend_from_slice(field);
        }
        self.rows += 1;
        let is_full = self.rows >= self.rows_max || self.encoded.len() >= PAGE_BYTES;
        if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    pub(crate) fn finish(mut self, rest: Option<Span>) -> Vec<u8> {
        self.encoded.splice(..encode(&self.rows_max).len(), encode(&self.rows));
        self.encoded.extend(encode(&rest));
        self.encoded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_writer_gives_the_encoding_of_a_page() {
        for (count, rows_max, rest) in [(0, 1, None), (1, 0, None), (3, 1_000, Some(Span::key("z"))), (200, 200, None)]
        {
            let rows = Vec::from_iter((0..count).map(|row| (Blob(vec![1; row]), Blob(vec![2; 3 * row]))));
            let mut writer = PageWriter::new(rows_max);
            let is_full = rows.iter().any(|(Blob(key), Blob(value))| writer.push(key, value).is_break());
            assert_eq!(is_full, count >= rows_max);
            assert_eq!(writer.finish(rest.clone()), encode(&Page { rows, rest }));
        }
    }
}
