//! The keys of a host's store. Their first byte names a table. See `docs/internals/ranges.md`.

use super::{Order, ReadStore, RowIter, Visitor};
use crate::model::span::{Key, Span};
use longboat::{GroupId, Index};
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::ControlFlow;

pub(crate) const OWNER: [u8; 1] = [0];
const RANGE: u8 = 1;
const PROGRESS: u8 = 2;
const REPLY: u8 = 3;
const DATA: u8 = 4;
/// The length of a table's byte and one number.
const HEAD_BYTES: usize = 9;

fn key(table: u8, number: u64, rest: &[u8]) -> Key {
    let mut head = [table; HEAD_BYTES];
    head[1..].copy_from_slice(&number.to_be_bytes());
    let mut key = Key::from(&head);
    key.extend_from_slice_copy(rest);
    key
}

/// The row of the batch with this number. The row is in the same table as the record of the store's owner.
pub(crate) fn batch(number: u64) -> Key {
    key(OWNER[0], number, &[])
}

pub(crate) fn batches() -> Span {
    Span::prefix(OWNER).after(&OWNER)
}

/// The number in the key of a batch or a range.
pub(crate) fn number_of(key: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(key.get(1..)?.try_into().ok()?))
}

pub(crate) fn range(group: GroupId) -> Key {
    key(RANGE, group.0, &[])
}

pub(crate) fn ranges() -> Span {
    Span::prefix([RANGE])
}

pub(crate) fn group_of(range: &[u8]) -> Option<GroupId> {
    number_of(range).map(GroupId)
}

pub(crate) fn progress(group: GroupId) -> Key {
    key(PROGRESS, group.0, &[])
}

pub(crate) fn reply(group: GroupId, index: Index) -> Key {
    key(REPLY, group.0, &index.0.to_be_bytes())
}

pub(crate) fn replies(group: GroupId) -> Span {
    Span::prefix(key(REPLY, group.0, &[]))
}

pub(crate) fn data() -> Span {
    Span::prefix([DATA])
}

/// The bytes that precede a replica's keys in the store. A prefix is local to the host, and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Prefix(pub(crate) u64);

impl Prefix {
    pub(crate) fn key(self, user_key: &[u8]) -> Key {
        key(DATA, self.0, user_key)
    }

    pub(crate) fn span(self, span: &Span) -> Span {
        let end = span.end().map_or_else(|| key(DATA, self.0 + 1, &[]), |end| self.key(end));
        Span::from(self.key(span.start())..end)
    }

    /// The inverse of [`Prefix::key`].
    pub(crate) fn user_key(stored: &[u8]) -> &[u8] {
        &stored[HEAD_BYTES..]
    }

    /// The inverse of [`Prefix::span`].
    pub(crate) fn user_span(self, start: &[u8], end: &[u8]) -> Span {
        let end = end.strip_prefix(&self.key(&[])[..]);
        Span::new(Self::user_key(start).to_vec(), end.map(<[u8]>::to_vec))
    }

    pub(crate) fn get(self, store: &dyn ReadStore, user_key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        store.get(&self.key(user_key))
    }

    /// The rows of `span`, without the prefix.
    pub(crate) fn scan<'a>(self, store: &'a dyn ReadStore, span: &Span, order: Order) -> RowIter<'a> {
        Box::new(store.scan(&self.span(span), order).map(|row| {
            let (mut key, value) = row?;
            key.drain(..HEAD_BYTES);
            Ok((key, value))
        }))
    }

    /// Like [`Prefix::scan`]. See [`ReadStore::visit`].
    pub(crate) fn visit(
        self,
        store: &dyn ReadStore,
        span: &Span,
        order: Order,
        visitor: &mut Visitor<'_>,
    ) -> io::Result<ControlFlow<()>> {
        store.visit(&self.span(span), order, &mut |key, value| visitor(&key[HEAD_BYTES..], value))
    }
}
