//! A consumer that follows splits rebuilds the data of every group.

use crate::splits::shards::{Kind, PARENT, Shards};
use longboat::*;
use std::collections::BTreeMap;
use std::ops::Range;
use testkit::*;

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
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    let split = |shards: &Shards<M>, parent, child, at| {
        until("a split", || match shards.split(1, GroupId(parent), GroupId(child), at) {
            Err(RequestError::SplitRefused(why)) if why.is_transient() => None,
            outcome => Some(outcome.is_ok()),
        })
    };
    let write = |shards: &Shards<M>, writes: &[(u64, u64)]| {
        writes.iter().for_each(|&(group, key)| _ = shards.increment(1, GroupId(group), key));
    };

    write(&shards, &[(1, 10), (1, 60), (1, 90)]);
    assert!(!split(&shards, 1, 9, 0), "the state machine refuses this one");
    assert!(split(&shards, 1, 2, 50));
    write(&shards, &[(1, 10), (1, 60), (2, 60), (2, 90)]);
    // Every replica replays both splits. An on-disk replica does so although its storage already includes the splits.
    shards.crash_all();
    let mut mirror = Mirror { ranges: [(PARENT, 0..KEYS)].into(), counts: BTreeMap::new() };
    let mut stream = cursor.changes(TIMEOUT).follow_splits();
    mirror.consume(&mut stream, 8);
    stream.ack().wait().unwrap();
    drop(stream);

    // While the consumer is down, the child splits too, and all logs are compacted.
    assert!(split(&shards, 2, 3, 80));
    write(&shards, &[(3, 90), (2, 60), (1, 11)]);
    (1..=3).for_each(|i| (1..=3).for_each(|group| shards.compact(i, GroupId(group))));
    assert_eq!(cursor.info(TIMEOUT).wait().unwrap().children, [GroupId(2)]);
    let mut stream = cursor.changes(TIMEOUT).follow_splits();
    mirror.consume(&mut stream, 4);
    stream.ack().wait().unwrap();

    let groups = || (1..=3).map(GroupId);
    assert_eq!(mirror.counts, groups().flat_map(|group| shards.read(1, group).counts).collect());
    assert_eq!(Vec::from_iter(mirror.counts), [(10, 2), (11, 1), (60, 3), (90, 3)]);
    for group in groups() {
        let listed = shards.host(outside).cursors(group, TIMEOUT).wait().unwrap();
        assert_eq!(Vec::from_iter(listed.iter().map(|c| (&*c.name, c.lag_changes))), [("mirror", 0)]);
    }
}

#[test]
fn exclusive() {
    follows_splits::<Counters>();
}

#[test]
fn concurrent() {
    follows_splits::<Viewed<Counters>>();
}

#[test]
fn on_disk() {
    follows_splits::<Filed<Counters>>();
}

#[test]
fn deleted_child_is_reported() {
    let shards = Shards::<Counters>::start();
    let cursor = shards.host(1).cursor(PARENT, "mirror").unwrap();
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    until("a split", || shards.split(1, PARENT, GroupId(2), 50).ok());
    shards.host(1).cluster().delete_group(GroupId(2), TIMEOUT).wait().unwrap();

    let mut stream = cursor.changes::<u64>(std::time::Duration::from_secs(1)).follow_splits();
    let mut next =
        || until("an item", || stream.next().filter(|item| !matches!(item, Err(StreamError::Timeout { .. }))));
    assert!(matches!(next(), Ok(Change { kind: ChangeKind::Split { child: GroupId(2), .. }, .. })));
    assert!(matches!(next(), Err(StreamError::UnknownGroup(GroupId(2)))));
}

/// Splits group 1 into the chain 1, 2, 3, 4, and returns a cursor that has acknowledged everything.
fn consumed_chain(shards: &Shards<Counters>) -> Cursor {
    let cursor = shards.host(1).cursor(PARENT, "mirror").unwrap();
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    for (parent, at) in [(1, 40), (2, 60), (3, 80)] {
        until("a split", || shards.split(1, GroupId(parent), GroupId(parent + 1), at).ok());
    }
    let mut stream = cursor.changes(TIMEOUT).follow_splits();
    (0..3).for_each(|_| assert!(matches!(super::next(&mut stream).unwrap().kind, ChangeKind::Split { .. })));
    stream.ack().wait().unwrap();
    cursor
}

/// The next item other than a timeout.
fn next_item(stream: &mut ChangeStream<u64>) -> Result<(u64, ChangeKind<u64>), StreamError> {
    let is_timeout = |item: &Result<_, _>| matches!(item, Err(StreamError::Timeout { .. }));
    let item = until("an item", || stream.next_timeout(TIMEOUT).filter(|item| !is_timeout(item)));
    item.map(|change| (change.group.0, change.kind))
}

#[test]
fn descendants_of_deleted_children_are_followed() {
    let mut shards = Shards::<Counters>::start();
    consumed_chain(&shards);
    (1..=3).for_each(|i| (1..=4).for_each(|group| shards.compact(i, GroupId(group))));
    shards.crash_all();
    for group in [2, 3].map(GroupId) {
        (1..=3).for_each(|i| drop(shards.read(i, group)));
        shards.host(1).cluster().delete_group(group, TIMEOUT).wait().unwrap();
    }
    // The group may still change its leader after the crash.
    RetryingClient::<Counters>::new([shards.host(1).clone()], GroupId(4)).execute(&90, TIMEOUT).unwrap();
    shards.crash_all();
    // Also from a host that has never heard of the deleted groups, and with another host down.
    let outside = shards.add_host();
    shards.abort(2);
    let mut stream = shards.host(outside).cursor(PARENT, "mirror").unwrap().changes(TIMEOUT / 10).follow_splits();
    assert_eq!(next_item(&mut stream), Ok((4, ChangeKind::Command(90))));
    stream.ack().wait().unwrap();
}

#[test]
fn a_child_that_is_deleted_with_unconsumed_changes_is_reported_and_its_descendants_are_followed() {
    let shards = Shards::<Counters>::start();
    let cursor = consumed_chain(&shards);
    until("a split", || shards.split(1, GroupId(2), GroupId(5), 50).ok());
    shards.increment(1, GroupId(5), 55);
    shards.host(1).cluster().delete_group(GroupId(2), TIMEOUT).wait().unwrap();
    let mut stream = cursor.changes(TIMEOUT / 10).follow_splits();
    assert_eq!(next_item(&mut stream), Err(StreamError::UnknownGroup(GroupId(2))));
    assert_eq!(next_item(&mut stream), Ok((5, ChangeKind::Command(55))));
    shards.increment(1, GroupId(4), 90);
    assert_eq!(next_item(&mut stream), Ok((4, ChangeKind::Command(90))));
}

#[test]
fn a_child_that_is_deleted_under_a_stream_is_reported_once() {
    let shards = Shards::<Counters>::start();
    let mut stream = consumed_chain(&shards).changes(TIMEOUT / 10).follow_splits();
    shards.increment(1, GroupId(2), 45);
    assert_eq!(next_item(&mut stream), Ok((2, ChangeKind::Command(45))));
    stream.ack().wait().unwrap();
    shards.host(1).cluster().delete_group(GroupId(2), TIMEOUT).wait().unwrap();
    assert_eq!(next_item(&mut stream), Err(StreamError::UnknownGroup(GroupId(2))));
    shards.increment(1, GroupId(4), 90);
    assert_eq!(next_item(&mut stream), Ok((4, ChangeKind::Command(90))));
}
