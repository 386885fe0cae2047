//! A consumer that follows splits rebuilds the data of every group.

use crate::cluster::{PATIENCE, until};
use crate::splits::machines::{Counters, Filed, KEYS, Kind, Viewed};
use crate::splits::shards::{PARENT, Shards};
use longboat::*;
use std::collections::BTreeMap;
use std::ops::Range;

/// The counters of all groups, as the changes describe them.
struct Mirror {
    ranges: BTreeMap<GroupId, Range<u64>>,
    counts: BTreeMap<u64, u64>,
}

impl Mirror {
    fn consume(&mut self, stream: &mut ChangeStream<u64>, changes: usize) {
        for _ in 0..changes {
            let change = super::next(stream).unwrap();
            let range = self.ranges.get_mut(&change.group).expect("its split came first");
            match change.kind {
                ChangeKind::Command(key) if range.contains(&key) => *self.counts.entry(key).or_default() += 1,
                ChangeKind::Command(_) => {}
                ChangeKind::Split { child, argument } => {
                    let at = u64::from(argument[0]);
                    let part = at..std::mem::replace(&mut range.end, at);
                    assert_eq!(self.ranges.insert(child, part), None);
                }
                other => panic!("{other:?}"),
            }
        }
    }
}

fn follows_splits<M: Kind>() {
    let mut shards = Shards::<M>::start();
    let outside = shards.add_host();
    let cursor = shards.host(outside).cursor(PARENT, "mirror").unwrap();
    cursor.create(CursorOptions::default(), PATIENCE).wait().unwrap();
    let split = |shards: &Shards<M>, parent, child, at| {
        until("a split", || match shards.split(0, GroupId(parent), GroupId(child), at) {
            Err(RequestError::SplitRefused(why)) if why.is_transient() => None,
            outcome => Some(outcome.is_ok()),
        })
    };
    let write = |shards: &Shards<M>, writes: &[(u64, u64)]| {
        writes.iter().for_each(|&(group, key)| _ = shards.increment(0, GroupId(group), key));
    };

    write(&shards, &[(1, 10), (1, 60), (1, 90)]);
    assert!(!split(&shards, 1, 9, 0), "the state machine refuses this one");
    assert!(split(&shards, 1, 2, 50));
    write(&shards, &[(1, 10), (1, 60), (2, 60), (2, 90)]);
    // Every replica replays both splits; an on-disk one with its storage past them.
    shards.crash_all();
    let mut mirror = Mirror { ranges: [(PARENT, 0..KEYS)].into(), counts: BTreeMap::new() };
    let mut stream = cursor.changes(PATIENCE).follow_splits();
    mirror.consume(&mut stream, 8);
    stream.ack().wait().unwrap();
    drop(stream);

    // While the consumer is down, the child splits too, and all logs are compacted.
    assert!(split(&shards, 2, 3, 80));
    write(&shards, &[(3, 90), (2, 60), (1, 11)]);
    (0..3).for_each(|i| (1..=3).for_each(|group| shards.compact(i, GroupId(group))));
    assert_eq!(cursor.info(PATIENCE).wait().unwrap().children, [GroupId(2)]);
    let mut stream = cursor.changes(PATIENCE).follow_splits();
    mirror.consume(&mut stream, 4);
    stream.ack().wait().unwrap();

    let groups = || (1..=3).map(GroupId);
    assert_eq!(mirror.counts, groups().flat_map(|group| shards.read(0, group).counts).collect());
    assert_eq!(Vec::from_iter(mirror.counts), [(10, 2), (11, 1), (60, 3), (90, 3)]);
    for group in groups() {
        let listed = shards.host(outside).cursors(group, PATIENCE).wait().unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(|c| (&*c.name, c.lag_changes))), [("mirror", 0)]);
    }
}

#[test]
fn exclusive() {
    follows_splits::<Counters>();
}

#[test]
fn concurrent() {
    follows_splits::<Concurrent<Viewed>>();
}

#[test]
fn on_disk() {
    follows_splits::<OnDisk<Filed>>();
}

#[test]
fn deleted_child_is_reported() {
    let shards = Shards::<Counters>::start();
    let cursor = shards.host(0).cursor(PARENT, "mirror").unwrap();
    cursor.create(CursorOptions::default(), PATIENCE).wait().unwrap();
    until("a split", || shards.split(0, PARENT, GroupId(2), 50).ok());
    shards.host(0).delete_group(GroupId(2), PATIENCE).wait().unwrap();

    let mut stream = cursor.changes::<u64>(std::time::Duration::from_secs(1)).follow_splits();
    let mut next =
        || until("an item", || stream.next().filter(|item| !matches!(item, Err(StreamError::Timeout { .. }))));
    assert!(matches!(next(), Ok(Change { kind: ChangeKind::Split { child: GroupId(2), .. }, .. })));
    assert!(matches!(next(), Err(StreamError::UnknownGroup(GroupId(2)))));
}
