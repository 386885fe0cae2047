//! The handle, on the ready-made machine.

use crate::support::*;
use longboat::HostId;
use longboat_ranges::{ErrorKind, KEY_BYTES_MAX, Kv, KvCommand, Ranges, Span};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::{Hosts, assert_has, wait_for};

#[test]
fn any_host_reads_and_writes_even_without_a_store() {
    let hosts = Hosts::start(4, |setup| {
        if setup.id < 4 {
            install(setup, store());
        }
    });
    let (first, last) = (create::<Kv>(&hosts, "kv", 3), kv(&hosts[4]));
    last.put("boat", "long").wait().unwrap();
    assert_eq!(first.get("boat").wait().unwrap().unwrap(), b"long");
    assert_eq!(last.with_staleness(Duration::ZERO).get("boat").wait().unwrap().unwrap(), b"long");

    assert!(!first.compare_and_set("boat", None, Some(b"new")).wait().unwrap());
    assert!(first.compare_and_set("boat", Some(b"long"), Some(b"")).wait().unwrap());
    assert_eq!(last.get("boat").wait().unwrap().unwrap(), b"");
    assert!(last.compare_and_set("boat", Some(b""), None).wait().unwrap());
    assert!(!last.delete("boat").wait().unwrap());

    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
        last.put("", "the first key").await.unwrap();
        assert_eq!(last.scan(..).next_page().await.unwrap().unwrap().len(), 1);
        assert!(last.delete("").await.unwrap());
        assert_eq!(last.scan(..).next_page().await.unwrap(), None);
    });
}

#[test]
fn concurrent_and_repeated_creations_make_one_key_space() {
    let hosts = start(3, |_| store());
    let calls = Vec::from_iter(hosts.iter().map(|host| kv(host).create([1, 2, 3].map(HostId))));
    calls.into_iter().for_each(|call| call.wait().unwrap());
    assert!(hosts[1].cluster().policy(testkit::TIMEOUT).wait().unwrap().balance);
    let rows = fill(&kv(&hosts[1]), 0..4, 1);
    kv(&hosts[2]).split_at(key(2)).wait().unwrap();
    kv(&hosts[3]).create([HostId(3)]).wait().unwrap();
    assert_eq!(kv(&hosts[3]).list(..).wait().unwrap().len(), 2);
    assert_eq!(collect(kv(&hosts[3]).scan(..)), rows);
}

#[test]
fn key_spaces_share_a_host_and_no_key() {
    let hosts = start(1, |_| store().space::<Kv>("kv2").space::<Lists>("lists"));
    let (one, two) = (create::<Kv>(&hosts, "kv", 1), create::<Kv>(&hosts, "kv2", 1));
    let lists = create::<Lists>(&hosts, "lists", 1);
    one.put("a", "1").wait().unwrap();
    two.put("a", "2").wait().unwrap();
    two.split_at("a").wait().unwrap();
    assert_eq!(lists.write(("a".into(), 7)).wait().unwrap(), 1);
    assert_eq!(collect(kv(&hosts[1]).scan(..).reverse()), [(b"a".to_vec(), b"1".to_vec())]);
    two.delete_span(..).wait().unwrap();
    assert_eq!((collect(one.scan(..)).len(), collect(two.scan(..)).len()), (1, 0));
    assert_eq!(Ranges::<Kv>::new(&hosts[1], "a/b").unwrap_err().kind, ErrorKind::Invalid);
}

