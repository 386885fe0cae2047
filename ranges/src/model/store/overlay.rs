//! Merges rows that are not stored yet into a scan.

use super::{Order, Row, RowIter, Visitor};
use crate::model::span::Span;
use std::io;
use std::ops::ControlFlow;

/// A key and its new value. `None` is a deletion.
pub(crate) type Written = (Vec<u8>, Option<Vec<u8>>);

/// Rows that hide stored rows. An overlay does not change during a scan.
pub(crate) trait Overlay {
    /// The row that a scan of `span` meets first.
    fn first(&self, span: &Span, order: Order) -> Option<Written>;
}

impl<T: Overlay> Overlay for Option<T> {
    fn first(&self, span: &Span, order: Order) -> Option<Written> {
        self.as_ref()?.first(span, order)
    }
}

/// Merges the pending `writes` into `stored`, a scan of the stored rows of `span`.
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

/// Like [`overlay`], for a visit. `stored` visits the stored rows of `span`.
pub(crate) fn visit_overlaid(
    writes: &impl Overlay,
    stored: impl FnOnce(&mut Visitor<'_>) -> io::Result<ControlFlow<()>>,
    span: &Span,
    order: Order,
    visitor: &mut Visitor<'_>,
) -> io::Result<ControlFlow<()>> {
    let (mut next, is_descending) = (writes.first(span, order), order == Order::Descending);
    // Visits the writes up to a stored row, and then the stored row unless a write hides it. `None` stands for the end
    // of the scan.
    let mut visit_through = |row: Option<(&[u8], &[u8])>| {
        let is_due =
            move |key: &[u8]| row.is_none_or(|(other, _)| if is_descending { key >= other } else { key <= other });
        let mut row = row;
        while let Some((key, value)) = next.take_if(|(key, _)| is_due(key)) {
            row = row.filter(|(other, _)| *other != key);
            if let Some(value) = value {
                visitor(&key, &value)?;
            }
            next = writes.first(&if is_descending { span.before(&key) } else { span.after(&key) }, order);
        }
        row.map_or(ControlFlow::Continue(()), |(key, value)| visitor(key, value))
    };
    let flow = stored(&mut |key, value| visit_through(Some((key, value))))?;
    Ok(if flow.is_break() { flow } else { visit_through(None) })
}
