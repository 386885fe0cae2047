//! Checks that the history of each key is the history of a single list, to which each write appends a number of its
//! own.
//!
//! Which writes of a key a restore or a recovery may undo is known only afterwards. So the checker records requests,
//! and checks them only when the key's history ends. Times are in nanoseconds.

use std::collections::{BTreeMap, BTreeSet};

pub(super) const KEYS: usize = 16;

/// The list of each key.
pub(super) type Contents = [Vec<u64>; KEYS];

/// What a caller was told.
#[derive(Debug)]
pub(super) enum Outcome {
    Read(Vec<u64>),
    Written {
        item: u64,
        length: usize,
    },
    /// The error has promised that the write is never applied.
    Denied {
        item: u64,
    },
}

/// What a key's history begins with.
#[derive(Debug)]
pub(super) enum Start {
    /// The history begins with exactly this list. Earlier writes that the list lacks are undone.
    Exactly(Vec<u64>),
    /// The history begins with this list, and perhaps more of the earlier writes.
    AtLeast(Vec<u64>),
    /// The history may begin with any of the earlier writes. A survivor's log may even have the writes that were
    /// denied.
    Anything,
}

#[derive(Debug)]
struct Request {
    began: u64,
    ended: u64,
    outcome: Outcome,
}

#[derive(Debug)]
struct Key {
    start: Start,
    /// Only the requests that began at this time or later belong to the history.
    since: u64,
    /// The requests, in the order in which they ended.
    requests: Vec<Request>,
}

#[derive(Debug, Default)]
pub(super) struct Checker([Key; KEYS]);

impl Checker {
    pub(super) fn record(&mut self, key: usize, (began, ended): (u64, u64), outcome: Outcome) {
        self.0[key].requests.push(Request { began, ended, outcome });
    }

    /// Checks the requests for `key` that ended before `until`, and begins another history at `since`.
    pub(super) fn restart(&mut self, key: usize, (until, since): (u64, u64), start: Start) -> Result<(), String> {
        self.check_key(key, until)?;
        (self.0[key].start, self.0[key].since) = (start, since);
        Ok(())
    }

    /// Checks all requests. Returns each list up to its first item that no caller has seen.
    pub(super) fn check(&self) -> Result<Contents, String> {
        let lists = (0..KEYS).map(|key| self.check_key(key, u64::MAX)).collect::<Result<Vec<_>, _>>()?;
        Ok(lists.try_into().unwrap())
    }

    fn check_key(&self, key: usize, until: u64) -> Result<Vec<u64>, String> {
        let Key { start, since, .. } = &self.0[key];
        self.0[key].check(until).map_err(|what| format!("key {key}, which began at {since} with {start:?}: {what}"))
    }
}

impl Default for Key {
    fn default() -> Self {
        Self { start: Start::Exactly(Vec::new()), since: 0, requests: Vec::new() }
    }
}

impl Key {
    fn check(&self, until: u64) -> Result<Vec<u64>, String> {
        let base = match &self.start {
            Start::Exactly(list) | Start::AtLeast(list) => &list[..],
            Start::Anything => &[],
        };
        let mut items = BTreeMap::from_iter(base.iter().copied().enumerate());
        // The longest list that had been seen, after each request.
        let mut floors = vec![(0, base.len())];
        let requests = || self.requests.iter().take_while(|request| request.ended < until);
        for request in requests().filter(|request| request.began >= self.since) {
            let floor = floors[floors[1..].partition_point(|(ended, _)| *ended < request.began)].1;
            let (first, seen, length_min) = match &request.outcome {
                Outcome::Read(list) => (0, &list[..], floor),
                Outcome::Written { item, length } => (length - 1, std::slice::from_ref(item), floor + 1),
                Outcome::Denied { .. } => continue,
            };
            if first + seen.len() < length_min {
                return Err(format!("{floor} items were seen before {request:?}"));
            }
            if let Some((at, _)) = (first..).zip(seen).find(|(at, item)| items.entry(*at).or_insert(**item) != *item) {
                return Err(format!("position {at} held {} before {request:?}", items[&at]));
            }
            floors.push((request.ended, floors[floors.len() - 1].1.max(first + seen.len())));
        }
        let mut distinct = BTreeSet::new();
        if let Some(item) = items.values().find(|item| !distinct.insert(**item)) {
            return Err(format!("{item} was applied twice"));
        }
        let is_added = |item: u64| distinct.contains(&item) && !base.contains(&item);
        match requests().find(|request| self.forbidden_by(request).is_some_and(is_added)) {
            Some(request) => Err(format!("the list has a write that was denied or undone: {request:?}")),
            None => Ok((0..).map_while(|at| items.get(&at).copied()).collect()),
        }
    }

    /// The item that the history must not gain after its start.
    fn forbidden_by(&self, request: &Request) -> Option<u64> {
        match (&request.outcome, &self.start) {
            (Outcome::Denied { .. }, Start::Anything) if request.began < self.since => None,
            (Outcome::Denied { item }, _) => Some(*item),
            (Outcome::Written { item, .. }, Start::Exactly(_)) if request.ended < self.since => Some(*item),
            _ => None,
        }
    }
}

#[test]
fn a_history_may_lose_only_what_its_start_allows() {
    let accepts = |start: Option<Start>, read: &[u64]| {
        let mut checker = Checker::default();
        checker.record(0, (1, 2), Outcome::Written { item: 1, length: 1 });
        checker.record(0, (3, 4), Outcome::Written { item: 2, length: 2 });
        checker.record(0, (5, 6), Outcome::Denied { item: 3 });
        start.into_iter().for_each(|start| checker.restart(0, (7, 8), start).unwrap());
        checker.record(0, (9, 10), Outcome::Read(read.to_vec()));
        checker.check().is_ok()
    };
    let reads: [&[u64]; 7] = [&[], &[1], &[1, 2], &[1, 2, 4], &[2, 1], &[1, 2, 3], &[1, 2, 2]];
    let accepted = |start: fn() -> Option<Start>| Vec::from_iter((0..7).filter(|at| accepts(start(), reads[*at])));
    assert_eq!(accepted(|| None), [2, 3]);
    assert_eq!(accepted(|| Some(Start::Exactly(vec![1]))), [1]);
    assert_eq!(accepted(|| Some(Start::AtLeast(vec![1]))), [1, 2, 3]);
    assert_eq!(accepted(|| Some(Start::Anything)), [0, 1, 2, 3, 4, 5]);
}
