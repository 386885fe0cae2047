//! `Scanned`: what the scans of one attempt have seen, so that a later scan reads no key again.
//!
//! A loop that takes the first key of a span and deletes that key would otherwise read all its own deletions each time.

use crate::machine::{Head, successor};
use longboat_ranges::{Bytes, Span};
use std::collections::BTreeMap;
use std::ops::Bound;

#[derive(Default)]
pub(super) struct Scanned {
    /// No two spans overlap or touch. The attempt has stamps for all their keys.
    spans: Vec<Span>,
    heads: BTreeMap<Bytes, Head>,
}

impl Scanned {
    /// Caches `heads` as the complete list of committed entries in `span`.
    pub(super) fn add(&mut self, span: Span, heads: Vec<(Bytes, Head)>) {
        let reaches = |one: &Span, other: &Span| one.end().is_none_or(|end| other.start() <= end);
        let touching = self.spans.extract_if(.., |known| reaches(known, &span) && reaches(&span, known));
        let joined = touching.fold(span.clone(), |joined, known| joined.hull(&known));
        self.spans.push(joined);
        self.heads.extend(heads);
    }

    /// Like [`Reader::page`](super::reader::Reader::page), but reads from this cache, and omits the keys that `wanted`
    /// rejects. Returns `None` if no scan has seen the keys at that end of `span`.
    pub(super) fn page(
        &self,
        span: &mut Span,
        is_reverse: bool,
        rows_max: usize,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Option<Vec<(Bytes, Head)>> {
        let is_at_end = |part: &Span| if is_reverse { part.end() == span.end() } else { part.start() == span.start() };
        let mut parts = self.spans.iter().map(|known| known.intersection(span));
        let part = parts.find(|part| !part.is_empty() && is_at_end(part))?;
        let mut known = self.heads.range::<[u8], _>(bounds(&part)).filter(|(key, _)| wanted(key));
        let ordered = std::iter::from_fn(|| if is_reverse { known.next_back() } else { known.next() });
        let heads = Vec::from_iter(ordered.take(rows_max).map(|(key, head)| (key.clone(), head.clone())));
        let last = heads.last().filter(|_| heads.len() == rows_max);
        let boundary = last.map(|(key, _)| if is_reverse { key.to_vec() } else { successor(key) });
        *span = span.intersection(&divide(&part, boundary.as_deref(), is_reverse).1);
        Some(heads)
    }
}

/// Splits the whole key space at the point where a page of `part` has ended: at `boundary`, or else at the end of
/// `part`. Returns the span behind the scan, and the span ahead of it.
pub(super) fn divide(part: &Span, boundary: Option<&[u8]>, is_reverse: bool) -> (Span, Span) {
    match boundary.or(if is_reverse { Some(part.start()) } else { part.end() }) {
        Some(edge) if is_reverse => (Span::from(edge..), Span::from(..edge)),
        Some(edge) => (Span::from(..edge), Span::from(edge..)),
        None => (Span::ALL, Span::from(..[])),
    }
}

pub(super) fn bounds(span: &Span) -> (Bound<&[u8]>, Bound<&[u8]>) {
    (Bound::Included(span.start()), span.end().map_or(Bound::Unbounded, Bound::Excluded))
}
