//! Key spaces from a process that is not a host.

use crate::support::*;
use longboat::{Connection, HostId};
use longboat_ranges::testing::{ManualMerge, MergeStep};
use longboat_ranges::{ErrorKind, Kv, KvCommand, RangeMachine, Ranges};
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, assert_has, wait_for};

fn start_with_endpoints() -> Hosts {
    let hosts = Hosts::start(3, |setup| {
        setup.endpoint();
        install(setup, manual_store(NEVER).space::<Lists>("lists"));
    });
    hosts.connected();
    hosts
}

pub(crate) fn connect<M: RangeMachine>(connection: &Connection, name: &str) -> Ranges<M> {
    Ranges::connect(connection, name).unwrap().with_timeout(TIMEOUT)
}

fn starts(kv: &Ranges<Kv>) -> Vec<String> {
    kv.list(..).wait().unwrap().iter().map(|range| range.span.start().escape_ascii().to_string()).collect()
}

#[test]
fn it_creates_writes_reads_scans_and_changes_boundaries() {
    let hosts = start_with_endpoints();
    let connection = hosts.external(1);
    let kv = connect::<Kv>(&connection, "kv");
    kv.create((1..=3).map(HostId)).wait().unwrap();
    kv.split_at(key(100)).wait().unwrap();
    let rows = fill(&kv, 0..200, 100);
    assert_eq!(collect(kv.scan(..)), rows);
    assert_eq!(starts(&kv), ["", &key(100)]);

    assert_eq!(kv.merge_at(key(100)).wait().unwrap_err().kind, ErrorKind::Invalid);
    kv.release_boundary(key(100)).wait().unwrap();
    kv.merge_at(key(100)).wait().unwrap();
    assert_eq!(starts(&kv), [""]);

    let large = Vec::from_iter((0..12).map(|number| (key(number), noise(number as u64, 500_000))));
    assert!(kv.put_many(large.clone()).wait().unwrap().iter().all(Result::is_ok));
    let read = kv.get_many(large.iter().map(|(key, _)| key.clone())).wait().unwrap();
    assert!(read.into_iter().map(Result::unwrap).eq(large.into_iter().map(|(_, value)| Some(value))));
    kv.delete_span(..).wait().unwrap();
    assert_eq!(collect(crate::support::kv(&hosts[2]).scan(..)), []);
}

#[test]
fn each_write_applies_once_through_splits_and_restarts() {
    let mut hosts = start_with_endpoints();
    let inside = create::<Lists>(&hosts, "lists", 3);
    let connection = hosts.external(1);
    let lists = connect::<Lists>(&connection, "lists");
    for round in 0..3 {
        let calls = Vec::from_iter((0..300).map(|item| lists.write((key(item % 10), 300 * round + item as u64))));
        match round {
            0 => inside.split_at(key(5)).wait().unwrap(),
            1 => hosts.restart(2),
            _ => hosts.close(3),
        }
        calls.into_iter().for_each(|call| _ = call.wait().unwrap());
    }
    let mut all = Vec::from_iter((0..10).flat_map(|number| lists.read(key(number)).wait().unwrap()));
    all.sort_unstable();
    assert_eq!(all, Vec::from_iter(0..900));
}

#[test]
fn a_watch_gets_its_boundaries_from_a_host_and_resumes_in_another_client() {
    let hosts = start_with_endpoints();
    let inside = create::<Kv>(&hosts, "kv", 3);
    for value in ["1", "2"] {
        let connection = hosts.external(1);
        let kv = connect::<Kv>(&connection, "kv");
        let mut watch = kv.watch("index", "b".."x").wait().unwrap();
        inside.split_at(format!("c{value}")).wait().unwrap();
        assert!(kv.put_many([("a", value), ("m", value)]).wait().unwrap().iter().all(Result::is_ok));
        let command = watch.next_timeout(TIMEOUT).unwrap().unwrap().command;
        assert_eq!(command, Some(KvCommand::Put { key: "m".into(), value: value.into() }));
        watch.ack().wait().unwrap();
        assert_eq!(kv.watches().wait().unwrap().len(), 1);
    }
    assert_eq!(starts(&inside), ["", "b", "c1", "c2", "x"]);
    let connection = hosts.external(1);
    assert!(connect::<Kv>(&connection, "kv").unwatch("index", "b".."x").wait().unwrap());
}

