//! Records what the clients were told, and checks that a period of this history is strictly serializable.
//!
//! Each write of a value has an *item*: a number of its own. Times are global, in nanoseconds.

use super::search::find_order;
use std::collections::BTreeMap;

pub(super) const KEYS: usize = 12;
/// An operation is recent if it began at most this long before the period. The time exceeds the clients' timeout.
const RECENT_NANOS: u64 = 5_000_000_000;

pub(super) type State = [Option<Value>; KEYS];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Value {
    pub(super) item: u64,
    /// The earliest time at which the key may expire.
    pub(super) deadline: Option<u64>,
}

/// What a read has learned about a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Seen {
    Item(u64),
    Absent,
    Present,
    /// The key is absent, or has another item.
    Not(u64),
}

/// Reads and then writes, at one instant of an interval.
#[derive(Clone, Debug, Default)]
pub(super) struct Operation {
    pub(super) began: u64,
    /// `None` while the outcome is unknown. The operation may then take effect at any later time, or never.
    pub(super) ended: Option<u64>,
    pub(super) reads: Vec<(usize, Seen)>,
    pub(super) writes: Vec<(usize, Option<Value>)>,
}

/// A read of all keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Snapshot {
    pub(super) began: u64,
    pub(super) ended: u64,
    pub(super) state: State,
}

#[derive(Default)]
pub(super) struct History {
    /// What the period begins with. A restore or a recovery begins another period.
    start: Snapshot,
    operations: Vec<Operation>,
}

impl Seen {
    pub(super) fn of(value: Option<Value>) -> Self {
        value.map_or(Self::Absent, |value| Self::Item(value.item))
    }
}

impl Operation {
    /// The items that the operation is the first to write. A renewal repeats the item of its lease.
    fn new_items(&self) -> impl Iterator<Item = u64> {
        let items = self.writes.iter().filter_map(|(_, value)| Some(value.as_ref()?.item));
        items.filter(|item| self.read_items().all(|read| read != *item))
    }

    fn read_items(&self) -> impl Iterator<Item = u64> {
        self.reads.iter().filter_map(|(_, seen)| if let Seen::Item(item) = seen { Some(*item) } else { None })
    }
}

impl History {
    /// Returns the operation's index.
    pub(super) fn push(&mut self, operation: Operation) -> usize {
        self.operations.push(operation);
        self.operations.len() - 1
    }

    pub(super) fn replace(&mut self, index: usize, operation: Operation) {
        self.operations[index] = operation;
    }

    /// Records that an operation has taken effect by `now`.
    pub(super) fn confirm(&mut self, index: usize, now: u64) {
        self.operations[index].ended = Some(now);
    }

    /// Records that an operation never takes effect.
    pub(super) fn deny(&mut self, index: usize) {
        self.replace(index, Operation::default());
    }

    pub(super) fn restart(&mut self, start: Snapshot) {
        self.start = start;
    }

    /// Checks the period up to `now`.
    pub(super) fn check(&self, now: u64) -> Result<(), String> {
        self.check_part(now, now, None)
    }

    /// Checks that `restored` is what a crash of all clients could have left between `began` and `ended`.
    pub(super) fn check_restored(&self, began: u64, ended: u64, restored: &Snapshot) -> Result<(), String> {
        // The restored values narrow the time of that crash down, which keeps the search short.
        let mut earliest = began;
        let mut latest = ended;
        for (key, value) in restored.state.iter().enumerate() {
            let Some(Value { item, .. }) = *value else { continue };
            let Some(writer) = self.operations.iter().find(|it| it.new_items().any(|new| new == item)) else {
                continue;
            };
            earliest = earliest.max(writer.began);
            let is_later = |it: &Operation| it.began > began && writer.ended.is_some_and(|ended| ended < it.began);
            let replaces = |(at, new): &(usize, Option<Value>)| *at == key && Seen::of(*new) != Seen::Item(item);
            let missing = self.operations.iter().filter(|it| is_later(it) && it.writes.iter().any(replaces));
            latest = missing.filter_map(|it| it.ended).fold(latest, u64::min);
        }
        if earliest > latest {
            return Err(format!(
                "{restored:?} has a write from after {earliest}, but lacks a write from before {latest}"
            ));
        }
        let reads = restored.state.into_iter().map(Seen::of).enumerate().collect();
        let last = Operation { began: earliest + 1, ended: Some(restored.ended), reads, writes: Vec::new() };
        self.check_part(earliest, latest, Some(last))
    }

