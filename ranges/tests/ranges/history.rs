//! Checks what the clients of [`Lists`](crate::support::Lists) were told. Each write appends a number of its own.

use crate::support::items;
use longboat::{GroupId, StreamPosition};
use longboat_ranges::{Change, Error, Row};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// By key: the number at each position, as a writer or reader was told.
    positions: BTreeMap<String, BTreeMap<usize, u64>>,
    /// The numbers whose writes may have been applied.
    pub(crate) unknown: BTreeSet<u64>,
    pub(crate) acknowledged: BTreeSet<u64>,
}

impl History {
    /// The minimum length of the key's list that any request which starts now must see.
    pub(crate) fn length(&self, key: &str) -> usize {
        self.positions.get(key).and_then(|list| list.keys().next_back()).map_or(0, |last| last + 1)
    }

    /// Records a read that started when the list had the length `length`.
    pub(crate) fn read(&mut self, key: &str, length: usize, list: &[u64]) {
        assert!(list.len() >= length, "a stale read of {key}: {list:?} lacks some of {length} items");
        list.iter().enumerate().for_each(|(position, item)| self.saw(key, position, *item));
    }

    /// Records a write that started when the list had the length `length`. The write has no result if its host has
    /// crashed.
    pub(crate) fn wrote(&mut self, key: &str, length: usize, item: u64, result: Option<Result<usize, Error>>) {
        match result {
            Some(Ok(new_length)) => {
                assert!(new_length > length, "{item} went before an item of {key} that preceded it");
                self.saw(key, new_length - 1, item);
                self.acknowledged.insert(item);
            }
            None | Some(Err(Error { may_have_applied: true, .. })) => drop(self.unknown.insert(item)),
            Some(Err(_)) => {}
        }
    }

    fn saw(&mut self, key: &str, position: usize, item: u64) {
        let earlier = self.positions.entry(key.to_owned()).or_default().insert(position, item);
        assert!(earlier.is_none_or(|earlier| earlier == item), "{key}[{position}] was {earlier:?}, and is {item}");
    }

    /// Compares the history with the final lists.
    pub(crate) fn check(&self, lists: &BTreeMap<String, Vec<u64>>) -> Result<(), String> {
        let mut stored = BTreeSet::new();
        for item in lists.values().flatten() {
            if !stored.insert(item) {
                return Err(format!("{item} was applied twice"));
            }
            if !self.acknowledged.contains(item) && !self.unknown.contains(item) {
                return Err(format!("{item} was applied, but its error denied that"));
            }
        }
        for (key, positions) in &self.positions {
            let is_lost =
                |(position, item): &(&usize, &u64)| lists.get(key).and_then(|list| list.get(**position)) != Some(item);
            if let Some((position, item)) = positions.iter().find(is_lost) {
                return Err(format!("{key}[{position}] is no longer {item}"));
            }
        }
        Ok(())
    }
}

/// What the consumers of one watch were told.
#[derive(Debug, Default)]
pub(crate) struct Watched {
    lists: BTreeMap<String, Vec<u64>>,
    /// Where each item was delivered.
    places: BTreeMap<u64, (GroupId, StreamPosition)>,
    /// The items that the present consumer has got since its last acknowledgement.
    unacked: BTreeSet<u64>,
    acked: BTreeSet<u64>,
}

impl Watched {
    /// Only a new consumer may get an item again, and only if it was not acknowledged.
    pub(crate) fn saw(&mut self, Change { group, position, command, .. }: Change<(String, u64)>) {
        let (key, item) = command.unwrap();
        assert!(!self.acked.contains(&item) && self.unacked.insert(item), "{item} of {key} was delivered again");
        match self.places.insert(item, (group, position)) {
            Some(earlier) => assert_eq!(earlier, (group, position), "{item} of {key}"),
            None => self.lists.entry(key).or_default().push(item),
        }
    }

    pub(crate) fn acknowledged(&mut self) {
        self.acked.append(&mut self.unacked);
    }

    pub(crate) fn reopened(&mut self) {
        self.unacked.clear();
    }

    /// The items of each key, in the order of their first delivery.
    pub(crate) fn lists(&self) -> &BTreeMap<String, Vec<u64>> {
        &self.lists
    }

    /// Describes a key for which the consumer has yet to see some items. Panics unless the consumer has seen the other
    /// items in order.
    pub(crate) fn lacks(&self, stored: &BTreeMap<String, Vec<u64>>) -> Option<String> {
        stored.iter().find_map(|(key, list)| {
            let seen = self.lists.get(key).map_or(&[][..], Vec::as_slice);
            let common = seen.len().min(list.len());
            assert_eq!(seen[..common], list[..common], "the watch of {key}");
            (common < list.len()).then(|| format!("the watch has {seen:?} of {key}: {list:?}"))
        })
    }
}

pub(crate) fn lists_of(rows: Vec<Row>) -> BTreeMap<String, Vec<u64>> {
    rows.into_iter().map(|(key, list)| (String::from_utf8(key).unwrap(), items(&list))).collect()
}

#[test]
fn the_checker_finds_lost_repeated_and_denied_writes() {
    let mut history = History::default();
    history.wrote("a", 0, 1, Some(Ok(1)));
    history.wrote("a", 1, 2, None);
    let check = |list: &[u64]| history.check(&[("a".to_owned(), list.to_vec())].into()).is_ok();
    assert_eq!(
        [&[1][..], &[1, 2], &[], &[2, 1], &[1, 1], &[1, 3]].map(check),
        [true, true, false, false, false, false]
    );
}
