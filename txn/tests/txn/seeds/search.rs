//! Searches for a serial order that explains all reads, and that respects the times of the operations.
//!
//! This is Wing and Gong's search for a linearization, with all keys as one object. A key expires just before the first
//! operation that needs its absence.

use super::history::{Operation, Seen, State, Value};
use std::collections::HashMap;

/// A correct history needs a few steps per operation.
const STEPS_MAX: usize = 500_000;

/// Where an order stands after its first operations.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Prefix {
    state: State,
    /// The certain operations from this index on must wait for an open operation.
    next: usize,
    /// The certain operations that may come next.
    open: Vec<usize>,
}

/// The order must have all `certain` operations, and may have any `optional` operation.
pub(super) fn find_order(state: State, mut certain: Vec<Operation>, optional: &[Operation]) -> Result<(), String> {
    certain.sort_by_key(|operation| operation.began);
    let first = Prefix { state, next: 0, open: Vec::new() };
    let mut longest = first.clone();
    let mut stack = vec![(first, Vec::<usize>::new())];
    // The sets of optional operations with which each prefix was reached.
    let mut visited = HashMap::<Prefix, Vec<Vec<usize>>>::new();
    for _ in 0..STEPS_MAX {
        let Some((mut prefix, used)) = stack.pop() else { break };
        prefix.advance(&certain);
        if prefix.open.is_empty() {
            return Ok(());
        }
        let earlier = visited.entry(prefix.clone()).or_default();
        if earlier.iter().any(|earlier| earlier.iter().all(|index| used.contains(index))) {
            continue;
        }
        earlier.push(used.clone());
        let first_end = prefix.first_end(&certain);
        for (index, operation) in optional.iter().enumerate() {
            if operation.began <= first_end
                && !used.contains(&index)
                && let Some(state) = apply(prefix.state, operation).filter(|state| *state != prefix.state)
            {
                stack.push((Prefix { state, ..prefix.clone() }, [&used[..], &[index]].concat()));
            }
        }
        // The operation that has ended first is tried first.
        let mut candidates = prefix.open.clone();
        candidates.sort_by_key(|index| certain[*index].ended);
        for index in candidates.into_iter().rev() {
            if let Some(state) = apply(prefix.state, &certain[index]) {
                let open = prefix.open.iter().copied().filter(|other| *other != index).collect();
                stack.push((Prefix { state, next: prefix.next, open }, used.clone()));
            }
        }
        if prefix.length() >= longest.length() {
            longest = prefix;
        }
    }
    let verdict = if stack.is_empty() { "no serial order exists" } else { "the search has given up" };
    let open = Vec::from_iter(longest.open.iter().map(|index| &certain[*index]));
    Err(format!("{verdict}: the longest order leaves {:?}, and cannot go on with {open:?}", longest.state))
}

impl Prefix {
    fn length(&self) -> usize {
        self.next - self.open.len()
    }

    fn first_end(&self, certain: &[Operation]) -> u64 {
        self.open.iter().filter_map(|index| certain[*index].ended).min().unwrap_or(u64::MAX)
    }

    /// Opens the operations that may come next. A read that the state explains is passed at once, as that never hurts.
    fn advance(&mut self, certain: &[Operation]) {
        let state = self.state;
        let is_explained = |it: &Operation| it.writes.is_empty() && apply(state, it) == Some(state);
        self.open.retain(|index| !is_explained(&certain[*index]));
        while let Some(operation) = certain.get(self.next).filter(|it| it.began <= self.first_end(certain)) {
            self.open.extend((!is_explained(operation)).then_some(self.next));
            self.next += 1;
        }
    }
}

/// Returns the state after the operation, unless the operation has read something else.
fn apply(mut state: State, operation: &Operation) -> Option<State> {
    let may_expire = |value: &mut Value| value.deadline.is_some_and(|due| operation.ended.is_none_or(|end| due <= end));
    for (key, seen) in &operation.reads {
        if !explains(state[*key], *seen) {
            state[*key].take_if(may_expire)?;
        }
    }
    operation.reads.iter().all(|(key, seen)| explains(state[*key], *seen)).then(|| {
        operation.writes.iter().for_each(|(key, value)| state[*key] = *value);
        state
    })
}

fn explains(value: Option<Value>, seen: Seen) -> bool {
    match seen {
        Seen::Item(_) | Seen::Absent => Seen::of(value) == seen,
        Seen::Present => value.is_some(),
        Seen::Not(item) => Seen::of(value) != Seen::Item(item),
    }
}