#[test]
fn it_cannot_send_the_steps_of_a_merge_or_give_up_rows() {
    let hosts = start_with_endpoints();
    let inside = create::<Kv>(&hosts, "kv", 3);
    inside.split_at("m").wait().unwrap();
    inside.release_boundary("m").wait().unwrap();
    let merge = ManualMerge::plan(&inside, "m", NEVER).wait().unwrap();
    let connection = hosts.external(1);
    let kv = connect::<Kv>(&connection, "kv");
    for step in [MergeStep::Reserve, MergeStep::Freeze, MergeStep::Retire] {
        assert_has(&merge.send(&kv, step).wait().unwrap_err().detail, "may not make this request");
    }
    assert_eq!(kv.fill_gaps([HostId(1)]).wait().unwrap_err().kind, ErrorKind::Invalid);
    kv.put("x", "1").wait().unwrap();
}

#[test]
fn a_mistyped_key_space_is_unknown() {
    let hosts = start_with_endpoints();
    create::<Kv>(&hosts, "kv", 3);
    let connection = hosts.external(1);
    let mistyped = connect::<Kv>(&connection, "vk");
    assert_has(&mistyped.create([HostId(1)]).wait().unwrap_err().detail, "no host has the key space");
    let brief = mistyped.with_timeout(Duration::from_secs(2));
    wait_for("the catalog's answer", || brief.get("a").wait().unwrap_err().kind == ErrorKind::UnknownKeySpace);
}

#[test]
fn a_close_does_not_wait_for_an_idle_watch() {
    let hosts = start_with_endpoints();
    let kv = create::<Kv>(&hosts, "kv", 3);
    let connection = hosts.external(1);
    // With several watches, some poll is always in flight.
    let consumers = ["a", "b", "c", "d"].map(|name| {
        let mut watch = connect::<Kv>(&connection, "kv").watch(name, ..).wait().unwrap();
        kv.put(name, "1").wait().unwrap();
        watch.next().unwrap().unwrap();
        std::thread::spawn(move || watch.find_map(|item| item.err().filter(|it| it.kind != ErrorKind::Timeout)))
    });
    let closing = std::thread::spawn(move || connection.close(100 * TIMEOUT));
    wait_for("the close", || closing.is_finished());
    assert_eq!(consumers.map(|consumer| consumer.join().unwrap().unwrap().kind), [ErrorKind::Closed; 4]);
}

#[test]
fn each_of_two_closes_waits_for_the_calls_in_flight() {
    let hosts = start_with_endpoints();
    create::<Kv>(&hosts, "kv", 3);
    let connection = hosts.external(1);
    let outside = connect::<Kv>(&connection, "kv");
    let calls = Vec::from_iter((0..2_000).map(|number| outside.put(key(number), "1")));
    let close = || {
        connection.close(100 * TIMEOUT);
        kv(&hosts[1]).scan(..).count()
    };
    let stored = std::thread::scope(|scope| [scope.spawn(close), scope.spawn(close)].map(|it| it.join().unwrap()));
    assert_eq!(stored, [calls.len(); 2]);
}

#[test]
fn a_handle_of_another_machine_is_told_both_machines() {
    let hosts = start_with_endpoints();
    create::<Lists>(&hosts, "lists", 3);
    let connection = hosts.external(1);
    let error = connect::<Kv>(&connection, "lists").get("a").wait().unwrap_err();
    assert_has(
        &error.detail,
        &format!("the range machine {:?}, not Kv (or another unnamed range machine)", Lists::NAME),
    );
}
