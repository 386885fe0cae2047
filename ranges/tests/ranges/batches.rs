//! Calls with many items.

use crate::support::*;
use longboat_ranges::{
    Abort, BATCH_ITEMS_MAX, ErrorKind, KEY_BYTES_MAX, Kv, KvCommand, KvOutput, RangeMachine, Ranges, Row, Rows, Span,
    VALUE_BYTES_MAX,
};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, until};

fn rows(numbers: std::ops::Range<usize>, value_bytes: usize) -> Vec<Row> {
    numbers.map(|number| (key(number).into_bytes(), noise(number as u64, value_bytes))).collect()
}

fn put(key: &str, value: &str) -> KvCommand {
    KvCommand::Put { key: key.into(), value: value.into() }
}

/// The length of the log of the range that has `key`, at host 1.
fn entries(hosts: &Hosts, key: &str) -> u64 {
    let replica = hosts[1].replica(range_of(&kv(&hosts[1]), key).group).unwrap();
    replica.read_index(TIMEOUT).unwrap().wait().unwrap().0
}

#[test]
fn a_batch_costs_few_entries_and_keeps_the_order_of_its_results() {
    let hosts = start(4, |_| store());
    let first = create::<Kv>(&hosts, "kv", 3);
    // This host has no replica, and learns of the splits only when a range refuses one of its requests.
    let outside = kv(&hosts[4]);
    assert_eq!(outside.get("a").wait().unwrap(), None);
    [1_000, 2_000, 2_001].into_iter().for_each(|number| first.split_at(key(number)).wait().unwrap());
    let (mut rows, before) = (rows(0..5_000, 100), entries(&hosts, &key(4_000)));
    fastrand::Rng::with_seed(1).shuffle(&mut rows);

    outside.put_many(rows.clone()).wait().unwrap().all().unwrap();
    assert!(entries(&hosts, &key(4_000)) - before < 100);
    let keys = Vec::from_iter(rows.iter().map(|(key, _)| key.clone()).chain([b"missing".to_vec()]));
    let values = Vec::from_iter(rows.iter().map(|(_, value)| Some(value.clone())).chain([None]));
    assert!(kv(&hosts[2]).get_many(keys.clone()).wait().unwrap().all().unwrap() == values);
    let existed = outside.delete_many(keys).wait().unwrap().all().unwrap();
    assert!(existed == Vec::from_iter(values.iter().map(Option::is_some)));
    assert_eq!(collect(first.scan(..)), []);
    verify(&hosts, &first);
}

/// Returns the commands that have changed something.
fn assert_items_see_earlier_ones_and_fail_alone(kv: &Ranges<Kv>) -> Vec<KvCommand> {
    kv.split_at("x").wait().unwrap();
    let swap = |expected: &str, value: &str| KvCommand::CompareAndSet {
        key: "b".into(),
        expected: Some(expected.into()),
        value: Some(value.into()),
    };
    let (done, skipped) = (Ok(KvOutput::Done), Ok(KvOutput::Skipped));
    let items = [
        (put("b", "1"), done),
        (swap("1", "2"), done),
        (swap("1", "3"), skipped),
        (put(&"c".repeat(KEY_BYTES_MAX + 1), ""), Err(ErrorKind::TooLarge)),
        (put("c", "1"), done),
        (KvCommand::DeleteSpan(Span::from("b0".."d")), done),
        (KvCommand::Delete { key: "c".into() }, skipped),
        (KvCommand::DeleteSpan(Span::from("a".."z")), Err(ErrorKind::CrossesRanges)),
        (put("d", &"v".repeat(VALUE_BYTES_MAX + 1)), Err(ErrorKind::TooLarge)),
        (put(&"a".repeat(2 * KEY_BYTES_MAX), ""), Err(ErrorKind::TooLarge)),
        (put("e", "1"), done),
    ];
    let outcomes = kv.write_many(items.iter().map(|(command, _)| command.clone())).wait().unwrap();
    let kinds = Vec::from_iter(outcomes.iter().map(|outcome| outcome.as_ref().copied().map_err(|error| error.kind)));
    assert_eq!(kinds, items.each_ref().map(|(_, outcome)| *outcome));
    assert!(outcomes.iter().all(|outcome| !outcome.as_ref().is_err_and(|error| error.may_have_applied)));
    assert!(outcomes.all().unwrap_err().may_have_applied);
    assert_eq!(collect(kv.scan(..)), [("b".into(), "2".into()), ("e".into(), "1".into())]);
    items.into_iter().filter(|(_, outcome)| *outcome == done).map(|(command, _)| command).collect()
}

