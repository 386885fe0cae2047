//! Shows that each check of the demo can fail.

#![allow(clippy::unwrap_used)]

use crate::balance::{self, Layout};
use crate::connection::Connection;
use crate::consumer::Mirror;
use crate::ranges::{self, Range};
use crate::recovery::after_loss;
use crate::rows::Rows;
use crate::slot_map;
use crate::workload::Workload;
use longboat_examples::client::Reply;
use longboat_examples::drivers::history::{self, ABSENT, Operation};
use longboat_examples::drivers::{Result, retry};
use longboat_examples::host::{KvHost, Settings};
use longboat_examples::server::Server;
use std::path::Path;
use std::sync::Arc;
use testkit::process::check_log;

/// Starts a server with one host and one group.
fn server(dir: &Path) -> Server {
    let host = KvHost::open(&Settings {
        members: [].into(),
        host_id: 1,
        peers: [(1, "127.0.0.1:0".parse().unwrap())].into(),
        groups: 1,
        data: dir.join("host"),
        snapshot_entries: 0,
        compaction_overhead: 0,
        election_timeout_ms: 100,
    });
    Server::start("127.0.0.1:0".parse().unwrap(), 1, Arc::new(host.unwrap())).unwrap()
}

#[track_caller]
fn assert_fails(result: Result, reasons: &[&str]) {
    let error = result.unwrap_err().to_string();
    assert!(reasons.iter().all(|reason| error.contains(reason)), "{error}");
}

fn change(index: i64, words: &str) -> Reply {
    let words = words.split(' ').map(|word| Reply::Bulk(Some(word.into())));
    Reply::Array(std::iter::once(Reply::Integer(index)).chain(words).collect())
}

#[test]
fn data_changed_behind_the_clients_fails_every_data_check() {
    let dir = tempfile::tempdir().unwrap();
    let server = server(dir.path());
    let addresses = [server.address()];
    let workload = Workload::start(crate::server::Server::ShardedKv, &addresses, 2).unwrap();
    retry("requests", || {
        if workload.clients.completed().iter().all(|&n| n > 100) { Ok(()) } else { Err("too few".into()) }
    })
    .unwrap();
    let mut record = workload.back_up(&addresses, || Ok(())).unwrap().stop().unwrap();
    record.check(&addresses).unwrap();

    let mut connection = Connection::new(&addresses);
    connection.call("SET key0 7").unwrap();
    connection.call("SET counter0 1000000").unwrap();
    let written: Vec<_> = (0..100).flat_map(|n| [format!("w0:{n}"), format!("w1:{n}")]).collect();
    connection.call(&format!("DEL {}", written.join(" "))).unwrap();
    let reasons = ["1 keys are not linearizable", "writes were lost", "counter0 is 1000000", "no client sent"];
    assert_fails(record.check(&addresses), &reasons);
    assert_fails(
        record.check_restored(&addresses),
        &["are not linearizable", "writes were lost", "counter0 is 1000000"],
    );
}

#[test]
fn a_recovery_may_lose_the_latest_writes_and_nothing_else() {
    let operation = |write| move |value, start| Operation { start, end: start + 1, value, write };
    let (write, read) = (operation(true), operation(false));
    let check = |rest: &[Operation]| {
        let all = [&[write(1, 10), write(2, 20), read(2, 30)], rest].concat();
        after_loss(&all, 100).and_then(|after| history::check(&after))
    };
    check(&[read(2, 110)]).unwrap();
    check(&[read(1, 110), write(3, 120), read(3, 130)]).unwrap();
    for (what, rest) in [
        ("stale before the recovery", &[read(1, 40)][..]),
        ("two earlier values", &[read(1, 110), read(2, 120)]),
        ("the first write is lost", &[read(ABSENT, 110)]),
        ("a later write is lost", &[write(3, 110), read(2, 120)]),
        ("never written", &[read(9, 110)]),
    ] {
        assert!(check(rest).is_err(), "{what}");
    }
}

#[test]
fn a_stream_that_omits_repeats_or_invents_a_change_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let server = server(dir.path());
    let mut connection = Connection::new(&[server.address()]);
    connection.call("MSET a x n 1").unwrap();
    let mut rebuild = |changes: &[(i64, &str)]| {
        let changes: Vec<_> = changes.iter().map(|&(index, words)| change(index, words)).collect();
        let mut mirror = Mirror::default();
        mirror.apply(1, &changes, 9).and_then(|()| mirror.compare(&mut connection))
    };
    let (set, increment) = ((1, "SET a x"), (2, "INCRBY n 1"));
    rebuild(&[set, increment]).unwrap();
    assert_fails(rebuild(&[set]), &["1 keys were rebuilt, but the server has 2"]);
    assert_fails(rebuild(&[set, increment, increment]), &["index 2 was delivered after index 2"]);
    assert_fails(rebuild(&[set, increment, (3, "INCRBY n 1")]), &["n was rebuilt as Some(\"2\")"]);
    assert_fails(rebuild(&[set, increment, (3, "SET b y")]), &["b was rebuilt", "the server has None"]);
    assert_fails(rebuild(&[set, increment, (3, "SPLIT 2 8192 16383")]), &["whether group 2 exists"]);
}

