//! The check of strict serializability. It knows nothing of locks, stamps or ranges.

use super::keys::{KEYS, Keys};
use super::store::Id;

/// A key's value, which is the number of the transaction that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Value {
    writer: Id,
    /// The transaction that has created the key. It stands for the token of a lease.
    pub(super) creator: Id,
}

pub(super) type Values = [Option<Value>; KEYS];

/// What an attempt or a recovery has read and written. All of it must appear to happen at a single instant.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Event {
    /// The events that had ended before this event began, as bits.
    pub(super) after: u8,
    pub(super) values: Values,
    /// The keys that were read. `values` has what was read from them.
    pub(super) reads: Keys,
    /// The keys whose leases were required. Only their creators in `values` must match.
    pub(super) leases: Keys,
    pub(super) puts: Keys,
    pub(super) deletes: Keys,
    /// The keys that a recovery has set to `values`.
    pub(super) restores: Keys,
}

impl Value {
    pub(super) const INITIAL: Self = Self { writer: Id::MAX, creator: Id::MAX };

    pub(super) fn written(old: Option<Self>, writer: Id) -> Self {
        Self { writer, creator: old.map_or(writer, |old| old.creator) }
    }
}

/// Whether the `events` lead from `first` to `last` in some order. An event's index is its transaction's number.
pub(super) fn has_serial_order(events: &[Event], first: Values, last: Values) -> bool {
    can_continue(events, 0, first, last)
}

fn can_continue(events: &[Event], done: u8, now: Values, last: Values) -> bool {
    let mut remaining = (0..).zip(events).filter(|(id, _)| done & (1 << id) == 0).peekable();
    if remaining.peek().is_none() {
        return now == last;
    }
    remaining.any(|(id, event)| {
        event.after & !done == 0
            && event.fits(now)
            && can_continue(events, done | (1 << id), event.apply(id, now), last)
    })
}

impl Event {
    fn fits(&self, now: Values) -> bool {
        let creator = |values: Values, key: usize| values[key].map(|value| value.creator);
        self.reads.iter().all(|key| self.values[key] == now[key])
            && self.leases.iter().all(|key| creator(self.values, key) == creator(now, key))
    }

    fn apply(&self, id: Id, mut now: Values) -> Values {
        self.puts.iter().for_each(|key| now[key] = Some(Value::written(now[key], id)));
        self.deletes.iter().for_each(|key| now[key] = None);
        self.restores.iter().for_each(|key| now[key] = self.values[key]);
        now
    }
}
