//! Watches of a span.

use crate::support::*;
use longboat::{CursorOptions, OnlineRestoreOptions, StreamError};
use longboat_ranges::{ErrorKind, Kv, KvCommand, Span, Watch};
use std::time::Duration;
use testkit::{TIMEOUT, temp_dir, until, wait_for};

/// The next `count` commands, as `key=value` for a put.
fn take(watch: &mut Watch<Kv>, count: usize) -> Vec<String> {
    let show = |command| match command {
        KvCommand::Put { key, value } => format!("{}={}", key.escape_ascii(), value.escape_ascii()),
        command => format!("{command:?}"),
    };
    (0..count).map(|_| show(watch.next_timeout(TIMEOUT).unwrap().unwrap().command.unwrap())).collect()
}

#[test]
fn a_watch_has_the_changes_of_its_span_and_resumes_across_splits() {
    let mut hosts = start(3, |_| store());
    let first = create::<Kv>(&hosts, "kv", 3);
    let put = |key: &str, value: &str| first.put(key, value).wait().unwrap();
    put("c", "before");
    first.split_at("d").wait().unwrap();
    let mut watch = kv(&hosts[2]).watch("index", "b".."x").wait().unwrap();
    put("a", "outside");
    put("x", "outside");
    assert!(!first.delete("c0").wait().unwrap());
    assert!(!first.compare_and_set("c", None, None).wait().unwrap());
    put("c", "1");
    assert_eq!(take(&mut watch, 1), ["c=1"]);
    watch.ack().wait().unwrap();

    // The key moves through three ranges, while one change is yielded but not acknowledged.
    put("m", "1");
    assert_eq!(take(&mut watch, 1), ["m=1"]);
    hosts.restart(2);
    for (boundary, value) in [("f", "2"), ("k", "3")] {
        first.split_at(boundary).wait().unwrap();
        put("m", value);
    }
    let mut watch = kv(&hosts[2]).watch("index", "b".."x").wait().unwrap();
    assert_eq!(take(&mut watch, 2), ["m=1", "m=2"]);
    watch.ack().wait().unwrap();
    let mut watch = kv(&hosts[3]).watch("index", "b".."x").wait().unwrap();
    put("m", "4");
    assert_eq!(take(&mut watch, 2), ["m=3", "m=4"]);
    first.delete_span("k"..).wait().unwrap();
    assert_eq!(take(&mut watch, 1), [r#"DeleteSpan("k".."x")"#]);

    let cursors = || {
        let count = |group| hosts[1].cursors(group, TIMEOUT).wait().unwrap().len();
        Vec::from_iter(first.list(..).wait().unwrap().iter().map(|range| count(range.group)))
    };
    assert_eq!(cursors(), [0, 1, 1, 1, 1, 0]);
    first.unwatch("index", "b".."x").wait().unwrap();
    assert_eq!(cursors(), [0; 6]);
    assert_eq!(watch.next_timeout(TIMEOUT).unwrap().unwrap_err().kind, ErrorKind::Gap);
}

#[test]
fn one_name_with_two_spans_is_two_watches() {
    let hosts = start(1, |_| store());
    let kv = create::<Kv>(&hosts, "kv", 1);
    let (mut all, mut one) = (kv.watch("w", ..).wait().unwrap(), kv.watch("w", Span::key("b")).wait().unwrap());
    kv.put("b", "1").wait().unwrap();
    assert_eq!(take(&mut one, 1), ["b=1"]);
    one.ack().wait().unwrap();
    assert_eq!(take(&mut all, 1), ["b=1"]);
    assert_eq!(kv.watch("no spaces", ..).wait().unwrap_err().kind, ErrorKind::Invalid);
    assert_eq!(kv.watch("w", "b".."a").wait().unwrap_err().kind, ErrorKind::Invalid);
}

#[test]
fn an_ack_fails_while_a_parent_with_unacknowledged_changes_is_stopped() {
    const BRIEF: Duration = Duration::from_millis(300);
    let mut hosts = start(1, |_| manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 1);
    let parent = range_of(&first, "").group;
    drop(first.watch("w", ..).wait().unwrap());
    let cursor = hosts[1].cursor(parent, "plain").unwrap();
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    first.put("x", "1").wait().unwrap();
    first.split_at("m").wait().unwrap();
    first.put("x", "2").wait().unwrap();
    let mut watch = until("the watch", || first.with_timeout(BRIEF).watch("w", ..).wait().ok());
    let mut stream = cursor.changes::<Vec<u8>>(BRIEF).follow_splits();
    (0..2).for_each(|_| drop(until("a change", || watch.next_timeout(BRIEF)?.ok())));
    wait_for("the child's change", || matches!(stream.next_timeout(BRIEF), Some(Ok(it)) if it.group != parent));

    stop(&hosts, parent);
    wait_for("the watch's error", || matches!(watch.next_timeout(BRIEF), Some(Err(_))));
    watch.ack().wait().unwrap_err();
    wait_for("the stream's error", || matches!(stream.next_timeout(BRIEF), Some(Err(StreamError::UnknownGroup(_)))));
    stream.ack().wait().unwrap_err();
    drop((watch, stream));
    hosts.restart(1);
    assert_eq!(take(&mut kv(&hosts[1]).watch("w", ..).wait().unwrap(), 2), ["x=1", "x=2"]);
}

#[test]
fn a_watch_reports_a_range_that_was_restored_without_it() {
    let (hosts, dir) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.split_at("m").wait().unwrap();
    back_up_whole(&hosts, dir.path());
    drop((kv.watch("all", ..).wait().unwrap(), kv.watch("right", "m"..).wait().unwrap()));
    hosts[1].cluster().delete_group(range_of(&kv, "x").group, TIMEOUT).wait().unwrap();
    hosts[1].cluster().restore(dir.path(), OnlineRestoreOptions::default()).wait().unwrap();
    kv.put("x", "missed").wait().unwrap();

    (0..2).for_each(|_| assert_eq!(kv.watch("all", ..).wait().unwrap_err().kind, ErrorKind::Gap));
    kv.unwatch("all", ..).wait().unwrap();
    let watches = [kv.watch("all", ..), kv.watch("right", "m"..)].map(|call| call.wait().unwrap());
    kv.put("x", "later").wait().unwrap();
    for mut watch in watches {
        assert_eq!(watch.next_timeout(TIMEOUT).unwrap().unwrap().command, None);
        assert_eq!(take(&mut watch, 1), ["x=later"]);
    }
}