#[test]
fn scans_and_deletions_cross_ranges_that_the_handle_has_not_seen() {
    let hosts = start(1, |_| store());
    let stale = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&stale, 0..300, 3);
    let (backward, deleting) = (kv(&hosts[1]), kv(&hosts[1]));
    [&backward, &deleting].iter().for_each(|kv| drop(kv.get("").wait()));
    // The range between the last two boundaries is empty.
    for boundary in [key(10), key(150), key(200), key(199) + "x"] {
        kv(&hosts[1]).split_at(boundary).wait().unwrap();
    }
    assert_eq!(collect(stale.scan(..).page_rows(7)), rows);
    assert!(collect(backward.scan(..).reverse().page_rows(50)).iter().eq(rows.iter().rev()));
    for (start, end) in [(0, 10), (9, 11), (10, 150), (150, 150), (200, 10), (140, 300)] {
        let expected = rows.get(start..end).unwrap_or_default();
        assert_eq!(collect(stale.scan(key(start)..key(end))), expected);
        assert!(collect(kv(&hosts[1]).scan(key(start)..key(end)).reverse()).iter().eq(expected.iter().rev()));
    }

    let (mut forward, mut backward) = (stale.scan(..), stale.scan(..).reverse());
    assert_eq!((forward.nth(4), backward.nth(4)), (Some(Ok(rows[4].clone())), Some(Ok(rows[295].clone()))));
    assert_eq!(collect(stale.scan(forward.remaining())), rows[5..]);
    assert_eq!(collect(stale.scan(backward.remaining())), rows[..295]);

    deleting.delete_span(key(5)..key(290)).wait().unwrap();
    assert_eq!(collect(stale.scan(..)), [&rows[..5], &rows[290..]].concat());
}

#[test]
fn bad_requests_fail_clearly_and_change_nothing() {
    let hosts = start(3, |_| store());
    let kv = create::<Kv>(&hosts, "kv", 3);
    let rows = fill(&kv, 0..4, 1);
    kv.split_at(key(2)).wait().unwrap();
    for (call, kind) in [
        (kv.put(vec![b'k'; KEY_BYTES_MAX + 1], ""), ErrorKind::TooLarge),
        (kv.put(vec![b'k'; 2 << 20], ""), ErrorKind::TooLarge),
        (kv.put("k", vec![0; 2 << 20]), ErrorKind::TooLarge),
        (kv.split_at(vec![b'k'; 2 * KEY_BYTES_MAX]), ErrorKind::Invalid),
    ] {
        let error = call.wait().unwrap_err();
        assert_eq!((error.kind, error.may_have_applied), (kind, false), "{error}");
    }
    let error = kv.write(KvCommand::DeleteSpan(Span::ALL)).wait().unwrap_err();
    assert_eq!((error.kind, error.may_have_applied), (ErrorKind::CrossesRanges, false), "{error}");
    let error = kv.write_across(.., |_| KvCommand::DeleteSpan(Span::ALL)).wait().unwrap_err();
    assert_eq!((error.kind, error.may_have_applied), (ErrorKind::OutsideSpan, false), "{error}");
    assert_eq!(collect(kv.scan(..)), rows);
    verify(&hosts, &kv);

    let longest = vec![b'z'; KEY_BYTES_MAX];
    kv.put(longest.clone(), "").wait().unwrap();
    assert_eq!(collect(kv.scan(Span::key(longest)).reverse()).len(), 1);
}

#[test]
fn a_mistyped_key_space_is_unknown_but_one_that_does_not_answer_is_not() {
    let hosts = start(1, |_| store());
    let group = range_of(&create::<Kv>(&hosts, "kv", 1), "").group;
    let read =
        |name| handle::<Kv>(&hosts[1], name).with_timeout(Duration::from_millis(600)).get("a").wait().unwrap_err();
    let unknown = testkit::until("the catalog", || Some(read("vk")).filter(|error| error.kind != ErrorKind::Timeout));
    assert_eq!((unknown.kind, unknown.may_have_applied), (ErrorKind::UnknownKeySpace, false));
    assert_has(&unknown.to_string(), "no key space \"vk\"");
    let watch = || handle::<Kv>(&hosts[1], "vk").with_timeout(Duration::from_millis(600)).watch("all", ..).wait().err();
    assert!(!testkit::until("the catalog", || watch().filter(|error| error.kind == unknown.kind)).may_have_applied);
    stop(&hosts, group);
    assert_eq!([read("kv").kind, read("kv").kind], [ErrorKind::Timeout; 2]);
}

