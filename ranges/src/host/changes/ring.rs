//! `Ring`: the keys that one replica has written recently, numbered in order.
//!
//! Invariants: a ring contains every write from its oldest retained write on, without gaps. All rings of a host stay
//! within one [`Budget`].

use crate::model::span::{Key, Span};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The size of all rings of a host. They share it equally.
const HOST_BYTES_MAX: usize = 32 << 20;
/// The size of one ring. A ring only has to last from one poll to the next.
const RING_BYTES_MAX: usize = 4 << 20;
/// The memory that is charged for each write, besides its keys. It is doubled because half of the queue's capacity may
/// be unused.
const WRITE_BYTES: usize = 2 * size_of::<Written>();

pub(super) enum Written {
    Key(Key),
    Span(Box<Span>),
}

/// The memory that the rings of a host use.
#[derive(Default)]
pub(super) struct Budget {
    bytes: AtomicUsize,
    rings: AtomicUsize,
}

pub(super) struct Ring {
    writes: VecDeque<Written>,
    /// The number of the oldest write.
    first: u64,
    bytes: usize,
    budget: Arc<Budget>,
}

/// Some writes of a ring with their numbers, prepared for searches by span.
pub(super) struct Excerpt<'a> {
    first: u64,
    /// In order, each key with its last write.
    keys: Vec<(&'a [u8], u64)>,
    spans: Vec<(&'a Span, u64)>,
}

impl Written {
    pub(super) fn overlaps(&self, span: &Span) -> bool {
        match self {
            Self::Key(key) => span.contains(key),
            Self::Span(own) => !own.intersection(span).is_empty(),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Key(key) => WRITE_BYTES + key.len(),
            Self::Span(span) => {
                WRITE_BYTES + size_of::<Span>() + span.start().len() + span.end().map_or(0, <[u8]>::len)
            }
        }
    }
}

impl Ring {
    pub(super) fn new(budget: &Arc<Budget>) -> Self {
        budget.rings.fetch_add(1, Ordering::Relaxed);
        Self { writes: VecDeque::new(), first: 0, bytes: 0, budget: Arc::clone(budget) }
    }

    /// The number of the next write.
    pub(super) fn end(&self) -> u64 {
        self.first + self.writes.len() as u64
    }

    /// Adds a write, and forgets the oldest writes while this ring or the host has no room.
    pub(super) fn push(&mut self, written: Written) {
        let share = RING_BYTES_MAX.min(HOST_BYTES_MAX / self.budget.rings.load(Ordering::Relaxed));
        let before = self.bytes;
        self.bytes += written.bytes();
        self.writes.push_back(written);
        while self.bytes > share || !self.settle(before) {
            self.pop();
        }
    }

    /// Forgets the writes before `number`, and frees their memory.
    pub(super) fn forget_before(&mut self, number: u64) {
        let before = self.bytes;
        while self.first < number {
            self.pop();
        }
        self.settle(before);
        self.writes.shrink_to_fit();
    }

    /// The writes from `next` on that overlap `span`.
    pub(super) fn excerpt(&self, next: u64, span: &Span) -> Excerpt<'_> {
        let next = next.clamp(self.first, self.end());
        let mut excerpt = Excerpt { first: self.first, keys: Vec::new(), spans: Vec::new() };
        let writes = self.writes.range((next - self.first) as usize..).zip(next..);
        for (written, number) in writes.filter(|(written, _)| written.overlaps(span)) {
            match written {
                Written::Key(key) => excerpt.keys.push((key, number)),
                Written::Span(span) => excerpt.spans.push((span, number)),
            }
        }
        excerpt.keys.sort_unstable_by_key(|(key, number)| (*key, std::cmp::Reverse(*number)));
        excerpt.keys.dedup_by_key(|(key, _)| *key);
        excerpt
    }

    fn pop(&mut self) {
        self.bytes -= self.writes.pop_front().expect("an empty ring fits every limit").bytes();
        self.first += 1;
    }

    /// Charges the budget for the change of size since `before`. Returns `false` if the host has no room.
    fn settle(&self, before: usize) -> bool {
        let charge = |used: usize| Some(used - before + self.bytes).filter(|used| *used <= HOST_BYTES_MAX);
        self.bytes == before || self.budget.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, charge).is_ok()
    }
}

impl Drop for Ring {
    fn drop(&mut self) {
        self.budget.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.budget.rings.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Excerpt<'_> {
    /// What the writes from `next` on have changed in `span`. Returns `None` if the ring has forgotten some writes.
    pub(super) fn changes(&self, next: u64, span: &Span) -> Option<impl Iterator<Item = Span>> {
        let from = self.keys.partition_point(|(key, _)| *key < span.start());
        let keys = self.keys[from..].iter().take_while(|(key, _)| span.contains(key));
        let keys = keys.filter(move |(_, number)| *number >= next).map(|(key, _)| Span::key(key));
        let spans = self.spans.iter().filter(move |(_, number)| *number >= next);
        let spans = spans.map(|(deleted, _)| deleted.intersection(span)).filter(|common| !common.is_empty());
        (next >= self.first).then(|| keys.chain(spans))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(ring: &Ring, next: u64) -> Option<Vec<Span>> {
        ring.excerpt(next, &Span::ALL).changes(next, &Span::ALL).map(Vec::from_iter)
    }

    #[test]
    fn the_rings_of_a_host_share_one_bound_and_admit_what_they_forget() {
        let budget = Arc::<Budget>::default();
        let key = Key::from(&[7; 8_000][..]);
        let mut rings = Vec::new();
        for _ in 0..12 {
            let mut ring = Ring::new(&budget);
            (0..600).for_each(|_| ring.push(Written::Key(key.clone())));
            assert_eq!(changes(&ring, 0), None);
            rings.push(ring);
            let bytes = rings.iter().map(|ring| ring.bytes).sum::<usize>();
            assert!(bytes == budget.bytes.load(Ordering::Relaxed) && bytes <= HOST_BYTES_MAX, "{bytes}");
        }
        // Each ring returns to its share with its next write, which makes room for the newest rings.
        rings.iter_mut().for_each(|ring| ring.push(Written::Key(key.clone())));
        assert!(rings.iter().all(|ring| changes(ring, 600) == Some(vec![Span::key(&key)])));
        drop(rings);
        assert_eq!(budget.bytes.load(Ordering::Relaxed), 0);
    }
}
