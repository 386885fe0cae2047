//! A block-aligned write buffer, as direct I/O requires.
//!
//! Large buffers use huge pages. A disk transfers physically contiguous ranges, and a megabyte of small pages is 256
//! such ranges. With three concurrent writers, that alone halved disk throughput.

use crate::journal::format::BLOCK;
use longboat_io::heap::{HUGE_PAGE_BYTES, prefer_huge_pages};

/// Writes of at least this size use huge pages, because the kernel looks up every page on every write. Smaller writes
/// span few pages, and a mostly idle host should not hold megabytes for them.
const LARGE_BYTES: usize = 128 << 10;

/// A reusable buffer for the data of one journal write.
#[derive(Debug, Default)]
pub(crate) struct WriteBuffer {
    /// Grows to the largest write so far. Not cleared between writes.
    bytes: Vec<u8>,
    /// Alignment padding at the front.
    skipped: usize,
    /// The length of the current write, in bytes.
    len: usize,
}

impl WriteBuffer {
    /// Returns a buffer of `len` bytes for the next write. The buffer holds stale data, so the caller must fill all of
    /// it.
    pub(crate) fn start(&mut self, len: usize) -> &mut [u8] {
        if self.bytes.capacity() < self.skipped + len || self.bytes.capacity() == 0 {
            self.reallocate(len);
        }
        if self.bytes.len() < self.skipped + len {
            self.bytes.resize(self.skipped + len, 0);
        }
        self.len = len;
        &mut self.bytes[self.skipped..self.skipped + len]
    }

    /// Shortens the current write to its first `len` bytes.
    pub(crate) fn truncate(&mut self, len: usize) {
        assert!(len <= self.len, "cannot truncate to {len} bytes: the buffer holds {}", self.len);
        self.len = len;
    }

    /// Allocates a larger buffer, discarding the contents.
    fn reallocate(&mut self, len: usize) {
        // Free the old buffer first, so that the allocator can reuse it.
        self.bytes = Vec::new();
        if len < LARGE_BYTES {
            self.bytes = Vec::with_capacity(len + BLOCK as usize);
            self.skipped = self.bytes.as_ptr().align_offset(BLOCK as usize);
            return;
        }
        self.bytes = Vec::with_capacity(len.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES);
        prefer_huge_pages(self.bytes.spare_capacity_mut());
        let start = self.bytes.as_ptr();
        // On most systems, such an allocation starts a few bytes into a huge page, after the allocator's header. If the
        // first huge page starts later, the bytes before it are in small pages and are skipped.
        let near = start.align_offset(BLOCK as usize);
        let in_first = (start as usize % HUGE_PAGE_BYTES) < BLOCK as usize;
        self.skipped = if in_first { near } else { start.align_offset(HUGE_PAGE_BYTES) };
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[self.skipped..self.skipped + self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_buffer_stays_aligned() {
        let mut buffer = WriteBuffer::default();
        for len in [1, 5000, 100, 1 << 20, 4096, LARGE_BYTES, 0, 5 << 20, 2 << 20, 6 << 20] {
            let out = buffer.start(len);
            out.iter_mut().enumerate().for_each(|(i, b)| *b = i as u8);
            assert_eq!(buffer.bytes().as_ptr() as usize % BLOCK as usize, 0);
            assert_eq!(buffer.bytes().len(), len);
            assert!(buffer.bytes().iter().enumerate().all(|(i, b)| *b == i as u8));
            buffer.truncate(len / 2);
            assert!(buffer.bytes().iter().enumerate().all(|(i, b)| *b == i as u8));
            assert_eq!(buffer.bytes().len(), len / 2);
        }
    }
}
