//! `Span`: an interval of keys.
//!
//! Invariant: a span's end never precedes its start.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::fmt;
use std::ops::{Bound, Range, RangeFrom, RangeFull, RangeInclusive, RangeTo};

/// The most bytes of a key that a message shows.
const SHOWN_BYTES_MAX: usize = 64;

/// A short key is inline, so that it costs neither an allocation nor a cache miss.
pub(crate) type Key = SmallVec<u8, 24>;

/// The keys from an inclusive start to an exclusive end, in the order of byte strings.
///
/// Methods that take a span also take a Rust range of any type of byte string: `"a".."m"`, `key..` or `..`.
///
/// # Examples
/// ```
/// # use longboat_ranges::Span;
/// assert!(Span::prefix("user/").contains("user/7"));
/// assert_eq!(Span::prefix("a"), Span::from("a".."b"));
/// assert_eq!(Span::key("a"), Span::from("a"..="a"));
/// ```
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Unchecked")]
pub struct Span {
    start: Key,
    end: Option<Key>,
}

#[derive(Deserialize)]
struct Unchecked {
    start: Vec<u8>,
    end: Option<Vec<u8>>,
}

impl Span {
    /// All keys.
    pub const ALL: Self = Self { start: Key::new(), end: None };

    /// The keys from `start` (inclusive) to `end` (exclusive), or all keys from `start` on if `end` is `None`. The span
    /// is empty unless `start` precedes `end`.
    pub fn new(start: Vec<u8>, end: Option<Vec<u8>>) -> Self {
        Self::between(&start, end.as_deref())
    }

    fn between(start: &[u8], end: Option<&[u8]>) -> Self {
        Self { start: Key::from(start), end: end.map(|end| Key::from(end.max(start))) }
    }

    /// The span that contains only `key`.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self { start: Key::from(key.as_ref()), end: Some(successor(key.as_ref())) }
    }

    /// The keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let start = prefix.as_ref();
        let last = start.iter().rposition(|byte| *byte != u8::MAX);
        let end = last.map(|last| [&start[..last], &[start[last] + 1]].concat());
        Self::between(start, end.as_deref())
    }

    /// The first key.
    pub fn start(&self) -> &[u8] {
        &self.start
    }

    /// The first key after the span, or `None` if it has no end.
    pub fn end(&self) -> Option<&[u8]> {
        self.end.as_deref()
    }

    /// Whether the span has no key.
    pub fn is_empty(&self) -> bool {
        self.end() == Some(self.start())
    }

    /// Whether the span contains `key`.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        self.start() <= key.as_ref() && self.end().is_none_or(|end| key.as_ref() < end)
    }

    /// Whether both bounds of `other` lie within this span, so that this span has every key of `other`.
    pub fn covers(&self, other: &Self) -> bool {
        self.start <= other.start && self.end().is_none_or(|end| other.end().is_some_and(|other| other <= end))
    }

    /// The keys that are in both spans.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let end = self.end().into_iter().chain(other.end()).min();
        Self::between(self.start().max(other.start()), end)
    }

    /// The smallest span that covers both spans.
    #[must_use]
    pub fn hull(&self, other: &Self) -> Self {
        Self::between(self.start().min(other.start()), self.end().zip(other.end()).map(|(own, other)| own.max(other)))
    }

    /// The span's keys from `key` on.
    pub(crate) fn starting_at(&self, key: &[u8]) -> Self {
        Self::between(self.start().max(key), self.end())
    }

    /// The span's keys before `key`.
    pub(crate) fn before(&self, key: &[u8]) -> Self {
        Self::between(self.start(), Some(self.end().map_or(key, |end| end.min(key))))
    }

    /// The span's keys after `key`.
    pub(crate) fn after(&self, key: &[u8]) -> Self {
        self.starting_at(&successor(key))
    }

    /// The span's keys that follow all of `other`, if there are any.
    pub(crate) fn beyond(&self, other: &Self) -> Option<Self> {
        Some(self.starting_at(other.end()?)).filter(|rest| !rest.is_empty())
    }

    /// The part of the span that a walk has yet to visit, given the `last` part that the walk has visited.
    pub(crate) fn rest_after(&self, last: Option<&Self>) -> Option<Self> {
        last.map_or_else(|| Some(self.clone()).filter(|all| !all.is_empty()), |last| self.beyond(last))
    }

    pub(crate) fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (Bound::Included(self.start()), self.end().map_or(Bound::Unbounded, Bound::Excluded))
    }
}

/// The next key.
fn successor(key: &[u8]) -> Key {
    let mut next = Key::with_capacity(key.len() + 1);
    next.extend_from_slice_copy(key);
    next.push(0);
    next
}

impl From<Unchecked> for Span {
    fn from(Unchecked { start, end }: Unchecked) -> Self {
        Self::new(start, end)
    }
}

impl From<&Span> for Span {
    fn from(span: &Span) -> Self {
        span.clone()
    }
}

impl<K: AsRef<[u8]>> From<Range<K>> for Span {
    fn from(keys: Range<K>) -> Self {
        Self::between(keys.start.as_ref(), Some(keys.end.as_ref()))
    }
}

impl<K: AsRef<[u8]>> From<RangeInclusive<K>> for Span {
    fn from(keys: RangeInclusive<K>) -> Self {
        Self::between(keys.start().as_ref(), Some(&successor(keys.end().as_ref())))
    }
}

impl<K: AsRef<[u8]>> From<RangeFrom<K>> for Span {
    fn from(keys: RangeFrom<K>) -> Self {
        Self::between(keys.start.as_ref(), None)
    }
}

impl<K: AsRef<[u8]>> From<RangeTo<K>> for Span {
    fn from(keys: RangeTo<K>) -> Self {
        Self::ALL.before(keys.end.as_ref())
    }
}

impl From<RangeFull> for Span {
    fn from(_: RangeFull) -> Self {
        Self::ALL
    }
}

impl fmt::Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}..", Shown(&self.start))?;
        self.end().map_or(Ok(()), |end| Shown(end).fmt(f))
    }
}

impl fmt::Debug for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A key in a message: quoted, escaped and shortened.
pub(crate) struct Shown<'a>(pub(crate) &'a [u8]);

impl fmt::Display for Shown<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (shown, rest) = self.0.split_at(self.0.len().min(SHOWN_BYTES_MAX));
        write!(f, "\"{}{}\"", shown.escape_ascii(), if rest.is_empty() { "" } else { "…" })
    }
}