#[test]
fn items_see_earlier_ones_and_fail_alone() {
    let hosts = start(1, |_| store());
    assert_items_see_earlier_ones_and_fail_alone(&create::<Kv>(&hosts, "kv", 1));
}

#[test]
fn items_see_a_large_span_deletion_before_them() {
    let hosts = start(1, |_| store());
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.put_many(rows(0..5_000, 1)).wait().unwrap().all().unwrap();
    let commands = [KvCommand::DeleteSpan(Span::ALL), KvCommand::Delete { key: key(7).into() }, put("a", "1")];
    let outputs = kv.write_many(commands).wait().unwrap().all().unwrap();
    assert_eq!(outputs, [KvOutput::Done, KvOutput::Skipped, KvOutput::Done]);
    assert_eq!(collect(kv.scan(..)), [("a".into(), "1".into())]);
}

#[test]
fn a_watch_yields_each_item_that_changed_something_at_a_position_of_its_own() {
    let hosts = start(2, |_| store());
    let mut watch = create::<Kv>(&hosts, "kv", 1).watch("all", ..).wait().unwrap();
    // A host without the replica does not know of the watch.
    let expected = assert_items_see_earlier_ones_and_fail_alone(&kv(&hosts[2]));
    let changes = Vec::from_iter(expected.iter().map(|_| watch.next_timeout(TIMEOUT).unwrap().unwrap()));
    assert!(changes.is_sorted_by(|one, next| one.position.index < next.position.index));
    let commands = Vec::from_iter(changes.into_iter().map(|change| change.command.unwrap()));
    assert!(commands.iter().all(|it| expected.contains(it)) && expected.iter().all(|it| commands.contains(it)));
}

#[test]
fn a_batch_has_limits() {
    let (hosts, _stores) = start_in_memory(1, store());
    let kv = create::<Kv>(&hosts, "kv", 1);
    assert!(kv.put_many(rows(0..0, 0)).wait().unwrap().is_empty());
    let error = kv.put_many((0..).map(|number| (key(number), ""))).wait().unwrap_err();
    assert!(error.kind == ErrorKind::TooLarge && !error.may_have_applied && collect(kv.scan(..)).is_empty());

    kv.put("large", vec![7; 1_000_000]).wait().unwrap();
    let answers = kv.get_many(vec!["large"; BATCH_ITEMS_MAX]).wait().unwrap();
    assert!((268..=270).contains(&answers.iter().filter(|answer| answer.is_ok()).count()));
    assert_eq!(answers.all().unwrap_err().kind, ErrorKind::TooLarge);
}

#[test]
fn a_range_that_is_down_fails_only_its_own_items() {
    let mut hosts = start(2, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    ["f", "m", "t"].into_iter().for_each(|key| kv.split_at(key).wait().unwrap());
    for key in ["a", "n"] {
        move_replica(&hosts[1], range_of(&kv, key).group, 1, 2);
        kv.put(key, "").wait().unwrap();
    }
    hosts.abort(2);
    let (kv, timeout) = (kv.with_timeout(Duration::from_secs(1)), Some(ErrorKind::Timeout));
    // The first call has the routes of all ranges, and evicts the routes of the ranges that do not answer.
    for _ in 0..2 {
        let outcomes = until("the writes to the running ranges", || {
            let outcomes = kv.put_many(["z", "a", "g", "n", "b", "o"].map(|key| (key, "")));
            outcomes.wait().ok().filter(|outcomes| outcomes[0].is_ok() && outcomes[2].is_ok())
        });
        let kinds = Vec::from_iter(outcomes.into_iter().map(|outcome| outcome.err().map(|error| error.kind)));
        assert_eq!(kinds, [None, timeout, None, timeout, timeout, timeout]);
    }
}

#[test]
fn a_range_that_is_down_does_not_fail_an_item_beyond_the_routes_that_its_search_brings() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 1);
    (1..70).for_each(|number| first.split_at(key(number)).wait().unwrap());
    move_replica(&hosts[1], range_of(&first, &key(0)).group, 1, 2);
    hosts.abort(2);
    // This host has no routes.
    let outside = kv(&hosts[3]).with_timeout(Duration::from_secs(2));
    let outcomes = until("the read of the running range", || {
        outside.get_many([key(0), key(69)]).wait().ok().filter(|outcomes| outcomes[1].is_ok())
    });
    assert_eq!(outcomes[0].as_ref().unwrap_err().kind, ErrorKind::Timeout);
}

/// Inserts a key, or aborts with a message of that many bytes.
struct Insert<const MESSAGE_BYTES: usize>;

impl<const MESSAGE_BYTES: usize> RangeMachine for Insert<MESSAGE_BYTES> {
    type Command = String;
    type Output = ();
    type Query = ();
    type Answer = ();
    const NAME: &str = "insert";

