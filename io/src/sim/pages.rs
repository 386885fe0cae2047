//! A sparse, copy-on-write byte array. Zero pages take no memory.

use std::ops::Range;
use std::sync::Arc;

/// The page size, which is the unit in which the kernel copies a write.
pub(super) const PAGE_BYTES: usize = 4096;

type Page = [u8; PAGE_BYTES];

/// The bytes of a file. Invariant: the last page is zero beyond `len`.
#[derive(Clone, Debug, Default)]
pub(super) struct Pages {
    len: usize,
    /// `None` for a page of zeros.
    pages: Vec<Option<Arc<Page>>>,
}

/// Splits a byte range by page. Yields the page number, the range within the page, and the offset within `bytes`.
fn parts(bytes: Range<usize>) -> impl Iterator<Item = (usize, Range<usize>, usize)> {
    let end = if bytes.is_empty() { 0 } else { bytes.end.div_ceil(PAGE_BYTES) };
    (bytes.start / PAGE_BYTES..end).map(move |page| {
        let first = page * PAGE_BYTES;
        let (start, end) = (bytes.start.max(first), bytes.end.min(first + PAGE_BYTES));
        (page, start - first..end - first, start - bytes.start)
    })
}

impl Pages {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Extends the array with zeros to at least `len`.
    pub(super) fn grow(&mut self, len: usize) {
        if len > self.len {
            self.len = len;
            self.pages.resize(len.div_ceil(PAGE_BYTES), None);
        }
    }

