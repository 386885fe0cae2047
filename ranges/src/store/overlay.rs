//! Merges rows that are not stored yet into a scan.

use super::{Order, Row, RowIter};
use crate::span::Span;

/// A key and its new value. `None` is a deletion.
pub(crate) type Written = (Vec<u8>, Option<Vec<u8>>);

/// Rows that hide stored ones. They do not change during a scan.
pub(crate) trait Overlay {
    /// The row that a scan of `span` meets first.
    fn first(&self, span: &Span, order: Order) -> Option<Written>;
}

/// Changes the `stored` rows of a scan of `span` by `writes`.
pub(crate) fn overlay<'a>(writes: impl Overlay + 'a, stored: RowIter<'a>, span: &Span, order: Order) -> RowIter<'a> {
    let mut next = writes.first(span, order);
    if next.is_none() {
        return stored;
    }
    let (span, mut stored, is_descending) = (span.clone(), stored.peekable(), order == Order::Descending);
    Box::new(std::iter::from_fn(move || {
        loop {
            let Some((key, _)) = &next else { return stored.next() };
            let precedes = |(other, _): &Row| if is_descending { other > key } else { other < key };
            if let Some(row) = stored.next_if(|row| row.as_ref().map_or(true, precedes)) {
                // An error is the last item.
                if row.is_err() {
                    next = None;
                }
                return Some(row);
            }
            stored.next_if(|row| row.as_ref().is_ok_and(|(other, _)| other == key));
            let following = writes.first(&if is_descending { span.before(key) } else { span.after(key) }, order);
            if let Some((key, Some(value))) = std::mem::replace(&mut next, following) {
                return Some(Ok((key, value)));
            }
        }
    }))
}