    fn command_span(key: &String) -> Span {
        Span::key(key)
    }

    fn query_span((): &()) -> Span {
        Span::key("")
    }

    fn apply(rows: &mut Rows, key: String) -> Result<(), Abort> {
        if rows.get(&key)?.is_some() { Err(Abort::new("x".repeat(MESSAGE_BYTES))) } else { rows.put(key, "") }
    }

    fn lookup(_: &Rows, (): ()) -> Result<(), Abort> {
        Ok(())
    }
}

#[test]
fn replicas_stay_equal_if_their_builds_word_an_abort_differently() {
    let hosts = start(3, |id| match id {
        3 => store().space::<Insert<1_000>>("names"),
        _ => store().space::<Insert<1>>("names"),
    });
    let names = create::<Insert<1>>(&hosts, "names", 3);
    names.write_many((0..800).map(key)).wait().unwrap().all().unwrap();
    let outcomes = names.write_many((0..1_000).map(key)).wait().unwrap();
    assert!(outcomes.iter().map(Result::is_ok).eq((0..1_000).map(|number| number >= 800)));
    verify(&hosts, &names);
}

#[test]
fn overlapping_items_of_different_messages_keep_their_order() {
    let hosts = start(3, |_| store());
    let kv = create::<Kv>(&hosts, "kv", 3);
    // Two of these commands fit into one message.
    let value = |number: usize| vec![number as u8; 50_000];
    let swap = |number: usize| KvCommand::CompareAndSet {
        key: key(number % 5).into(),
        expected: number.checked_sub(5).map(value),
        value: Some(value(number)),
    };
    assert_eq!(kv.write_many((0..200).map(swap)).wait().unwrap().all().unwrap(), [KvOutput::Done; 200]);
}

#[test]
fn commands_for_one_key_share_their_syncs_although_a_watch_exists() {
    let hosts = start(2, |_| store());
    hosts.finalized();
    let mut watch = create::<Kv>(&hosts, "kv", 1).watch("all", ..).wait().unwrap();
    for host in [1, 2] {
        let (commands, syncs) = (Vec::from_iter((0..640).map(|n| put("a", &key(n)))), || hosts[1].info().log.syncs);
        let before = syncs();
        kv(&hosts[host]).write_many(commands.clone()).wait().unwrap().all().unwrap();
        assert!(syncs() - before < 100, "{} syncs", syncs() - before);
        let changes = Vec::from_iter(commands.iter().map(|_| watch.next_timeout(TIMEOUT).unwrap().unwrap()));
        assert!(changes.is_sorted_by(|one, next| one.position.index < next.position.index));
        assert!(changes.into_iter().map(|change| change.command.unwrap()).eq(commands));
    }
}

#[test]
fn each_item_applies_once_and_in_order_through_splits_merges_and_restarts() {
    write_lists_through_changes(false);
}

#[test]
fn each_item_applies_once_and_in_order_through_splits_and_restarts_with_a_watch() {
    write_lists_through_changes(true);
}

fn write_lists_through_changes(is_watched: bool) {
    const KEYS: usize = 20;
    let mut hosts = start(3, |_| manual_store(Duration::from_secs(120)).space::<Lists>("lists"));
    let (lists, is_over) = (create::<Lists>(&hosts, "lists", 3), AtomicBool::new(false));
    hosts.finalized();
    let _watch = is_watched.then(|| lists.watch("all", ..).wait().unwrap());
    let count = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut count = 0;
            while !is_over.load(Ordering::SeqCst) {
                let items = (count..count + 3).flat_map(|item| (0..KEYS).map(move |number| (key(number), item)));
                let lengths = lists.write_many(items.clone()).wait().unwrap().all().unwrap();
                assert!(lengths.into_iter().eq(items.map(|(_, item)| item as usize + 1)));
                count += 3;
                // Lists are rewritten for each item, and must stay small enough to merge.
                std::thread::sleep(Duration::from_millis(count.min(1_000) / 10));
            }
            count
        });
        [5, 15, 10].into_iter().for_each(|number| divide(&lists, &key(number)));
        hosts.abort(2);
        hosts.open(2);
        // A range with unacknowledged changes does not merge.
        [10, 5].into_iter().filter(|_| !is_watched).for_each(|number| lists.merge_at(key(number)).wait().unwrap());
        is_over.store(true, Ordering::SeqCst);
        writer.join().unwrap()
    });
    let found = lists.read_many((0..KEYS).map(key)).wait().unwrap().all().unwrap();
    assert!(found.iter().all(|list| list.iter().copied().eq(0..count)));
    verify(&hosts, &lists);
}
