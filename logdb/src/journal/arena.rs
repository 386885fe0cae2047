//! A compressed arena that holds the finished parts of group summaries until the footer is written.
//!
//! In a new store the arena contains the bootstrap record of most groups: about 200 bytes, similar between groups and
//! not read before the footer. Compressing them in blocks keeps the memory cost of a quiesced group low. Each item
//! links to the previous item of its group.
//!
//! Invariant: a chain (one group's linked list of items) returns exactly the items pushed to it, in order. The bytes
//! are opaque to this module.

use lz4_flex::block::{compress, decompress};

/// Uncompressed block size: large enough to find repetition, small enough not to stall the log writer.
const BLOCK_BYTES: usize = 32 << 10;
/// Item header: the link to the previous item, and the length.
const HEAD_BYTES: usize = 8;

/// The offset of a chain's newest item plus one; zero for an empty chain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Chain(u32);

/// Storage for the items of many chains.
#[derive(Debug, Default)]
pub(crate) struct Arena {
    /// The compressed blocks in order, each with its uncompressed length.
    blocks: Vec<(usize, Box<[u8]>)>,
    /// The total uncompressed size of `blocks`.
    blocks_bytes: usize,
    /// The current, uncompressed block.
    open: Vec<u8>,
}

impl Arena {
    /// Appends an item to a chain, and returns its length.
    pub(crate) fn push(&mut self, chain: &mut Chain, item: impl FnOnce(&mut Vec<u8>)) -> usize {
        let at = self.open.len();
        // The whole arena fits into a segment's footer, and a segment is far smaller than `u32::MAX` bytes.
        let place = u32::try_from(self.blocks_bytes + at).expect("a segment's summaries are smaller than the segment");
        self.open.extend_from_slice(&chain.0.to_le_bytes());
        self.open.extend_from_slice(&[0; 4]);
        item(&mut self.open);
        let len = (self.open.len() - at - HEAD_BYTES) as u32;
        self.open[at + 4..at + HEAD_BYTES].copy_from_slice(&len.to_le_bytes());
        chain.0 = place + 1;
        if self.open.len() >= BLOCK_BYTES {
            self.blocks.push((self.open.len(), compress(&self.open).into()));
            self.blocks_bytes += self.open.len();
            self.open.clear();
        }
        len as usize
    }

    /// Removes all items, invalidating existing chains.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Decompresses all items.
    pub(crate) fn open(&self) -> Unpacked {
        let mut raw = Vec::with_capacity(self.blocks_bytes + self.open.len());
        for (len, block) in &self.blocks {
            raw.extend(decompress(block, *len).expect("it was compressed in this memory"));
        }
        raw.extend_from_slice(&self.open);
        Unpacked { raw, places: Vec::new() }
    }
}

/// The decompressed items of an [`Arena`].
#[derive(Debug)]
pub(crate) struct Unpacked {
    raw: Vec<u8>,
    /// Scratch space, reused between calls.
    places: Vec<usize>,
}

impl Unpacked {
    /// Appends the items of a chain, oldest first. Returns where the newest item begins in `out`.
    pub(crate) fn copy(&mut self, chain: Chain, out: &mut Vec<u8>) -> usize {
        let word = |at: usize| u32::from_le_bytes(self.raw[at..at + 4].try_into().expect("four bytes"));
        let mut next = chain.0;
        while let Some(place) = next.checked_sub(1) {
            self.places.push(place as usize);
            next = word(place as usize);
        }
        let mut newest = out.len();
        for place in self.places.drain(..).rev() {
            newest = out.len();
            let from = place + HEAD_BYTES;
            out.extend_from_slice(&self.raw[from..from + word(place + 4) as usize]);
        }
        newest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_chain_has_its_items_in_their_order_and_takes_little_memory() {
        let mut arena = Arena::default();
        let mut chains = [Chain::default(); 1_000];
        let item = |chain: usize, number: usize| {
            let mut bytes = vec![7u8; 200 + chain % 3];
            bytes[..8].copy_from_slice(&(chain as u64).to_le_bytes());
            bytes[8] = number as u8;
            bytes
        };
        for number in 0..3 {
            // The chains get different numbers of items.
            for (at, chain) in chains.iter_mut().enumerate().filter(|(at, _)| at % 3 >= number) {
                arena.push(chain, |out| out.extend(item(at, number)));
            }
        }
        assert!(arena.blocks.len() > 5, "{} blocks", arena.blocks.len());
        let mut opened = arena.open();
        for (at, chain) in chains.iter().enumerate() {
            let mut out = vec![1];
            opened.copy(*chain, &mut out);
            let expected: Vec<u8> = (0..=at % 3).flat_map(|number| item(at, number)).collect();
            assert_eq!(out[1..], expected, "chain {at}");
        }
        let held: usize = arena.blocks.iter().map(|(_, block)| block.len()).sum();
        assert!(held * 5 < arena.blocks_bytes, "{held} bytes for {}", arena.blocks_bytes);
    }

    #[test]
    fn an_empty_chain_has_nothing() {
        let mut arena = Arena::default();
        arena.push(&mut Chain::default(), |out| out.extend([1, 2, 3]));
        let mut out = Vec::new();
        arena.open().copy(Chain::default(), &mut out);
        assert!(out.is_empty());
        arena.clear();
        assert_eq!(arena.open().raw, []);
    }
}
