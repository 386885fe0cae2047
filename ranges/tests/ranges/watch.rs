//! Watches of a span.

use crate::merge_recovery::merge_and_forget;
use crate::support::*;
use futures_core::Stream;
use longboat::{CursorOptions, HostId, StreamError};
use longboat_ranges::{ErrorKind, Kv, KvCommand, Ranges, Span, Watch};
use std::pin::Pin;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, assert_has, restore_with_deleted, temp_dir, until, wait_for};

const BRIEF: Duration = Duration::from_millis(300);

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
    let [listed] = &first.watches().wait().unwrap()[..] else { panic!("there is one watch") };
    assert_eq!((&*listed.name, &listed.span, listed.is_expired), ("index", &Span::from("b".."x"), false));
    assert!(listed.lag_bytes > 0);
    assert!(!first.unwatch("indx", "b".."x").wait().unwrap());
    assert!(!first.unwatch("index", "b".."y").wait().unwrap());
    assert!(first.unwatch(&listed.name, &listed.span).wait().unwrap());
    assert_eq!(cursors(), [0; 6]);
    assert_eq!(first.watches().wait().unwrap(), []);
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
    let error = until("the stream's error", || stream.next_timeout(BRIEF)?.err());
    assert!(matches!(error, StreamError::Timeout { .. }), "{error}");
    let listed = hosts[1].cursors(parent, BRIEF).wait();
    assert!(matches!(listed, Err(StreamError::Timeout { .. })), "{listed:?}");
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
    let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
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

/// Backs the cluster up, creates the watch "w" of the keys from "m" on, and restores the range of "p" without it.
fn restore_without_watch(hosts: &Hosts, kv: &Ranges<Kv>) {
    let dir = temp_dir();
    back_up_whole(hosts, dir.path());
    drop(kv.watch("w", "m"..).wait().unwrap());
    hosts[1].cluster().delete_group(range_of(kv, "p").group, TIMEOUT).wait().unwrap();
    let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    kv.put("p", "missed").wait().unwrap();
}

#[test]
fn a_watch_reports_a_restored_range_that_has_merged_since() {
    for has_other_range in [true, false] {
        let (hosts, _stores) = start_in_memory(1, manual_store(NEVER));
        let kv = create::<Kv>(&hosts, "kv", 1);
        has_other_range.then_some("t").into_iter().chain(["m"]).for_each(|boundary| divide(&kv, boundary));
        restore_without_watch(&hosts, &kv);
        kv.merge_at("m").wait().unwrap();
        divide(&kv, "f");
        let opened = kv.watch("w", "m"..).wait();
        if has_other_range {
            assert_eq!(opened.unwrap_err().kind, ErrorKind::Gap);
        } else {
            kv.put("p", "later").wait().unwrap();
            assert_eq!(opened.unwrap().next_timeout(TIMEOUT).unwrap().unwrap().command, None);
        }
    }
}

