//! `Waiters`: the spans of one replica for which polls wait. A write outside these spans costs one search in a tree.
//!
//! Invariant: `depths` counts exactly the spans in `by_start`.

use super::ring::Written;
use crate::model::notes::Notes;
use crate::model::span::{Key, Span};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// Ends the wait of one poll.
pub(super) type Signal = Arc<Notes<()>>;

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaiterId(u64);

#[derive(Default)]
pub(super) struct Waiters {
    by_start: BTreeMap<(Key, WaiterId), (Span, Signal)>,
    /// For each key in this map, the number of spans that cover the interval up to the next key.
    depths: BTreeMap<Key, usize>,
    /// The number of the write that has woken each waiter.
    woken: BTreeMap<WaiterId, u64>,
    newest: WaiterId,
}

impl Waiters {
    pub(super) fn add(&mut self, span: &Span, signal: &Signal) -> WaiterId {
        self.newest.0 += 1;
        self.by_start.insert((span.start().into(), self.newest), (span.clone(), Arc::clone(signal)));
        self.count(span, 1);
        self.newest
    }

    /// Returns the number of the first write to the waiter's span, if there was such a write.
    pub(super) fn remove(&mut self, span: &Span, id: WaiterId) -> Option<u64> {
        if self.by_start.remove(&(span.start().into(), id)).is_some() {
            self.count(span, -1);
        }
        self.woken.remove(&id)
    }

    /// Wakes the waiters of the write with this number.
    pub(super) fn wake(&mut self, written: &Written, number: u64) {
        let (last, count) = match written {
            Written::Key(key) => match self.depth(Bound::Included(key)) {
                0 => return,
                depth => (Bound::Included((key.clone(), self.newest)), depth),
            },
            Written::Span(_) => (Bound::Unbounded, usize::MAX),
        };
        let candidates = self.by_start.range((Bound::Unbounded, last)).rev();
        let hit = candidates.filter(|(_, (span, _))| written.overlaps(span)).take(count);
        for key in Vec::from_iter(hit.map(|(key, _)| key.clone())) {
            let (span, signal) = self.by_start.remove(&key).expect("the key was just found");
            self.count(&span, -1);
            self.woken.insert(key.1, number);
            signal.add(());
        }
    }

    /// The depth at the last key within `end`.
    fn depth(&self, end: Bound<&[u8]>) -> usize {
        self.depths.range::<[u8], _>((Bound::Unbounded, end)).next_back().map_or(0, |(_, depth)| *depth)
    }

    fn count(&mut self, span: &Span, change: isize) {
        let bounds = || std::iter::once(span.start()).chain(span.end());
        for key in bounds() {
            self.depths.insert(key.into(), self.depth(Bound::Included(key)));
        }
        for (_, depth) in self.depths.range_mut::<[u8], _>(span.bounds()) {
            *depth = depth.strict_add_signed(change);
        }
        for key in bounds() {
            if self.depths.get(key) == Some(&self.depth(Bound::Excluded(key))) {
                self.depths.remove(key);
            }
        }
    }
}

impl Drop for Waiters {
    fn drop(&mut self) {
        self.by_start.values().for_each(|(_, signal)| signal.add(()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_wakes_exactly_the_waiters_that_it_overlaps() {
        let mut rng = fastrand::Rng::with_seed(1);
        let any_span = |rng: &mut fastrand::Rng| Span::new(vec![rng.u8(..12)], rng.bool().then(|| vec![rng.u8(..12)]));
        let mut waiters = Waiters::default();
        for _ in 0..500 {
            let spans = Vec::from_iter((0..8).map(|_| any_span(&mut rng)));
            let ids = Vec::from_iter(spans.iter().map(|span| waiters.add(span, &Signal::default())));
            let writes = [(); 3].map(|()| match rng.u8(..4) {
                0 => Written::Span(Box::new(any_span(&mut rng))),
                _ => Written::Key(Key::from(&[rng.u8(..12)])),
            });
            writes.iter().zip(0..).for_each(|(written, number)| waiters.wake(written, number));
            for (span, id) in spans.iter().zip(ids) {
                let first = writes.iter().position(|written| written.overlaps(span));
                assert_eq!(waiters.remove(span, id), first.map(|first| first as u64), "{span}");
            }
            assert!(waiters.depths.is_empty() && waiters.by_start.is_empty() && waiters.woken.is_empty());
        }
    }
}
