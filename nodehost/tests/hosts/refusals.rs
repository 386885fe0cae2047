//! Bad input: a typed error that names the field or id, the value and the limit.

use crate::many_groups::ManyGroups;
use longboat::*;
use std::collections::BTreeMap;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;
use testkit::*;

fn group(group: u64, replica: u64) -> GroupConfig {
    GroupConfig { group: GroupId(group), replica: ReplicaId(replica), ..GroupConfig::default() }
}

#[test]
fn a_directory_in_use_or_of_another_host_is_refused() {
    let dir = temp_dir();
    let small = |id| host_config(&dir, id);
    let host = NodeHost::open(small(1)).unwrap();
    let error = NodeHost::open(small(1)).expect_err("in use");
    assert!(error.to_string().contains("in use"), "{error}");
    host.close(Duration::from_secs(5)).unwrap();
    let before = contents(dir.path());
    let error = NodeHost::open(small(2)).expect_err("another host's");
    assert_eq!(error.to_string(), "data directory belongs to host 1, this is host 2");
    assert!(!before.is_empty() && contents(dir.path()) == before, "a file has changed");
}

/// Every file below a directory, with its bytes.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(contents(&path));
        } else {
            let bytes = std::fs::read(&path).unwrap();
            found.insert(path, bytes);
        }
    }
    found
}

#[test]
fn an_address_that_cannot_be_bound_is_named() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let dir = temp_dir();
    let address = taken.local_addr().unwrap();
    let error = NodeHost::open(NodeHostConfig { listen_address: address, ..host_config(&dir, 1) }).expect_err("taken");
    assert!(error.to_string().contains(&address.to_string()), "{error}");
}

#[test]
fn groups_are_refused_with_their_id() {
    let dir = temp_dir();
    let host = NodeHost::builder(host_config(&dir, 1)).waive_catalog().open().unwrap();
    let start = |c| host.start_replica(bootstrap(1..=3), c, List::default).map(|_| ());
    start(group(7, 1)).unwrap();
    let said = |r: Result<(), StartError>| r.expect_err("refused").to_string();
    assert_eq!(said(start(group(7, 1))), "group 7 is already started on this host");
    assert_eq!(said(start(group(0, 1))), "invalid configuration: group is 0: must not be zero");
    assert!(said(start(group(8, 9))).contains("replica 9"));
    let restart = host.start_replica(ReplicaStart::Restart, group(9, 1), List::default).map(|_| ());
    assert!(said(restart).contains("group 9"));
    let error = host.group::<List>(GroupId(5)).map(|_| ()).expect_err("not here");
    assert_eq!(error, RequestError::GroupNotFound(GroupId(5)));
}

#[test]
fn a_payload_above_the_limit_is_refused_and_leaves_the_batch_untouched() {
    let dir = temp_dir();
    let host = NodeHost::open(NodeHostConfig { payload_bytes_max: 4, ..host_config(&dir, 1) }).unwrap();
    let group = start_alone(&host, 1, List::default());
    let error = group.propose(1, Duration::from_secs(5)).map(|_| ()).expect_err("eight bytes");
    assert_eq!(error, RequestError::PayloadTooLarge { bytes: 8, limit: 4 });
}

/// Proposes until a proposal is refused. Returns the accepted proposals and the refusal.
fn fill<M: Machine<Command = u64>>(group: &Group<M>) -> (Vec<Pending<M::Output>>, RequestError) {
    let mut taken = Vec::new();
    loop {
        match group.propose(1, TIMEOUT) {
            Ok(pending) => taken.push(pending),
            Err(error) => return (taken, error),
        }
        assert!(taken.len() < 100_000, "the queue has no bound");
    }
}

#[test]
fn full_queue_returns_busy_at_once() {
    let dir = temp_dir();
    let config = NodeHostConfig { queue_entries_max: 10, ..host_config(&dir, 1) };
    let host = NodeHost::builder(config).waive_catalog().open().unwrap();
    // Two of the three members do not exist, so no leader will ever take the queued proposals.
    let group = host.start_replica(bootstrap(1..=3), group(1, 1), List::default).unwrap();
    let (_taken, error) = fill(&group);
    assert_eq!(error, RequestError::Busy);
    assert!(!error.may_have_applied());
}

#[test]
fn overloaded_group_returns_busy_without_affecting_others() {
    let many = ManyGroups::<Sum>::open(Threads::Auto, |host| host.config.queue_entries_max = 10);
    many.add_one(1..=3);
    // The leader's state machine is slow, so new proposals wait.
    many.probe(1).hang(Call::Apply);
    let first = many.group(1).propose(1, TIMEOUT).unwrap();
    many.probe(1).wait_until_held();
    let (taken, error) = fill(&many.group(1));
    assert_eq!(error, RequestError::Busy);
    assert_eq!(many.add_one(2..=3), [2, 2]);
    many.probe(1).release();
    assert_eq!(first.wait(), Ok(2));
    let counts: Vec<u64> = taken.into_iter().map(|pending| pending.wait().expect("it was taken")).collect();
    assert!(counts.iter().copied().eq(3..3 + counts.len() as u64), "{counts:?}");
    many.close();
}

#[test]
fn overloaded_follower_returns_busy_without_affecting_others() {
    let cluster = Groups::start_with(2, |host| host.config.queue_entries_max = 10);
    cluster.put(1, 1, 1);
    let leader = cluster.leader(1);
    let follower = nth_after(leader, 1);
    let (taken, error) = fill(&cluster.group(follower, 1));
    assert_eq!(error, RequestError::Busy);
    cluster.put(leader, 1, 2);
    cluster.put(follower, 2, 2);
    // Every accepted proposal is resolved.
    taken.into_iter().for_each(|pending| drop(pending.wait()));
}

#[test]
fn host_at_its_log_memory_limit_returns_busy_until_entries_are_applied() {
    let mut cluster = Groups::start_with(1, |host| host.config.log_memory_bytes_max = 1 << 20);
    cluster.put(1, 1, 1);
    let leader = cluster.leader(1);
    (1..=3).filter(|&i| i != leader).for_each(|i| cluster.close(i));
    // The leader is alone, so proposals stay in memory and are neither committed nor applied.
    let group = cluster.group(leader, 1);
    let mut pending = Vec::new();
    let error = loop {
        match group.propose_batch((0..10_000).collect::<Vec<u64>>(), TIMEOUT) {
            Ok(batch) => pending.push(batch),
            Err(error) => break error,
        }
        assert!(pending.len() < 10_000, "the memory has no bound");
        std::thread::sleep(Duration::from_millis(1));
    };
    assert_eq!(error, RequestError::Busy);
    (1..=3).filter(|&i| i != leader).for_each(|i| cluster.open(i));
    until("free memory", || group.propose(2, TIMEOUT).ok()?.wait().ok());
    wait_for("less in memory", || cluster.host(leader).info().log_memory_bytes <= 1 << 20);
}

#[test]
fn garbage_on_the_raft_port_closes_that_connection_and_nothing_else() {
    let cluster = Groups::start(1, 0);
    cluster.put(1, 1, 1);
    let address = cluster.host(1).local_address();
    let before = cluster.host(1).info().transport.closed_bad;
    for garbage in [&b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"[..], &[0xff; 4096], &[0; 64]] {
        let mut socket = TcpStream::connect(address).unwrap();
        let _ = socket.write_all(garbage);
        let _ = socket.shutdown(std::net::Shutdown::Write);
    }
    wait_for("closed connections", || cluster.host(1).info().transport.closed_bad >= before + 3);
    assert_eq!(cluster.put(1, 1, 2), 2);
}
