//! Checks that the demo detects lost writes.

#![allow(clippy::unwrap_used)]

use longboat_examples::client::{Client, Reply};
use longboat_examples::drivers::writes::{self, Load};
use longboat_examples::host::{KvHost, Settings};
use longboat_examples::server::Server;
use std::sync::Arc;
use testkit::{TIMEOUT, wait_for};

#[test]
fn missing_or_changed_write_counts_as_lost() {
    let dir = tempfile::tempdir().unwrap();
    let host = KvHost::open(&Settings {
        members: [].into(),
        host_id: 1,
        peers: [(1, "127.0.0.1:0".parse().unwrap())].into(),
        groups: 4,
        data: dir.path().join("host"),
        snapshot_entries: 0,
        compaction_overhead: 0,
        election_timeout_ms: 100,
    });
    let server = Server::start("127.0.0.1:0".parse().unwrap(), 1, Arc::new(host.unwrap())).unwrap();
    let addresses = [server.address()];
    // Each client has its own count, because one may do all the writing while the other is paused.
    let loads = ["x", "y"].map(|name| Load::start(name, 1, &addresses).unwrap());
    wait_for("writes of both clients", || loads.iter().all(|load| load.acknowledged() >= 300));
    loads.iter().for_each(Load::stop);
    let written: Vec<_> = loads.into_iter().flat_map(Load::finish).collect();
    assert!(writes::count(&written) >= 600);
    assert_eq!(writes::count_lost(&written, &addresses), Ok(0));

    let mut client = Client::connect(server.address(), TIMEOUT).unwrap();
    assert_eq!(client.ask(&[b"DEL", b"x0:0"]).unwrap(), Reply::Integer(1));
    assert_eq!(client.ask(&[b"SET", b"y0:1", b"other", b"XX"]).unwrap(), Reply::Simple("OK".to_owned()));
    assert_eq!(writes::count_lost(&written, &addresses), Ok(2));
}