#[test]
fn an_uneven_or_incomplete_layout_is_detected() {
    let groups = (1..=40).collect();
    // Every group is on all of the four hosts but one.
    let layout = |absent: fn(u64) -> u64| -> Layout {
        let replicas = |host| (1..=40).filter(move |&group| absent(group) != host);
        (0..4).map(|host| (host, replicas(host).map(|group| (group, "follower".to_owned())).collect())).collect()
    };
    let even = layout(|group| group % 4);
    balance::check(&even, &groups).unwrap();
    balance::check(&layout(|group| if group <= 4 { 0 } else { group % 4 }), &groups).unwrap();
    let uneven = layout(|group| if group <= 5 { 0 } else { group % 4 });
    assert_fails(balance::check(&uneven, &groups), &["uneven: 0=26 1=32"]);

    let with = |group, role: Option<&str>| {
        let mut layout = even.clone();
        let replicas = layout.get_mut(&0).unwrap();
        replicas.remove(&group);
        replicas.extend(role.map(|role| (group, role.to_owned())));
        balance::check(&layout, &groups)
    };
    assert_fails(with(1, None), &["group 1 has 2 replicas instead of 3"]);
    assert_fails(with(1, Some("stopped")), &["group 1 has the role stopped"]);
    assert_fails(with(4, Some("follower")), &["group 4 has 4 replicas instead of 3"]);
    assert_fails(with(41, Some("leader")), &["group 41 has 1 replicas instead of 0"]);
    assert_fails(with(slot_map::GROUP, Some("leader")), &["has 1 replicas instead of 3"]);
}

fn range(start: &str, end: Option<&str>, hosts: &[u64]) -> Range {
    let (start, end, state) = (start.to_owned(), end.map(str::to_owned), "serving".to_owned());
    Range { group: 1, start, end, state, size: Some(100), hosts: hosts.to_vec() }
}

#[test]
fn a_key_without_exactly_one_owner_is_detected() {
    let check = |spans: &[(&str, Option<&str>)]| {
        ranges::check_owners(&spans.iter().map(|&(start, end)| range(start, end, &[])).collect::<Vec<_>>())
    };
    check(&[("", Some("m")), ("m", None)]).unwrap();
    assert_fails(check(&[]), &["no owner"]);
    assert_fails(check(&[("", Some("m"))]), &["from \"m\" have no owner"]);
    assert_fails(check(&[("a", None)]), &["starts at \"a\""]);
    assert_fails(check(&[("", Some("k")), ("m", None)]), &["starts at \"m\""]);
    assert_fails(check(&[("", None), ("m", None)]), &["starts at \"m\""]);
    assert_fails(ranges::check_owners(&[Range { state: "frozen".into(), ..range("", None, &[]) }]), &["is frozen"]);
}

#[test]
fn ranges_that_are_not_spread_are_detected() {
    let check = |places: &[&[u64]]| {
        let ranges: Vec<_> = places.iter().map(|hosts| range("", None, hosts)).collect();
        ranges::check_spread(&ranges, &[1, 2, 3, 4]).map(drop)
    };
    check(&[&[1, 2, 3], &[2, 3, 4]]).unwrap();
    assert_fails(check(&[&[1, 2, 3], &[1, 2, 3]]), &["uneven"]);
    assert_fails(check(&[&[1, 2, 3], &[3, 4]]), &["is on the hosts [3, 4]"]);
    assert_fails(check(&[&[1, 2, 3], &[3, 4, 5]]), &["is on the hosts [3, 4, 5]"]);
}

#[test]
fn a_row_that_is_lost_changed_or_back_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let server = server(dir.path());
    let (addresses, keys) = ([server.address()], ["a", "b"].map(str::to_owned));
    let mut rows = Rows::default();
    rows.write(&keys, &addresses).unwrap();
    rows.delete(&keys[1..], &addresses).unwrap();
    assert_eq!(rows.check(&addresses).unwrap(), 2);
    for (command, reason) in [("SET b x", "b was deleted"), ("SET a x", "a is x"), ("DEL a", "a was written")] {
        Connection::new(&addresses).call(command).unwrap();
        assert_fails(rows.check(&addresses).map(drop), &[reason]);
    }
}

#[test]
fn an_error_or_a_panic_in_a_log_is_detected() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let check = |text: &str| {
        std::fs::write(&file, text).unwrap();
        check_log(file.path())
    };
    check("12:00  WARN peer is unreachable\n").unwrap();
    assert_fails(check("12:00  INFO started\n12:01 ERROR replica failed\n"), &["replica failed"]);
    assert_fails(check("thread 'step' panicked at log.rs:1\n"), &["panicked"]);
}