    /// The operations that have ended by `until` must be in the order, and so must `last`. The other operations that
    /// have begun by `horizon` may be in the order.
    fn check_part(&self, until: u64, horizon: u64, last: Option<Operation>) -> Result<(), String> {
        let is_certain = |it: &Operation| it.began >= self.start.ended && it.ended.is_some_and(|ended| ended <= until);
        let (mut certain, others): (Vec<_>, Vec<_>) = self.operations.iter().cloned().partition(is_certain);
        certain.extend(last);
        let mut optional = others;
        optional.retain(|it| self.may_follow_start(it) && it.began <= horizon);
        optional.iter_mut().for_each(|operation| operation.ended = None);
        while promote(&mut certain, &mut optional) {}
        let read_items = Vec::from_iter(optional.iter().flat_map(Operation::read_items));
        // A lasting value that nobody has read explains nothing.
        let is_idle = |value: Value| value.deadline.is_none() && !read_items.contains(&value.item);
        optional.retain(|operation| !operation.writes.iter().all(|(_, value)| value.is_some_and(is_idle)));
        // Each optional operation widens the search, and old operations rarely take effect. So try without them first.
        let recent = Vec::from_iter(optional.iter().filter(|it| it.began + RECENT_NANOS >= self.start.began).cloned());
        find_order(self.start.state, certain.clone(), &recent)
            .or_else(|_| find_order(self.start.state, certain, &optional))
    }

    fn may_follow_start(&self, operation: &Operation) -> bool {
        let is_in_start = |item| self.start.state.iter().flatten().any(|value| value.item == item);
        !operation.writes.is_empty()
            && operation.ended.is_none_or(|ended| ended >= self.start.began)
            && !operation.new_items().any(is_in_start)
    }
}

/// An item that a certain operation has read proves that its writer has committed. Returns whether there was such a
/// writer among the `optional` operations.
fn promote(certain: &mut Vec<Operation>, optional: &mut Vec<Operation>) -> bool {
    let mut first_reads = BTreeMap::<u64, u64>::new();
    for operation in certain.iter() {
        let ended = operation.ended.unwrap();
        for item in operation.read_items() {
            first_reads.entry(item).and_modify(|first| *first = ended.min(*first)).or_insert(ended);
        }
    }
    let before = certain.len();
    certain.extend(optional.extract_if(.., |operation| {
        operation.ended = operation.new_items().filter_map(|item| first_reads.get(&item).copied()).min();
        operation.ended.is_some()
    }));
    certain.len() > before
}

#[test]
fn a_restored_state_must_have_whole_transactions_and_what_they_have_read() {
    let value = |item| Some(Value { item, deadline: None });
    let mut history = History::default();
    let writes = vec![(0, value(1)), (1, value(2))];
    history.push(Operation { began: 2, ended: Some(3), reads: Vec::new(), writes });
    history.push(Operation { began: 4, ended: Some(5), reads: vec![(0, Seen::Item(1))], writes: vec![(2, value(3))] });
    let accepts = |items: [u64; 3]| {
        let state = std::array::from_fn(|key| items.get(key).filter(|item| **item > 0).copied().and_then(value));
        history.check_restored(1, 6, &Snapshot { began: 7, ended: 8, state }).is_ok()
    };
    assert!(accepts([0, 0, 0]) && accepts([1, 2, 0]) && accepts([1, 2, 3]));
    assert!(!accepts([1, 0, 0]) && !accepts([0, 0, 3]));
}

#[test]
fn the_check_accepts_only_strictly_serializable_histories() {
    use Seen::{Absent, Item};
    let operation = |began, ended, reads: &[_], writes: &[_]| Operation {
        began,
        ended,
        reads: reads.to_vec(),
        writes: writes.to_vec(),
    };
    let put = |key, item, deadline| (key, Some(Value { item, deadline }));
    let accepts = |later: &[Operation]| {
        let mut history = History::default();
        history.push(operation(1, Some(2), &[], &[put(0, 1, None), put(1, 2, None), put(2, 3, Some(7))]));
        history.operations.extend_from_slice(later);
        history.check(100).is_ok()
    };
    let read = |began, reads: &[_]| operation(began, Some(began + 1), reads, &[]);
    assert!(accepts(&[read(2, &[(0, Absent)])]), "a concurrent read");
    assert!(!accepts(&[read(3, &[(0, Absent)])]), "a stale read");
    assert!(!accepts(&[read(1, &[(0, Item(1)), (1, Absent)])]), "half a transaction");
    assert!(!accepts(&[read(3, &[(0, Item(9))])]), "a write that was denied");
    let skewed = |read, written| operation(3, Some(4), &[(read, Item(read as u64 + 1))], &[(written, None)]);
    assert!(accepts(&[skewed(0, 1)]) && !accepts(&[skewed(0, 1), skewed(1, 0)]), "write skew");
    assert!(accepts(&[read(7, &[(2, Absent)])]) && !accepts(&[read(5, &[(2, Absent)])]), "an early expiry");
    assert!(!accepts(&[read(7, &[(2, Absent)]), read(9, &[(2, Item(3))])]), "an expiry that is undone");
    let unknown = || operation(3, None, &[], &[(0, None), (1, None)]);
    assert!(accepts(&[unknown(), read(5, &[(0, Item(1))]), read(7, &[(1, Absent)])]), "a late commit");
    assert!(!accepts(&[unknown(), read(5, &[(0, Absent)]), read(7, &[(1, Item(2))])]), "half an unknown outcome");
}