#[test]
fn a_missing_key_space_times_out_without_a_catalog_and_a_closed_host_fails() {
    let mut hosts = start(1, |_| store());
    let kv = kv(&hosts[1]);
    let error = kv.with_timeout(Duration::from_millis(50)).put("a", "b").wait().unwrap_err();
    assert_eq!((error.kind, error.may_have_applied), (ErrorKind::Timeout, false));
    assert!(!error.to_string().contains("create"), "{error}");
    let unknown_host = kv.with_timeout(Duration::from_millis(500)).create([HostId(9)]).wait().unwrap_err();
    assert_eq!((unknown_host.kind, unknown_host.may_have_applied), (ErrorKind::Timeout, false));
    assert_has(&unknown_host.detail, "host 9 is unknown");

    let waiting = kv.get("a");
    hosts.close(1);
    assert_eq!(waiting.wait().unwrap_err().kind, ErrorKind::Closed);
    assert_eq!(kv.put("a", "b").wait().unwrap_err().kind, ErrorKind::Closed);
    // The handle holds neither the directory nor RocksDB.
    hosts.open(1);
}

#[test]
fn a_range_without_a_quorum_hides_no_other() {
    let mut hosts = start(3, |_| store());
    let first = create::<Kv>(&hosts, "kv", 1);
    let (rows, outdated) = (fill(&first, 0..3, 1), kv(&hosts[3]));
    outdated.get(key(2)).wait().unwrap();
    first.split_at(key(2)).wait().unwrap();
    move_replica(&hosts[2], range_of(&first, &key(2)).group, 1, 2);
    hosts.abort(1);
    assert_eq!(outdated.get(key(2)).wait().unwrap().as_ref(), Some(&rows[2].1));
    let error = outdated.with_timeout(Duration::from_millis(200)).get(key(0)).wait().unwrap_err();
    assert_eq!(error.kind, ErrorKind::Timeout);
}

#[test]
fn a_cold_lookup_reads_only_the_range_of_its_key() {
    let hosts = start(1, |_| store());
    let splitter = create::<Kv>(&hosts, "kv", 1);
    (1..70).for_each(|boundary| splitter.split_at(key(boundary)).wait().unwrap());
    let ranges = splitter.list(..).wait().unwrap();
    assert_eq!((ranges.len(), ranges.iter().all(|range| range.is_fixed)), (70, true));
    // Any request to another range would time out.
    ranges[..69].iter().for_each(|range| hosts[1].stop_replica(range.group).unwrap());
    kv(&hosts[1]).put(key(69), "last").wait().unwrap();
    assert_eq!(kv(&hosts[1]).scan(..).reverse().next().unwrap().unwrap().1, b"last");
}

#[test]
fn a_cold_read_from_a_host_without_a_replica_asks_the_hosts_only_once() {
    // The start of a client's request that searches for a group.
    const LOCATE: &[u8] = b"\x01\x09ranges.kv";
    let mut hosts = Hosts::in_memory(2, |setup| {
        if setup.id == 1 {
            install(setup, store());
        }
    });
    hosts.connected();
    create::<Kv>(&hosts, "kv", 1).put("a", "1").wait().unwrap();
    // A slow attempt causes a search too.
    wait_for("a read without a search", || {
        hosts.restart(2);
        let has_searched = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&has_searched);
        hosts.network().intercept(move |_, _, frame| {
            seen.fetch_or(frame.windows(LOCATE.len()).any(|bytes| bytes == LOCATE), Ordering::SeqCst);
            false
        });
        hosts.connected();
        assert_eq!(kv(&hosts[2]).get("a").wait().unwrap().unwrap(), b"1");
        !has_searched.load(Ordering::SeqCst)
    });
}

#[test]
fn limits_are_reported_alike_with_and_without_a_cached_route() {
    let hosts = start(1, |_| store());
    let warm = create::<Kv>(&hosts, "kv", 1);
    warm.put("a", "1").wait().unwrap();
    for kv in [kv(&hosts[1]), warm.clone()] {
        assert_eq!(kv.get(vec![b'a'; 9_000]).wait().unwrap_err().kind, ErrorKind::TooLarge);
    }
    (0..64).for_each(|number| drop(warm.watch(&format!("w{number}"), ..).wait().unwrap()));
    assert_eq!(warm.watch("more", ..).wait().unwrap_err().kind, ErrorKind::TooLarge);
}

#[test]
fn a_host_that_has_not_met_the_others_founds_no_catalog() {
    let hosts = start(1, |_| store());
    assert_has(&kv(&hosts[1]).create([1, 2, 3].map(HostId)).wait().unwrap_err().to_string(), "host 2");
    assert_eq!(hosts[1].cluster().record(), None);
}
