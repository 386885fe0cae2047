//! `Batch`: mutations that a store applies together. They share one buffer, so a command allocates once.

use super::ReadStore;
use crate::model::codec::blob;
use crate::model::span::Span;
use longboat_raft::prefetch::prefetch_range;
use serde::{Deserialize, Serialize};

/// A mutation begins with its kind and the lengths of its two fields.
const HEAD_BYTES: usize = 1 + 2 * size_of::<u32>();
/// The bytes to prefetch, which the next small batch will overwrite. That batch's writer would otherwise wait for that
/// memory when it releases its lock.
const PREFETCH_BYTES: usize = 512;
/// The most deleted rows of a batch that are read to estimate the size of all its deleted rows.
const SAMPLES_MAX: usize = 4;
const PUT: u8 = 0;
const DELETE: u8 = 1;
const DELETE_SPAN: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutation<'a> {
    Put(&'a [u8], &'a [u8]),
    Delete(&'a [u8]),
    /// A start and an end.
    DeleteSpan(&'a [u8], &'a [u8]),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Batch(#[serde(with = "blob")] Vec<u8>);

/// What a batch deletes.
pub(crate) struct Deletions {
    /// From the first key to the last.
    pub(crate) span: Span,
    /// The estimated size of the rows that the batch deletes one by one.
    pub(crate) row_bytes: u64,
    /// Whether the batch also deletes whole spans, whose size is unknown.
    pub(crate) has_spans: bool,
}

impl<'a> Mutation<'a> {
    /// The first key that the mutation changes.
    pub(crate) fn key(self) -> &'a [u8] {
        let (Self::Put(key, _) | Self::Delete(key) | Self::DeleteSpan(key, _)) = self;
        key
    }

    /// The mutation's size in a batch.
    pub(crate) fn bytes(self) -> usize {
        match self {
            Self::Put(first, second) | Self::DeleteSpan(first, second) => HEAD_BYTES + first.len() + second.len(),
            Self::Delete(key) => HEAD_BYTES + key.len(),
        }
    }

    /// The value of the mutation's key after the mutation.
    pub(crate) fn value(self) -> Option<&'a [u8]> {
        if let Self::Put(_, value) = self { Some(value) } else { None }
    }
}

impl Batch {
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self(Vec::with_capacity(bytes))
    }

    pub(crate) fn of_rows(rows: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>) -> Self {
        let mut batch = Self::default();
        rows.into_iter().for_each(|(key, value)| batch.put(key.as_ref(), value.as_ref()));
        batch
    }

    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) {
        self.push(PUT, key, value);
    }

    pub(crate) fn delete(&mut self, key: &[u8]) {
        self.push(DELETE, key, &[]);
    }

    /// Puts a value, or deletes the key if `value` is `None`.
    pub(crate) fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        match value {
            Some(value) => self.put(key, value),
            None => self.delete(key),
        }
    }

    /// The span must have an end.
    pub(crate) fn delete_span(&mut self, span: &Span) {
        self.push(DELETE_SPAN, span.start(), span.end().expect("a deleted span has an end"));
    }

    fn push(&mut self, kind: u8, first: &[u8], second: &[u8]) {
        let length = |field: &[u8]| u32::try_from(field.len()).expect("keys and values are bounded").to_le_bytes();
        self.0.reserve(HEAD_BYTES + first.len() + second.len());
        self.0.push(kind);
        self.0.extend_from_slice([length(first), length(second)].as_flattened());
        self.0.extend_from_slice(first);
        self.0.extend_from_slice(second);
    }

    pub(crate) fn append(&mut self, later: &Self) {
        self.0.extend_from_slice(&later.0);
        prefetch_range(self.0.as_ptr_range().end.addr(), PREFETCH_BYTES);
    }

    /// The batch's size, which is also the offset of the next mutation.
    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Mutation<'_>> {
        self.iter_from(0).map(|(_, mutation)| mutation)
    }

    /// The mutations from `offset` on, each with its offset.
    pub(crate) fn iter_from(&self, offset: usize) -> impl Iterator<Item = (usize, Mutation<'_>)> {
        let mut rest = &self.0[offset..];
        std::iter::from_fn(move || Some((self.0.len() - rest.len(), take(&mut rest)?)))
    }

    /// Describes the batch's deletions, if it has any. Call this before the batch is written to `store`.
    pub(crate) fn deletions(&self, store: &dyn ReadStore) -> Option<Deletions> {
        let span = self.deleted_spans().reduce(|all, next| all.hull(&next))?;
        let keys = Vec::from_iter(self.iter().filter(|it| matches!(it, Mutation::Delete(_))).map(Mutation::key));
        let step = keys.len().div_ceil(SAMPLES_MAX).max(1);
        // A failed read only spoils the estimate.
        let size = |key: &[u8]| store.get(key).ok().flatten().map_or(0, |value| key.len() + value.len());
        let row_bytes = keys.chunks(step).map(|keys| (size(keys[keys.len() / 2]) * keys.len()) as u64).sum();
        Some(Deletions { span, row_bytes, has_spans: self.deletes_spans() })
    }

    pub(crate) fn deletes_spans(&self) -> bool {
        self.iter().any(|mutation| matches!(mutation, Mutation::DeleteSpan(..)))
    }

    /// The keys that the batch deletes.
    pub(crate) fn deleted_spans(&self) -> impl Iterator<Item = Span> {
        let deleted = |mutation| match mutation {
            Mutation::Put(..) => None,
            Mutation::Delete(key) => Some(Span::key(key)),
            Mutation::DeleteSpan(start, end) => Some(Span::from(start..end)),
        };
        self.iter().filter_map(deleted)
    }
}

impl<'a> FromIterator<Mutation<'a>> for Batch {
    fn from_iter<I: IntoIterator<Item = Mutation<'a>>>(mutations: I) -> Self {
        let mut batch = Self::default();
        for mutation in mutations {
            match mutation {
                Mutation::Put(key, value) => batch.put(key, value),
                Mutation::Delete(key) => batch.delete(key),
                Mutation::DeleteSpan(start, end) => batch.push(DELETE_SPAN, start, end),
            }
        }
        batch
    }
}

fn take<'a>(bytes: &mut &'a [u8]) -> Option<Mutation<'a>> {
    let ([kind, lengths @ ..], rest) = bytes.split_first_chunk::<HEAD_BYTES>()?;
    let length = |field: usize| u32::from_le_bytes(lengths.as_chunks().0[field]) as usize;
    let (first, rest) = rest.split_at(length(0));
    let (second, rest) = rest.split_at(length(1));
    *bytes = rest;
    Some(match *kind {
        PUT => Mutation::Put(first, second),
        DELETE => Mutation::Delete(first),
        _ => Mutation::DeleteSpan(first, second),
    })
}
