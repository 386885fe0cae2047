//! `Buffer`: puts and deletions that wait in memory, in the order of their arrival.
//!
//! Invariant: a buffer only grows, so its size identifies a state, and a view copies nothing. A write only appends.
//! Each read first updates the index that it needs.

use crate::model::span::{Key, Span};
use crate::model::store::overlay::{Overlay, Written};
use crate::model::store::{Batch, Mutation, Order};
use ahash::AHashMap;
use parking_lot::{Mutex, RwLock};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of bytes that a scan indexes while writers wait.
const INDEX_STEP_BYTES: usize = 16 << 10;

/// The locks must be taken in the order of the fields.
#[derive(Default)]
pub(super) struct Buffer {
    /// The mutations, which never include a span deletion.
    log: RwLock<Batch>,
    keys: Mutex<SortedKeys>,
    versions: Mutex<Versions>,
}

/// The index for scans.
#[derive(Default)]
struct SortedKeys {
    indexed_bytes: usize,
    keys: BTreeSet<Key>,
}

/// The index for single keys: a chain of mutations for each hash, newest first.
#[derive(Default)]
struct Versions {
    indexed_bytes: usize,
    newest: AHashMap<u64, usize>,
    links: Vec<Link>,
}

#[derive(Clone, Copy)]
struct Link {
    offset: usize,
    older: Option<usize>,
}

/// The state of a buffer at one moment.
#[derive(Clone)]
pub(super) struct BufferView {
    buffer: Arc<Buffer>,
    bytes: usize,
}

impl Buffer {
    pub(super) fn with_capacity(bytes: usize) -> Self {
        Self { log: RwLock::new(Batch::with_capacity(bytes)), ..Self::default() }
    }

    /// Returns the buffer's new size.
    pub(super) fn append(&self, batch: &Batch) -> usize {
        let mut log = self.log.write();
        log.append(batch);
        log.bytes()
    }

    pub(super) fn view(self: &Arc<Self>) -> BufferView {
        BufferView { buffer: Arc::clone(self), bytes: self.log.read().bytes() }
    }

    /// Indexes another part of the log's first `bytes` for scans. Returns how many bytes are indexed.
    fn index_keys(&self, bytes: usize) -> usize {
        let (log, mut index) = (self.log.read(), self.keys.lock());
        let end = bytes.min(index.indexed_bytes + INDEX_STEP_BYTES);
        let mut rest = log.iter_from(index.indexed_bytes).peekable();
        while let Some((_, mutation)) = rest.next_if(|(offset, _)| *offset < end) {
            index.keys.insert(Key::from(mutation.key()));
        }
        index.indexed_bytes = rest.next().map_or(log.bytes(), |(offset, _)| offset);
        index.indexed_bytes
    }

    /// Calls `write` with the last mutation of each key, in ascending order.
    pub(super) fn with_sorted<T>(&self, write: impl FnOnce(&[Mutation<'_>]) -> T) -> T {
        let log = self.log.read();
        let mut order = Vec::from_iter(log.iter_from(0).map(|(at, it)| (head(it.key()), it.key(), Reverse(at))));
        order.sort_unstable();
        order.dedup_by_key(|(head, key, _)| (*head, *key));
        write(&Vec::from_iter(order.into_iter().map(|(_, _, Reverse(offset))| mutation_at(&log, offset))))
    }

    /// The buffer's mutations, in the order of their arrival.
    pub(super) fn to_batch(&self) -> Batch {
        self.log.read().clone()
    }
}

/// The first bytes of a key as a number, which decides most comparisons.
fn head(key: &[u8]) -> u128 {
    let mut head = [0; size_of::<u128>()];
    head.iter_mut().zip(key).for_each(|(place, byte)| *place = *byte);
    u128::from_be_bytes(head)
}

fn mutation_at(log: &Batch, offset: usize) -> Mutation<'_> {
    log.iter_from(offset).next().expect("a mutation begins there").1
}

impl Versions {
    /// The last mutation of `key` in the first `bytes` of the log.
    fn find<'a>(&mut self, log: &'a Batch, key: &[u8], bytes: usize) -> Option<Mutation<'a>> {
        for (offset, mutation) in log.iter_from(std::mem::replace(&mut self.indexed_bytes, log.bytes())) {
            let hash = self.newest.hasher().hash_one(mutation.key());
            let older = self.newest.insert(hash, self.links.len());
            self.links.push(Link { offset, older });
        }
        let newest = *self.newest.get(&self.newest.hasher().hash_one(key))?;
        let chain = std::iter::successors(Some(self.links[newest]), |link| Some(self.links[link.older?]));
        chain.filter(|link| link.offset < bytes).map(|link| mutation_at(log, link.offset)).find(|it| it.key() == key)
    }
}

impl BufferView {
    /// Returns `None` if the view does not change the key, and `Some(None)` if the view deletes the key.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        self.find(&self.buffer.log.read(), key)
    }

    fn find(&self, log: &Batch, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let mutation = self.buffer.versions.lock().find(log, key, self.bytes)?;
        Some(mutation.value().map(<[u8]>::to_vec))
    }
}

impl Overlay for BufferView {
    fn first(&self, span: &Span, order: Order) -> Option<Written> {
        while self.buffer.index_keys(self.bytes) < self.bytes {}
        let (log, index) = (self.buffer.log.read(), self.buffer.keys.lock());
        let written = |key: &Key| self.find(&log, key).map(|value| (key.to_vec(), value));
        let mut rows = index.keys.range::<[u8], _>(span.bounds()).filter_map(written);
        if order == Order::Descending { rows.next_back() } else { rows.next() }
    }
}
