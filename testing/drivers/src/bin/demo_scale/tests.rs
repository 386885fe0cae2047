//! Shows that each check of the demo can fail.

#![allow(clippy::unwrap_used)]

use crate::connection::Connection;
use crate::ranges::{self, Range};
use crate::recovery::after_loss;
use crate::rows::Rows;
use crate::workload::Workload;
use bytes::{Bytes, BytesMut};
use longboat_drivers::history::{self, ABSENT, Operation};
use longboat_drivers::{Result, retry};
use longboat_examples::resp;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use testkit::process::check_log;

type Data = BTreeMap<Bytes, Bytes>;

/// Starts a server that keeps its keys in one map.
fn server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let data = Arc::new(Mutex::default());
    thread::spawn(move || {
        for stream in listener.incoming() {
            let data = Arc::clone(&data);
            thread::spawn(move || serve(stream?, &data));
        }
    });
    address
}

fn serve(mut stream: TcpStream, data: &Mutex<Data>) -> std::io::Result<()> {
    let mut input = BytesMut::new();
    let mut piece = [0; 4096];
    while let bytes @ 1.. = stream.read(&mut piece)? {
        input.extend_from_slice(&piece[..bytes]);
        let mut out = Vec::new();
        while let Some(command) = resp::parse(&mut input).unwrap() {
            execute(&command, &mut data.lock(), &mut out);
        }
        stream.write_all(&out)?;
    }
    Ok(())
}

fn execute(command: &[Bytes], data: &mut Data, out: &mut Vec<u8>) {
    match (&command[0][..], &command[1..]) {
        (b"SET", [key, value]) => {
            data.insert(key.clone(), value.clone());
            resp::write_simple(out, "OK");
        }
        (b"GET", [key]) => resp::write_bulk(out, data.get(key).map(Bytes::as_ref)),
        (b"MGET", keys) => {
            resp::write_array(out, keys.len());
            keys.iter().for_each(|key| resp::write_bulk(out, data.get(key).map(Bytes::as_ref)));
        }
        (b"DEL", keys) => resp::write_integer(out, keys.iter().filter_map(|key| data.remove(key)).count() as i64),
        (b"INCR", [key]) => {
            let count = 1 + data.get(key).map_or(0, |value| str::from_utf8(value).unwrap().parse().unwrap());
            data.insert(key.clone(), format!("{count}").into());
            resp::write_integer(out, count);
        }
        _ => panic!("unknown command {command:?}"),
    }
}

#[track_caller]
fn assert_fails(result: Result, reasons: &[&str]) {
    let error = result.unwrap_err().to_string();
    assert!(reasons.iter().all(|reason| error.contains(reason)), "{error}");
}

#[test]
fn data_changed_behind_the_clients_fails_every_data_check() {
    let addresses = [server()];
    let workload = Workload::start(&addresses, 2).unwrap();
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
    let reasons = ["1 keys are not linearizable", "writes were lost", "counter0 is 1000000"];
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
    let (addresses, keys) = ([server()], ["a", "b"].map(str::to_owned));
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