    /// Writes at `offset`, extending the array if needed.
    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        self.grow(offset + bytes.len());
        for (page, part, before) in parts(offset..offset + bytes.len()) {
            let new = &bytes[before..before + part.len()];
            let is_zero = || new.iter().all(|byte| *byte == 0);
            match (&mut self.pages[page], <&Page>::try_from(new)) {
                (None, _) if is_zero() => {}
                // The whole page is overwritten, so a shared page need not be copied first.
                (page, Ok(whole)) => match page.as_mut().and_then(Arc::get_mut) {
                    Some(own) => own.copy_from_slice(whole),
                    None => *page = Some(Arc::new(*whole)),
                },
                (page, Err(_)) => {
                    let page = page.get_or_insert_with(|| Arc::new([0; PAGE_BYTES]));
                    Arc::make_mut(page)[part].copy_from_slice(new);
                }
            }
        }
    }

    /// Fills `into` from `offset`. Returns false if the range extends past the end.
    pub(super) fn read(&self, offset: usize, into: &mut [u8]) -> bool {
        let Some(end) = offset.checked_add(into.len()).filter(|end| *end <= self.len) else { return false };
        for (page, part, before) in parts(offset..end) {
            let into = &mut into[before..before + part.len()];
            match &self.pages[page] {
                Some(page) => into.copy_from_slice(&page[part]),
                None => into.fill(0),
            }
        }
        true
    }

    /// Writes zeros.
    pub(super) fn clear(&mut self, bytes: Range<usize>) {
        if bytes.is_empty() {
            return;
        }
        self.grow(bytes.end);
        for (page, part, _) in parts(bytes) {
            let page = &mut self.pages[page];
            if part.len() == PAGE_BYTES {
                *page = None;
            } else if let Some(page) = page {
                Arc::make_mut(page)[part].fill(0);
            }
        }
    }

    /// Copies a range from `from`, up to the length of `from`.
    pub(super) fn take_over(&mut self, from: &Self, bytes: Range<usize>) {
        let end = bytes.end.min(from.len);
        if bytes.start >= end {
            return;
        }
        self.grow(end);
        let ends_alike = end == from.len && end == self.len;
        for (page, part, _) in parts(bytes.start..end) {
            let reaches = part.end == PAGE_BYTES || (ends_alike && page + 1 == self.pages.len());
            match (&mut self.pages[page], &from.pages[page]) {
                (own, new) if part.start == 0 && reaches => own.clone_from(new),
                (None, None) => {}
                (Some(own), None) => Arc::make_mut(own)[part].fill(0),
                (own, Some(new)) => {
                    let own = own.get_or_insert_with(|| Arc::new([0; PAGE_BYTES]));
                    Arc::make_mut(own)[part.clone()].copy_from_slice(&new[part]);
                }
            }
        }
    }

    /// Shares the pages that cover `bytes`. In the result, the range starts at `bytes.start % PAGE_BYTES`.
    pub(super) fn share(&self, bytes: Range<usize>) -> Self {
        let pages = self.pages.get(bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES).min(self.pages.len()));
        let pages = pages.unwrap_or_default().to_vec();
        Self { len: PAGE_BYTES * pages.len(), pages }
    }

    pub(super) fn to_vec(&self) -> Vec<u8> {
        self.range(0..self.len)
    }

    /// Copies a range, padded with zeros past the end.
    pub(super) fn range(&self, bytes: Range<usize>) -> Vec<u8> {
        let mut taken = vec![0; bytes.len()];
        let there = bytes.end.min(self.len).saturating_sub(bytes.start);
        if there > 0 {
            self.read(bytes.start, &mut taken[..there]);
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_behave_like_a_byte_vector() {
        let mut rng = longboat_raft::Rng::new(7);
        let mut draw = |below: usize| rng.below(below as u64) as usize;
        let (mut pages, mut rows) = ([Pages::default(), Pages::default()], [Vec::new(), Vec::new()]);
        for round in 0..3000 {
            let (one, start, len) =
                (draw(2), draw(5 * PAGE_BYTES), [draw(40), draw(3 * PAGE_BYTES), PAGE_BYTES][draw(3)]);
            let end = start + len;
            let row: &mut Vec<u8> = &mut rows[one];
            let grown = if len == 0 { row.len() } else { row.len().max(end) };
            match draw(4) {
                0 | 1 => {
                    let bytes = vec![(round % 3) as u8; len];
                    pages[one].write(start, &bytes);
                    row.resize(grown, 0);
                    row.splice(start.min(grown)..end.min(grown), bytes);
                }
                2 => {
                    pages[one].clear(start..end);
                    row.resize(grown, 0);
                    row[start.min(grown)..end.min(grown)].fill(0);
                }
                _ => {
                    let from = rows[1 - one].clone();
                    let other = pages[1 - one].clone();
                    pages[one].take_over(&other, start..end);
                    let end = end.min(from.len());
                    if start < end {
                        let row = &mut rows[one];
                        row.resize(row.len().max(end), 0);
                        row[start..end].copy_from_slice(&from[start..end]);
                    }
                }
            }
            for (pages, row) in pages.iter().zip(&rows) {
                assert!(pages.to_vec() == *row, "round {round}");
            }
            let range = start..end + 10;
            let mut there = rows[one].get(start..range.end.min(rows[one].len())).unwrap_or_default().to_vec();
            there.resize(range.len(), 0);
            assert!(pages[one].range(range) == there);
        }
        assert!(!pages[0].read(pages[0].len() - 1, &mut [0; 2]), "a read past the end must fail");
    }

    #[test]
    fn zeros_take_no_memory_and_copies_share() {
        let mut pages = Pages::default();
        pages.grow(10 * PAGE_BYTES);
        pages.write(0, &vec![0; 5 * PAGE_BYTES]);
        assert!(pages.pages.iter().all(Option::is_none));
        pages.write(PAGE_BYTES, &vec![1; PAGE_BYTES]);
        let mut copy = Pages::default();
        copy.take_over(&pages, 0..pages.len());
        let shares = |a: &Pages, b: &Pages| {
            Arc::ptr_eq(a.pages[1].as_ref().expect("written"), b.pages[1].as_ref().expect("written"))
        };
        assert!(shares(&pages, &copy));
        copy.write(PAGE_BYTES + 1, &[2]);
        assert!(!shares(&pages, &copy));
        assert_eq!(pages.range(PAGE_BYTES..PAGE_BYTES + 2), [1, 1]);
    }
}