#[test]
fn a_watch_has_a_gap_in_the_child_of_a_filled_range_and_in_a_revived_one() {
    let (hosts, _stores) = start_in_memory(1, manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    ["x", "t", "m", "f"].into_iter().for_each(|boundary| divide(&kv, boundary));
    kv.merge_at("x").wait().unwrap();
    divide(&kv, "x");
    let spans = [Span::from("m".."x"), Span::from("t"..)];
    spans.iter().for_each(|span| drop(kv.watch("w", span.clone()).wait().unwrap()));
    for key in ["g", "p", "z"] {
        hosts[1].cluster().delete_group(range_of(&kv, key).group, TIMEOUT).wait().unwrap();
    }
    kv.fill_gaps([HostId(1)]).wait().unwrap();
    assert_eq!(spans.map(|span| kv.watch("w", span).wait().err().map(|error| error.kind)), [Some(ErrorKind::Gap); 2]);
}

#[test]
fn a_watch_is_completed_after_an_interrupted_creation_and_has_a_gap_after_an_interrupted_removal() {
    let (hosts, _stores) = start_in_memory(1, manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    drop(kv.watch("w", ..).wait().unwrap());
    let remove_at = |key| {
        let group = range_of(&kv, key).group;
        let name = hosts[1].cursors(group, TIMEOUT).wait().unwrap().remove(0).name;
        hosts[1].cursor(group, &name).unwrap().delete(TIMEOUT).wait().unwrap();
    };
    remove_at("x");
    let mut watch = kv.watch("w", ..).wait().unwrap();
    kv.put("x", "1").wait().unwrap();
    assert_eq!(take(&mut watch, 1), ["x=1"]);
    remove_at("a");
    assert_eq!(kv.watch("w", ..).wait().unwrap_err().kind, ErrorKind::Gap);
}

/// The guide's index relies on this behaviour, to scan its table once.
#[test]
fn one_ack_covers_the_notices_of_all_restored_ranges() {
    let ((hosts, _stores), dir) = (start_in_memory(1, manual_store(NEVER)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    ["t", "m"].into_iter().for_each(|boundary| divide(&kv, boundary));
    drop(kv.watch("w", ..).wait().unwrap());
    back_up_whole(&hosts, dir.path());
    for range in kv.list(..).wait().unwrap() {
        hosts[1].cluster().delete_group(range.group, TIMEOUT).wait().unwrap();
    }
    let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();

    let mut watch = kv.watch("w", ..).wait().unwrap();
    (0..3).for_each(|_| assert_eq!(watch.next_timeout(TIMEOUT).unwrap().unwrap().command, None));
    watch.ack().wait().unwrap();
    let mut watch = kv.watch("w", ..).wait().unwrap();
    for key in ["a", "p", "x"] {
        kv.put(key, "1").wait().unwrap();
        assert_eq!(take(&mut watch, 1), [format!("{key}=1")]);
    }
}

#[test]
fn a_watch_that_lags_too_far_has_a_gap_which_keeps_its_range_from_merging() {
    let (hosts, _stores) = start_in_memory(1, manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    drop(kv.watch("w", ..).wait().unwrap());
    (0..65).for_each(|_| kv.put("x", vec![0; 512 << 10]).wait().unwrap());
    kv.put("x", "small").wait().unwrap();
    let first_item = || kv.watch("w", ..).wait()?.next_timeout(TIMEOUT).unwrap();
    assert_eq!(first_item().unwrap_err().kind, ErrorKind::Gap);

    // The ranges must not merge, because the left range's cursor would then hide the gap in the watch.
    wait_for("the obstacle", || kv.with_timeout(BRIEF).merge_at("m").wait().unwrap_err().detail.contains("the watch"));
    assert_eq!(first_item().unwrap_err().kind, ErrorKind::Gap);
    kv.unwatch("w", ..).wait().unwrap();
    let mut watch = kv.watch("w", ..).wait().unwrap();
    kv.merge_at("m").wait().unwrap();
    kv.put("x", "later").wait().unwrap();
    assert_eq!(take(&mut watch, 1), ["x=later"]);
}

#[test]
fn recv_and_the_stream_are_woken_by_changes_and_lose_none_when_they_are_dropped() {
    let (hosts, _stores) = start_in_memory(1, manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    let consume = async {
        let mut watch = kv.watch("w", ..).await.unwrap();
        for round in 0..4 {
            assert!(tokio::time::timeout(Duration::from_millis(1), watch.recv()).await.is_err());
            let (writer, written) = (kv.clone(), key(round));
            // The writer task runs only once the consumer waits.
            let write = tokio::spawn(async move {
                writer.split_at(written.clone()).await.unwrap();
                writer.put(written, "1").await.unwrap();
            });
            let item = match round % 2 {
                0 => watch.recv().await,
                _ => std::future::poll_fn(|cx| Pin::new(&mut watch).poll_next(cx)).await,
            };
            let put = KvCommand::Put { key: key(round).into(), value: "1".into() };
            assert_eq!(item.unwrap().unwrap().command, Some(put));
            write.await.unwrap();
            watch.ack().await.unwrap();
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, consume).await }).unwrap();
}

#[test]
fn an_open_watch_notices_when_an_earlier_range_of_its_keys_is_restored() {
    let ((hosts, _stores), dir) = (start_in_memory(1, manual_store(Duration::from_millis(10))), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    let mut watch = kv.watch("w", ..).wait().unwrap();
    back_up_whole(&hosts, dir.path());
    merge_and_forget(&hosts, 1, "m");
    divide(&kv, "m");
    kv.put("x", "undone").wait().unwrap();
    assert_eq!(take(&mut watch, 1), ["x=undone"]);

    hosts[1].cluster().delete_group(range_of(&kv, "x").group, TIMEOUT).wait().unwrap();
    let report = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    assert!(report.is_complete(), "{report:?}");
    kv.put("x", "later").wait().unwrap();
    // The watch yields the notice if it has not yet seen the merge, and so still follows the restored range.
    wait_for("an error or the notice", || match watch.next_timeout(BRIEF) {
        Some(Ok(change)) => change.command.is_none(),
        Some(Err(error)) => error.kind != ErrorKind::Timeout,
        None => false,
    });

    let mut watch = kv.watch("w", ..).wait().unwrap();
    assert!(watch.next_timeout(TIMEOUT).unwrap().unwrap().command.is_none(), "the notice of the restore");
    assert_eq!(take(&mut watch, 1), ["x=later"]);
    assert!(watch.next_timeout(5 * BRIEF).is_none(), "the unacknowledged split leads to a range that is gone");
}

#[test]
fn a_watch_that_is_refused_as_one_too_many_leaves_nothing_behind() {
    let (hosts, _stores) = start_in_memory(1, manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    (0..64).for_each(|number| drop(kv.watch(&format!("w{number}"), "m"..).wait().unwrap()));
    let refusal = kv.watch("refused", ..).wait().unwrap_err();
    assert_eq!((refusal.kind, refusal.may_have_applied), (ErrorKind::TooLarge, false));
    assert_has(&refusal.to_string(), "`longboat cluster unwatch`");
    assert_eq!(kv.watches().wait().unwrap().len(), 64);
}
